/** Keeps one WATCH request waiting at one gateway. */

import { backoff, sleep } from "../async.js";
import { expectKadError } from "../error.js";
import type { Gateway } from "../gateway.js";
import { watch, type Changes, type Filter } from "../wire/messages.js";
import type { Health } from "./subscription.js";

/** A gateway answers after 19 s at the latest. */
const TIMEOUT_MS = 25_000;
/** The least time between two requests, however fast a gateway answers. */
const MIN_INTERVAL_MS = 100;
/** The pause after invalid records, which bounds the time spent on verifying forgeries. */
const INVALID_RECORD_PAUSE_MS = 1000;
const MAX_RECONNECT_PAUSE_MS = 1500;
const MAX_REFUSAL_PAUSE_MS = 20_000;

/** The keys of a poller, and the recipient of their records. */
export interface Sink {
  filters(): Filter[];
  /** Resolves with whether all records were valid. */
  receive(records: Uint8Array[]): Promise<boolean>;
}

export class Poller {
  health: Health = "partial";
  readonly #gateway: Gateway;
  readonly #sink: Sink;
  readonly #stopped = new AbortController();
  #request: AbortController | undefined;
  #cursor: bigint | undefined;
  #hasNewKeys = false;
  #failures = 0;

  constructor(gateway: Gateway, sink: Sink) {
    this.#gateway = gateway;
    this.#sink = sink;
    void this.#run();
  }

  /** Starts again without a cursor, because the cursor may be past the records of a new key. */
  restart(): void {
    this.#hasNewKeys = true;
    // A request without a cursor returns immediately. Aborting it too could starve the other keys.
    if (this.#cursor !== undefined) {
      this.#request?.abort();
    }
  }

  stop(): void {
    this.#stopped.abort();
    this.#request?.abort();
  }

  async #run(): Promise<void> {
    const { signal } = this.#stopped;
    // Watches that start together share the first request.
    await sleep(0, signal);

    while (!signal.aborted) {
      const earliest = performance.now() + MIN_INTERVAL_MS;
      const errorPause = await this.#poll();

      // Browsers delay the timers of hidden tabs by up to a minute, so avoid needless timers.
      const pause = Math.max(errorPause, earliest - performance.now());
      if (pause > 0) {
        await sleep(pause, signal);
      }
    }
  }

  /** Handles one request, and returns the milliseconds to wait before the next request. */
  async #poll(): Promise<number> {
    if (this.#hasNewKeys) {
      this.#hasNewKeys = false;
      this.#cursor = undefined;
    }

    try {
      const changes = await this.#send();
      this.#cursor = changes.cursor;
      this.#failures = 0;
      this.health = changes.isPartial ? "partial" : "live";

      const areValid = await this.#sink.receive(changes.records);
      return areValid ? 0 : INVALID_RECORD_PAUSE_MS;
    } catch (caught) {
      const error = expectKadError(caught);
      const wasRestarted = this.#hasNewKeys && this.#cursor !== undefined;
      // The gateway may drop the keys before the next request.
      this.#cursor = undefined;
      if (wasRestarted) {
        return 0;
      }

      const isRefusal = ["rate_limited", "unauthorized", "forbidden", "invalid_request"].includes(
        error.code,
      );
      this.health = error.code === "rate_limited" ? "partial" : "down";
      return backoff(this.#failures++, isRefusal ? MAX_REFUSAL_PAUSE_MS : MAX_RECONNECT_PAUSE_MS);
    }
  }

  async #send(): Promise<Changes> {
    const request = new AbortController();
    const timer = setTimeout(() => request.abort(), TIMEOUT_MS);
    this.#request = request;

    try {
      return await this.#gateway.send(watch(this.#sink.filters(), this.#cursor), request.signal);
    } finally {
      clearTimeout(timer);
    }
  }
}
