/** The entry point of the package. */

import type { Data } from "./bytes.js";
import { KadError } from "./error.js";
import { Gateway } from "./gateway.js";
import type { Keypair } from "./keypair.js";
import { resolveNetwork, type Network, type NetworkOptions } from "./network.js";
import { ImmutableValues } from "./operations/immutable.js";
import { pairTarget, toPair, writePair, type Pair } from "./operations/pairs.js";
import { Providers } from "./operations/providers.js";
import { SignedRecords } from "./operations/signed.js";
import { TypedRecords } from "./operations/typed.js";
import { checkOptions } from "./options.js";
import { Context } from "./quorum/context.js";
import { readOne } from "./quorum/read.js";
import { checkValue } from "./record/build.js";
import { Kind } from "./record/layout.js";
import type { RecordType } from "./record/type.js";
import type { Change, Options, PutOptions, ReadOptions, Stored, Watch } from "./results.js";
import { reportChanges } from "./watch/events.js";
import { Watches } from "./watch/watches.js";

const DEFAULT_TIMEOUT = 30;
/** In seconds. The limit also catches most timeouts that are given in milliseconds. */
const MAX_TIMEOUT = 600;

/** The options of a {@link Client}. */
export interface ClientOptions {
  /** The base URLs of the gateways. Three independent gateways tolerate one faulty gateway. */
  gateways: readonly string[];
  /** The name of the network, or its name and parameters. Default: `nautilus`. */
  network?: string | NetworkOptions;
  /** Signs this client's records. Default: a key pair that is generated when first needed. */
  keypair?: Keypair;
  /** For a closed network: the gateway's token, or the token of each URL of `gateways`. */
  token?: string | Readonly<Record<string, string>>;
  /** The `Origin` header that Node.js sends. Browsers always send the origin of the page. */
  origin?: string;
  /** The deadline of each operation in seconds, at most 600. Default: 30. */
  timeout?: number;
}

/**
 * Reads, writes and watches records through gateways. It signs and verifies all records itself.
 * An idle client holds no resources, so it need not be closed.
 *
 * @example
 * ```js
 * const dht = new Client({ gateways: [a, b, c], network: "my-app" });
 * await dht.put("city", "Paris");
 * const pair = await dht.get("city");
 * console.log(pair?.text());
 * ```
 */
export class Client {
  /** Records that only their owner can change. */
  readonly signed: SignedRecords;
  /** Content-addressed values. */
  readonly immutable: ImmutableValues;
  /** The providers of content and topics. */
  readonly providers: Providers;
  readonly #context: Context;
  readonly #watches: Watches;

  /** Validates the options. It sends no request. */
  constructor(options: ClientOptions) {
    if (!Array.isArray(options?.gateways) || options.gateways.length === 0) {
      throw new KadError("invalid_request", "`gateways` must be an array of at least one URL", {
        hint: "'kad-node testnet --keep' starts a local network, and prints its gateways",
      });
    }
    checkOptions(options, ["gateways", "network", "keypair", "token", "origin", "timeout"]);

    const timeout = options.timeout ?? DEFAULT_TIMEOUT;
    if (!(timeout > 0 && timeout <= MAX_TIMEOUT)) {
      throw new KadError(
        "invalid_request",
        `\`timeout\` must be above 0 and at most ${MAX_TIMEOUT} seconds`,
      );
    }

    const network = resolveNetwork(options.network);
    const gateways = createGateways(options, network);
    this.#context = new Context(gateways, network, timeout * 1000, options.keypair);
    this.#watches = new Watches(this.#context);

    this.signed = new SignedRecords(this.#context, this.#watches);
    this.immutable = new ImmutableValues(this.#context);
    this.providers = new Providers(this.#context, this.#watches);
  }

  /** The id under which this client writes, in hexadecimal. */
  async id(): Promise<string> {
    const keypair = await this.#context.keypair();
    return keypair.id;
  }

  /** Writes up to 64 KiB under a key of 1 to 1024 bytes. Any peer may overwrite the pair. */
  async put(key: Data, value: Data, options: PutOptions = {}): Promise<Stored> {
    checkOptions(options, ["ttl", "signal"]);
    const bytes = checkValue(Kind.pair, value, this.#context.network);
    return writePair(this.#context, key, bytes, options);
  }

  /** Reads the newest version of a pair; `null` if a quorum confirms that there is no value. */
  async get(key: Data, options: ReadOptions = {}): Promise<Pair | null> {
    return readOne(this.#context, pairTarget(key), toPair, options);
  }

  /** Deletes a pair, with a tombstone that outlives every older version. */
  async delete(key: Data, options: Options = {}): Promise<Stored> {
    checkOptions(options);
    return writePair(this.#context, key, null, options);
  }

  /** Reports the current version of a pair, and then each newer version, deletion and expiry. */
  watch(key: Data, options: ReadOptions = {}): Watch<Change<Pair>> {
    return this.#watches.open(pairTarget(key), reportChanges(toPair), options);
  }

  /** Reads, writes and watches the records of an application's type. */
  records(type: RecordType): TypedRecords {
    return new TypedRecords(this.#context, this.#watches, type);
  }
}

function createGateways(
  { gateways: urls, token, origin }: ClientOptions,
  network: Network,
): Gateway[] {
  const tokenOf = (url: string) => (typeof token === "string" ? token : token?.[url]);
  const gateways = urls.map((url) => new Gateway(url, network, tokenOf(url), origin));

  const distinct = new Set(gateways.map((gateway) => gateway.url));
  if (distinct.size < gateways.length) {
    throw new KadError("invalid_request", "`gateways` contains a URL twice", {
      hint: "list each gateway once, because each entry has a vote",
    });
  }
  return gateways;
}
