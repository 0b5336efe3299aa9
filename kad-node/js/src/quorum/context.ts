/** The state that the operations of one client share. */

import { Semaphore } from "../async.js";
import type { Gateway } from "../gateway.js";
import { Keypair } from "../keypair.js";
import type { Network } from "../network.js";
import type { Options } from "../results.js";
import { filterId, type Filter } from "../wire/messages.js";
import { Clock } from "./clock.js";
import { majorityOf, type Deadline } from "./gather.js";

export class Context {
  readonly gateways: readonly Gateway[];
  readonly majority: number;
  readonly network: Network;
  readonly clock: Clock;
  readonly #timeoutMs: number;
  readonly #writeLocks = new Map<string, Semaphore>();
  #keypair: Promise<Keypair> | undefined;

  constructor(gateways: Gateway[], network: Network, timeoutMs: number, keypair?: Keypair) {
    this.gateways = gateways;
    this.majority = majorityOf(gateways);
    this.network = network;
    this.clock = new Clock(gateways);
    this.#timeoutMs = timeoutMs;
    this.#keypair = keypair && Promise.resolve(keypair);
  }

  keypair(): Promise<Keypair> {
    this.#keypair ??= Keypair.generate();
    return this.#keypair;
  }

  /** The deadline of an operation that starts now. */
  deadline({ signal }: Options): Deadline {
    return { time: performance.now() + this.#timeoutMs, signal };
  }

  /** Runs the writes of one key in the order of their calls, so that the last call wins. */
  async withWriteLock<T>(filter: Filter, options: Options, task: () => Promise<T>): Promise<T> {
    const id = filterId(filter);
    const lock = this.#writeLocks.get(id) ?? new Semaphore(1);
    this.#writeLocks.set(id, lock);

    try {
      return await lock.run(options.signal, task);
    } finally {
      if (lock.isIdle && this.#writeLocks.get(id) === lock) {
        this.#writeLocks.delete(id);
      }
    }
  }
}
