/** Reads and writes through honest gateways. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { sleep } from "../dist/async.js";
import { Client, topicKey } from "../dist/index.js";
import { FakeNetwork, FIND_VALUE, follow, hang, on, STORE, until } from "./support.js";

test("a pair is written, read and deleted", async (t) => {
  const dht = new FakeNetwork(t).client();
  const stored = await dht.put("city", "Paris");
  const pair = await dht.get("city");
  assert.deepEqual(
    [pair.text(), pair.version, pair.writer, pair.confirmed],
    ["Paris", stored.version, await dht.id(), true],
  );

  await dht.delete("city");
  assert.equal(await dht.get("city"), null);
});

test("a get is one request to each gateway", async (t) => {
  const network = new FakeNetwork(t);
  await network.client().get("city");
  network.gateways.forEach(({ requests }) => assert.deepEqual(requests, [FIND_VALUE]));
});

test("the last of one client's concurrent puts wins", async (t) => {
  const dht = new FakeNetwork(t).client();
  await Promise.all(["c", "b", "a"].map((value) => dht.put("key", value)));
  assert.equal((await dht.get("key")).text(), "a");
});

test("a put outbids a version that arrives after its read", async (t) => {
  const network = new FakeNetwork(t);
  network.shiftClientClock(100);
  await network.client().put("key", "theirs");
  network.shiftClientClock(0);
  const delayed = network.log.splice(0);
  network.setFaults(on(STORE, () => void network.log.push(...delayed)));

  const stored = await network.client().put("key", "ours");
  assert.equal(stored.version, delayed[0].version + 1n);
  assert.ok(network.log.at(-1).expiry >= delayed[0].expiry);
});

test("a compare-and-swap reports the current version, also of a deletion", async (t) => {
  const dht = new FakeNetwork(t).client();
  await dht.signed.put("name", "first", { expected: 0n });
  const { version } = await dht.signed.delete("name");

  await assert.rejects(dht.signed.put("name", "second", { expected: 0n }), {
    code: "precondition_failed",
    version,
    maySpread: false,
  });
  await dht.signed.put("name", "second", { expected: version });
});

test("an immutable value needs the answer of only one gateway", async (t) => {
  const network = new FakeNetwork(t);
  const { key } = await network.client().immutable.put("hello");
  network.gateways[0].fault = hang;
  network.gateways[1].fault = hang;
  assert.equal((await network.client().immutable.get(key)).text(), "hello");
});

test("a list has all pages, and no withdrawn provider", async (t) => {
  const network = new FakeNetwork(t);
  const topic = topicKey("chat");
  const clients = Array.from({ length: 5 }, () => network.client());
  await Promise.all(clients.map((client) => client.providers.announce(topic)));
  await clients.pop().providers.withdraw(topic);

  const { items, complete } = await clients[0].providers.get(topic);
  const ids = await Promise.all(clients.map((client) => client.id()));
  assert.deepEqual(
    items.map(({ id }) => id),
    ids.sort(),
  );
  assert.ok(complete);
});

test("each instance of a provider is announced and withdrawn alone", async (t) => {
  const dht = new FakeNetwork(t).client();
  const topic = topicKey("workers");
  const decode = (bytes) => new TextDecoder().decode(bytes);
  const listed = ({ items }) =>
    items.map(({ id, instance, payload }) => [id, decode(instance), decode(payload)]).sort();
  const id = await dht.id();

  await dht.providers.announce(topic, { payload: "any" });
  await dht.providers.announce(topic, { instance: "eu", payload: "gpu" });
  await dht.providers.announce(topic, { instance: "us", payload: "cpu" });
  const all = [
    [id, "", "any"],
    [id, "eu", "gpu"],
    [id, "us", "cpu"],
  ];
  assert.deepEqual(listed(await dht.providers.get(topic)), all);

  const next = follow(t, dht.providers.watch(topic));
  assert.deepEqual(listed(await next()), all);
  await dht.providers.withdraw(topic, { instance: "us" });
  assert.deepEqual(listed(await next()), all.slice(0, 2));

  await dht.providers.announce(topic, { instance: new Uint8Array(64) });
  await assert.rejects(dht.providers.announce(topic, { instance: new Uint8Array(65) }), {
    code: "invalid_request",
  });
});

test("the check of a type decides what is written and read", async (t) => {
  const dht = new FakeNetwork(t).client();
  const lenient = dht.records({
    id: 16,
    check: async (key, value, now) => ({ version: BigInt(value.length), expiry: now + 60 }),
  });
  const strict = dht.records({ id: 16, check: () => assert.fail("refused") });

  await lenient.put("key", "longer");
  await assert.rejects(lenient.put("key", "short"), { code: "version_conflict" });
  await assert.rejects(strict.put("key", "any"), { code: "invalid_record" });
  assert.equal((await lenient.get("key")).items[0].text(), "longer");
  assert.deepEqual((await strict.get("key")).items, []);
});

test("a slower gateway finishes a write after it has returned", async (t) => {
  const network = new FakeNetwork(t);
  network.gateways[0].fault = on(STORE, () => sleep(400));
  await network.client().put("key", "value");
  network.log.length = 0;
  await until(() => network.log.length === 1);
});

test("a wrong clock is an error, and never an absent record", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  await dht.put("key", "value", { ttl: 60 });

  for (const seconds of [-3600, 3600, 30 * 86400]) {
    network.shiftClientClock(seconds);
    await assert.rejects(dht.get("key"), { code: "wrong_clock", message: /clock/ });
    await assert.rejects(dht.put("other", "value"), { code: "wrong_clock", maySpread: false });
  }
  network.shiftClientClock(-120);
  await assert.rejects(dht.put("other", "value", { ttl: 60 }), { code: "wrong_clock" });

  network.shiftClientClock(0);
  await dht.put("other", "value");
});

test("invalid arguments are refused without a request", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  for (const gateways of [[], ["localhost:80"], ["http://a.test", "http://a.test/"]]) {
    assert.throws(() => new Client({ gateways }), { code: "invalid_request" });
  }
  await assert.rejects(dht.put("", "value"), { code: "invalid_request" });
  await assert.rejects(dht.put("key", null), { code: "invalid_request" });
  await assert.rejects(dht.put("key", new Uint8Array(65537)), { code: "too_large" });
  await assert.rejects(dht.put("key", "value", { ttl: 1e9 }), { code: "network_limit" });
  await assert.rejects(dht.providers.get("chat"), { hint: /topicKey/ });
  assert.deepEqual(network.gateways[0].requests, []);
});
