/**
 * Compares the local clock with the gateways' clocks. The result only detects errors: records are
 * always signed and verified by the local clock, which no gateway can move.
 */

import { abortable } from "../async.js";
import { KadError } from "../error.js";
import type { Gateway } from "../gateway.js";
import { CLOCK_TOLERANCE, unixNow } from "../time.js";
import { ping } from "../wire/messages.js";
import { gather, majorityOf, summarize, type Deadline } from "./gather.js";

const MAX_AGE_MS = 600_000;
/** A larger step of the wall clock means that it was set, or that the device has slept. */
const MAX_STEP_MS = 2000;

export class Clock {
  readonly #gateways: readonly Gateway[];
  #cached?: { offset: Promise<bigint>; wallTime: number; monotonicTime: number };

  constructor(gateways: readonly Gateway[]) {
    this.#gateways = gateways;
  }

  /** The seconds by which the local clock is ahead. Operations share one measurement. */
  offset(deadline: Deadline): Promise<bigint> {
    deadline.signal?.throwIfAborted();
    if (this.#cached) {
      const age = performance.now() - this.#cached.monotonicTime;
      const step = Date.now() - this.#cached.wallTime - age;
      if (age > MAX_AGE_MS || Math.abs(step) > MAX_STEP_MS) {
        this.#cached = undefined;
      }
    }

    this.#cached ??= {
      offset: this.#measure(deadline.time),
      wallTime: Date.now(),
      monotonicTime: performance.now(),
    };
    return abortable(this.#cached.offset, deadline.signal);
  }

  async #measure(time: number): Promise<bigint> {
    const majority = majorityOf(this.#gateways);
    const { answers, failures } = await gather<bigint>(
      this.#gateways,
      { time },
      {
        async ask(exchange) {
          const remote = await exchange.send(ping());
          return unixNow() - remote;
        },
        judge({ answers, pending }) {
          if (agreedOffset(answers, majority) !== undefined) {
            return "decided";
          }
          const awaitsMajority = answers.length < majority && answers.length + pending >= majority;
          return awaitsMajority ? "open" : "closing";
        },
      },
    );

    if (answers.length < majority) {
      this.#cached = undefined;
      throw summarize(failures);
    }
    // Gateways that disagree with each other are no evidence against the local clock.
    return agreedOffset(answers, majority) ?? 0n;
  }
}

/** The smallest offset that is close to the offsets of a majority. */
function agreedOffset(offsets: bigint[], majority: number): bigint | undefined {
  const agreed = offsets.filter((offset) => {
    const close = offsets.filter((other) => abs(other - offset) <= CLOCK_TOLERANCE);
    return close.length >= majority;
  });
  return agreed.sort((a, b) => Number(abs(a) - abs(b)))[0];
}

/** Throws if the offset exceeds `tolerance` seconds in either direction. */
export function checkOffset(offset: bigint, tolerance: bigint): void {
  if (abs(offset) > tolerance) {
    const direction = offset > 0n ? "ahead of" : "behind";
    throw new KadError(
      "wrong_clock",
      `this device's clock is ${abs(offset)} s ${direction} the gateways' clocks`,
    );
  }
}

function abs(value: bigint): bigint {
  return value < 0n ? -value : value;
}
