/** The operations on provider announcements. */

import { parseKey, toBytes, toHex, type Data } from "../bytes.js";
import { checkOptions } from "../options.js";
import type { Target } from "../quorum/answer.js";
import type { Context } from "../quorum/context.js";
import { readList } from "../quorum/read.js";
import { write } from "../quorum/write.js";
import { buildSigned, checkTtl, checkValue, nextVersion } from "../record/build.js";
import { Kind, type KadRecord } from "../record/layout.js";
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
  /** The application's data, without the address that a node may add. */
  payload: Uint8Array<ArrayBuffer>;
  expires: Date;
}

/** The options of an announcement. */
export interface AnnounceOptions extends PutOptions {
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
    checkOptions(options, ["payload", "ttl", "signal"]);
    const { network } = this.#context;
    const payload = escapePayload(toBytes(options.payload ?? "", "the payload"));
    const value = checkValue(Kind.provider, payload, network);
    return this.#write(key, value, checkTtl(options.ttl, network), options);
  }

  /** Withdraws this client's announcement. */
  async withdraw(key: string, options: Options = {}): Promise<Stored> {
    checkOptions(options);
    return this.#write(key, null, this.#context.network.maxTtl, options);
  }

  /** Lists the providers, in the order of their ids. */
  async get(key: string, options: ReadOptions = {}): Promise<Listing<Provider>> {
    return readList(this.#context, targetOf(key), toProvider, options);
  }

  /** Reports the list, and again whenever a provider appears, changes, withdraws or expires. */
  watch(key: string, options: ReadOptions = {}): Watch<ListChange<Provider>> {
    return this.#watches.open(targetOf(key), reportLists(toProvider), options);
  }

  #write(key: string, value: Uint8Array | null, ttl: bigint, options: Options): Promise<Stored> {
    const target = targetOf(key);
    const build = async (now: bigint, previous?: KadRecord) => {
      const draft = {
        kind: Kind.provider,
        name: target.key,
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
    id: toHex(record.subkey),
    payload: stripAddress(record.value).slice(),
    expires: toDate(record.expiry),
  };
}
