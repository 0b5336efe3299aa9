/** The dates of records: seconds since 1970, as `bigint` because they have 64 bits. */

import { MAX_U64, min } from "./bytes.js";

/** The expiry of a permanent pair. */
export const NEVER = MAX_U64;
/** The seconds by which a record may be dated ahead. */
export const MAX_CLOCK_SKEW = 600n;
/** The seconds after its signature for which a signed record can be valid: 10 years. */
export const MAX_HORIZON = 315_576_000n;
/** The seconds by which two clocks may differ before one of them counts as wrong. */
export const CLOCK_TOLERANCE = 30n;

export function unixNow(): bigint {
  return BigInt(Math.floor(Date.now() / 1000));
}

/** The latest time that a `Date` can hold. The horizon of a typed record may be later. */
const MAX_DATE = 8_640_000_000_000n;

export function toDate(time: bigint): Date {
  return new Date(Number(min(time, MAX_DATE)) * 1000);
}
