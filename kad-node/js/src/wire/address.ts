/** Addresses of nodes (protocol.md, section 6). A client cannot dial them, so it skips them. */

import { concat, equal } from "../bytes.js";
import { Reader } from "./bincode.js";

const MAX_SOCKETS = 4;
const IPV4 = 0n;
const IPV6 = 1n;

/** Marks a provider's payload that begins with an address. */
const MARKER = new TextEncoder().encode("kad-addr");

export function skipAddress(reader: Reader): void {
  reader.list(MAX_SOCKETS, () => {
    const variant = reader.integer();
    if (variant === IPV4 || variant === IPV6) {
      reader.take(variant === IPV4 ? 4 : 16);
      const port = reader.integer();
      reader.require(port <= 0xffffn);
    } else {
      reader.bytes();
    }
  });
}

/** Puts an empty address before a payload that itself begins with the marker. */
export function escapePayload(payload: Uint8Array): Uint8Array {
  return hasMarker(payload) ? concat(MARKER, Uint8Array.of(0), payload) : payload;
}

/** The application's part of a provider's payload. */
export function stripAddress(payload: Uint8Array): Uint8Array {
  if (!hasMarker(payload)) {
    return payload;
  }

  try {
    const reader = new Reader(payload.subarray(MARKER.length));
    skipAddress(reader);
    return reader.take(reader.remaining);
  } catch {
    // Without a valid address, the whole payload belongs to the application.
    return payload;
  }
}

function hasMarker(payload: Uint8Array): boolean {
  return equal(payload.subarray(0, MARKER.length), MARKER);
}
