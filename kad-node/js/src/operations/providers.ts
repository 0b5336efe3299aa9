/** The operations on provider announcements. */

import { concat, KEY_BYTES, parseKey, toBytes, type Data } from "../bytes.js";
import { KadError } from "../error.js";
import { idOf } from "../hash.js";
import { checkOptions } from "../options.js";
import type { Target } from "../quorum/answer.js";
import type { Context } from "../quorum/context.js";
import { readList } from "../quorum/read.js";
import { write } from "../quorum/write.js";
import { buildSigned, checkTtl, checkValue, nextVersion } from "../record/build.js";
import { Kind, MAX_INSTANCE, type KadRecord } from "../record/layout.js";
import type {
  ListChange,
  Listing,
  Options,
  PutOptions,
  ReadOptions,
  Stored,
  Watch,
} from "../results.js";
import { toDate } from "../time.js";
import { reportLists } from "../watch/events.js";
import type { Watches } from "../watch/watches.js";
import { escapePayload, stripAddress } from "../wire/address.js";

/** A node or a client that has announced a key. */
export interface Provider {
  id: string;
  /** Distinguishes the announcements of one provider; empty if it has named no instance. */
  instance: Uint8Array<ArrayBuffer>;
  /** The application's data, without the address that a node may add. */
  payload: Uint8Array<ArrayBuffer>;
  expires: Date;
}

/** Selects one of a provider's announcements under a key. */
export interface InstanceOptions extends Options {
  /** A name of up to 64 bytes. Each instance is announced and withdrawn alone. Default: empty. */
  instance?: Data;
}

/** The options of an announcement. */
export interface AnnounceOptions extends PutOptions, InstanceOptions {
  /** Up to 1 KiB of the application's data. Default: empty. */
  payload?: Data;
}

/** The providers of a key, which is the hash of some content or the `topicKey` of a name. */
export class Providers {
  readonly #context: Context;
  readonly #watches: Watches;

  constructor(context: Context, watches: Watches) {
    this.#context = context;
    this.#watches = watches;
  }

  /** Announces this client as a provider. Repeat the call before the announcement expires. */
  async announce(key: string, options: AnnounceOptions = {}): Promise<Stored> {
    checkOptions(options, ["payload", "instance", "ttl", "signal"]);
    const { network } = this.#context;
    const payload = escapePayload(toBytes(options.payload ?? "", "the payload"));
    const value = checkValue(Kind.provider, payload, network);
    return this.#write(key, value, checkTtl(options.ttl, network), options);
  }

  /** Withdraws this client's announcement of one instance. */
  async withdraw(key: string, options: InstanceOptions = {}): Promise<Stored> {
    checkOptions(options, ["instance", "signal"]);
    return this.#write(key, null, this.#context.network.maxTtl, options);
  }

  /** Lists each instance of each provider. Those without an instance are in the order of their ids. */
  async get(key: string, options: ReadOptions = {}): Promise<Listing<Provider>> {
    return readList(this.#context, targetOf(key), toProvider, options);
  }

  /** Reports the list, and again whenever a provider appears, changes, withdraws or expires. */
  watch(key: string, options: ReadOptions = {}): Watch<ListChange<Provider>> {
    return this.#watches.open(targetOf(key), reportLists(toProvider), options);
  }

  #write(
    key: string,
    value: Uint8Array | null,
    ttl: bigint,
    options: InstanceOptions,
  ): Promise<Stored> {
    const target = targetOf(key);
    const instance = toBytes(options.instance ?? "", "the instance");
    if (instance.length > MAX_INSTANCE) {
      throw new KadError("invalid_request", `the instance must have at most ${MAX_INSTANCE} bytes`);
    }

    const build = async (now: bigint, previous?: KadRecord) => {
      const draft = {
        kind: Kind.provider,
        name: concat(target.key, instance),
        value,
        version: nextVersion(previous),
        issued: now,
        expiry: now + ttl,
      };
      return buildSigned(draft, await this.#context.keypair(), this.#context.network);
    };
    return write(this.#context, { target, build }, options);
  }
}

function targetOf(key: string): Target {
  return { kind: Kind.provider, key: parseKey(key, "the key", "for a name, pass topicKey(name)") };
}

function toProvider(record: KadRecord): Provider {
  return {
    id: idOf(record.author),
    instance: record.name.slice(KEY_BYTES),
    payload: stripAddress(record.value).slice(),
    expires: toDate(record.expiry),
  };
}
