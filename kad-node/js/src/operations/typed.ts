/** The operations on the records of an application's type. */

import { KEY_BYTES, toInteger, type Data } from "../bytes.js";
import { KadError } from "../error.js";
import { chosenKey } from "../hash.js";
import { checkOptions } from "../options.js";
import type { Target } from "../quorum/answer.js";
import type { Context } from "../quorum/context.js";
import { keep } from "../quorum/keep.js";
import { readList } from "../quorum/read.js";
import { write } from "../quorum/write.js";
import { buildTyped, checkName, checkValue } from "../record/build.js";
import { MAX_TYPE_ID, MIN_TYPE_ID, NO_SUBKEY, type KadRecord } from "../record/layout.js";
import type { RecordType } from "../record/type.js";
import {
  horizonOf,
  toValue,
  type Kept,
  type ListChange,
  type Listing,
  type Options,
  type ReadOptions,
  type Stored,
  type Value,
  type Watch,
} from "../results.js";
import { toDate } from "../time.js";
import { reportLists } from "../watch/events.js";
import type { Watches } from "../watch/watches.js";

/** A typed record that has passed its check. */
export interface Entry extends Value {
  /** The 32 bytes that the check has returned. */
  subkey: Uint8Array<ArrayBuffer>;
  version: bigint;
  expires: Date;
  /** Equals `expires` if that is a horizon. The entry may then vanish sooner, unless it is kept. */
  horizon: Date | null;
}

/** The records of one {@link RecordType}. The gateways and the holders must have the type too. */
export class TypedRecords {
  readonly #context: Context;
  readonly #watches: Watches;
  readonly #type: RecordType;

  constructor(context: Context, watches: Watches, type: RecordType) {
    toInteger(type.id, "the id of a record type", BigInt(MIN_TYPE_ID), BigInt(MAX_TYPE_ID));
    if (typeof type.check !== "function") {
      throw new KadError("invalid_request", "a record type needs the function `check`");
    }

    this.#context = context;
    this.#watches = watches;
    this.#type = type;
  }

  /** Writes up to 128 KiB. The check determines the subkey, the version and the expiry. */
  async put(key: Data, value: Data, options: Options = {}): Promise<Stored> {
    return this.#write(key, value, false, options);
  }

  /** Deletes an entry. `proof` is a value for which the check returns `isDeletion: true`. */
  async delete(key: Data, proof: Data, options: Options = {}): Promise<Stored> {
    return this.#write(key, proof, true, options);
  }

  /**
   * Asks the gateways to keep an entry alive for as long as the type accepts its value, and likewise
   * each later version or deletion. Their operators must allow that with `--gateway-keep`.
   *
   * @param subkey - The 32 bytes that the check returns. Default: zeros.
   */
  async keep(key: Data, subkey: Uint8Array = NO_SUBKEY, options: Options = {}): Promise<Kept> {
    if (!(subkey instanceof Uint8Array) || subkey.length !== KEY_BYTES) {
      throw new KadError("invalid_request", "the subkey must be a Uint8Array of 32 bytes", {
        hint: "pass the `subkey` of an entry, or `undefined` if the type has no subkeys",
      });
    }
    return keep(this.#context, this.#target(key), subkey, options);
  }

  /** Lists the newest valid record of each subkey. */
  async get(key: Data, options: ReadOptions = {}): Promise<Listing<Entry>> {
    return readList(this.#context, this.#target(key), toEntry, options);
  }

  /** Reports the list, and again whenever a record appears, changes, is deleted or expires. */
  watch(key: Data, options: ReadOptions = {}): Watch<ListChange<Entry>> {
    return this.#watches.open(this.#target(key), reportLists(toEntry), options);
  }

  #write(key: Data, value: Data, isDeletion: boolean, options: Options): Promise<Stored> {
    checkOptions(options);
    const { network } = this.#context;
    const name = checkName(this.#type.id, key);
    const bytes = checkValue(this.#type.id, value, network);

    const build = async (now: bigint) => {
      const record = await buildTyped(this.#type, name, bytes, network, now);
      if (record.isTombstone !== isDeletion) {
        const message = isDeletion ? "the value authorises no deletion" : "the value is a deletion";
        throw new KadError("invalid_record", message, {
          hint: "pass a value to `delete` if its check returns `isDeletion: true`, and otherwise to `put`",
        });
      }
      return record;
    };
    return write(this.#context, { target: this.#target(name), build }, options);
  }

  #target(key: Data): Target {
    const type = this.#type;
    return { kind: type.id, key: chosenKey(checkName(type.id, key)), type };
  }
}

function toEntry(record: KadRecord): Entry {
  return {
    ...toValue(record.value),
    subkey: record.subkey.slice(),
    version: record.version,
    expires: toDate(record.expiry),
    horizon: horizonOf(record),
  };
}
