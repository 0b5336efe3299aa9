/** Asks all gateways to keep a record alive. That succeeds once a majority has agreed. */

import { min, toHex } from "../bytes.js";
import { checkOptions } from "../options.js";
import type { Kept, Options } from "../results.js";
import { NEVER, toDate } from "../time.js";
import { keepRequest, type Lease } from "../wire/keep.js";
import type { Filter } from "../wire/messages.js";
import type { Context } from "./context.js";
import { gather, summarize } from "./gather.js";
import { LINGER_MS } from "./write.js";

/** `subkey` selects an entry of a typed record. */
export async function keep(
  context: Context,
  target: Filter,
  subkey: Uint8Array | undefined,
  options: Options,
): Promise<Kept> {
  checkOptions(options);
  const { gateways, majority } = context;
  const request = keepRequest(target, subkey);

  const { answers, failures } = await gather<Lease>(gateways, context.deadline(options), {
    ask: (exchange) => exchange.send(request),
    judge({ answers, pending }) {
      if (answers.length >= majority) {
        return "decided";
      }
      return answers.length + pending >= majority ? "open" : "closing";
    },
    lingerMs: LINGER_MS,
  });
  if (answers.length < majority) {
    const maySpread = answers.length > 0 || failures.some(({ error }) => error.maySpread);
    throw summarize(failures, maySpread);
  }

  // The answers are not signed. A faulty gateway cannot raise the smallest of them.
  const least = (field: keyof Lease) => answers.map((lease) => lease[field]).reduce(min);
  const until = least("until");
  return {
    key: toHex(target.key),
    version: least("version"),
    until: until === NEVER ? null : toDate(until),
    gateways: answers.length,
  };
}
