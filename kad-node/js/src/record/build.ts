/** The construction of new records, and the validation of their parts. */

import { concat, max, min, toBigEndian, toBytes, toInteger, type Data } from "../bytes.js";
import { KadError } from "../error.js";
import { hash } from "../hash.js";
import type { Keypair } from "../keypair.js";
import type { Network } from "../network.js";
import { MAX_HORIZON } from "../time.js";
import {
  CONDITION_BYTES,
  Flag,
  Kind,
  LAYOUT_VERSION,
  layoutOf,
  parseRecord,
  slotOf,
  type KadRecord,
} from "./layout.js";
import { runCheck, type RecordType } from "./type.js";

const DEFAULT_TTL = 24n * 3600n;

/** The fields of a record that is to be signed. */
interface Draft extends Pick<KadRecord, "kind" | "name" | "version" | "issued" | "expiry"> {
  /** `null` for a tombstone. */
  value: Uint8Array | null;
  /** Present only in a pair. */
  end?: bigint;
  /** Only a signed record can have a horizon or a condition. */
  hasHorizon?: boolean;
  condition?: bigint;
}

export function checkName(kind: number, name: Data): Uint8Array {
  const label = kind === Kind.signed ? "the name" : "the key";
  const bytes = toBytes(name, label);
  const { minName, maxName } = layoutOf(kind);
  if (bytes.length < minName || bytes.length > maxName) {
    throw new KadError("invalid_request", `${label} must have ${minName} to ${maxName} bytes`);
  }
  return bytes;
}

export function checkValue(kind: number, value: Data, network: Network): Uint8Array {
  const bytes = toBytes(value, "the value");
  const limit = Math.min(layoutOf(kind).maxValue, network.maxValue);
  if (bytes.length > limit) {
    throw new KadError("too_large", `the value has ${bytes.length} bytes; the limit is ${limit}`);
  }
  return bytes;
}

export function checkTtl(
  ttl: number | undefined,
  network: Network,
  fallback = DEFAULT_TTL,
): bigint {
  if (ttl === undefined) {
    return min(fallback, network.maxTtl);
  }
  if (ttl > network.maxTtl) {
    throw new KadError("network_limit", `the TTL exceeds the maximum of ${network.maxTtl} s`, {
      hint: "give `ttl` in seconds, and write the record again before it expires; a signed record can have a `horizon` instead",
    });
  }
  return toInteger(ttl, "ttl", 1n, network.maxTtl);
}

export function checkHorizon(horizon: number): bigint {
  if (horizon > MAX_HORIZON) {
    throw new KadError("network_limit", `the horizon exceeds the maximum of ${MAX_HORIZON} s`, {
      hint: "give `horizon` in seconds from now, up to 10 years",
    });
  }
  return toInteger(horizon, "horizon", 1n, MAX_HORIZON);
}

/** At least the clock in microseconds, so that versions do not start again after an expiry. */
export function nextVersion(previous: KadRecord | undefined): bigint {
  // The clock has only milliseconds. Without random microseconds, two tabs could sign identical
  // bytes, and both of their swaps would succeed.
  const micros = BigInt(Date.now()) * 1000n + BigInt(Math.floor(Math.random() * 1000));
  const version = max((previous?.version ?? 0n) + 1n, micros);
  return toInteger(version, "the next version");
}

export function buildImmutable(value: Uint8Array, expiry: bigint): KadRecord {
  return parseRecord(concat(Uint8Array.of(LAYOUT_VERSION, Kind.immutable, 0), value), expiry);
}

export async function buildSigned(
  draft: Draft,
  keypair: Keypair,
  network: Network,
): Promise<KadRecord> {
  const { kind, name, value, condition } = draft;
  const numbers = [draft.version, draft.issued, draft.expiry];
  if (draft.end !== undefined) {
    numbers.push(draft.end);
  }
  const flags =
    (value ? 0 : Flag.tombstone) |
    (draft.hasHorizon ? Flag.horizon : 0) |
    (condition === undefined ? 0 : Flag.conditional);
  const unsigned = concat(
    encodeHeader(kind, flags, keypair.publicKey, numbers, name),
    value ?? new Uint8Array(),
    condition === undefined ? new Uint8Array() : toBigEndian(condition, CONDITION_BYTES),
  );

  const { key } = slotOf(kind, keypair.publicKey, name);
  const signature = await keypair.sign(hash("recordSignature", network.digest, key, unsigned));
  return parseRecord(concat(unsigned, signature));
}

export async function buildTyped(
  type: RecordType,
  name: Uint8Array,
  value: Uint8Array,
  network: Network,
  now: bigint,
): Promise<KadRecord> {
  const checked = await runCheck(type, name, value, now);
  if (checked.expiry <= now) {
    throw new KadError("invalid_record", "the record has expired by this device's clock", {
      hint: "`check` must return the expiry in seconds since 1970, not a TTL",
    });
  }

  const expiry = type.hasHorizon ? checked.expiry : min(checked.expiry, now + network.maxTtl);
  const flags = (checked.isDeletion ? Flag.tombstone : 0) | (type.hasHorizon ? Flag.horizon : 0);
  const header = encodeHeader(type.id, flags, checked.subkey, [checked.version, expiry], name);
  return parseRecord(concat(header, value));
}

/** The bytes of a record before its value. */
function encodeHeader(
  kind: number,
  flags: number,
  authorOrSubkey: Uint8Array,
  numbers: bigint[],
  name: Uint8Array,
): Uint8Array {
  return concat(
    Uint8Array.of(LAYOUT_VERSION, kind, flags),
    authorOrSubkey,
    ...numbers.map((number) => toBigEndian(number, 8)),
    toBigEndian(name.length, layoutOf(kind).lengthField),
    name,
  );
}
