// What the scripts of the tests share. index.html makes each export a global.

import { KadError, subkey } from "./nautilus-kad.js";

export const encode = (text) => new TextEncoder().encode(text);
export const decode = (bytes) => new TextDecoder().decode(bytes);
export const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

/** "ok", or the code of the operation's error. */
export async function outcome(operation) {
  try {
    await operation;
    return "ok";
  } catch (error) {
    if (error instanceof KadError) {
      return error.code;
    }
    throw error;
  }
}

/** An array that receives the events of a watch. */
export function collect(watch) {
  const events = [];
  (async () => {
    for await (const event of watch) {
      events.push(event);
    }
  })();
  return events;
}

/** The value that the collected events of a watch have reported last. */
export function latest(events) {
  return events.findLast((event) => event.type === "written")?.record.text();
}

/** The record type of tests/fixtures/src/bin/record_cases.rs. */
export const notes = {
  id: 16,
  check(key, note, now) {
    if (note.length === 0) {
      throw new Error("the note is empty");
    }
    return { subkey: subkey(note), version: BigInt(note.length), expiry: now + 1800 };
  },
};

/** The record type of kad-node/examples/poll.rs, without its check of the signature. */
export const uncheckedVotes = {
  id: 16,
  check(poll, vote) {
    const time = new DataView(vote.buffer, vote.byteOffset).getBigUint64(96);
    return { subkey: subkey(vote.slice(0, 32)), version: time, expiry: Number(time) + 3600 };
  },
};

/**
 * Acts as an ordinary user, whose pace does not depend on the responses. Each second it updates its
 * signed record "status", and watches, writes and reads three new pairs. Returns all operations.
 */
export async function useNetwork(dht, seconds) {
  const operations = [];

  async function measure(name, operation) {
    const began = performance.now();
    const result = await outcome(operation).catch(String);
    operations.push({ name, outcome: result, milliseconds: performance.now() - began });
  }

  function expectValue(record, value) {
    if (record?.text() !== value) {
      throw new Error("wrong value");
    }
  }

  async function firstWritten(key) {
    for await (const event of dht.watch(key, { signal: AbortSignal.timeout(10_000) })) {
      if (event.type === "written") {
        return event.record;
      }
    }
  }

  async function usePair(key) {
    const check = (pair) => expectValue(pair, key);
    const watched = measure("watch", firstWritten(key).then(check));
    await measure("put", dht.put(key, key));
    await measure("get", dht.get(key).then(check));
    await watched;
  }

  const pairs = [];
  let updates = Promise.resolve();
  for (let second = 0; second < seconds; second++) {
    // Concurrent updates would conflict with each other.
    updates = updates.then(() => measure("update", dht.signed.put("status", `${second}`)));
    pairs.push(...["a", "b", "c"].map((letter) => usePair(letter + second)));
    await sleep(1000);
  }
  await Promise.all([updates, ...pairs]);
  return operations;
}
