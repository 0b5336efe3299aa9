/** Byte strings, and the validation of arguments. */

import { hexToBytes } from "@noble/hashes/utils.js";
import { KadError } from "./error.js";

export { bytesToHex as toHex, concatBytes as concat } from "@noble/hashes/utils.js";

/** Bytes, or a string that stands for its UTF-8 encoding. */
export type Data = string | Uint8Array;

/** The length of keys, ids, subkeys and public keys. */
export const KEY_BYTES = 32;
export const MAX_U64 = 2n ** 64n - 1n;

/** Copies the argument, so that the caller may reuse its buffer during the operation. */
export function toBytes(data: Data, label: string): Uint8Array {
  if (typeof data === "string") {
    return new TextEncoder().encode(data);
  }
  if (data instanceof Uint8Array) {
    return new Uint8Array(data);
  }
  throw new KadError("invalid_request", `${label} must be a string or a Uint8Array`, {
    hint: "encode other data first, for example with JSON.stringify()",
  });
}

/** Parses a key or an id. */
export function parseKey(hex: string, label: string, hint: string): Uint8Array {
  if (typeof hex !== "string" || !/^[0-9a-f]{64}$/i.test(hex)) {
    throw new KadError("invalid_request", `${label} must be 64 hexadecimal digits`, { hint });
  }
  return hexToBytes(hex);
}

/** The fields of an untrusted JSON object; none if the bytes are anything else. */
export function parseJson(bytes: Uint8Array): Record<string, unknown> {
  try {
    return JSON.parse(new TextDecoder().decode(bytes)) ?? {};
  } catch {
    return {};
  }
}

/** Checks that an argument is an integer from `min` to `max`. */
export function toInteger(value: number | bigint, label: string, min = 0n, max = MAX_U64): bigint {
  const isInteger = typeof value === "bigint" || Number.isSafeInteger(value);
  if (!isInteger || value < min || value > max) {
    throw new KadError("invalid_request", `${label} must be an integer from ${min} to ${max}`);
  }
  return BigInt(value);
}

/** Orders byte strings lexicographically. */
export function compare(a: Uint8Array, b: Uint8Array): number {
  const shared = Math.min(a.length, b.length);
  for (let index = 0; index < shared; index++) {
    if (a[index] !== b[index]) {
      return a[index]! - b[index]!;
    }
  }
  return a.length - b.length;
}

export function equal(a: Uint8Array, b: Uint8Array): boolean {
  return compare(a, b) === 0;
}

export function toBigEndian(value: number | bigint, length: number): Uint8Array {
  return hexToBytes(value.toString(16).padStart(2 * length, "0"));
}

export function fromBigEndian(bytes: Uint8Array): bigint {
  return bytes.reduce((value, byte) => (value << 8n) | BigInt(byte), 0n);
}

export function fromLittleEndian(bytes: Uint8Array): bigint {
  return fromBigEndian(Uint8Array.from(bytes).reverse());
}

export function max(a: bigint, b: bigint): bigint {
  return a > b ? a : b;
}

export function min(a: bigint, b: bigint): bigint {
  return a < b ? a : b;
}
