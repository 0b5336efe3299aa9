/** The verification of records, step by step as in `Record::verify` of kad-core. */

import { equal, max } from "../bytes.js";
import { verifyStrict } from "../ed25519.js";
import { hash } from "../hash.js";
import type { Network } from "../network.js";
import { CLOCK_TOLERANCE, MAX_CLOCK_SKEW, NEVER } from "../time.js";
import { RecordError } from "./error.js";
import { isTyped, Kind, SIGNATURE_BYTES, type KadRecord } from "./layout.js";
import { runCheck, type RecordType } from "./type.js";

/** The bytes by which a record may exceed the network's largest value. */
const MAX_OVERHEAD = 188;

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
  if (
    record.value.length > network.maxValue ||
    record.bytes.length > network.maxValue + MAX_OVERHEAD
  ) {
    throw new RecordError("too_large");
  }
  if (record.expiry <= now) {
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
      return record.expiry + CLOCK_TOLERANCE < now;
    case "bad_ttl":
      // A typed record has no date of issue, so it seems to last too long.
      return isTyped(record.kind);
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
  const latest = now + MAX_CLOCK_SKEW;
  if (record.expiry > latest + network.maxTtl) {
    throw new RecordError("bad_ttl");
  }

  const checked = await runCheck(type, record.name, record.value, now);
  if (!equal(checked.subkey, record.subkey) || checked.version !== record.version) {
    throw new RecordError("malformed");
  }

  // The type may derive the expiry from the time, and the writer's clock may be ahead.
  if (record.expiry > checked.expiry) {
    const later = await runCheck(type, record.name, record.value, latest);
    if (record.expiry > later.expiry) {
      throw new RecordError("bad_ttl");
    }
  }
}
