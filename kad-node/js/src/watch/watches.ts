/** All watches of a client: their assignment to shared requests, and their streams. */

import { onAbort } from "../async.js";
import { checkOptions, READ_OPTIONS } from "../options.js";
import type { Target } from "../quorum/answer.js";
import type { Context } from "../quorum/context.js";
import type { ReadOptions, Watch } from "../results.js";
import type { Reporter } from "./events.js";
import { Group } from "./group.js";
import { Subscription } from "./subscription.js";

/** Waiting requests at each gateway. Reads and writes get the rest of a browser's 6 connections. */
const MAX_GROUPS = 4;

/** The interval of checks for expiries and due reads. Long timers would pause while a device sleeps. */
const TICK_MS = 500;

export class Watches {
  readonly #context: Context;
  /** A subscription without a group relies on periodic reads until a group has space. */
  readonly #subscriptions = new Map<Subscription, Group | undefined>();
  #groups: Group[] = [];
  #ticker: ReturnType<typeof setInterval> | undefined;

  constructor(context: Context) {
    this.#context = context;
  }

  open<T>(target: Target, report: Reporter<T>, options: ReadOptions): Watch<T> {
    checkOptions(options, READ_OPTIONS);
    const closed = new AbortController();
    const stream = this.#stream(target, report, options, closed);

    // A generator queues `return()` behind a pending `next()`, which may never resolve by itself.
    const finish = stream.return.bind(stream);
    stream.return = (value) => {
      closed.abort();
      return finish(value);
    };
    return stream;
  }

  /** Derives each event when the consumer asks for it, so a slow consumer builds up no queue. */
  async *#stream<T>(
    target: Target,
    report: Reporter<T>,
    options: ReadOptions,
    closed: AbortController,
  ): Watch<T> {
    let wake = () => {};
    const subscription = new Subscription(
      this.#context,
      target,
      { ...options, signal: closed.signal },
      () => wake(),
    );
    const removeListener = onAbort(options.signal, () => closed.abort());

    this.#add(subscription);
    onAbort(closed.signal, () => {
      removeListener();
      this.#remove(subscription);
      wake();
    });

    try {
      while (!closed.signal.aborted) {
        const event = report(subscription);
        if (event) {
          yield event;
        } else {
          await new Promise<void>((resolve) => (wake = resolve));
        }
      }
    } finally {
      closed.abort();
    }
  }

  #add(subscription: Subscription): void {
    const group = this.#assign(subscription);
    this.#ticker ??= setInterval(() => this.#tick(), TICK_MS);
    void subscription.refresh(group?.health === "down");
  }

  #assign(subscription: Subscription): Group | undefined {
    let group =
      this.#groups.find((group) => group.has(subscription.target)) ??
      this.#groups.find((group) => !group.isFull);
    if (!group && this.#groups.length < MAX_GROUPS) {
      group = new Group(this.#context);
      this.#groups.push(group);
    }

    group?.add(subscription);
    this.#subscriptions.set(subscription, group);
    return group;
  }

  #remove(subscription: Subscription): void {
    this.#subscriptions.get(subscription)?.remove(subscription);
    this.#subscriptions.delete(subscription);
    this.#groups = this.#groups.filter((group) => !group.isEmpty);

    if (this.#subscriptions.size === 0) {
      clearInterval(this.#ticker);
      this.#ticker = undefined;
    }
  }

  #tick(): void {
    for (const [subscription, assigned] of this.#subscriptions) {
      const group = assigned ?? this.#assign(subscription);
      subscription.tick(group?.health ?? "partial");
    }
  }
}
