/** The verification of a record that did not come through a client. */

import { toBytes, toHex, toInteger } from "../bytes.js";
import { idOf } from "../hash.js";
import { resolveNetwork, type NetworkOptions } from "../network.js";
import { checkOptions } from "../options.js";
import { parseRecord } from "../record/layout.js";
import type { RecordType } from "../record/type.js";
import { verify } from "../record/verify.js";
import { horizonOf, toValue, type Value } from "../results.js";
import { NEVER, toDate, unixNow } from "../time.js";

/** The options of {@link verifyRecord}. */
export interface VerifyOptions {
  /** Default: `nautilus`. */
  network?: string | NetworkOptions;
  /** Seconds since 1970. Default: the clock. */
  now?: number | bigint;
  /** The known types of typed records. Default: none. */
  types?: readonly RecordType[];
  /** The remaining TTL of an immutable value in seconds. Default: the maximum TTL. */
  remaining?: number | bigint;
}

/** A valid record of any kind. */
export interface VerifiedRecord extends Value {
  /** 0 immutable value, 1 signed record, 2 provider, 3 pair, or the id of a type. */
  kind: number;
  /** The key in the DHT, in hexadecimal. */
  key: string;
  subkey: Uint8Array<ArrayBuffer>;
  version: bigint;
  /** The id that signed the record; `null` for immutable values and typed records. */
  author: string | null;
  /** Whether the record is a tombstone. */
  deleted: boolean;
  /** When the value expires, which for a pair may be in the past; `null` for never. */
  expires: Date | null;
  /** Equals `expires` if that is a horizon. */
  horizon: Date | null;
  /** The signed condition of a compare-and-swap; `null` for any other record. */
  expected: bigint | null;
}

/** Verifies the bytes of a record as a node does. Rejects with a `KadError` if they are invalid. */
export async function verifyRecord(
  bytes: Uint8Array,
  options: VerifyOptions = {},
): Promise<VerifiedRecord> {
  checkOptions(options, ["network", "now", "types", "remaining"]);
  const network = resolveNetwork(options.network);
  const now = toInteger(options.now ?? unixNow(), "now");
  const remaining = toInteger(options.remaining ?? network.maxTtl, "remaining");

  const record = parseRecord(toBytes(bytes, "the record"), now + remaining);
  const type = options.types?.find(({ id }) => id === record.kind);
  await verify(record, network, now, type);

  return {
    ...toValue(record.value),
    kind: record.kind,
    key: toHex(record.key),
    subkey: record.subkey.slice(),
    version: record.version,
    author: record.author.length > 0 ? idOf(record.author) : null,
    deleted: record.isTombstone,
    expires: record.end === NEVER ? null : toDate(record.end),
    horizon: horizonOf(record),
    expected: record.condition ?? null,
  };
}
