/** The reasons for which a record is invalid. */

import { KadError, type ErrorCode } from "../error.js";

/** In the order of their numbers in the verdict *refused* (protocol.md, section 7). */
const REASONS = {
  malformed: ["invalid_record", "the record is malformed"],
  unknown_version: ["invalid_record", "unknown version of the record layout"],
  unknown_kind: ["invalid_record", "unknown type of record"],
  too_large: ["too_large", "the value is larger than the network allows"],
  wrong_key: ["invalid_record", "the record belongs to another key"],
  bad_signature: ["invalid_record", "the signature does not verify"],
  expired: ["wrong_clock", "the record has expired, or a clock is wrong"],
  bad_ttl: ["network_limit", "the network does not allow this TTL"],
  from_the_future: ["wrong_clock", "the record is dated in the future, so a clock is wrong"],
  denied: ["denied", "the node's policy denies the record"],
  postponed: ["unavailable", "the node cannot validate the record yet"],
  invalid: ["invalid_record", "the record is not valid for its type"],
  permanent: ["forbidden", "a gateway cannot replace a permanent pair or deletion of a cluster"],
} satisfies Record<string, [ErrorCode, string]>;

type Reason = keyof typeof REASONS;

const HINTS: Partial<Record<Reason, string>> = {
  permanent: "use another key, or write this pair through a node of the cluster",
  invalid: "the value must pass the check of its type, in the client and in the nodes",
};

/** A record that this client or a gateway has refused. */
export class RecordError extends KadError {
  readonly reason: Reason;

  constructor(reason: Reason, options?: ErrorOptions) {
    const [code, message] = REASONS[reason];
    super(code, message, { ...options, hint: HINTS[reason] });
    this.reason = reason;
  }

  static fromNumber(number: bigint): RecordError {
    const reasons = Object.keys(REASONS) as Reason[];
    return new RecordError(reasons[Number(number)] ?? "malformed");
  }
}
