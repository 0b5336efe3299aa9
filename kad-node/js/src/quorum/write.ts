/** Writes through all gateways. A write succeeds once a majority has acknowledged it. */

import { backoff, sleep } from "../async.js";
import { min, toHex } from "../bytes.js";
import { KadError } from "../error.js";
import { RecordError } from "../record/error.js";
import { isTyped, Kind, type KadRecord } from "../record/layout.js";
import { precedence } from "../record/precedence.js";
import { horizonOf, type Options, type Stored } from "../results.js";
import { MAX_CLOCK_SKEW, toDate, unixNow } from "../time.js";
import type { Target } from "./answer.js";
import { checkOffset } from "./clock.js";
import type { Context } from "./context.js";
import { Conflict, deliver } from "./deliver.js";
import {
  gather,
  summarize,
  type Deadline,
  type Failure,
  type Progress,
  type Tally,
} from "./gather.js";
import { read } from "./read.js";

/** The time for slower gateways to finish a write after it has returned. */
export const LINGER_MS = 5000;
const MAX_OUTBIDS = 8;
const MAX_OUTBID_PAUSE_MS = 2000;

/** The error of a measured clock offset, in seconds: both clocks are rounded, and a PONG travels. */
const OFFSET_PRECISION = 2n;

interface Write {
  target: Target;
  expected?: bigint;
  /** Builds the successor of `previous`. It is called again if a concurrent version wins. */
  build(now: bigint, previous: KadRecord | undefined): Promise<KadRecord>;
}

export function write(context: Context, plan: Write, options: Options): Promise<Stored> {
  return context.withWriteLock(plan.target, options, () =>
    writeLocked(context, plan, context.deadline(options)),
  );
}

async function writeLocked(context: Context, plan: Write, deadline: Deadline): Promise<Stored> {
  const { target, expected } = plan;
  // An immutable value has no dates, so any clock can write it.
  const offset = target.kind === Kind.immutable ? 0n : await context.clock.offset(deadline);
  checkOffset(offset, MAX_CLOCK_SKEW);

  let previous = await readPrevious(context, plan, deadline);
  for (let outbids = 0; ; outbids++) {
    if (previous && isAtVersionLimit(previous, offset)) {
      await sleep(1000 * Number(OFFSET_PRECISION), deadline.signal);
    }

    const now = unixNow();
    const record = await plan.build(now, previous);
    // Holders would accept a pair that has already ended by their clocks, but no reader would get it.
    if (record.end <= now - offset) {
      checkOffset(offset, OFFSET_PRECISION);
    }

    const { answers, failures } = await gather<void>(context.gateways, deadline, {
      ask: (exchange) => deliver(exchange, { record, type: target.type }, context.network),
      judge: (tally) => judge(tally, context.majority),
      lingerMs: LINGER_MS,
    });
    if (answers.length >= context.majority) {
      // Holders store a client's record for at most the maximum TTL, whatever its horizon is.
      const end = record.hasHorizon ? min(record.end, now + context.network.maxTtl) : record.end;
      return {
        key: toHex(record.key),
        version: record.version,
        expires: toDate(end),
        horizon: horizonOf(record),
        gateways: answers.length,
      };
    }

    // The version of a typed record is a function of its value, so the client cannot raise it.
    const mayOutbid = expected === undefined && !isTyped(target.kind) && outbids < MAX_OUTBIDS;
    const pause = backoff(outbids, MAX_OUTBID_PAUSE_MS);
    const winner = provenWinner(failures);
    // One gateway can invent a pair with dates that only this device's clock accepts. The next
    // attempt ignores that predecessor. If a real one is newer, it then appears as the winner.
    // One gateway can also invent a refusal, so the refusals alone must prevent a majority.
    const mayAcceptDates = context.gateways.length - failures.filter(refusesDates).length;
    const isMisled = target.kind === Kind.pair && previous && mayAcceptDates < context.majority;
    if (!mayOutbid || !(winner || isMisled) || performance.now() + pause >= deadline.time) {
      const maySpread = outbids > 0 || answers.length > 0 || failures.some(mayHaveStored);
      throw summarize(failures, maySpread);
    }

    previous = winner;
    await sleep(pause, deadline.signal);
  }
}

/**
 * Whether holders may refuse the successor of a pair as from the future. A hostile writer can take
 * the greatest valid version, and the limit then has to advance first.
 */
function isAtVersionLimit({ kind, version }: KadRecord, offset: bigint): boolean {
  const ahead = version / 1_000_000n - (unixNow() - offset);
  return kind === Kind.pair && ahead > MAX_CLOCK_SKEW - OFFSET_PRECISION;
}

/** Reads the version that a pair or a signed record must outbid and outlive. */
async function readPrevious(
  context: Context,
  { target, expected }: Write,
  deadline: Deadline,
): Promise<KadRecord | undefined> {
  if (target.kind !== Kind.pair && target.kind !== Kind.signed) {
    return undefined;
  }
  const found = await read(context, target, deadline);
  if (found.error) {
    throw found.error;
  }

  // Holders refuse only later versions, so they would accept an expected version that never existed.
  // A marker counts as no record, but a writer that has read it in time may also expect its version.
  const [previous] = found.records;
  const current = previous && previous.expiry > unixNow() ? previous : undefined;
  const version = current?.version ?? 0n;
  if (expected !== undefined && expected !== version && expected !== previous?.version) {
    const actual = current?.isTombstone
      ? `but the record was deleted in version ${version}`
      : `found ${version}`;
    // A read of a deleted record returns null, so only this error reveals the version.
    const hint = current?.isTombstone ? "pass `error.version` as `expected`" : undefined;
    throw new KadError("precondition_failed", `expected version ${expected}, ${actual}`, {
      version,
      hint,
    });
  }
  return previous;
}

function judge({ answers, failures, pending }: Tally<void>, majority: number): Progress {
  if (answers.length >= majority) {
    return "decided";
  }

  // A concurrent writer can split the verdicts of honest gateways, so the write does not wait long
  // for a gateway that may hang. It does wait briefly, because one gateway can invent a newer pair.
  const conflicts = failures.filter(({ error }) => error instanceof Conflict);
  if (answers.length + conflicts.length >= majority && provenWinner(conflicts)) {
    return conflicts.length >= majority ? "decided" : "closing";
  }

  // After a failure, the remaining verdicts still show whether the record may spread.
  return answers.length + pending >= majority ? "open" : "closing";
}

function provenWinner(failures: Failure[]): KadRecord | undefined {
  const winners = failures.flatMap(({ error }) =>
    error instanceof Conflict && error.winner ? [error.winner] : [],
  );
  return winners.sort(precedence).at(-1);
}

function refusesDates({ error }: Failure): boolean {
  return error instanceof RecordError && ["from_the_future", "bad_ttl"].includes(error.reason);
}

function mayHaveStored({ error }: Failure): boolean {
  return error.maySpread || error.code === "invalid_response";
}
