/** The error of all operations. */

/** Each code, with the hint of errors that have no more specific hint. */
const HINTS = {
  connection_failed: "check the URL, and that the gateway is running",
  denied: "the operator's deny list or validator refuses this record",
  forbidden:
    "a gateway needs --gateway-dht ORIGIN for reads, --gateway-write SIZE for writes, and --gateway-keep N to keep records",
  invalid_record: "check that the client and the nodes use the same network and record types",
  invalid_request: "check the arguments, and the options of the client",
  invalid_response: "check that the URL names a gateway that runs with --gateway-dht",
  network_limit: "stay within the limits of the network",
  no_answer: "check the gateways, or raise the option `timeout`",
  no_peers: "the gateway has not joined its network; try again later",
  no_space: "wait for records to expire, or ask the operator to raise --gateway-write",
  not_found: "write the record first, and keep it before it expires",
  precondition_failed: "read the record again, and pass its version as `expected`",
  quorum_not_met: "too few gateways or nodes are reachable; try again later",
  rate_limited:
    "send fewer requests; a key of an open network allows 1 write/s, with a burst of 16",
  too_large: "split the value into several records",
  unauthorized: "pass the output of 'kad-node admin token --gateway' as the option `token`",
  unavailable: "try again later",
  unsupported: "use a current browser on an HTTPS page or on localhost, or Node.js 20.19 or later",
  version_conflict: "read the record again, and write a greater version",
  wrong_clock: "set the date, the time and the time zone of this device",
};

/** The cause of a {@link KadError}. Codes are stable; messages are not. */
export type ErrorCode = keyof typeof HINTS;

export function isErrorCode(code: unknown): code is ErrorCode {
  return typeof code === "string" && Object.hasOwn(HINTS, code);
}

interface Details extends ErrorOptions {
  hint?: string;
  maySpread?: boolean;
  version?: bigint;
  stale?: unknown;
}

/** A failed operation. */
export class KadError extends Error {
  override readonly name = "KadError";
  /** The cause, for programs. */
  readonly code: ErrorCode;
  /** What a user or an operator can do about the error. */
  readonly hint: string;
  /** Whether a failed write may still take effect. */
  readonly maySpread: boolean;
  /** With `precondition_failed`: the current version, which may be a deletion; 0 for no record. */
  readonly version: bigint | undefined;
  /** What a failed read would have returned with `allowStale`, if it has found a value. */
  readonly stale: unknown;
  /** If gateways have failed, `errors` has the error of each. A `check` may throw any cause. */
  declare readonly cause?: Partial<Error> & { errors?: KadError[] };

  constructor(code: ErrorCode, message: string, details: Details = {}) {
    super(message, details);
    this.code = code;
    this.hint = details.hint ?? HINTS[code];
    this.maySpread = details.maySpread ?? false;
    this.version = details.version;
    this.stale = details.stale;
  }
}

/** Narrows a caught value. Any other exception is a bug or a cancellation, and is thrown again. */
export function expectKadError(error: unknown): KadError {
  if (error instanceof KadError) {
    return error;
  }
  throw error;
}
