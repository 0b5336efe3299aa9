/** The identity and the limits of a network. */

import { min, toBigEndian, toBytes, toInteger } from "./bytes.js";
import { hash } from "./hash.js";
import { checkOptions } from "./options.js";

/** A network's name and parameters. All of them must equal the settings of its nodes. */
export interface NetworkOptions {
  /** In a network of members, the authority's public key in hexadecimal. Default: `nautilus`. */
  name?: string;
  /** The replication factor. Default: 20. */
  k?: number;
  /** The maximum TTL in seconds. Default: 604800 (7 days). */
  maxTtl?: number;
  /** The largest value in bytes. Default: 262144. */
  maxValue?: number;
}

export interface Network {
  name: string;
  /** Part of every signature, so that a record is valid in only one network. */
  digest: Uint8Array;
  maxTtl: bigint;
  maxValue: number;
}

const MAX_VALUE = 262144n;

export function resolveNetwork(network: string | NetworkOptions = {}): Network {
  const options = typeof network === "string" ? { name: network } : network;
  checkOptions(options, ["name", "k", "maxTtl", "maxValue"]);

  const name = options.name ?? "nautilus";
  const k = toInteger(options.k ?? 20, "k", 1n, 0xffffn);
  const maxTtl = toInteger(options.maxTtl ?? 604800, "maxTtl", 1n);
  const maxValue = toInteger(options.maxValue ?? MAX_VALUE, "maxValue", 0n, 0xffffffffn);

  const parameters = [toBigEndian(k, 2), toBigEndian(maxTtl, 8), toBigEndian(maxValue, 4)];
  return {
    name,
    digest: hash("network", ...parameters, toBytes(name, "the name of the network")),
    maxTtl,
    maxValue: Number(min(maxValue, MAX_VALUE)),
  };
}
