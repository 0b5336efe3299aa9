/** Fake gateways that share one in-memory network. They replace `fetch` for one test. */

import assert from "node:assert/strict";
import { abortable, sleep } from "../dist/async.js";
import { compare, concat, equal, toHex } from "../dist/bytes.js";
import { Client } from "../dist/index.js";
import { Kind, parseRecord } from "../dist/record/layout.js";
import { RecordSet } from "../dist/record/precedence.js";
import { encodeBytes, encodeInteger, encodeOption, Reader } from "../dist/wire/bincode.js";

export const PING = 0x01;
export const FIND_VALUE = 0x03;
export const STORE = 0x04;
export const WATCH = 0x10;
/** Stands for the request to keep a record, which has no frame. */
export const KEEP = "keep";

const FROM_THE_FUTURE = 8;
const PAGE_SIZE = 2;
/** The gateways keep the real time while a test changes the client's clock. */
const realNow = Date.now;

function answer(kind, flags, ...fields) {
  const body = fields.map((field) => (field instanceof Uint8Array ? field : encodeInteger(field)));
  return new Response(concat(Uint8Array.of(1, kind | 0x80, flags), ...body, Uint8Array.of(0)));
}

export function values(records, { coverage = 0, next, remaining = 0 } = {}) {
  const found = records.flatMap(({ bytes }) => [0, remaining, encodeBytes(bytes)]);
  return answer(
    FIND_VALUE,
    coverage,
    records.length,
    ...found,
    encodeOption(next, (key) => key),
    0,
  );
}

export function changes(cursor, records) {
  return answer(
    WATCH,
    0,
    cursor,
    0,
    records.length,
    ...records.map(({ bytes }) => encodeBytes(bytes)),
    0,
  );
}

export const kept = (key, version, until) => Response.json({ key, version: `${version}`, until });
export const pong = (time) => answer(PING, 0, time, 0);
export const verdict = (code, detail = 0) => answer(STORE, 0, 1, code, detail, 0);
export const problem = (status, code) => Response.json({ code, detail: code }, { status });
export const hang = () => new Promise(() => {});

/** A fault that affects one kind of request. */
export function on(kind, respond) {
  return (request) => (request === kind ? respond() : undefined);
}

/** Returns a function that waits for the next event. The watch ends with the test. */
export function follow(t, watch) {
  t.after(() => watch.return());
  return async () => (await watch.next()).value;
}

export async function until(condition) {
  const deadline = performance.now() + 10_000;
  while (!condition()) {
    assert.ok(performance.now() < deadline, `timed out: ${condition}`);
    await sleep(5);
  }
}

export class FakeNetwork {
  /** Every stored record, oldest first. */
  log = [];
  /** A `fault` gets the kind of a request, and may return a response in place of the honest one. */
  gateways = ["a", "b", "c"].map((host) => ({
    url: `http://${host}.test`,
    fault: undefined,
    requests: [],
    urls: [],
    inFlight: 0,
    peak: 0,
  }));
  #waiting = [];
  #test;

  constructor(test) {
    this.#test = test;
    test.mock.method(globalThis, "fetch", (url, init) => this.#fetch(url, init));
  }

  client(options) {
    return new Client({ gateways: this.gateways.map(({ url }) => url), timeout: 10, ...options });
  }

  setFaults(fault) {
    this.gateways.forEach((gateway) => (gateway.fault = fault));
  }

  /** Stores a record without any check, and notifies the watches. */
  push(record) {
    this.log.push(record);
    this.#waiting.splice(0).forEach((wake) => wake());
  }

  shiftClientClock(seconds) {
    this.#test.after(() => (Date.now = realNow));
    Date.now = () => realNow() + 1000 * seconds;
  }

  async #fetch(url, { body, signal }) {
    const gateway = this.gateways.find((gateway) => url.startsWith(gateway.url));
    const kind = url.includes("/dht/keep/") ? KEEP : body[1];
    gateway.requests.push(kind);
    gateway.urls.push(new URL(url));
    gateway.inFlight++;
    gateway.peak = Math.max(gateway.peak, gateway.inFlight);

    try {
      const faulty = await abortable(Promise.resolve(gateway.fault?.(kind)), signal);
      const reader = new Reader(body.slice(3));
      return faulty ?? (await abortable(this.#serve(kind, reader, new URL(url)), signal));
    } finally {
      gateway.inFlight--;
    }
  }

  async #serve(kind, reader, url) {
    switch (kind) {
      case PING:
        return pong(Math.floor(realNow() / 1000));
      case FIND_VALUE:
        return this.#find(reader);
      case STORE:
        return this.#store(reader);
      case WATCH:
        return this.#watch(reader);
      case KEEP:
        return this.#keep(url.pathname.split("/").at(-1));
    }
  }

  #keep(key) {
    const newest = this.log.findLast((record) => toHex(record.key) === key);
    return newest ? kept(key, newest.version, Number(newest.expiry)) : problem(404, "not_found");
  }

  #held({ kind, key }) {
    const held = new RecordSet();
    this.log
      .filter((record) => record.kind === kind && equal(record.key, key))
      .forEach((record) => held.add(record));
    return held;
  }

  #find(reader) {
    const held = this.#held({ key: reader.take(32), kind: reader.byte() });
    reader.take(2); // want and min_version
    const after = reader.option(() => reader.take(32));

    const rest = held.sorted().filter(({ subkey }) => !after || compare(subkey, after) > 0);
    const page = rest.slice(0, PAGE_SIZE);
    return values(page, { next: rest.length > PAGE_SIZE ? page.at(-1).subkey : undefined });
  }

  #store(reader) {
    reader.integer(); // count
    reader.integer(); // remaining
    const record = parseRecord(reader.bytes());
    const expected = reader.option(() => reader.integer());

    if (record.kind === Kind.pair && record.version / 1_000_000n > realNow() / 1000 + 600) {
      return verdict(5, FROM_THE_FUTURE);
    }

    const held = this.#held(record);
    const current = held.sorted().find(({ subkey }) => equal(subkey, record.subkey));
    if (current && equal(current.bytes, record.bytes)) {
      return verdict(1);
    }
    if (current && expected !== undefined && expected < current.version) {
      return verdict(3, current.version);
    }
    if (!held.isNewer(record)) {
      return verdict(2, current.version);
    }

    this.push(record);
    return verdict(0);
  }

  async #watch(reader) {
    const cursor = reader.option(() => Number(reader.integer()));
    const filters = reader.list(128, () => reader.take(9));
    if (cursor === this.log.length) {
      await new Promise((resolve) => this.#waiting.push(resolve));
    }

    const matches = ({ kind, key }) =>
      filters.some((filter) => equal(filter, Uint8Array.of(kind, ...key.subarray(0, 8))));
    return changes(this.log.length, this.log.slice(cursor).filter(matches));
  }
}
