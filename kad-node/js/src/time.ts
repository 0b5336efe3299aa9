/** The dates of records: seconds since 1970, as `bigint` because they have 64 bits. */

import { MAX_U64 } from "./bytes.js";

/** The expiry of a permanent pair. */
export const NEVER = MAX_U64;
/** The seconds by which a record may be dated ahead. */
export const MAX_CLOCK_SKEW = 600n;
/** The seconds by which two clocks may differ before one of them counts as wrong. */
export const CLOCK_TOLERANCE = 30n;

export function unixNow(): bigint {
  return BigInt(Math.floor(Date.now() / 1000));
}

export function toDate(time: bigint): Date {
  return new Date(Number(time) * 1000);
}
