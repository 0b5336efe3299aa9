/** Up to 128 watched keys that share one WATCH request at each gateway. */

import { expectKadError } from "../error.js";
import type { Context } from "../quorum/context.js";
import { parseRecord } from "../record/layout.js";
import { filterId, MAX_FILTERS, type Filter } from "../wire/messages.js";
import { Poller, type Sink } from "./poller.js";
import type { Health, Subscription } from "./subscription.js";

export class Group implements Sink {
  readonly #majority: number;
  readonly #pollers: Poller[];
  readonly #keys = new Map<string, { filter: Filter; subscriptions: Set<Subscription> }>();

  constructor(context: Context) {
    this.#majority = context.majority;
    this.#pollers = context.gateways.map((gateway) => new Poller(gateway, this));
  }

  get isEmpty(): boolean {
    return this.#keys.size === 0;
  }

  get isFull(): boolean {
    return this.#keys.size === MAX_FILTERS;
  }

  /** The best health that a majority of the gateways reaches. */
  get health(): Health {
    const reachable = this.#pollers.filter((poller) => poller.health !== "down");
    const live = reachable.filter((poller) => poller.health === "live");
    if (live.length >= this.#majority) {
      return "live";
    }
    return reachable.length >= this.#majority ? "partial" : "down";
  }

  has(filter: Filter): boolean {
    return this.#keys.has(filterId(filter));
  }

  add(subscription: Subscription): void {
    const id = filterId(subscription.target);
    const entry = this.#keys.get(id);
    if (entry) {
      entry.subscriptions.add(subscription);
    } else {
      this.#keys.set(id, { filter: subscription.target, subscriptions: new Set([subscription]) });
      this.#pollers.forEach((poller) => poller.restart());
    }
  }

  /** Removing the last subscription stops the group for good. */
  remove(subscription: Subscription): void {
    const id = filterId(subscription.target);
    const subscriptions = this.#keys.get(id)?.subscriptions;
    subscriptions?.delete(subscription);
    if (subscriptions?.size === 0) {
      this.#keys.delete(id);
    }
    if (this.isEmpty) {
      this.#pollers.forEach((poller) => poller.stop());
    }
  }

  filters(): Filter[] {
    return [...this.#keys.values()].map(({ filter }) => filter);
  }

  async receive(records: Uint8Array[]): Promise<boolean> {
    let areValid = true;
    const markInvalid = (error: unknown) => {
      expectKadError(error);
      areValid = false;
    };

    for (const bytes of records) {
      try {
        const record = parseRecord(bytes);
        // Each subscription verifies for itself, because it may have its own check.
        for (const subscription of this.#keys.get(filterId(record))?.subscriptions ?? []) {
          await subscription.receive(record).catch(markInvalid);
        }
      } catch (error) {
        markInvalid(error);
      }
    }
    return areValid;
  }
}
