/** Markers and signed conditions, which keep replaced and refused versions from readers. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { sleep } from "../dist/async.js";
import { toBytes } from "../dist/bytes.js";
import { Keypair } from "../dist/index.js";
import { resolveNetwork } from "../dist/network.js";
import { buildSigned, buildTyped } from "../dist/record/build.js";
import { Kind } from "../dist/record/layout.js";
import { unixNow } from "../dist/time.js";
import { changes, FakeNetwork, FIND_VALUE, follow, on, until, values, WATCH } from "./support.js";

const DAY = 86400n;
const keypair = await Keypair.generate();

/** A version of the record "name". `issued` and `expiry` are seconds from now. */
function sign(version, text, { issued = 0n, expiry = DAY, ...terms } = {}) {
  const now = unixNow();
  const draft = {
    kind: Kind.signed,
    name: toBytes("name"),
    value: text === null ? null : toBytes(text),
    version,
    issued: now + issued,
    expiry: now + expiry,
    ...terms,
  };
  return buildSigned(draft, keypair, resolveNetwork());
}

const serve = (record, remaining = 0) => on(FIND_VALUE, () => values([record], { remaining }));
const read = async (dht) => (await dht.signed.get(keypair.id, "name"))?.text() ?? null;

/** Delays the answers of a fault. */
function slowly(fault) {
  return async (kind) => {
    await sleep(50);
    return fault(kind);
  };
}

const old = await sign(1n, "old", { issued: -30n * DAY, expiry: 300n * DAY, hasHorizon: true });
const marker = await sign(2n, "ended", { issued: -20n * DAY, expiry: -19n * DAY });

test("a marker hides an older version of another gateway, and reads as absent", async (t) => {
  const network = new FakeNetwork(t);
  network.setFaults(serve(old, 3600));
  assert.equal(await read(network.client()), "old");
  assert.equal(network.gateways[0].urls[0].searchParams.get("markers"), "true");

  network.setFaults(slowly(serve(marker, 3600)));
  network.gateways[0].fault = serve(old, 3600);
  assert.equal(await read(network.client()), null);
});

test("a watch reports neither a marker nor the version that it hides", async (t) => {
  const network = new FakeNetwork(t);
  const tombstone = await sign(2n, null, { issued: -20n * DAY, expiry: -13n * DAY });
  network.log.push(old);
  network.setFaults(serve(tombstone, 3600));
  const dht = network.client({ keypair });

  // The gateways push the older version, but the first event is that of the next write.
  const first = follow(t, dht.signed.watch(keypair.id, "name"))();
  await until(() => network.gateways.every(({ requests }) => requests.length >= 3));
  await dht.signed.put("name", "new");
  assert.equal((await first).record.text(), "new");
});

test("a swap that expects no record follows a marker", async (t) => {
  const network = new FakeNetwork(t);
  network.setFaults(serve(marker, 3600));
  const { signed } = network.client({ keypair });
  await assert.rejects(signed.put("name", "new", { expected: 1n }), {
    code: "precondition_failed",
    version: 0n,
  });
  await signed.put("name", "new", { expected: 0n });
  assert.equal(network.log[0].condition, 0n);

  network.gateways[0].fault = undefined;
  network.gateways[1].fault = slowly(serve(marker, 3600));
  assert.equal(await read(network.client()), "new");
});

test("a wrong clock is reported if it hides a value with a horizon, or shows a marker", async (t) => {
  const network = new FakeNetwork(t);
  network.setFaults(serve(old, 3600));
  network.shiftClientClock(400 * 86400);
  await assert.rejects(read(network.client()), { code: "wrong_clock", message: /ahead/ });

  network.setFaults(serve(marker, 30 * 86400));
  network.shiftClientClock(-19.5 * 86400);
  await assert.rejects(read(network.client()), { code: "wrong_clock", message: /behind/ });
});

/** A value is a subkey, a version, and the hours from the start of the tests until it ends. */
const start = unixNow();
const entries = {
  id: 16,
  hasHorizon: true,
  check(key, value, now) {
    const [subkey, version, hours] = new Int8Array(value.buffer);
    const expiry = Number(start) + 3600 * hours;
    assert.ok(now < expiry);
    return { subkey: new Uint8Array(32).fill(subkey), version: BigInt(version), expiry };
  },
};

function entry(...value) {
  return buildTyped(entries, toBytes("key"), Uint8Array.from(value), resolveNetwork(), start - DAY);
}

test("a marker in a list hides an older entry, and does not conceal a wrong clock", async (t) => {
  const network = new FakeNetwork(t);
  const [replaced, ended, live] = await Promise.all([
    entry(1, 1, 9),
    entry(1, 2, -1),
    entry(2, 1, 1),
  ]);
  network.setFaults(slowly(on(FIND_VALUE, () => values([ended, live], { remaining: 60 }))));
  network.gateways[0].fault = serve(replaced);
  const { items } = await network.client().records(entries).get("key");
  assert.deepEqual(
    items.map(({ subkey }) => subkey[0]),
    [2],
  );

  network.shiftClientClock(7200);
  await assert.rejects(network.client().records(entries).get("key"), { code: "wrong_clock" });
});

test("a watched list does not go back to an entry whose successor has ended", async (t) => {
  const network = new FakeNetwork(t);
  const [replaced, brief, other] = await Promise.all([
    entry(1, 1, 9),
    entry(1, 2, 1),
    entry(2, 1, 9),
  ]);
  network.log.push(replaced);
  let replay;
  const replayed = new Promise((resolve) => (replay = resolve));
  network.gateways[0].fault = on(WATCH, () => replayed.then(() => changes(1, [replaced, other])));

  const records = network.client().records(entries);
  const next = follow(t, records.watch("key"));
  const subkeys = async () =>
    (await next()).items.map(({ subkey, version }) => [subkey[0], version]);
  assert.deepEqual(await subkeys(), [[1, 1n]]);
  await records.put("key", brief.value);
  assert.deepEqual(await subkeys(), [[1, 2n]]);

  network.shiftClientClock(7200);
  assert.deepEqual(await subkeys(), []);
  replay();
  assert.deepEqual(await subkeys(), [[2, 1n]]);
});

const base = await sign(10n, "base");
const winner = await sign(11n, "winner", { condition: 10n });
const loser = await sign(12n, "loser", { condition: 10n });

test("a swap signs its condition, and a plain write has none", async (t) => {
  const network = new FakeNetwork(t);
  const { signed } = network.client();
  const first = await signed.put("name", "first");
  const second = await signed.put("name", "second", { expected: first.version, horizon: 60 });
  await signed.delete("name", { expected: second.version });
  assert.deepEqual(
    network.log.map(({ condition }) => condition),
    [undefined, first.version, second.version],
  );
});

test("a swap loses against a version that breaks its condition only if a majority has it", async (t) => {
  const network = new FakeNetwork(t);
  const cases = [
    [[loser, winner, winner], "winner"],
    [[winner, loser, loser], "loser"],
    [[loser, winner, base], "loser"],
    [[loser, base, base], "loser"],
  ];
  for (const [[first, second, last], expected] of cases) {
    network.gateways[0].fault = serve(first);
    network.gateways[1].fault = serve(second);
    network.gateways[2].fault = slowly(serve(last));
    assert.equal(await read(network.client()), expected);
  }
});

test("a watch ignores a refused swap that one gateway pushes", async (t) => {
  const network = new FakeNetwork(t);
  network.log.push(winner);
  const dht = network.client({ keypair });
  const next = follow(t, dht.signed.watch(keypair.id, "name"));
  const [faulty] = network.gateways;
  faulty.fault = (kind) => (kind === WATCH ? changes(1, [loser]) : serve(loser)(kind));
  assert.equal((await next()).record.text(), "winner");

  const following = next();
  await until(() => faulty.requests.filter((kind) => kind === FIND_VALUE).length >= 2);
  await dht.signed.put("name", "later", { expected: winner.version });
  assert.equal((await following).record.text(), "later");
});

test("a watch that has reported a refused swap corrects itself", async (t) => {
  const network = new FakeNetwork(t);
  network.log.push(base);
  network.gateways[0].fault = (kind) => (kind === WATCH ? changes(1, [loser]) : serve(loser)(kind));
  const next = follow(t, network.client().signed.watch(keypair.id, "name"));
  assert.equal((await next()).record.text(), "loser");

  network.push(winner);
  assert.equal((await next()).record.text(), "winner");
});
