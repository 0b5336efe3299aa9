/** The bytes of a record (protocol.md, section 8). */

import { fromBigEndian, KEY_BYTES } from "../bytes.js";
import { chosenKey, hash, signedKey } from "../hash.js";
import { Reader } from "../wire/bincode.js";
import { RecordError } from "./error.js";

export const Kind = { immutable: 0, signed: 1, provider: 2, pair: 3 } as const;
export const MIN_TYPE_ID = 16;
export const MAX_TYPE_ID = 239;

export const LAYOUT_VERSION = 1;
export const Flag = { tombstone: 1, horizon: 2, conditional: 4 } as const;
export const CONDITION_BYTES = 8;
export const MAX_INSTANCE = 64;
export const SIGNATURE_BYTES = 64;
export const NO_SUBKEY = new Uint8Array(KEY_BYTES);

const MAX_CONTENT = 3;
const EMPTY = new Uint8Array();

/** A parsed record. Fields that its kind lacks are empty or 0. */
export interface KadRecord {
  bytes: Uint8Array;
  kind: number;
  /** The key in the DHT. */
  key: Uint8Array;
  subkey: Uint8Array;
  /** The public key of the owner, provider or writer. */
  author: Uint8Array;
  /** The salt, the chosen key, or the key and the instance of a provider. */
  name: Uint8Array;
  /** Empty in a tombstone, except that a typed record keeps the proof of its deletion. */
  value: Uint8Array;
  isTombstone: boolean;
  version: bigint;
  issued: bigint;
  /** When the record ceases to be valid, as its bytes say. */
  expiry: bigint;
  /** When readers stop getting the value. Only a pair can end before its expiry. */
  end: bigint;
  /**
   * Until when the record hides older versions: its expiry, or a later time that is not signed.
   * Between the two times, the record is a _marker_.
   */
  hidesUntil: bigint;
  /** Whether the expiry is a horizon, which the maximum TTL does not limit. */
  hasHorizon: boolean;
  /** The expected version of a compare-and-swap. */
  condition?: bigint;
}

/** The sizes in a kind of record in bytes, and the flags that it may have. */
interface Layout {
  lengthField: number;
  minName: number;
  maxName: number;
  maxValue: number;
  flags: number;
}

export function layoutOf(kind: number): Layout {
  const { tombstone, horizon, conditional } = Flag;
  switch (kind) {
    case Kind.immutable:
      return { lengthField: 0, minName: 0, maxName: 0, maxValue: 262144, flags: 0 };
    case Kind.signed: {
      const flags = tombstone | horizon | conditional;
      return { lengthField: 1, minName: 0, maxName: 64, maxValue: 65536, flags };
    }
    case Kind.provider: {
      const maxName = KEY_BYTES + MAX_INSTANCE;
      return { lengthField: 1, minName: KEY_BYTES, maxName, maxValue: 1024, flags: tombstone };
    }
    case Kind.pair:
      return { lengthField: 2, minName: 1, maxName: 1024, maxValue: 65536, flags: tombstone };
  }
  if (isTyped(kind)) {
    const flags = tombstone | horizon;
    return { lengthField: 2, minName: 1, maxName: 1024, maxValue: 131072, flags };
  }
  throw new RecordError("unknown_kind");
}

export function isTyped(kind: number): boolean {
  return kind >= MIN_TYPE_ID && kind <= MAX_TYPE_ID;
}

export function hasSubkeys(kind: number): boolean {
  return kind === Kind.provider || isTyped(kind);
}

export function isLive(record: KadRecord, now: bigint): boolean {
  return !record.isTombstone && record.end > now;
}

/** Checks only the layout. An immutable record has no dates, and gets `immutableExpiry`. */
export function parseRecord(bytes: Uint8Array, immutableExpiry = 0n): KadRecord {
  const reader = new Reader(bytes, () => new RecordError("malformed"));
  const layoutVersion = reader.byte();
  const kind = reader.byte();
  if (layoutVersion !== LAYOUT_VERSION) {
    throw new RecordError("unknown_version");
  }

  const layout = layoutOf(kind);
  const fields =
    kind === Kind.immutable
      ? parseImmutable(reader, immutableExpiry)
      : parseMutable(reader, kind, layout);
  if (fields.value.length > layout.maxValue) {
    throw new RecordError("too_large");
  }
  return { bytes, kind, ...fields };
}

type Fields = Omit<KadRecord, "bytes" | "kind">;

function parseImmutable(reader: Reader, expiry: bigint): Fields {
  const content = reader.byte();
  if (content > MAX_CONTENT) {
    throw new RecordError("unknown_kind");
  }

  const value = reader.take(reader.remaining);
  const key = hash("immutableValue", Uint8Array.of(content), value);
  return {
    key,
    subkey: NO_SUBKEY,
    author: EMPTY,
    name: EMPTY,
    value,
    isTombstone: false,
    version: 0n,
    issued: 0n,
    expiry,
    end: expiry,
    hidesUntil: expiry,
    hasHorizon: false,
  };
}

function parseMutable(reader: Reader, kind: number, layout: Layout): Fields {
  const isSigned = !isTyped(kind);
  const readU64 = () => fromBigEndian(reader.take(8));

  const flags = reader.byte();
  const authorOrSubkey = reader.take(KEY_BYTES);
  const version = readU64();
  const issued = isSigned ? readU64() : 0n;
  const expiry = readU64();
  const end = kind === Kind.pair ? readU64() : expiry;
  const nameLength = Number(fromBigEndian(reader.take(layout.lengthField)));
  const name = reader.take(nameLength);
  reader.require(nameLength >= layout.minName && nameLength <= layout.maxName);
  reader.require((flags & ~layout.flags) === 0);

  const isConditional = (flags & Flag.conditional) !== 0;
  const trailer = (isConditional ? CONDITION_BYTES : 0) + (isSigned ? SIGNATURE_BYTES : 0);
  const value = reader.take(reader.remaining - trailer);
  const condition = isConditional ? readU64() : undefined;
  reader.require(condition === undefined || condition < version);

  const isTombstone = (flags & Flag.tombstone) !== 0;
  reader.require(!isTombstone || !isSigned || value.length === 0);

  return {
    ...slotOf(kind, authorOrSubkey, name),
    author: isSigned ? authorOrSubkey : EMPTY,
    name,
    value,
    isTombstone,
    version,
    issued,
    expiry,
    end,
    hidesUntil: expiry,
    hasHorizon: (flags & Flag.horizon) !== 0,
    condition,
  };
}

/** Derives the key and the subkey of any record except an immutable value. */
export function slotOf(
  kind: number,
  authorOrSubkey: Uint8Array,
  name: Uint8Array,
): Pick<KadRecord, "key" | "subkey"> {
  switch (kind) {
    case Kind.signed:
      return { key: signedKey(hash("nodeId", authorOrSubkey), name), subkey: NO_SUBKEY };
    case Kind.provider: {
      const subkey = signedKey(hash("nodeId", authorOrSubkey), name.subarray(KEY_BYTES));
      return { key: name.subarray(0, KEY_BYTES), subkey };
    }
    case Kind.pair:
      return { key: chosenKey(name), subkey: NO_SUBKEY };
    default:
      return { key: chosenKey(name), subkey: authorOrSubkey };
  }
}
