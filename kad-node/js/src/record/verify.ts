/** The verification of records, step by step as in `Record::verify` of kad-core. */

import { equal, max, min } from "../bytes.js";
import { verifyStrict } from "../ed25519.js";
import { hash } from "../hash.js";
import type { Network } from "../network.js";
import { CLOCK_TOLERANCE, MAX_CLOCK_SKEW, MAX_HORIZON, NEVER } from "../time.js";
import { RecordError } from "./error.js";
import { CONDITION_BYTES, isTyped, Kind, SIGNATURE_BYTES, type KadRecord } from "./layout.js";
import { runCheck, type RecordType } from "./type.js";

/** The bytes by which a record may exceed the network's largest value, besides a condition. */
const MAX_OVERHEAD = 188;

/**
 * Applies a gateway's claim that the holders keep a record for `remaining` more seconds. Any gateway
 * can claim a marker, so the claim ends when no version that the record has replaced can be valid.
 */
export function withRemaining(
  record: KadRecord,
  remaining: bigint,
  network: Network,
  now: bigint,
  type?: RecordType,
): KadRecord {
  // The remaining TTL of an immutable value is ignored, or a gateway could end the value early.
  if (remaining === 0n || record.kind === Kind.immutable) {
    return record;
  }
  // A typed record without a version is never a marker.
  if (isTyped(record.kind) && record.version === 0n) {
    return record;
  }
  const mayHideHorizon = record.kind === Kind.signed || type?.hasHorizon;
  const latest = mayHideHorizon ? NEVER : record.expiry + network.maxTtl + 2n * MAX_CLOCK_SKEW;
  return { ...record, hidesUntil: max(record.expiry, min(now + remaining, latest)) };
}

/** Throws a `RecordError` unless the record is valid. `type` is the type of a typed record. */
export async function verify(
  record: KadRecord,
  network: Network,
  now: bigint,
  type?: RecordType,
): Promise<void> {
  if (isTyped(record.kind) && !type) {
    throw new RecordError("unknown_kind");
  }
  const overhead = MAX_OVERHEAD + (record.condition === undefined ? 0 : CONDITION_BYTES);
  if (record.value.length > network.maxValue || record.bytes.length > network.maxValue + overhead) {
    throw new RecordError("too_large");
  }
  if (record.hidesUntil <= now) {
    throw new RecordError("expired");
  }

  if (type && isTyped(record.kind)) {
    await verifyTyped(record, network, now, type);
  } else if (record.kind !== Kind.immutable) {
    await verifySigned(record, network, now);
  } else if (record.expiry > now + network.maxTtl) {
    throw new RecordError("bad_ttl");
  }
}

/** Whether a record that a gateway has accepted fails here because one of the clocks is wrong. */
export function showsWrongClock(record: KadRecord, error: RecordError, now: bigint): boolean {
  switch (error.reason) {
    case "from_the_future":
      return true;
    case "expired":
      return record.hidesUntil + CLOCK_TOLERANCE < now;
    case "bad_ttl":
      // A typed record has no date of issue, so it seems to last too long.
      return isTyped(record.kind) && !record.hasHorizon;
    default:
      return false;
  }
}

async function verifySigned(record: KadRecord, network: Network, now: bigint): Promise<void> {
  const latest = now + MAX_CLOCK_SKEW;
  // The version of a pair that expires is a date too, so that the next writer can always exceed it.
  const isDated = record.kind === Kind.pair && record.expiry !== NEVER;
  const versionDate = isDated ? record.version / 1_000_000n : 0n;
  const isPermanent = record.kind !== Kind.provider && record.end === NEVER;
  if (!isPermanent && max(record.issued, versionDate) > latest) {
    throw new RecordError("from_the_future");
  }
  if (!hasValidTtl(record, network.maxTtl, latest)) {
    throw new RecordError("bad_ttl");
  }

  const unsigned = record.bytes.subarray(0, -SIGNATURE_BYTES);
  const signature = record.bytes.subarray(-SIGNATURE_BYTES);
  const digest = hash("recordSignature", network.digest, record.key, unsigned);
  const isAuthentic = await verifyStrict(record.author, digest, signature);
  if (!isAuthentic) {
    throw new RecordError("bad_signature");
  }
}

function hasValidTtl(record: KadRecord, maxTtl: bigint, latest: bigint): boolean {
  const { issued, expiry, end } = record;
  const longest = issued + maxTtl;

  if (record.kind === Kind.pair) {
    const isWithin = (time: bigint, limit: bigint) => time <= limit || time === NEVER;
    return end <= expiry && isWithin(end, longest) && isWithin(expiry, latest + maxTtl);
  }
  if (record.hasHorizon) {
    const earliest = record.isTombstone ? longest : issued;
    // A record that never ends may have any `issued`, so that date would not limit its horizon.
    return end !== NEVER && earliest <= end && end <= issued + MAX_HORIZON;
  }
  if (record.kind === Kind.signed && end === NEVER) {
    return true;
  }
  if (record.isTombstone) {
    return expiry === longest;
  }
  return issued <= end && end <= longest;
}

async function verifyTyped(
  record: KadRecord,
  network: Network,
  now: bigint,
  type: RecordType,
): Promise<void> {
  const isAllowed = record.hasHorizon
    ? type.hasHorizon
    : record.expiry <= now + MAX_CLOCK_SKEW + network.maxTtl;
  if (!isAllowed) {
    throw new RecordError("bad_ttl");
  }

  // A marker has to be valid in its last second.
  const time = min(now, max(record.expiry - 1n, 0n));
  const checked = await runCheck(type, record.name, record.value, time);
  if (
    !equal(checked.subkey, record.subkey) ||
    checked.version !== record.version ||
    checked.isDeletion !== record.isTombstone
  ) {
    throw new RecordError("malformed");
  }

  // The type may derive the expiry from the time, and the writer's clock may be ahead.
  if (record.expiry > checked.expiry) {
    const later = await runCheck(type, record.name, record.value, time + MAX_CLOCK_SKEW);
    if (record.expiry > later.expiry) {
      throw new RecordError("bad_ttl");
    }
  }
}
