/** Cancellation, pauses and queues. */

const abortListeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls `listener` once the signal is aborted, and returns a function that removes the listener.
 * Calls share one event listener for each signal, because Node.js warns about more than 10.
 */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (!signal) {
    return () => {};
  }
  if (signal.aborted) {
    listener();
    return () => {};
  }

  const listeners = abortListeners.get(signal) ?? new Set();
  if (!abortListeners.has(signal)) {
    abortListeners.set(signal, listeners);
    signal.addEventListener("abort", () => listeners.forEach((notify) => notify()));
  }
  listeners.add(listener);
  return () => listeners.delete(listener);
}

/** Waits for a promise, or rejects with the reason of the signal. */
export function abortable<T>(promise: Promise<T>, signal?: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const removeListener = onAbort(signal, () => reject(signal?.reason));
    promise.then(resolve, reject).finally(removeListener);
  });
}

/** Resolves after a pause, or as soon as the signal is aborted. */
export function sleep(milliseconds: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const timer = setTimeout(
      () => {
        removeListener();
        resolve();
      },
      Math.max(milliseconds, 0),
    );
    const removeListener = onAbort(signal, () => {
      clearTimeout(timer);
      resolve();
    });
  });
}

/** An exponentially growing pause in milliseconds, with jitter so that clients spread out. */
export function backoff(retries: number, longest: number): number {
  return Math.min(200 * 2 ** retries, longest) * (0.5 + Math.random() / 2);
}

/** Runs a limited number of tasks concurrently, in the order of the calls. */
export class Semaphore {
  readonly #limit: number;
  readonly #waiting = new Set<() => void>();
  #running = 0;

  constructor(limit: number) {
    this.#limit = limit;
  }

  get isIdle(): boolean {
    return this.#running === 0;
  }

  /** Aborting the signal removes a task that has not started. */
  async run<T>(signal: AbortSignal | undefined, task: () => Promise<T>): Promise<T> {
    await this.#acquire(signal);
    try {
      return await task();
    } finally {
      this.#release();
    }
  }

  async #acquire(signal: AbortSignal | undefined): Promise<void> {
    signal?.throwIfAborted();
    if (this.#running < this.#limit) {
      this.#running++;
      return;
    }

    await new Promise<void>((resolve, reject) => {
      const start = () => {
        removeListener();
        resolve();
      };
      const removeListener = onAbort(signal, () => {
        this.#waiting.delete(start);
        reject(signal?.reason);
      });
      this.#waiting.add(start);
    });
  }

  #release(): void {
    const [startNext] = this.#waiting;
    if (startNext) {
      this.#waiting.delete(startNext);
      startNext();
    } else {
      this.#running--;
    }
  }
}
