/** Access to WebCrypto, and the strict verification of signatures. */

import { Point } from "@noble/ed25519";
import { fromLittleEndian, KEY_BYTES } from "./bytes.js";
import { KadError } from "./error.js";

export const ED25519 = "Ed25519";

/** Runs a WebCrypto operation, with a clear error on platforms that lack it. */
export async function withWebCrypto<T>(task: (subtle: SubtleCrypto) => Promise<T>): Promise<T> {
  const subtle = globalThis.crypto?.subtle;
  if (!subtle) {
    throw new KadError("unsupported", "WebCrypto is not available outside a secure context");
  }

  try {
    return await task(subtle);
  } catch (cause) {
    if (cause instanceof DOMException && cause.name === "NotSupportedError") {
      throw new KadError("unsupported", "WebCrypto lacks Ed25519 on this platform", { cause });
    }
    throw cause;
  }
}

/**
 * Accepts the same signatures as `verify_strict` of ed25519-dalek, which nodes use.
 *
 * Neither library does so alone. WebCrypto has the right (cofactorless) equation, but some platforms
 * accept points of small order, which sign any message. noble's `verify` multiplies by the cofactor.
 */
export async function verifyStrict(
  publicKey: Uint8Array,
  message: Uint8Array,
  signature: Uint8Array,
): Promise<boolean> {
  const r = signature.subarray(0, KEY_BYTES);
  const s = fromLittleEndian(signature.subarray(KEY_BYTES));
  if (s >= Point.CURVE().n || !hasLargeOrder(publicKey) || !hasLargeOrder(r)) {
    return false;
  }

  return withWebCrypto(async (subtle) => {
    const key = await subtle.importKey("raw", publicKey.slice(), ED25519, false, ["verify"]);
    return subtle.verify(ED25519, key, signature.slice(), message.slice());
  });
}

/**
 * Also refuses non-canonical encodings. ed25519-dalek decodes such a public key, but each has either
 * a small order or an unknown discrete logarithm, so no signature verifies there either.
 */
function hasLargeOrder(encoded: Uint8Array): boolean {
  try {
    return !Point.fromBytes(encoded).isSmallOrder();
  } catch {
    return false;
  }
}
