/** The options and results that all kinds of record share. */

import type { KadError } from "./error.js";
import type { KadRecord } from "./record/layout.js";
import { toDate } from "./time.js";

/** The options of every operation. */
export interface Options {
  /** Cancels the operation, which rejects with the signal's reason. A watch ends without an error. */
  signal?: AbortSignal;
}

/** The options of a read or a watch of a record that can change. */
export interface ReadOptions extends Options {
  /**
   * Whether a read without its quorum returns what it has found, with `confirmed: false`. A newer
   * version or a deletion may then exist. Default: the read fails.
   */
  allowStale?: boolean;
}

/** The options of a write. */
export interface PutOptions extends Options {
  /**
   * Seconds until the value expires. Default: the maximum TTL for pairs, and otherwise 24 hours.
   *
   * A signed record never ends before a predecessor that has a TTL. After a delete by this client, it
   * may last as long as the tombstone (the maximum TTL), whatever `ttl` says. For presence, announce a
   * provider instead.
   */
  ttl?: number;
}

/** A successful write. */
export interface Stored {
  /** The key in the DHT, in hexadecimal. */
  key: string;
  /** The version that was written; 0 for an immutable value. */
  version: bigint;
  /** When the value expires, unless it has a horizon and is kept. */
  expires: Date;
  /** Until when any node can keep this version alive; `null` if it has no horizon. */
  horizon: Date | null;
  /** The number of gateways that had acknowledged the write when it returned. */
  gateways: number;
}

/** A record that gateways have agreed to keep alive, with all its later versions. */
export interface Kept {
  /** The key in the DHT, in hexadecimal. */
  key: string;
  /** The newest version that the gateways report, which may be a deletion. */
  version: bigint;
  /** When the keeping ends, unless a later version follows; `null` for never. */
  until: Date | null;
  /** The number of gateways that had agreed when the call returned. */
  gateways: number;
}

/** The verified value of a record. */
export interface Value {
  value: Uint8Array<ArrayBuffer>;
  /** Decodes the value as UTF-8. */
  text(): string;
}

/** The records under a key with subkeys. */
export interface Listing<T> {
  /** The live records, in the order of their subkeys. */
  items: T[];
  /** Whether a majority of the gateways know of no further record. */
  complete: boolean;
  /** Whether a majority of the gateways have each reached a read quorum. */
  confirmed: boolean;
}

/** An event of a watched pair or signed record. The watch continues after an error. */
export type Change<T> =
  | { type: "written"; record: T }
  | { type: "deleted" | "expired"; version: bigint }
  | { type: "error"; error: KadError }
  | { type: "recovered" };

/** An event of a watched list. After an error, the next successful read yields the list again. */
export type ListChange<T> = ({ type: "list" } & Listing<T>) | { type: "error"; error: KadError };

/** A stream of events. It starts at the first `next()`, and ends with `return()` or its signal. */
export type Watch<T> = AsyncGenerator<T, void, undefined>;

export function horizonOf(record: KadRecord): Date | null {
  return record.hasHorizon ? toDate(record.end) : null;
}

/** Copies the bytes, so that the application cannot change a record that a watch still holds. */
export function toValue(bytes: Uint8Array): Value {
  const value = bytes.slice();
  return { value, text: () => new TextDecoder().decode(value) };
}
