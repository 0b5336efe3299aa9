/** The operations on signed records. */

import { max, min, parseKey, toInteger, type Data } from "../bytes.js";
import { KadError } from "../error.js";
import { idOf, signedKey } from "../hash.js";
import { checkOptions } from "../options.js";
import type { Target } from "../quorum/answer.js";
import type { Context } from "../quorum/context.js";
import { keep } from "../quorum/keep.js";
import { readOne } from "../quorum/read.js";
import { write } from "../quorum/write.js";
import {
  buildSigned,
  checkHorizon,
  checkName,
  checkTtl,
  checkValue,
  nextVersion,
} from "../record/build.js";
import { Kind, type KadRecord } from "../record/layout.js";
import {
  horizonOf,
  toValue,
  type Change,
  type Kept,
  type Options,
  type PutOptions,
  type ReadOptions,
  type Stored,
  type Value,
  type Watch,
} from "../results.js";
import { MAX_HORIZON, NEVER, toDate } from "../time.js";
import { reportChanges } from "../watch/events.js";
import type { Watches } from "../watch/watches.js";

/** A version of a signed record. */
export interface SignedValue extends Value {
  version: bigint;
  /** The id of the owner. */
  owner: string;
  /** The end that the owner has signed; `null` for a permanent record of trusted nodes. */
  expires: Date | null;
  /** Equals `expires` if that is a horizon. The value may then vanish sooner, unless it is kept. */
  horizon: Date | null;
  /** Whether a quorum has answered. Only `allowStale` returns a value without that. */
  confirmed: boolean;
}

/** Makes a write a compare-and-swap. */
export interface Condition {
  /** The version that must be the newest; 0 if no record may exist. A deletion is a version. */
  expected?: bigint;
}

/** The options of a put of a signed record. */
export interface SignedPutOptions extends PutOptions, Condition {
  /**
   * In place of `ttl`, the seconds for which this version is valid: up to 10 years. It outlasts the
   * maximum TTL only if it is {@link SignedRecords.keep | kept}.
   */
  horizon?: number;
}

/** Records that only their owner can change, named by the owner's id and a name of up to 64 bytes. */
export class SignedRecords {
  readonly #context: Context;
  readonly #watches: Watches;

  constructor(context: Context, watches: Watches) {
    this.#context = context;
    this.#watches = watches;
  }

  /** Writes up to 64 KiB as this client. */
  async put(name: Data, value: Data, options: SignedPutOptions = {}): Promise<Stored> {
    checkOptions(options, ["ttl", "horizon", "expected", "signal"]);
    if (options.ttl !== undefined && options.horizon !== undefined) {
      throw new KadError("invalid_request", "a record has either a `ttl` or a `horizon`", {
        hint: "leave out `ttl`; holders store the record for the maximum TTL at a time",
      });
    }
    return this.#write(name, checkValue(Kind.signed, value, this.#context.network), options);
  }

  /** Reads the newest version; `null` if a quorum confirms that there is no value. */
  async get(owner: string, name: Data, options: ReadOptions = {}): Promise<SignedValue | null> {
    return readOne(this.#context, targetOf(owner, name), toSignedValue, options);
  }

  /** Deletes a record of this client, with a tombstone that inherits the horizon of the value. */
  async delete(name: Data, options: Options & Condition = {}): Promise<Stored> {
    checkOptions(options, ["expected", "signal"]);
    return this.#write(name, null, options);
  }

  /**
   * Asks the gateways to keep a record of any owner alive until its horizon, and likewise each later
   * version or deletion. Their operators must allow that with `--gateway-keep`.
   */
  async keep(owner: string, name: Data, options: Options = {}): Promise<Kept> {
    return keep(this.#context, targetOf(owner, name), undefined, options);
  }

  /** Reports the current version, and then each newer version, deletion and expiry. */
  watch(owner: string, name: Data, options: ReadOptions = {}): Watch<Change<SignedValue>> {
    return this.#watches.open(targetOf(owner, name), reportChanges(toSignedValue), options);
  }

  async #write(salt: Data, value: Uint8Array | null, options: SignedPutOptions): Promise<Stored> {
    const { network } = this.#context;
    const name = checkName(Kind.signed, salt);
    const lifetime = {
      hasHorizon: options.horizon !== undefined,
      seconds:
        options.horizon === undefined
          ? checkTtl(options.ttl, network)
          : checkHorizon(options.horizon),
    };
    const expected =
      options.expected === undefined ? undefined : toInteger(options.expected, "expected");
    const keypair = await this.#context.keypair();

    const build = (now: bigint, previous?: KadRecord) => {
      // No record of a client can outlast a permanent predecessor.
      const dated = previous?.expiry === NEVER ? undefined : previous;
      const issued = max(now, dated?.issued ?? now);
      const end = value
        ? endOfValue(lifetime, dated, now, issued)
        : endOfTombstone(dated, issued, network.maxTtl);
      const version = nextVersion(previous);
      return buildSigned(
        { kind: Kind.signed, name, value, version, issued, ...end, condition: expected },
        keypair,
        network,
      );
    };
    return write(this.#context, { target: targetOf(keypair.id, name), expected, build }, options);
  }
}

type End = Pick<KadRecord, "expiry" | "hasHorizon">;

function endOfValue(
  { seconds, hasHorizon }: { seconds: bigint; hasHorizon: boolean },
  previous: KadRecord | undefined,
  now: bigint,
  issued: bigint,
): End {
  // If the predecessor expired later, holders that miss this write would bring it back. Where
  // either version has a horizon, the holders prevent that with a marker.
  const outlived = previous && !previous.hasHorizon && !hasHorizon ? previous.expiry : issued;
  return { expiry: max(now + seconds, outlived), hasHorizon };
}

function endOfTombstone(previous: KadRecord | undefined, issued: bigint, maxTtl: bigint): End {
  // A keeper that has never seen the value must know how long to keep its deletion.
  if (previous?.hasHorizon && previous.end > issued + maxTtl) {
    return { expiry: min(previous.end, issued + MAX_HORIZON), hasHorizon: true };
  }
  return { expiry: issued + maxTtl, hasHorizon: false };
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
    horizon: horizonOf(record),
    confirmed,
  };
}
