/** Asks all gateways concurrently, and collects their answers until the result is decided. */

import { abortable } from "../async.js";
import { expectKadError, KadError } from "../error.js";
import type { Gateway } from "../gateway.js";
import { Exchange } from "./exchange.js";

/** The wait for answers that can improve a result or an error, but cannot complete a quorum. */
const GRACE_MS = 2000;

/** The default time for unneeded requests to finish. Aborting a request closes its connection. */
const LINGER_MS = 250;

/** The limits of one operation. */
export interface Deadline {
  /** A reading of `performance.now()`. */
  time: number;
  signal?: AbortSignal;
}

/** Whether to wait for more answers: until the deadline, for a grace period, or not at all. */
export type Progress = "open" | "closing" | "decided";

export interface Failure {
  gateway: Gateway;
  error: KadError;
}

export interface Tally<T> {
  answers: T[];
  failures: Failure[];
  /** The number of gateways that may still answer. */
  pending: number;
}

interface Round<T> {
  ask(exchange: Exchange): Promise<T>;
  judge(tally: Tally<T>): Progress;
  /** The time for which unfinished requests continue after the result is decided. */
  lingerMs?: number;
}

export function majorityOf(gateways: readonly unknown[]): number {
  return Math.floor(gateways.length / 2) + 1;
}

/** Runs a round. In the result, gateways that have not answered count as failures. */
export async function gather<T>(
  gateways: readonly Gateway[],
  deadline: Deadline,
  round: Round<T>,
): Promise<Tally<T>> {
  deadline.signal?.throwIfAborted();
  const pending = new Set(gateways.map((gateway) => new Exchange(gateway)));
  const answers: T[] = [];
  const failures: Failure[] = [];

  const tasks = [...pending].map(async (exchange) => {
    try {
      answers.push(await round.ask(exchange));
    } catch (error) {
      failures.push({ gateway: exchange.gateway, error: expectKadError(error) });
    } finally {
      pending.delete(exchange);
    }
  });

  let timer: ReturnType<typeof setTimeout> | undefined;
  let isOver = false;
  let lingerMs = 0;
  const ended = new Promise<void>((resolve, reject) => {
    let endTime = deadline.time;
    const review = () => {
      if (isOver) {
        return;
      }
      const progress = round.judge({ answers, failures, pending: pending.size });
      if (progress === "decided" || pending.size === 0) {
        lingerMs = round.lingerMs ?? LINGER_MS;
        resolve();
        return;
      }

      if (progress === "closing") {
        endTime = Math.min(endTime, performance.now() + GRACE_MS);
      }
      clearTimeout(timer);
      timer = setTimeout(resolve, Math.max(endTime - performance.now(), 0));
    };
    tasks.forEach((task) => task.then(review, reject));
    review();
  });

  try {
    await abortable(ended, deadline.signal);
    const unanswered = [...pending].map(({ gateway, error }) => ({ gateway, error }));
    return { answers: [...answers], failures: [...failures, ...unanswered], pending: 0 };
  } finally {
    isOver = true;
    clearTimeout(timer);
    void windDown(pending, tasks, lingerMs);
  }
}

/** Ends the remaining exchanges, and leaves no timer that would keep Node.js running. */
async function windDown(
  pending: Set<Exchange>,
  tasks: Promise<void>[],
  lingerMs: number,
): Promise<void> {
  pending.forEach((exchange) => exchange.release());
  const timer = setTimeout(() => pending.forEach((exchange) => exchange.abort()), lingerMs);
  await Promise.allSettled(tasks);
  clearTimeout(timer);
}

/** The largest group of failures with one code, so that a single gateway cannot choose the error. */
function commonFailures(failures: Failure[]): Failure[] {
  const groups = failures.map(({ error }) =>
    failures.filter((other) => other.error.code === error.code),
  );
  return groups.sort((a, b) => b.length - a.length)[0] ?? [];
}

/** The error of a failed round: its most common cause, with the error of each gateway in `cause`. */
export function summarize(failures: Failure[], maySpread = false): KadError {
  const common = commonFailures(failures);
  const error = common[0]?.error ?? new KadError("quorum_not_met", "quorum not met");
  const urlsOf = (group: Failure[]) => group.map(({ gateway }) => gateway.url).join(", ");

  const cause = new AggregateError(
    failures.map((failure) => failure.error),
    `failed gateways: ${urlsOf(failures)}`,
  );
  return new KadError(error.code, `${error.message} (${urlsOf(common)})`, {
    hint: error.hint,
    maySpread,
    cause,
  });
}
