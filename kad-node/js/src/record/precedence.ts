/** The order of the versions of a record. */

import { compare, toHex } from "../bytes.js";
import type { KadRecord } from "./layout.js";

/** Orders records without their dates, so a republication equals the original. */
export function versionOrder(a: KadRecord, b: KadRecord): number {
  return (
    Number(a.version - b.version) ||
    Number(a.isTombstone) - Number(b.isTombstone) ||
    compare(a.value, b.value) ||
    compare(a.author, b.author)
  );
}

/** Positive if `a` replaces `b`. */
export function precedence(a: KadRecord, b: KadRecord): number {
  return versionOrder(a, b) || Number(a.expiry - b.expiry) || Number(a.end - b.end);
}

/** The record of greatest precedence for each subkey of one key. */
export class RecordSet {
  readonly #records = new Map<string, KadRecord>();
  #bytes = 0;

  /** The total size of the records. */
  get bytes(): number {
    return this.#bytes;
  }

  /** Whether `add` would keep the record. */
  isNewer(record: KadRecord): boolean {
    const held = this.#records.get(toHex(record.subkey));
    return !held || precedence(record, held) > 0;
  }

  add(record: KadRecord): void {
    if (this.isNewer(record)) {
      const subkey = toHex(record.subkey);
      this.#bytes += record.bytes.length - (this.#records.get(subkey)?.bytes.length ?? 0);
      this.#records.set(subkey, record);
    }
  }

  removeWhere(predicate: (record: KadRecord) => boolean): void {
    for (const [subkey, record] of this.#records) {
      if (predicate(record)) {
        this.#records.delete(subkey);
        this.#bytes -= record.bytes.length;
      }
    }
  }

  /** The records in the order of their subkeys. */
  sorted(): KadRecord[] {
    return [...this.#records.values()].sort((a, b) => compare(a.subkey, b.subkey));
  }
}
