/** The operations on signed records. */

import { max, parseKey, toInteger, type Data } from "../bytes.js";
import { idOf, signedKey } from "../hash.js";
import { checkOptions } from "../options.js";
import type { Target } from "../quorum/answer.js";
import type { Context } from "../quorum/context.js";
import { readOne } from "../quorum/read.js";
import { write } from "../quorum/write.js";
import { buildSigned, checkName, checkTtl, checkValue, nextVersion } from "../record/build.js";
import { Kind, type KadRecord } from "../record/layout.js";
import {
  toValue,
  type Change,
  type Options,
  type PutOptions,
  type ReadOptions,
  type Stored,
  type Value,
  type Watch,
} from "../results.js";
import { NEVER, toDate } from "../time.js";
import { reportChanges } from "../watch/events.js";
import type { Watches } from "../watch/watches.js";

/** A version of a signed record. */
export interface SignedValue extends Value {
  version: bigint;
  /** The id of the owner. */
  owner: string;
  /** When the value expires; `null` for a permanent record of trusted nodes. */
  expires: Date | null;
  /** Whether a quorum has answered. Only `allowStale` returns a value without that. */
  confirmed: boolean;
}

/** Makes a write a compare-and-swap. */
export interface Condition {
  /** The version that must be the newest; 0 if no record may exist. A deletion is a version. */
  expected?: bigint;
}

/** Records that only their owner can change, named by the owner's id and a name of up to 64 bytes. */
export class SignedRecords {
  readonly #context: Context;
  readonly #watches: Watches;

  constructor(context: Context, watches: Watches) {
    this.#context = context;
    this.#watches = watches;
  }

  /** Writes up to 64 KiB as this client. It outlives the version that the client has read. */
  async put(name: Data, value: Data, options: PutOptions & Condition = {}): Promise<Stored> {
    checkOptions(options, ["ttl", "expected", "signal"]);
    return this.#write(name, checkValue(Kind.signed, value, this.#context.network), options);
  }

  /** Reads the newest version; `null` if a quorum confirms that there is no value. */
  async get(owner: string, name: Data, options: ReadOptions = {}): Promise<SignedValue | null> {
    return readOne(this.#context, targetOf(owner, name), toSignedValue, options);
  }

  /** Deletes a record of this client, with a tombstone that outlives every older version. */
  async delete(name: Data, options: Options & Condition = {}): Promise<Stored> {
    checkOptions(options, ["expected", "signal"]);
    return this.#write(name, null, options);
  }

  /** Reports the current version, and then each newer version, deletion and expiry. */
  watch(owner: string, name: Data, options: ReadOptions = {}): Watch<Change<SignedValue>> {
    return this.#watches.open(targetOf(owner, name), reportChanges(toSignedValue), options);
  }

  async #write(
    salt: Data,
    value: Uint8Array | null,
    options: PutOptions & Condition,
  ): Promise<Stored> {
    const { network } = this.#context;
    const name = checkName(Kind.signed, salt);
    const ttl = checkTtl(options.ttl, network);
    const expected =
      options.expected === undefined ? undefined : toInteger(options.expected, "expected");
    const keypair = await this.#context.keypair();

    const build = (now: bigint, previous?: KadRecord) => {
      // If the predecessor expired later, holders that miss this write would bring it back. No
      // record of a client can outlast a permanent predecessor.
      const dated = previous?.expiry === NEVER ? undefined : previous;
      const issued = max(now, dated?.issued ?? now);
      const expiry = value ? max(now + ttl, dated?.expiry ?? now) : issued + network.maxTtl;
      const version = nextVersion(previous);
      return buildSigned(
        { kind: Kind.signed, name, value, version, issued, expiry },
        keypair,
        network,
      );
    };
    return write(this.#context, { target: targetOf(keypair.id, name), expected, build }, options);
  }
}

function targetOf(owner: string, name: Data): Target {
  const id = parseKey(owner, "the owner", "the owner gets its id with `await client.id()`");
  return { kind: Kind.signed, key: signedKey(id, checkName(Kind.signed, name)) };
}

function toSignedValue(record: KadRecord, confirmed: boolean): SignedValue {
  return {
    ...toValue(record.value),
    version: record.version,
    owner: idOf(record.author),
    expires: record.end === NEVER ? null : toDate(record.end),
    confirmed,
  };
}
