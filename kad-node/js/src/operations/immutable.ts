/** The operations on immutable values. */

import { parseKey, type Data } from "../bytes.js";
import { chosenKey } from "../hash.js";
import { checkOptions } from "../options.js";
import type { Context } from "../quorum/context.js";
import { readOne } from "../quorum/read.js";
import { write } from "../quorum/write.js";
import { buildImmutable, checkTtl, checkValue } from "../record/build.js";
import { Kind } from "../record/layout.js";
import { toValue, type Options, type PutOptions, type Stored, type Value } from "../results.js";

/** Content-addressed values: the key is the hash of the value. */
export class ImmutableValues {
  readonly #context: Context;

  constructor(context: Context) {
    this.#context = context;
  }

  /** Stores up to 256 KiB. Storing a value again extends its TTL. */
  async put(value: Data, options: PutOptions = {}): Promise<Stored> {
    checkOptions(options, ["ttl", "signal"]);
    const { network } = this.#context;
    const bytes = checkValue(Kind.immutable, value, network);
    const ttl = checkTtl(options.ttl, network);

    const target = { kind: Kind.immutable, key: chosenKey(bytes) };
    const build = async (now: bigint) => buildImmutable(bytes, now + ttl);
    return write(this.#context, { target, build }, options);
  }

  /** Returns the first value that matches the key; `null` if a quorum confirms that there is none. */
  async get(key: string, options: Options = {}): Promise<Value | null> {
    const hint = "pass the `key` of the result of immutable.put()";
    const target = { kind: Kind.immutable, key: parseKey(key, "the key", hint) };
    return readOne(this.#context, target, (record) => toValue(record.value), options);
  }
}
