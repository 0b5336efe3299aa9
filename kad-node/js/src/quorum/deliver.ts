/** Stores a record through one gateway, and interprets the verdict. */

import { equal, fromBigEndian, KEY_BYTES, max, toBigEndian } from "../bytes.js";
import { KadError } from "../error.js";
import type { Network } from "../network.js";
import { RecordError } from "../record/error.js";
import { Kind, type KadRecord } from "../record/layout.js";
import { breaksCondition, precedence } from "../record/precedence.js";
import type { RecordType } from "../record/type.js";
import { unixNow } from "../time.js";
import { store } from "../wire/messages.js";
import { fetchAnswer } from "./answer.js";
import type { Exchange } from "./exchange.js";

/** The verdicts that a client distinguishes (protocol.md, "Writing"). All others mean *failed*. */
const Verdict = {
  stored: 0,
  unchanged: 1,
  stale: 2,
  conflict: 3,
  full: 4,
  refused: 5,
  rateLimited: 8,
  keyFull: 11,
  unchecked: 13,
};

export interface Delivery {
  record: KadRecord;
  type?: RecordType;
}

/** A gateway reports that another version has won. */
export class Conflict extends KadError {
  /** The verified record that proves the report, if the gateway has shown it. */
  readonly winner: KadRecord | undefined;

  constructor(winner: KadRecord | undefined) {
    super("version_conflict", "another version of the record has won", { maySpread: true });
    this.winner = winner;
  }
}

/** Resolves if the gateway acknowledges the record. */
export async function deliver(
  exchange: Exchange,
  delivery: Delivery,
  network: Network,
): Promise<void> {
  const { record } = delivery;
  const remaining = record.kind === Kind.immutable ? max(record.expiry - unixNow(), 1n) : 0n;
  const request = store(record.bytes, remaining, record.condition);

  let verdict = await exchange.send(request);
  for (let retries = 0; verdict.code === Verdict.rateLimited; retries++) {
    const error = new KadError("rate_limited", "rate limit exceeded: 1 write/s per key");
    await exchange.pause(error, retries);
    verdict = await exchange.send(request);
  }

  switch (verdict.code) {
    case Verdict.stored:
    case Verdict.unchanged:
    case Verdict.unchecked:
      return;
    case Verdict.stale:
    case Verdict.conflict:
      throw new Conflict(await fetchWinner(exchange, delivery, network));
    case Verdict.refused:
      throw RecordError.fromNumber(verdict.detail);
    // A verdict covers the whole network, so a minority of the holders may have stored the record.
    case Verdict.full:
      throw new KadError(
        "no_space",
        "this subnet's quota of the gateway's write budget is used up, or the holders are full",
        { maySpread: true },
      );
    case Verdict.keyFull:
      throw new KadError("no_space", "the key has no space for further records", {
        hint: "spread the records over several keys",
        maySpread: true,
      });
    default:
      throw new KadError("quorum_not_met", "too few nodes have stored the record", {
        maySpread: true,
      });
  }
}

/**
 * Reads the record behind a conflict. The version in a verdict is only a claim: a client that outbid
 * it could be led to sign the greatest version, and could then never write that record again.
 */
async function fetchWinner(
  exchange: Exchange,
  { record, type }: Delivery,
  network: Network,
): Promise<KadRecord | undefined> {
  // In a list, request the one page that begins with the record's subkey.
  const position = fromBigEndian(record.subkey);
  const after = position > 0n ? toBigEndian(position - 1n, KEY_BYTES) : undefined;
  const target = { kind: record.kind, key: record.key, type };
  const { records } = await fetchAnswer(exchange, target, network, after, 1);

  const held = records.find(({ subkey }) => equal(subkey, record.subkey));
  if (!held || equal(held.bytes, record.bytes)) {
    return undefined;
  }
  return breaksCondition(held, record) || precedence(held, record) > 0 ? held : undefined;
}
