/**
 * Reads through all gateways. While a minority is faulty, any majority includes an honest gateway
 * that has read from a quorum of holders, so the greatest verified record is current.
 *
 * The exception is a compare-and-swap that its holders have refused, and that a faulty gateway serves
 * anyway. It loses against a version that breaks its condition, if a majority has that version.
 */

import { KadError } from "../error.js";
import { checkOptions, READ_OPTIONS } from "../options.js";
import { hasSubkeys, isLive, Kind, type KadRecord } from "../record/layout.js";
import { breaksCondition, RecordSet, versionOrder } from "../record/precedence.js";
import type { Listing, ReadOptions } from "../results.js";
import { CLOCK_TOLERANCE, unixNow } from "../time.js";
import { fetchAnswer, type Answer, type Target } from "./answer.js";
import { checkOffset } from "./clock.js";
import type { Context } from "./context.js";
import { gather, summarize, type Deadline, type Progress, type Tally } from "./gather.js";

export interface Found {
  /** The winner of each subkey, including tombstones, markers and ended pairs. */
  records: KadRecord[];
  /** The records that have a value. */
  live: KadRecord[];
  isComplete: boolean;
  /** Why the read is unconfirmed; absent if it is confirmed. */
  error?: KadError;
}

/** Converts a record to the form in which the application gets it. */
export type Convert<T> = (record: KadRecord, confirmed: boolean) => T;

/** Reads a key with one record. `null` is always confirmed. */
export async function readOne<T>(
  context: Context,
  target: Target,
  convert: Convert<T>,
  options: ReadOptions,
): Promise<T | null> {
  return readAs(context, target, options, ({ live: [record], error }) =>
    record ? convert(record, !error) : null,
  );
}

/** Reads a key with subkeys. An empty list is always confirmed. */
export async function readList<T>(
  context: Context,
  target: Target,
  convert: Convert<T>,
  options: ReadOptions,
): Promise<Listing<T>> {
  return readAs(context, target, options, ({ live, isComplete, error }) => ({
    items: live.map((record) => convert(record, !error)),
    complete: isComplete,
    confirmed: !error,
  }));
}

/** Fails if the read is unconfirmed, unless the caller allows that. The error offers the result. */
async function readAs<T>(
  context: Context,
  target: Target,
  options: ReadOptions,
  toResult: (found: Found) => T,
): Promise<T> {
  // The hash confirms an immutable value.
  const canChange = target.kind !== Kind.immutable;
  checkOptions(options, canChange ? READ_OPTIONS : undefined);

  const found = await read(context, target, context.deadline(options));
  const result = toResult(found);
  if (found.error && canChange && !options.allowStale) {
    const { code, message, hint, cause } = found.error;
    throw new KadError(code, message, {
      hint: `${hint}; or accept a value that may be outdated with the option \`allowStale\``,
      cause,
      stale: result,
    });
  }
  return result;
}

/** Fails if the read is unconfirmed and has found no value. */
export async function read(context: Context, target: Target, deadline: Deadline): Promise<Found> {
  const { majority } = context;
  const { answers, failures } = await gather<Answer>(context.gateways, deadline, {
    ask: (exchange) => fetchAnswer(exchange, target, context.network),
    judge: (tally) => judge(tally, target, majority),
  });

  const prevailing = rivalsOf(answers, target).find(({ votes }) => votes >= majority)?.rival;
  const winners = new RecordSet();
  for (const { gateway, records, error } of answers) {
    records
      .filter((record) => !prevailing || !breaksCondition(prevailing, record))
      .forEach((record) => winners.add(record));
    if (error) {
      failures.unshift({ gateway, error });
    }
  }
  const now = unixNow();
  const records = winners.sorted();
  const live = records.filter((record) => isLive(record, now));

  const { confirmed, complete } = countVotes(answers);
  if (confirmed < majority) {
    const error = summarize(failures);
    if (live.length === 0) {
      throw error;
    }
    return { records, live, isComplete: false, error };
  }

  // Gateways also return markers and ended pairs, so only their clocks can show whether a value that
  // has ended here, or that is held beyond its expiry, is live.
  const doubtful = records.filter(
    (record) => !record.isTombstone && (record.end <= now || record.hidesUntil > record.expiry),
  );
  if (doubtful.length > 0) {
    const offset = await context.clock.offset(deadline);
    if (doubtful.some((record) => isLive(record, now - offset) !== isLive(record, now))) {
      checkOffset(offset, CLOCK_TOLERANCE);
    }
  }

  // The check of a type may have refused records because of the time that it was given.
  if (answers.filter((answer) => answer.hasInvalidRecords).length >= majority) {
    checkOffset(await context.clock.offset(deadline), CLOCK_TOLERANCE);
  }
  return { records, live, isComplete: complete >= majority };
}

function judge({ answers, pending }: Tally<Answer>, target: Target, majority: number): Progress {
  // The hash proves an immutable value, and there is no newer version.
  if (target.kind === Kind.immutable && answers.some((answer) => answer.records.length > 0)) {
    return "decided";
  }

  const { confirmed, complete } = countVotes(answers);
  if (confirmed < majority) {
    return confirmed + pending >= majority ? "open" : "closing";
  }

  // The remaining answers may overrule a swap.
  const rivals = rivalsOf(answers, target);
  if (rivals.some(({ votes }) => votes < majority && votes + pending >= majority)) {
    return "open";
  }

  // One gateway must not be able to mark a list as incomplete.
  const mayBecomeComplete = complete < majority && complete + pending >= majority;
  return hasSubkeys(target.kind) && mayBecomeComplete ? "closing" : "decided";
}

/** The versions that break the condition of another answer, with the number of their gateways. */
function rivalsOf(answers: Answer[], target: Target): { rival: KadRecord; votes: number }[] {
  const versions = target.kind === Kind.signed ? answers.flatMap(({ records }) => records) : [];
  return versions
    .filter((rival) => versions.some((swap) => breaksCondition(rival, swap)))
    .map((rival) => ({
      rival,
      votes: versions.filter((version) => versionOrder(version, rival) === 0).length,
    }));
}

function countVotes(answers: Answer[]): { confirmed: number; complete: number } {
  const confirmed = answers.filter((answer) => !answer.error);
  const complete = confirmed.filter((answer) => answer.isComplete);
  return { confirmed: confirmed.length, complete: complete.length };
}
