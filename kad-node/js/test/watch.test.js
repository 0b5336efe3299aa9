/** Watches through fake gateways. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { sleep } from "../dist/async.js";
import { topicKey } from "../dist/index.js";
import { changes, FakeNetwork, FIND_VALUE, follow, on, problem, until, WATCH } from "./support.js";

test("a watch reports writes, deletions and expiries, and ignores replays", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  await dht.put("key", "old");
  await dht.put("key", "current");

  // The replay arrives before the first read ends.
  network.setFaults(on(FIND_VALUE, () => sleep(30)));
  network.gateways[0].fault = on(WATCH, () => changes(1, [network.log[0]]));
  const next = follow(t, dht.watch("key"));
  assert.equal((await next()).record.text(), "current");

  const deletion = await dht.delete("key");
  assert.deepEqual(await next(), { type: "deleted", version: deletion.version });

  const { version } = await dht.put("key", "brief", { ttl: 20 });
  assert.equal((await next()).record.text(), "brief");
  network.shiftClientClock(21);
  assert.deepEqual(await next(), { type: "expired", version });
});

test("a watched list follows announcements and withdrawals", async (t) => {
  const { providers } = new FakeNetwork(t).client();
  const topic = topicKey("chat");
  const next = follow(t, providers.watch(topic));
  assert.deepEqual(await next(), { type: "list", items: [], complete: true, confirmed: true });

  await providers.announce(topic);
  assert.equal((await next()).items.length, 1);
  await providers.withdraw(topic);
  assert.equal((await next()).items.length, 0);
});

test("130 watches share two requests, which end with their signal", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  const controller = new AbortController();
  t.after(() => controller.abort());
  const start = (key) => dht.watch(key, { signal: controller.signal }).next();

  const idle = Array.from({ length: 129 }, (_, index) => start(`key ${index}`));
  await until(() => network.gateways.every(({ inFlight }) => inFlight === 2));
  const late = start("late");
  await dht.put("late", "value");
  assert.equal((await late).value.record.text(), "value");
  await until(() => network.gateways.every(({ inFlight }) => inFlight === 2));

  controller.abort();
  assert.ok((await Promise.all(idle)).every(({ done }) => done));
  await until(() => network.gateways.every(({ inFlight }) => inFlight === 0));
});

test("a watch reports an outage, the missed change, and its recovery", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  await dht.put("key", "missed");
  network.setFaults(() => problem(503, "unavailable"));
  const next = follow(t, dht.watch("key"));
  assert.equal((await next()).error.code, "unavailable");

  network.setFaults(undefined);
  assert.equal((await next()).record.text(), "missed");
  assert.deepEqual(await next(), { type: "recovered" });
});

test("return() ends a pending next()", async (t) => {
  const watch = new FakeNetwork(t).client().watch("key");
  const pending = watch.next();
  await watch.return();
  assert.ok((await pending).done);
});
