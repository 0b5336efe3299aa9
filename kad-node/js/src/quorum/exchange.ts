/** The requests of one operation to one gateway. */

import { backoff, sleep } from "../async.js";
import { expectKadError, KadError } from "../error.js";
import type { Gateway } from "../gateway.js";
import type { Request } from "../wire/messages.js";

const MAX_RETRY_PAUSE_MS = 1000;

export class Exchange {
  readonly gateway: Gateway;
  /** The error to report if the operation ends before this exchange. */
  error: KadError;
  readonly #controller = new AbortController();
  #isNeeded = true;

  constructor(gateway: Gateway) {
    this.gateway = gateway;
    this.error = new KadError("no_answer", "no answer in time", {
      hint: gateway.timeoutHint(),
      maySpread: true,
    });
  }

  /** Sends a request when the gateway has a free permit, and repeats it after transient errors. */
  async send<T>(request: Request<T>): Promise<T> {
    const { signal } = this.#controller;
    this.requireNeeded();

    // Keeping the permit during a pause slows all other requests to a gateway that limits our rate.
    return this.gateway.permits.run(signal, async () => {
      for (let retries = 0; ; retries++) {
        try {
          return await this.gateway.send(request, signal);
        } catch (caught) {
          const error = expectKadError(caught);
          this.requireNeeded();

          // The gateway may just have closed a pooled connection. All requests are idempotent.
          const mayReconnect = error.code === "connection_failed" && retries === 0;
          if (error.code === "rate_limited") {
            await this.pause(error, retries);
          } else if (!mayReconnect) {
            throw error;
          }
        }
      }
    });
  }

  /** Waits before a retry. If the operation ends first, `error` is reported as the cause. */
  async pause(error: KadError, retries: number): Promise<void> {
    // The operation may end while the retry is in flight.
    this.error = new KadError(error.code, error.message, { hint: error.hint, maySpread: true });
    await sleep(backoff(retries, MAX_RETRY_PAUSE_MS), this.#controller.signal);
    this.requireNeeded();
  }

  /** Throws if the operation has ended, to avoid useless work. */
  requireNeeded(): void {
    if (!this.#isNeeded) {
      throw this.error;
    }
  }

  /** Lets the current request finish, but allows no further request. */
  release(): void {
    this.#isNeeded = false;
  }

  abort(): void {
    this.#controller.abort();
  }
}
