/** The validation of options, for callers without a type checker. */

import { KadError } from "./error.js";

export const READ_OPTIONS = ["allowStale", "signal"];

/** Throws unless `options` is an object with only known keys. */
export function checkOptions(options: object, known = ["signal"]): void {
  const hint = `check the arguments; the options are { ${known.join(", ")} }`;

  // `typeof` would also accept null, an array, bytes or a bare signal.
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw new KadError("invalid_request", "the options must be an object", { hint });
  }

  const unknown = Object.keys(options).find((key) => !known.includes(key));
  if (unknown !== undefined) {
    throw new KadError("invalid_request", `unknown option \`${unknown}\``, { hint });
  }
}
