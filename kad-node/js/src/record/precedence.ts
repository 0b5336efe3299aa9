/** The order of the versions of a record. */

import { compare, max, toHex } from "../bytes.js";
import { NEVER } from "../time.js";
import { Kind, type KadRecord } from "./layout.js";

/** Orders records without their dates, so a republication equals the original. */
export function versionOrder(a: KadRecord, b: KadRecord): number {
  return (
    Number(a.version - b.version) ||
    Number(a.isTombstone) - Number(b.isTombstone) ||
    compare(a.value, b.value) ||
    compare(a.author, b.author)
  );
}

/** Whether `later` was signed after `ended` had expired, so that a marker of `ended` does not hide it. */
function startsAgain(later: KadRecord, ended: KadRecord): boolean {
  const isMarker = ended.hidesUntil > ended.expiry && ended.hidesUntil !== NEVER;
  return later.kind === Kind.signed && isMarker && later.issued >= ended.expiry;
}

/** Positive if `a` replaces `b`. */
export function precedence(a: KadRecord, b: KadRecord): number {
  return (
    Number(startsAgain(a, b)) - Number(startsAgain(b, a)) ||
    versionOrder(a, b) ||
    Number(a.expiry - b.expiry) ||
    Number(a.end - b.end) ||
    Number(a.hasHorizon) - Number(b.hasHorizon)
  );
}

/** Whether the signed condition of `swap` rules out `rival`, which `swap` would otherwise replace. */
export function breaksCondition(rival: KadRecord, swap: KadRecord): boolean {
  if (swap.condition === undefined || rival.version <= swap.condition) {
    return false;
  }
  // A swap that expects no record may follow a marker.
  const followsMarker = swap.condition === 0n && rival.expiry <= swap.issued;
  return !followsMarker && versionOrder(rival, swap) < 0;
}

/** The record of greatest precedence for each subkey of one key. */
export class RecordSet {
  readonly #records = new Map<string, KadRecord>();
  #bytes = 0;

  /** The total size of the records. */
  get bytes(): number {
    return this.#bytes;
  }

  get(subkey: Uint8Array): KadRecord | undefined {
    return this.#records.get(toHex(subkey));
  }

  /** Whether `add` would keep the record. */
  isNewer(record: KadRecord): boolean {
    const held = this.get(record.subkey);
    return !held || precedence(record, held) > 0;
  }

  /** A successor hides older versions for at least as long as its predecessor could return. */
  add(record: KadRecord): void {
    const held = this.get(record.subkey);
    if (held && precedence(record, held) < 0) {
      return;
    }

    const hidesUntil = max(record.hidesUntil, held?.hidesUntil ?? 0n);
    this.#bytes += record.bytes.length - (held?.bytes.length ?? 0);
    this.#records.set(toHex(record.subkey), { ...record, hidesUntil });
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
