/** Numbers, options and lists (protocol.md, section 5). */

import { concat, fromLittleEndian, toBigEndian } from "../bytes.js";
import { KadError } from "../error.js";

const MAX_SINGLE_BYTE = 250;

/** The first byte of a larger integer, and the number of bytes that follow it. */
const INTEGER_WIDTHS = new Map([
  [251, 2],
  [252, 4],
  [253, 8],
]);

export function encodeInteger(value: number | bigint): Uint8Array {
  if (value <= MAX_SINGLE_BYTE) {
    return Uint8Array.of(Number(value));
  }
  for (const [marker, width] of INTEGER_WIDTHS) {
    if (value < 256 ** width) {
      return concat(Uint8Array.of(marker), toBigEndian(value, width).reverse());
    }
  }
  throw new RangeError(`${value} exceeds 64 bits`);
}

export function encodeBytes(bytes: Uint8Array): Uint8Array {
  return concat(encodeInteger(bytes.length), bytes);
}

export function encodeOption<T>(
  value: T | undefined,
  encode: (value: T) => Uint8Array,
): Uint8Array {
  return value === undefined ? Uint8Array.of(0) : concat(Uint8Array.of(1), encode(value));
}

function malformedFrame(): KadError {
  return new KadError("invalid_response", "the response is not a valid frame");
}

/** Reads untrusted bytes. Every method throws if the input is malformed or too short. */
export class Reader {
  readonly #input: Uint8Array;
  readonly #malformed: () => KadError;
  #offset = 0;

  constructor(input: Uint8Array, malformed = malformedFrame) {
    this.#input = input;
    this.#malformed = malformed;
  }

  get remaining(): number {
    return this.#input.length - this.#offset;
  }

  require(condition: boolean): void {
    if (!condition) {
      throw this.#malformed();
    }
  }

  take(length: number): Uint8Array {
    this.require(length >= 0 && length <= this.remaining);
    this.#offset += length;
    return this.#input.subarray(this.#offset - length, this.#offset);
  }

  byte(): number {
    return this.take(1)[0]!;
  }

  integer(): bigint {
    const first = this.byte();
    const width = INTEGER_WIDTHS.get(first);
    if (width) {
      return fromLittleEndian(this.take(width));
    }
    this.require(first <= MAX_SINGLE_BYTE);
    return BigInt(first);
  }

  /** Returns a copy, so that a small record does not keep its whole frame in memory. */
  bytes(): Uint8Array {
    return this.take(Number(this.integer())).slice();
  }

  option<T>(read: () => T): T | undefined {
    const tag = this.byte();
    this.require(tag <= 1);
    return tag === 1 ? read() : undefined;
  }

  list<T>(limit: number, read: () => T): T[] {
    const length = Number(this.integer());
    this.require(length <= limit);
    return Array.from({ length }, read);
  }
}
