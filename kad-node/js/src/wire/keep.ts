/** The request to keep a record, and its answer in JSON (gateway.md, "Keeping"). */

import { parseJson, toHex } from "../bytes.js";
import { KadError } from "../error.js";
import { NEVER } from "../time.js";
import type { Filter, Request } from "./messages.js";

/** What a gateway has agreed to keep. */
export interface Lease {
  version: bigint;
  until: bigint;
}

export const KEEP_ROUTE_HINT =
  "check that the gateway runs with --gateway-keep N, and that its proxy forwards /dht/keep/";

export function keepRequest({ kind, key }: Filter, subkey?: Uint8Array): Request<Lease> {
  const keep = {
    key: toHex(key),
    parameters: subkey ? `&type=${kind}&subkey=${toHex(subkey)}` : "",
  };

  return {
    keep,
    frame: new Uint8Array(),
    decode(answer) {
      const { key, version, until } = parseJson(answer);
      const hasVersion = typeof version === "string" && /^\d{1,20}$/.test(version);
      const hasEnd = typeof until === "number" && Number.isInteger(until) && until >= 0;
      if (key !== keep.key || !hasVersion || !(hasEnd || until === null)) {
        throw new KadError("invalid_response", "the response does not name a kept record", {
          hint: KEEP_ROUTE_HINT,
        });
      }
      return { version: BigInt(version), until: hasEnd ? BigInt(until) : NEVER };
    },
  };
}
