/** The requests of a client, and their answers (protocol.md, sections 3 and 7). */

import { concat, KEY_BYTES, toHex } from "../bytes.js";
import { KadError } from "../error.js";
import { skipAddress } from "./address.js";
import { encodeBytes, encodeInteger, encodeOption, Reader } from "./bincode.js";

export const MAX_FRAME = 278528;
export const MAX_FILTERS = 128;
const MAX_RECORDS = 64;
const MAX_CONTACTS = 32;
const MAX_EXTENSIONS = 16;
const MAX_KINDS = 256;

const FRAME_VERSION = 1;
const PING = 0x01;
const FIND_VALUE = 0x03;
const STORE = 0x04;
const WATCH = 0x10;
const ANSWER_BIT = 0x80;
const REJECTED = 0xff;
const REASON_BUSY = 1;

const MANDATORY_FLAGS = 0xf0;
const COVERAGE_FLAGS = 0x0e;
const FULL = 0x00;
const PARTIAL = 0x02;

/** Selects a whole record, and not its digest, in `want` and in `found`. */
const RECORD = 0;
const FILTER_BYTES = 8;
const KEY_SUFFIXES_EXTENSION = 1;
const NO_EXTENSIONS = Uint8Array.of(0);

/** An encoded request, with the decoder of its answer. */
export interface Request<T> {
  /** Set in a request to keep a record, which has its own route and no frame. */
  keep?: { key: string; parameters: string };
  frame: Uint8Array;
  decode(answer: Uint8Array): T;
}

/** The records of one kind under one key. */
export interface Filter {
  kind: number;
  key: Uint8Array;
}

/** Identifies a filter in a `Map`. */
export function filterId({ kind, key }: Filter): string {
  return `${kind}/${toHex(key)}`;
}

/** A record in an answer. */
export interface Replica {
  bytes: Uint8Array;
  /** The seconds until its holders drop it; 0 if they do that when its bytes say. Not signed. */
  remaining: bigint;
}

export interface Page {
  found: Replica[];
  next: Uint8Array | undefined;
  isConfirmed: boolean;
  isComplete: boolean;
}

export interface Verdict {
  code: number;
  detail: bigint;
}

export interface Changes {
  cursor: bigint;
  records: Uint8Array[];
  isPartial: boolean;
}

/** Requests the gateway's clock. */
export function ping(): Request<bigint> {
  return request(PING, [NO_EXTENSIONS], (reader) => {
    const clock = reader.integer();
    skipAddress(reader);
    return clock;
  });
}

/** Requests a record, or the page of a list that follows the subkey `after`. */
export function findValue({ kind, key }: Filter, after?: Uint8Array): Request<Page> {
  const minVersion = encodeInteger(0);
  const body = [
    key,
    Uint8Array.of(kind, RECORD),
    minVersion,
    encodeOption(after, (subkey) => subkey),
    NO_EXTENSIONS,
  ];

  return request(FIND_VALUE, body, (reader, flags) => {
    const found = reader.list(MAX_RECORDS, () => {
      reader.require(reader.byte() === RECORD);
      const remaining = reader.integer();
      return { remaining, bytes: reader.bytes() };
    });
    const next = reader.option(() => reader.take(KEY_BYTES));
    skipContacts(reader);

    const coverage = flags & COVERAGE_FLAGS;
    const isComplete = coverage === FULL;
    return { found, next, isComplete, isConfirmed: isComplete || coverage === PARTIAL };
  });
}

/** Stores one record. `remaining` is the TTL of an immutable value, and otherwise 0. */
export function store(record: Uint8Array, remaining: bigint, expected?: bigint): Request<Verdict> {
  const entry = [
    encodeInteger(remaining),
    encodeBytes(record),
    encodeOption(expected, encodeInteger),
  ];

  return request(STORE, [encodeInteger(1), ...entry, NO_EXTENSIONS], (reader) => {
    const count = reader.integer();
    reader.require(count === 1n);
    const verdict = { code: reader.byte(), detail: reader.integer() };
    skipContacts(reader);
    return verdict;
  });
}

/** Waits for records that are later than the cursor. Without a cursor, requests all records. */
export function watch(filters: Filter[], cursor?: bigint): Request<Changes> {
  const prefixes = filters.map(({ kind, key }) =>
    Uint8Array.of(kind, ...key.subarray(0, FILTER_BYTES)),
  );
  // A filter has only the first bytes of its key, but a gateway needs the whole key for a lookup.
  const suffixes = concat(...filters.map(({ key }) => key.subarray(FILTER_BYTES)));
  const extensions = [
    encodeInteger(1),
    encodeInteger(KEY_SUFFIXES_EXTENSION),
    encodeBytes(suffixes),
  ];
  const body = [
    encodeOption(cursor, encodeInteger),
    encodeInteger(filters.length),
    ...prefixes,
    ...extensions,
  ];

  return request(WATCH, body, (reader, flags) => {
    const cursor = reader.integer();
    reader.byte(); // The depth and the kinds serve only to choose holders.
    const records = reader.list(MAX_RECORDS, () => reader.bytes());
    reader.list(MAX_KINDS, () => reader.byte());
    return { cursor, records, isPartial: (flags & PARTIAL) !== 0 };
  });
}

function request<T>(
  kind: number,
  body: Uint8Array[],
  decodeBody: (reader: Reader, flags: number) => T,
): Request<T> {
  return {
    frame: concat(Uint8Array.of(FRAME_VERSION, kind, 0), ...body),
    decode(answer) {
      const reader = new Reader(answer);
      const version = reader.byte();
      const answerKind = reader.byte();
      const flags = reader.byte();
      reader.require(version === FRAME_VERSION && (flags & MANDATORY_FLAGS) === 0);
      if (answerKind === REJECTED) {
        throw rejection(reader.byte());
      }
      reader.require(answerKind === (kind | ANSWER_BIT));

      const decoded = decodeBody(reader, flags);
      reader.list(MAX_EXTENSIONS, () => [reader.integer(), reader.bytes()]);
      reader.require(reader.remaining === 0);
      return decoded;
    },
  };
}

function rejection(reason: number): KadError {
  if (reason === REASON_BUSY) {
    return new KadError("rate_limited", "the gateway is busy");
  }
  return new KadError("unsupported", `the gateway rejected the request with reason ${reason}`, {
    hint: "use the same release for this package and for the gateway",
  });
}

function skipContacts(reader: Reader): void {
  reader.list(MAX_CONTACTS, () => {
    reader.take(KEY_BYTES);
    skipAddress(reader);
  });
}
