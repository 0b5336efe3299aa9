/** Common mistakes, and the errors that explain them. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { normalizeAddress } from "../../examples/profiles/web/address.js";
import { topicKey, verifyRecord } from "../dist/index.js";
import { FakeNetwork, hang, on, problem, STORE, verdict } from "./support.js";

const refuseConnection = () => Promise.reject(new TypeError("fetch failed"));

function imitateBrowser(t) {
  globalThis.origin = "http://page.test";
  t.after(() => delete globalThis.origin);
}

test("misplaced arguments and unknown options are refused without a request", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  const id = await dht.id();
  const topic = topicKey("chat");
  const calls = [
    () => network.client({ keyPair: {} }),
    () => network.client({ network: { maxTTL: 60 } }),
    () => dht.put("key", "value", 60),
    () => dht.put("key", "value", { expected: 0n }),
    () => dht.get("key", new AbortController().signal),
    () => dht.delete("key", null),
    () => dht.watch("key", () => {}),
    () => dht.signed.put(id, "name", "new"),
    () => dht.signed.delete(id, "name"),
    () => dht.immutable.put("key", new Uint8Array()),
    () => dht.providers.announce(topic, "Ada"),
    () => dht.providers.withdraw(topic, id),
    () => dht.records({ id: 16, check() {} }).put("key", "value", { ttl: 60 }),
    () => verifyRecord(new Uint8Array(), "my-app"),
  ];
  for (const call of calls) {
    await assert.rejects(async () => call(), { code: "invalid_request", message: /option/ });
  }
  assert.deepEqual(network.gateways[0].requests, []);
});

test("a signed record after a delete needs the tombstone's version, and gets its expiry", async (t) => {
  const { signed } = new FakeNetwork(t).client();
  const { version, expires } = await signed.delete("name");
  await assert.rejects(signed.put("name", "new", { expected: 0n }), {
    message: /deleted/,
    hint: /error\.version/,
  });

  const stored = await signed.put("name", "new", { expected: version, ttl: 60 });
  assert.deepEqual(stored.expires, expires);
});

test("a clock that is 300 s ahead shifts an expiry without an error", async (t) => {
  const network = new FakeNetwork(t);
  const start = Date.now();
  network.shiftClientClock(300);
  const { expires } = await network.client().put("key", "value", { ttl: 60 });
  assert.ok(expires - start >= 359_000);
});

test("only browsers with http: gateways get the hint about 6 connections", async (t) => {
  const network = new FakeNetwork(t);
  network.setFaults(hang);
  const get = () => network.client({ timeout: 0.01 }).get("key");
  await assert.rejects(get(), { hint: /timeout/ });

  imitateBrowser(t);
  await assert.rejects(get(), { code: "no_answer", hint: /6 connections/ });
  network.gateways.forEach((gateway) => (gateway.url = gateway.url.replace("http", "https")));
  await assert.rejects(get(), { hint: /timeout/ });
});

test("only browsers get the hint about HTTPS", async (t) => {
  const network = new FakeNetwork(t);
  network.setFaults(refuseConnection);
  await assert.rejects(network.client().get("key"), { hint: /is running/ });
  imitateBrowser(t);
  await assert.rejects(network.client().get("key"), { hint: /HTTPS page/ });
});

test("a URL that ends in /dht gets a hint if it fails", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client({ gateways: ["http://a.test/dht/"] });
  assert.equal(await dht.get("key"), null);
  for (const fault of [refuseConnection, () => problem(404, "not_found")]) {
    network.setFaults(fault);
    await assert.rejects(dht.get("key"), { hint: /remove \/dht/ });
  }
});

test("errors identify a web server, another network and a used quota", async (t) => {
  const network = new FakeNetwork(t);
  const cases = [
    [() => new Response("<html>", { status: 501 }), { code: "invalid_response" }],
    [() => problem(400, "invalid_request"), { message: /network is "my-app"/ }],
    [on(STORE, () => verdict(4)), { code: "no_space", message: /subnet's quota/ }],
  ];
  for (const [fault, error] of cases) {
    network.setFaults(fault);
    await assert.rejects(network.client({ network: "my-app" }).put("key", "value"), error);
  }
});

test("a check with a result of the wrong shape is an error, not an empty list", async (t) => {
  const dht = new FakeNetwork(t).client();
  const returning = (result) => dht.records({ id: 16, check: () => result });
  await returning({ expiry: 2 ** 40 }).put("key", "value");

  for (const result of [true, {}, undefined, { expiry: new Date() }]) {
    const records = returning(result);
    await assert.rejects(records.put("key", "value"), { code: "invalid_request" });
    await assert.rejects(records.get("key"), { code: "invalid_request" });
    for await (const change of records.watch("key")) {
      assert.equal(change.error?.code, "invalid_request");
      break;
    }
  }
  assert.deepEqual((await returning({ expiry: -1 }).get("key")).items, []);
});

test("the watch page of the example accepts uppercase, and keeps a checksum", () => {
  assert.equal(normalizeAddress("0xAB12"), "0xab12");
  assert.equal(normalizeAddress("0XAB12"), "0xab12");
  assert.equal(normalizeAddress("0xAb12"), "0xAb12");
});
