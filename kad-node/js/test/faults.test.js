/** Gateways that lie, fail or hang. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { sleep } from "../dist/async.js";
import { MAX_U64, toBigEndian } from "../dist/bytes.js";
import { Keypair, topicKey } from "../dist/index.js";
import { resolveNetwork } from "../dist/network.js";
import { buildSigned } from "../dist/record/build.js";
import { unixNow } from "../dist/time.js";
import {
  FakeNetwork,
  FIND_VALUE,
  hang,
  on,
  PING,
  pong,
  problem,
  STORE,
  until,
  values,
  verdict,
} from "./support.js";

const PARTIAL = 0x02;
const UNCONFIRMED = 0x04;
const VERSION_OFFSET = 35;

/** Each function gets an outdated record, and returns a fault. */
const FAULTS = {
  forges: (old) => on(FIND_VALUE, () => values([{ bytes: old.bytes.with(VERSION_OFFSET, 0xff) }])),
  withholds: () => on(FIND_VALUE, () => values([])),
  replays: (old) => on(FIND_VALUE, () => values([old])),
  "calls lists incomplete": () => on(FIND_VALUE, () => values([], { coverage: PARTIAL })),
  "claims the greatest version": () => on(STORE, () => verdict(2, MAX_U64 - 1n)),
  "drops acknowledged writes": () => on(STORE, () => verdict(0)),
  "lies about the time": () => on(PING, () => pong(1)),
  "pages endlessly": () => {
    let page = 0;
    return on(FIND_VALUE, () => values([], { next: toBigEndian(++page, 32) }));
  },
  "sends an endless body": () => () =>
    new Response(new ReadableStream({ pull: (stream) => stream.enqueue(new Uint8Array(65536)) })),
  hangs: () => hang,
};

for (const [name, createFault] of Object.entries(FAULTS)) {
  test(`one gateway that ${name} changes no result`, async (t) => {
    const network = new FakeNetwork(t);
    const keypair = await Keypair.generate();
    await network.client({ keypair }).signed.put("name", "old");

    // The faulty gateway answers first. Hanging requests end with the test.
    const fault = createFault(network.log[0]);
    const ended = new Promise((resolve) => t.after(() => resolve()));
    network.setFaults(() => sleep(5));
    network.gateways[0].fault = (kind) => Promise.race([fault(kind), ended]);

    const dht = network.client({ keypair, timeout: 600 });
    const options = { signal: AbortSignal.timeout(10_000) };
    const stored = await dht.signed.put("name", "new", options);
    const record = await dht.signed.get(keypair.id, "name", options);
    assert.deepEqual([record.text(), record.confirmed], ["new", true]);
    assert.ok(stored.version < 2n ** 53n);

    await dht.providers.announce(topicKey("chat"), options);
    const list = await dht.providers.get(topicKey("chat"), options);
    assert.deepEqual([list.items.length, list.complete], [1, true]);
  });
}

test("200 concurrent reads pass a rate limit, and do not pile up at a hanging gateway", async (t) => {
  const network = new FakeNetwork(t);
  const [hanging, limited] = network.gateways;
  hanging.fault = hang;
  limited.fault = () => (limited.requests.length <= 6 ? problem(429, "rate_limited") : undefined);

  const dht = network.client();
  await Promise.all(Array.from({ length: 200 }, (_, index) => dht.get(`key ${index}`)));
  await until(() => hanging.inFlight === 0);
  assert.equal(hanging.peak, 6);
});

test("an unconfirmed read fails, or on request returns a value but never an absence", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  await dht.put("key", "value");
  await dht.delete("key");
  const [value, tombstone] = network.log;

  network.setFaults(() => values([value], { coverage: UNCONFIRMED }));
  await assert.rejects(dht.get("key"), (error) => {
    assert.deepEqual([error.code, error.stale.text()], ["quorum_not_met", "value"]);
    return true;
  });
  assert.equal((await dht.get("key", { allowStale: true })).confirmed, false);

  const strict = dht.watch("key");
  const lenient = dht.watch("key", { allowStale: true });
  assert.equal((await strict.next()).value.type, "error");
  assert.equal((await lenient.next()).value.record.confirmed, false);
  await Promise.all([strict.return(), lenient.return()]);

  network.setFaults(() => values([tombstone], { coverage: UNCONFIRMED }));
  await assert.rejects(dht.get("key", { allowStale: true }), { code: "quorum_not_met" });
});

test("a write that only a minority acknowledges fails, and may spread", async (t) => {
  const network = new FakeNetwork(t);
  network.setFaults(on(STORE, () => problem(403, "forbidden")));
  await assert.rejects(network.client().put("key", "value"), {
    code: "forbidden",
    maySpread: false,
  });
  network.gateways[0].fault = undefined;
  await assert.rejects(network.client().put("key", "value"), {
    code: "forbidden",
    maySpread: true,
  });
});

test("the majority determines the error", async (t) => {
  const network = new FakeNetwork(t);
  network.setFaults(() => problem(401, "unauthorized"));
  network.gateways[0].fault = () => problem(451, "denied");
  await assert.rejects(network.client().get("key"), { code: "unauthorized", hint: /token/ });
});

test("a deadline reports its cause, and a signal its reason", async (t) => {
  const network = new FakeNetwork(t);
  network.setFaults(() => problem(429, "rate_limited"));
  await assert.rejects(network.client({ timeout: 0.2 }).get("key"), { code: "rate_limited" });

  network.setFaults(hang);
  await assert.rejects(network.client({ timeout: 0.01 }).get("key"), { code: "no_answer" });
  await assert.rejects(network.client().get("key", { signal: AbortSignal.timeout(10) }), {
    name: "TimeoutError",
  });
  await until(() => network.gateways.every(({ inFlight }) => inFlight === 0));
});

test("the successor of the greatest valid version of a pair is not from the future", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  await dht.put("city", "Paris");
  const limit = () => (unixNow() + 601n) * 1_000_000n - 1n;
  const hostile = { ...network.log[0], version: limit() };
  network.log.push(await buildSigned(hostile, await Keypair.generate(), resolveNetwork()));

  const { version } = await dht.put("city", "Rome");
  assert.ok(hostile.version < version && version <= limit());
});

/** Signs a version of the first stored pair that no holder has. */
async function inventPair(network, fields) {
  const draft = { ...network.log[0], ...fields };
  return buildSigned(draft, await Keypair.generate(), resolveNetwork());
}

test("a gateway that invents a newer pair does not outrun a slower honest gateway", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  await dht.put("city", "Paris");

  const [faulty, , slow] = network.gateways;
  let invented = network.log[0];
  faulty.fault = async (kind) => {
    if (kind !== STORE) {
      return values([invented]);
    }
    invented = await inventPair(network, { version: invented.version + 10_000_000n });
    return verdict(2, invented.version);
  };
  slow.fault = () => sleep(100);

  await dht.put("city", "Rome");
  assert.equal(network.log.length, 2);
});

test("a pair that only the client's clock accepts blocks no write", async (t) => {
  const network = new FakeNetwork(t);
  await network.client().put("city", "Paris");
  network.shiftClientClock(20);
  const invented = await inventPair(network, { version: (unixNow() + 590n) * 1_000_000n });

  const [faulty, ...honest] = network.gateways;
  honest.forEach((gateway) => (gateway.fault = () => sleep(20)));
  faulty.fault = (kind) => {
    if (kind === PING) {
      return pong(unixNow());
    }
    return kind === FIND_VALUE ? values([invented]) : undefined;
  };

  const { version } = await network.client().put("city", "Rome");
  assert.ok(version < invented.version);
});

test("a gateway cannot end an immutable value by its remaining TTL", async (t) => {
  const network = new FakeNetwork(t);
  const dht = network.client();
  const { key } = await dht.immutable.put("hello");

  network.setFaults(hang);
  network.gateways[0].fault = () => values(network.log, { remaining: 0 });
  assert.equal((await dht.immutable.get(key)).text(), "hello");
});
