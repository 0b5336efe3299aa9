/** Key-value pairs, whose verbs are methods of the client itself. */

import { max, type Data } from "../bytes.js";
import { chosenKey, idOf } from "../hash.js";
import type { Target } from "../quorum/answer.js";
import type { Context } from "../quorum/context.js";
import { write } from "../quorum/write.js";
import { buildSigned, checkName, checkTtl, nextVersion } from "../record/build.js";
import { Kind, type KadRecord } from "../record/layout.js";
import { toValue, type PutOptions, type Stored, type Value } from "../results.js";
import { NEVER, toDate } from "../time.js";

/** A version of a key-value pair. */
export interface Pair extends Value {
  version: bigint;
  /** The id that signed this version. Any peer may write a pair, and so may a gateway. */
  writer: string;
  /** When the value expires; `null` for a permanent pair of trusted nodes. */
  expires: Date | null;
  /** Whether a quorum has answered. Only `allowStale` returns a value without that. */
  confirmed: boolean;
}

export function pairTarget(key: Data): Target {
  return { kind: Kind.pair, key: chosenKey(checkName(Kind.pair, key)) };
}

export function toPair(record: KadRecord, confirmed: boolean): Pair {
  return {
    ...toValue(record.value),
    version: record.version,
    writer: idOf(record.author),
    expires: record.end === NEVER ? null : toDate(record.end),
    confirmed,
  };
}

/** Writes a value, or a tombstone for `null`. */
export function writePair(
  context: Context,
  key: Data,
  value: Uint8Array | null,
  options: PutOptions,
): Promise<Stored> {
  const { network } = context;
  const name = checkName(Kind.pair, key);
  const ttl = checkTtl(options.ttl, network, network.maxTtl);

  const build = async (now: bigint, previous?: KadRecord) => {
    // A pair must outlive its predecessor. The gateways decide about a permanent predecessor,
    // because a single gateway may have invented it.
    const outlived = previous && previous.expiry !== NEVER ? previous.expiry : now;
    const draft = {
      kind: Kind.pair,
      name,
      value,
      version: nextVersion(previous),
      issued: now,
      expiry: max(outlived, now + network.maxTtl),
      end: now + ttl,
    };
    return buildSigned(draft, await context.keypair(), network);
  };
  return write(context, { target: pairTarget(name), build }, options);
}
