/** Record types that an application defines. */

import { KEY_BYTES, toInteger } from "../bytes.js";
import { KadError } from "../error.js";
import { RecordError } from "./error.js";
import { NO_SUBKEY } from "./layout.js";

/** The counterpart of a `RecordType` of the nodes. Both checks must give the same results. */
export interface RecordType {
  /** The number of the type, from 16 to 239. */
  id: number;
  /**
   * Whether the expiry of a record is a horizon, which the maximum TTL does not limit. It must equal
   * `HAS_HORIZON` of the nodes' type. Default: false.
   */
  hasHorizon?: boolean;
  /**
   * Validates a record, and throws if it is invalid. It must be a pure function of its arguments.
   *
   * @param now - Seconds since 1970.
   */
  check(
    key: Uint8Array<ArrayBuffer>,
    value: Uint8Array<ArrayBuffer>,
    now: number,
  ): Checked | Promise<Checked>;
}

/** The result of a successful check. */
export interface Checked {
  /** 32 bytes. A key holds one record for each subkey. Default: zeros. */
  subkey?: Uint8Array;
  /** The greatest version of a subkey wins. Default: 0. */
  version?: bigint;
  /** Seconds since 1970. */
  expiry: number | bigint;
  /** Whether the value authorises the deletion of its subkey, up to its version. Default: false. */
  isDeletion?: boolean;
}

/** Runs the check of a type, and validates its result. */
export async function runCheck(
  type: RecordType,
  key: Uint8Array,
  value: Uint8Array,
  now: bigint,
): Promise<{ subkey: Uint8Array; version: bigint; expiry: bigint; isDeletion: boolean }> {
  let checked: Checked;
  try {
    // Copies begin at offset 0 of their buffers, as `new DataView(value.buffer)` assumes.
    checked = await type.check(key.slice(), value.slice(), Number(now));
  } catch (cause) {
    throw new RecordError("invalid", { cause });
  }

  // A wrong shape is a bug in the check. As a `RecordError`, it would silently hide every record.
  if (!hasValidShape(checked)) {
    throw new KadError("invalid_request", "`check` must return { expiry, subkey?, version? }", {
      hint: "`expiry` is seconds since 1970, and `subkey` a Uint8Array; throw to refuse a record",
    });
  }

  // A value out of range may come from the record, and one record must not fail a whole list.
  try {
    const subkey = checked.subkey ?? NO_SUBKEY;
    if (subkey.length !== KEY_BYTES) {
      throw new KadError("invalid_request", "the subkey must be a Uint8Array of 32 bytes");
    }
    const version = toInteger(checked.version ?? 0n, "the version");
    const expiry = toInteger(checked.expiry, "the expiry");
    return { subkey, version, expiry, isDeletion: Boolean(checked.isDeletion) };
  } catch (cause) {
    throw new RecordError("invalid", { cause });
  }
}

function hasValidShape(checked: Checked | undefined): boolean {
  const isNumeric = (value: unknown) => typeof value === "number" || typeof value === "bigint";
  const subkey = checked?.subkey ?? NO_SUBKEY;
  return (
    isNumeric(checked?.expiry) && isNumeric(checked?.version ?? 0n) && subkey instanceof Uint8Array
  );
}
