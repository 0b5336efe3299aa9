/** The bytes of a record (protocol.md, section 8). */

import { fromBigEndian, KEY_BYTES } from "../bytes.js";
import { chosenKey, hash, signedKey } from "../hash.js";
import { NEVER } from "../time.js";
import { Reader } from "../wire/bincode.js";
import { RecordError } from "./error.js";

export const Kind = { immutable: 0, signed: 1, provider: 2, pair: 3 } as const;
export const MIN_TYPE_ID = 16;
export const MAX_TYPE_ID = 239;

export const LAYOUT_VERSION = 1;
export const TOMBSTONE = 1;
/** Marks a signed record that never expires, and whose field `expiry` has the end of its value. */
const KEPT = 2;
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
  /** The salt or the chosen key, from which `key` is derived. */
  name: Uint8Array;
  value: Uint8Array;
  isTombstone: boolean;
  version: bigint;
  issued: bigint;
  /** When holders drop the record. */
  expiry: bigint;
  /** When readers stop getting the value. Holders may keep a pair or a signed record for longer. */
  end: bigint;
}

/** The sizes in a kind of record, in bytes. */
interface Layout {
  lengthField: number;
  minName: number;
  maxName: number;
  maxValue: number;
}

export function layoutOf(kind: number): Layout {
  switch (kind) {
    case Kind.immutable:
      return { lengthField: 0, minName: 0, maxName: 0, maxValue: 262144 };
    case Kind.signed:
      return { lengthField: 1, minName: 0, maxName: 64, maxValue: 65536 };
    case Kind.provider:
      return { lengthField: 1, minName: KEY_BYTES, maxName: KEY_BYTES, maxValue: 1024 };
    case Kind.pair:
      return { lengthField: 2, minName: 1, maxName: 1024, maxValue: 65536 };
  }
  if (isTyped(kind)) {
    return { lengthField: 2, minName: 1, maxName: 1024, maxValue: 131072 };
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
  };
}

function parseMutable(reader: Reader, kind: number, layout: Layout): Fields {
  const isSigned = !isTyped(kind);
  const readU64 = () => fromBigEndian(reader.take(8));

  const flags = reader.byte();
  const authorOrSubkey = reader.take(KEY_BYTES);
  const version = readU64();
  const issued = isSigned ? readU64() : 0n;
  const expiryField = readU64();
  const end = kind === Kind.pair ? readU64() : expiryField;
  const isKept = flags === KEPT && kind === Kind.signed && end !== NEVER;
  const expiry = isKept ? NEVER : expiryField;
  const nameLength = Number(fromBigEndian(reader.take(layout.lengthField)));
  const name = reader.take(nameLength);
  const value = reader.take(reader.remaining - (isSigned ? SIGNATURE_BYTES : 0));

  const isTombstone = flags === TOMBSTONE && isSigned && value.length === 0;
  const hasValidFlags = flags === 0 || isTombstone || isKept;
  if (!hasValidFlags || nameLength < layout.minName || nameLength > layout.maxName) {
    throw new RecordError("malformed");
  }

  const slot = slotOf(kind, authorOrSubkey, name);
  const author = isSigned ? authorOrSubkey : EMPTY;
  return { ...slot, author, name, value, isTombstone, version, issued, expiry, end };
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
    case Kind.provider:
      return { key: name, subkey: hash("nodeId", authorOrSubkey) };
    case Kind.pair:
      return { key: chosenKey(name), subkey: NO_SUBKEY };
    default:
      return { key: chosenKey(name), subkey: authorOrSubkey };
  }
}
