/** Reads the records of a key from one gateway, and verifies them. */

import { compare, equal } from "../bytes.js";
import { KadError } from "../error.js";
import type { Gateway } from "../gateway.js";
import type { Network } from "../network.js";
import { RecordError } from "../record/error.js";
import { hasSubkeys, parseRecord, type KadRecord } from "../record/layout.js";
import type { RecordType } from "../record/type.js";
import { showsWrongClock, verify, withRemaining } from "../record/verify.js";
import { unixNow } from "../time.js";
import { findValue, type Filter, type Page, type Replica } from "../wire/messages.js";
import type { Exchange } from "./exchange.js";

/** The size at which a list is cut off and marked as incomplete. */
export const MAX_LIST_BYTES = 16 * 1024 * 1024;
const MAX_PAGES = 256;

/** A key to read, with the type that verifies its records if they are typed. */
export interface Target extends Filter {
  type?: RecordType;
}

export interface Answer {
  gateway: Gateway;
  /** Verified records, including tombstones, markers and ended pairs. */
  records: KadRecord[];
  isComplete: boolean;
  /** Whether a record of a list was left out because it does not verify. */
  hasInvalidRecords: boolean;
  /** Why the answer does not count towards a quorum; absent if it counts. */
  error?: KadError;
}

/** Reads up to `maxPages` pages that follow the subkey `after`. */
export async function fetchAnswer(
  exchange: Exchange,
  target: Target,
  network: Network,
  after?: Uint8Array,
  maxPages = MAX_PAGES,
): Promise<Answer> {
  const answer: Answer = {
    gateway: exchange.gateway,
    records: [],
    isComplete: true,
    hasInvalidRecords: false,
  };
  let bytes = 0;

  for (let pages = 0; pages < maxPages && bytes < MAX_LIST_BYTES; pages++) {
    const page = await exchange.send(findValue(target, after));
    checkPaging(page, target, after);
    answer.isComplete &&= page.isComplete;
    if (!page.isConfirmed) {
      answer.error ??= new KadError("quorum_not_met", "too few nodes have answered the gateway");
    }

    for (const found of page.found) {
      exchange.requireNeeded();
      bytes += found.bytes.length;
      await addRecord(answer, found, target, network);
    }
    if (!page.next) {
      return answer;
    }
    after = page.next;
  }
  return { ...answer, isComplete: false };
}

function checkPaging({ found, next }: Page, target: Target, after?: Uint8Array): void {
  if (!hasSubkeys(target.kind) && (next || found.length > 1)) {
    throw new KadError("invalid_response", "the gateway sent a list in place of one record");
  }
  if (next && after && compare(next, after) <= 0) {
    throw new KadError("invalid_response", "the gateway repeats the pages of a list");
  }
}

/** Applies the rules for invalid records of protocol.md, "Reading". */
async function addRecord(
  answer: Answer,
  found: Replica,
  target: Target,
  network: Network,
): Promise<void> {
  const now = unixNow();
  let record: KadRecord | undefined;

  try {
    const parsed = parseRecord(found.bytes, now + network.maxTtl);
    record = withRemaining(parsed, found.remaining, network, now, target.type);
    if (record.kind !== target.kind || !equal(record.key, target.key)) {
      throw new RecordError("wrong_key");
    }
    await verify(record, network, now, target.type);
    answer.records.push(record);
  } catch (error) {
    if (!(error instanceof RecordError)) {
      throw error;
    }

    const countsAsAbsent = ["expired", "unknown_version", "unknown_kind"].includes(error.reason);
    if (record && showsWrongClock(record, error, now)) {
      answer.error = new KadError(
        "wrong_clock",
        "the dates of a record contradict this device's clock",
        { cause: error },
      );
    } else if (hasSubkeys(target.kind) && error.reason !== "wrong_key") {
      answer.hasInvalidRecords = true;
    } else if (!countsAsAbsent) {
      throw new KadError("invalid_response", "the gateway sent a forged or damaged record", {
        hint: "use other gateways",
        cause: error,
      });
    }
  }
}
