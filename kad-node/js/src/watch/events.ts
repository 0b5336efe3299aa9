/** Turns the state of a watch into events, by comparing it with the state that was last reported. */

import { equal } from "../bytes.js";
import type { ErrorCode } from "../error.js";
import type { Convert } from "../quorum/read.js";
import { isLive, Kind, type KadRecord } from "../record/layout.js";
import { breaksCondition, versionOrder } from "../record/precedence.js";
import type { Change, ListChange, Listing } from "../results.js";
import { unixNow } from "../time.js";
import type { Subscription } from "./subscription.js";

/** Returns the next event, or `undefined` if the consumer is up to date. */
export type Reporter<T> = (state: Subscription) => T | undefined;

export function reportChanges<T>(convert: Convert<T>): Reporter<Change<T>> {
  let reported: KadRecord | undefined;
  let hasValue = false;
  let reportedError: ErrorCode | undefined;

  function changeTo(record: KadRecord, isConfirmed: boolean): Change<T> | undefined {
    // A smaller version is new if it has overruled a swap.
    const isNew =
      !reported || versionOrder(record, reported) > 0 || breaksCondition(record, reported);
    const now = unixNow();
    const hadValue = hasValue;
    reported = record;
    hasValue = isLive(record, now);

    // A republication is a change only if the value had expired.
    if (hasValue && (isNew || !hadValue)) {
      return { type: "written", record: convert(record, isConfirmed) };
    }
    // A marker counts as no record, so it can only end a value that was reported.
    if (record.isTombstone && isNew && (hadValue || record.expiry > now)) {
      return { type: "deleted", version: record.version };
    }
    if (hadValue && !hasValue) {
      return { type: "expired", version: record.version };
    }
    return undefined;
  }

  return ({ records, allowStale, isReady, isConfirmed, error }) => {
    const [record] = records.sorted();
    const mayReport = isReady && (allowStale || !error);
    const change = mayReport && record ? changeTo(record, isConfirmed && !error) : undefined;
    if (change || error?.code === reportedError) {
      return change;
    }
    reportedError = error?.code;
    return error ? { type: "error", error } : { type: "recovered" };
  };
}

export function reportLists<T>(convert: Convert<T>): Reporter<ListChange<T>> {
  let reported: Listing<KadRecord> | undefined;
  let reportedError: ErrorCode | undefined;

  return ({ records, isReady, isConfirmed, isComplete, error }) => {
    if (error?.code !== reportedError) {
      reportedError = error?.code;
      reported = undefined;
      if (error) {
        return { type: "error", error };
      }
    }
    if (error || !isReady) {
      return undefined;
    }

    const now = unixNow();
    const items = records.sorted().filter((record) => isLive(record, now));
    const list = { items, complete: isComplete, confirmed: isConfirmed };
    if (reported && isSameList(list, reported)) {
      return undefined;
    }
    reported = list;
    return { type: "list", ...list, items: items.map((record) => convert(record, isConfirmed)) };
  };
}

function isSameList(a: Listing<KadRecord>, b: Listing<KadRecord>): boolean {
  return (
    a.complete === b.complete &&
    a.confirmed === b.confirmed &&
    a.items.length === b.items.length &&
    a.items.every((record, index) => isSameItem(record, b.items[index]!))
  );
}

function isSameItem(a: KadRecord, b: KadRecord): boolean {
  if (a === b) {
    return true;
  }
  // A provider that repeats its announcement has a new version, but has not changed.
  const hasSameVersion = a.kind === Kind.provider || a.version === b.version;
  return hasSameVersion && equal(a.subkey, b.subkey) && equal(a.value, b.value);
}
