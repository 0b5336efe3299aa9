/** The state of one watch: the newest verified records, from reads and from WATCH answers. */

import { backoff } from "../async.js";
import { expectKadError, type KadError } from "../error.js";
import { MAX_LIST_BYTES, type Target } from "../quorum/answer.js";
import type { Context } from "../quorum/context.js";
import { read } from "../quorum/read.js";
import { hasSubkeys, type KadRecord } from "../record/layout.js";
import { breaksCondition, RecordSet } from "../record/precedence.js";
import { verify } from "../record/verify.js";
import type { ReadOptions } from "../results.js";
import { unixNow } from "../time.js";

/** The interval of reads while WATCH requests may miss changes. */
const READ_INTERVAL_MS = 20_000;
const MIN_READ_INTERVAL_MS = 1000;

/** Whether WATCH requests deliver all changes, may miss some, or do not reach their gateways. */
export type Health = "live" | "partial" | "down";

export class Subscription {
  readonly target: Target;
  /** Whether an unconfirmed read counts as a success. */
  readonly allowStale: boolean;
  readonly records = new RecordSet();
  /** Whether a read has succeeded. Until then, `records` may hold one gateway's replay. */
  isReady = false;
  isConfirmed = false;
  isComplete = false;
  /** The error of the latest read. */
  error: KadError | undefined;

  readonly #context: Context;
  readonly #signal: AbortSignal;
  readonly #notify: () => void;
  #isReading = false;
  /** Whether a pushed record needs a read to decide between a faulty gateway and a wrong clock. */
  #needsRead = false;
  /** Whether a read has to decide between a swap and a version that breaks its condition. */
  #isDisputed = false;
  #lastRead = { time: 0, wasDown: false };
  #failedReads = 0;
  #readInterval = READ_INTERVAL_MS;

  /** `notify` is called whenever the state may have changed. */
  constructor(
    context: Context,
    target: Target,
    { signal, allowStale = false }: ReadOptions & { signal: AbortSignal },
    notify: () => void,
  ) {
    this.target = target;
    this.allowStale = allowStale;
    this.#context = context;
    this.#signal = signal;
    this.#notify = notify;
  }

  /** Adds an unverified record from a WATCH answer, and throws if the record is invalid. */
  async receive(record: KadRecord): Promise<void> {
    if (!this.records.isNewer(record) && !this.#isRival(record)) {
      return;
    }

    const now = unixNow();
    try {
      await verify(record, this.#context.network, now, this.target.type);
    } catch (error) {
      this.#needsRead = true;
      throw error;
    }
    this.#needsRead ||= record.end <= now;
    if (this.#isRival(record)) {
      this.#isDisputed = true;
      return;
    }

    if (this.records.bytes < MAX_LIST_BYTES) {
      this.records.add(record);
    } else {
      this.isComplete = false;
    }
    this.#notify();
  }

  /** Whether this record or the held record breaks the condition of the other. */
  #isRival(record: KadRecord): boolean {
    const held = this.records.get(record.subkey);
    return held !== undefined && (breaksCondition(held, record) || breaksCondition(record, held));
  }

  /** Notices expiries, and starts a read if one is due. */
  tick(health: Health): void {
    // A single record stays after its expiry, so that no older version is ever reported.
    if (hasSubkeys(this.target.kind)) {
      const now = unixNow();
      this.records.removeWhere((record) => record.hidesUntil <= now);
    }
    this.#notify();

    if (!this.#isReading && this.#isReadDue(health)) {
      void this.refresh(health === "down");
    }
  }

  #isReadDue(health: Health): boolean {
    const elapsed = performance.now() - this.#lastRead.time;

    // The read reports an outage, or its end, to the application.
    const hasHealthChanged = (health === "down") !== this.#lastRead.wasDown;
    if (hasHealthChanged || (this.#isDisputed && !this.error)) {
      return elapsed >= MIN_READ_INTERVAL_MS;
    }
    const isCurrent = health === "live" && this.isComplete && !this.error && !this.#needsRead;
    return !isCurrent && elapsed >= this.#readInterval;
  }

  /** Reads the key through all gateways. */
  async refresh(isDown: boolean): Promise<void> {
    this.#isReading = true;
    this.#needsRead = false;
    this.#isDisputed = false;

    try {
      const deadline = this.#context.deadline({ signal: this.#signal });
      const found = await read(this.#context, this.target, deadline);
      if (found.error && !this.allowStale) {
        throw found.error;
      }

      // Any peer can add to a list, so a list that has reached the limit starts again.
      if (this.records.bytes >= MAX_LIST_BYTES) {
        this.records.removeWhere(() => true);
      }
      // A swap has lost if a confirmed read finds a version that breaks its condition.
      const [newest] = found.records;
      if (newest && !found.error) {
        this.records.removeWhere((held) => breaksCondition(newest, held));
      }
      found.records.forEach((record) => this.records.add(record));
      this.isReady = true;
      this.isConfirmed = !found.error;
      this.isComplete = found.isComplete;
      this.error = undefined;
      this.#failedReads = 0;
      this.#readInterval = READ_INTERVAL_MS;
    } catch (error) {
      if (this.#signal.aborted) {
        return;
      }
      this.error = expectKadError(error);
      this.#failedReads++;
      this.#readInterval = MIN_READ_INTERVAL_MS + backoff(this.#failedReads, READ_INTERVAL_MS);
    }

    this.#isReading = false;
    this.#lastRead = { time: performance.now(), wasDown: isDown };
    this.#notify();
  }
}
