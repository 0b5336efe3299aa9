/** Horizons, requests to keep a record, and typed deletions. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { toHex } from "../dist/bytes.js";
import { subkey } from "../dist/index.js";
import { FakeNetwork, follow, hang, KEEP, kept, on, problem } from "./support.js";

const DAY = 86400;
const YEAR = 365 * DAY;

/** The days from now until a date. */
const daysUntil = (date) => Math.round((date - Date.now()) / 1000 / DAY);

/** A value is a version, a space and a text. An empty text is a deletion. */
const notes = {
  id: 16,
  hasHorizon: true,
  check(key, value, now) {
    const [version, text] = new TextDecoder().decode(value).split(" ");
    return { subkey: subkey(key), version: BigInt(version), expiry: now + YEAR, isDeletion: !text };
  },
};

test("a put reports its horizon, and expires after the maximum TTL unless it is kept", async (t) => {
  const dht = new FakeNetwork(t).client();
  const stored = await dht.signed.put("name", "Ada", { horizon: YEAR });
  assert.deepEqual([daysUntil(stored.expires), daysUntil(stored.horizon)], [7, 365]);
  const record = await dht.signed.get(await dht.id(), "name");
  assert.deepEqual([record.text(), record.horizon], ["Ada", stored.horizon]);

  const brief = await dht.signed.put("brief", "Ada", { horizon: DAY });
  assert.deepEqual(brief.expires, brief.horizon);
  assert.equal((await dht.signed.put("plain", "Ada")).horizon, null);
  assert.equal((await dht.signed.get(await dht.id(), "plain")).horizon, null);
});

test("a deletion inherits the horizon, and a value does not", async (t) => {
  const { signed } = new FakeNetwork(t).client();
  const { horizon } = await signed.put("name", "Ada", { horizon: YEAR });
  assert.deepEqual((await signed.delete("name")).horizon, horizon);
  assert.deepEqual((await signed.delete("name")).horizon, horizon);

  const plain = await signed.put("name", "Ben");
  assert.deepEqual([daysUntil(plain.expires), plain.horizon], [1, null]);

  // A tombstone lasts for at least the maximum TTL.
  await signed.put("brief", "Ada", { horizon: DAY });
  const deletion = await signed.delete("brief");
  assert.deepEqual([daysUntil(deletion.expires), deletion.horizon], [7, null]);
});

test("a short TTL is valid after a horizon from a clock that is ahead", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  network.shiftClientClock(300);
  await dht.signed.put("name", "Ada", { horizon: YEAR });
  network.shiftClientClock(0);
  await dht.signed.put("name", "Ben", { ttl: 60 });
  assert.equal((await dht.signed.get(await dht.id(), "name")).text(), "Ben");
});

test("invalid horizons and subkeys are refused without a request", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  for (const options of [
    { horizon: 0 },
    { horizon: 1.5 },
    { horizon: "1y" },
    { horizon: DAY, ttl: 60 },
  ]) {
    await assert.rejects(dht.signed.put("name", "Ada", options), { code: "invalid_request" });
  }
  await assert.rejects(dht.signed.put("name", "Ada", { horizon: 1000 * YEAR }), {
    code: "network_limit",
    hint: /seconds/,
  });
  await assert.rejects(dht.signed.put("name", "Ada", { ttl: YEAR }), { hint: /horizon/ });
  await assert.rejects(dht.put("key", "value", { horizon: DAY }), { code: "invalid_request" });
  await assert.rejects(dht.signed.keep("name"), { hint: /client\.id/ });
  await assert.rejects(dht.records(notes).keep("key", "subkey"), { code: "invalid_request" });
  assert.deepEqual(network.gateways[0].requests, []);
});

test("any client can have a record kept, and one gateway cannot overstate the result", async (t) => {
  const network = new FakeNetwork(t);
  const owner = network.client();
  const { key, version, horizon } = await owner.signed.put("name", "Ada", { horizon: YEAR });

  network.gateways[0].fault = on(KEEP, () => kept(key, 2n * version, null));
  network.gateways[1].fault = on(KEEP, hang);
  const result = await network.client().signed.keep(await owner.id(), "name");
  assert.deepEqual(result, { key, version, until: horizon, gateways: 2 });
});

test("each failure to keep a record has a code and a hint", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  const owner = await dht.id();
  const cases = [
    [undefined, { code: "not_found", hint: /write the record first/ }],
    [() => problem(403, "forbidden"), { code: "forbidden", hint: /--gateway-keep/ }],
    [() => problem(507, "no_space"), { code: "no_space", hint: /raise --gateway-keep/ }],
    [() => problem(404, "unknown_route"), { code: "invalid_response", hint: /proxy/ }],
    [() => new Response(""), { code: "invalid_response", hint: /proxy/ }],
    [() => kept("another key", 1, null), { code: "invalid_response" }],
  ];
  for (const [fault, error] of cases) {
    network.setFaults(fault);
    await assert.rejects(dht.signed.keep(owner, "name"), { ...error, maySpread: false });
  }

  network.setFaults(on(KEEP, () => problem(403, "forbidden")));
  network.gateways[0].fault = undefined;
  await dht.signed.put("name", "Ada", { horizon: YEAR });
  await assert.rejects(dht.signed.keep(owner, "name"), { code: "forbidden", maySpread: true });
});

test("a typed entry has a horizon, is kept, and is deleted with a proof", async (t) => {
  const network = new FakeNetwork(t);
  const records = network.client().records(notes);
  const stored = await records.put("key", "1 hello");
  assert.deepEqual([daysUntil(stored.expires), daysUntil(stored.horizon)], [7, 365]);
  const next = follow(t, records.watch("key"));
  const [entry] = (await next()).items;
  assert.deepEqual(entry.horizon, stored.horizon);

  assert.deepEqual((await records.keep("key", entry.subkey)).until, stored.horizon);
  const { searchParams } = network.gateways[0].urls.find(({ pathname }) => pathname !== "/dht");
  assert.deepEqual(
    [searchParams.get("type"), searchParams.get("subkey")],
    ["16", toHex(entry.subkey)],
  );

  await assert.rejects(records.delete("key", "2 hello"), { message: /no deletion/ });
  await assert.rejects(records.put("key", "2"), { code: "invalid_record", hint: /delete/ });
  await records.delete("key", "1");
  assert.deepEqual((await next()).items, []);
  assert.deepEqual((await records.get("key")).items, []);
  await assert.rejects(records.put("key", "1 hello"), { code: "version_conflict" });
});

test("a type without horizons is limited to the maximum TTL, and accepts no horizon", async (t) => {
  const dht = new FakeNetwork(t).client();
  const plain = dht.records({ ...notes, hasHorizon: false });
  const stored = await plain.put("plain", "1 hello");
  assert.deepEqual([daysUntil(stored.expires), stored.horizon], [7, null]);
  assert.equal((await dht.records(notes).get("plain")).items.length, 1);

  await dht.records(notes).put("lasting", "1 hello");
  assert.deepEqual((await plain.get("lasting")).items, []);
});
