/** Hashes and the keys derived with them (protocol.md, section 1). */

import { blake3 } from "@noble/hashes/blake3.js";
import { concat, toBytes, toHex, type Data } from "./bytes.js";

const CONTEXTS = {
  nodeId: "nautilus-kad 2026-11 node id",
  network: "nautilus-kad 2026-11 network",
  immutableValue: "nautilus-kad 2026-11 immutable value",
  subkey: "nautilus-kad 2026-12 subkey",
  signedKey: "nautilus-kad 2026-11 mutable key",
  recordSignature: "nautilus-kad 2026-11 record signature",
};

/** BLAKE3 in `derive_key` mode, over the concatenation of `parts`. */
export function hash(
  purpose: keyof typeof CONTEXTS,
  ...parts: Uint8Array[]
): Uint8Array<ArrayBuffer> {
  return blake3(concat(...parts), { context: new TextEncoder().encode(CONTEXTS[purpose]) });
}

/** The id of a public key, in hexadecimal. */
export function idOf(publicKey: Uint8Array): string {
  return toHex(hash("nodeId", publicKey));
}

/** The key in the DHT of a pair, a typed record or a topic. */
export function chosenKey(name: Uint8Array): Uint8Array {
  return hash("immutableValue", Uint8Array.of(0), name);
}

/** The key in the DHT of a signed record. */
export function signedKey(ownerId: Uint8Array, name: Uint8Array): Uint8Array {
  return name.length === 0 ? ownerId : hash("signedKey", ownerId, name);
}

/** The key under which the providers of a topic announce themselves, in hexadecimal. */
export function topicKey(name: Data): string {
  return toHex(chosenKey(toBytes(name, "the topic")));
}

/** Hashes any data into a subkey, for the `check` of a record type. */
export function subkey(data: Data): Uint8Array<ArrayBuffer> {
  return hash("subkey", toBytes(data, "the data of a subkey"));
}
