/** The test vectors of the protocol, read from its specification. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { hexToBytes } from "@noble/hashes/utils.js";
import { concat, fromBigEndian, toBytes, toHex } from "../dist/bytes.js";
import { Keypair, subkey, topicKey, verifyRecord } from "../dist/index.js";
import { resolveNetwork } from "../dist/network.js";
import { buildSigned, buildTyped } from "../dist/record/build.js";
import { Kind, parseRecord } from "../dist/record/layout.js";
import { verify, withRemaining } from "../dist/record/verify.js";
import { escapePayload, stripAddress } from "../dist/wire/address.js";
import { findValue, ping, store } from "../dist/wire/messages.js";

const specification = readFileSync(
  new URL("../../../docs/reference/protocol.md", import.meta.url),
  "utf8",
);

function readBlock(language) {
  const block = specification.split(`\`\`\`${language}\n`)[1].split("\n```")[0];
  const lines = block.replace(/\n +/g, "").split("\n");
  return new Map(lines.map((line) => line.split(" = ")));
}

const vectors = readBlock("vectors");
const vector = (name) => hexToBytes(vectors.get(name));

const now = 1_800_000_000n;
const network = resolveNetwork();
const report = {
  id: 16,
  check: (key, value, now) => ({ subkey: subkey(value), expiry: now + 86400 }),
};
const revisions = {
  id: 17,
  hasHorizon: true,
  check(key, value, now) {
    const expiry = fromBigEndian(value.subarray(8, 16));
    assert.ok(now < expiry);
    return {
      version: fromBigEndian(value.subarray(0, 8)),
      expiry,
      isDeletion: value.length === 16,
    };
  },
};
const types = [report, revisions];
const hello = vector("key of the immutable value hello");

test("ids and keys match", async () => {
  const keypair = await Keypair.fromSecret(vector("secret 1"));
  assert.equal(keypair.id, vectors.get("node id 1"));
  assert.deepEqual(network.digest, vector("network digest"));
  assert.equal(topicKey("city"), vectors.get("key of the chosen key city"));
  assert.deepEqual(subkey("draft"), vector("subkey of draft"));
});

test("new records match", async () => {
  const micros = now * 1_000_000n;
  const blog = { kind: Kind.signed, name: toBytes("blog"), version: 8n };
  const horizon = { hasHorizon: true, expiry: now + 315_576_000n };
  const instance = concat(hello, toBytes("eu"));
  const cases = [
    ["signed horizon", 1, { ...blog, ...horizon, value: toBytes("post"), version: 7n }],
    ["signed tombstone with horizon", 1, { ...blog, ...horizon, value: null }],
    ["signed condition", 1, { ...blog, value: toBytes("edit"), condition: 7n }],
    ["signed with all flags", 1, { ...blog, value: null, hasHorizon: true, condition: 7n }],
    [
      "provider instance",
      2,
      { kind: Kind.provider, name: instance, value: toBytes("here"), version: micros },
    ],
    [
      "signed blog",
      1,
      { kind: Kind.signed, name: toBytes("blog"), value: toBytes("post"), version: 7n },
    ],
    ["signed tombstone", 1, { kind: Kind.signed, name: toBytes("blog"), value: null, version: 8n }],
    ["provider", 2, { kind: Kind.provider, name: hello, value: toBytes("here"), version: micros }],
    [
      "key-value pair",
      1,
      {
        kind: Kind.pair,
        name: toBytes("city"),
        value: toBytes("Paris"),
        version: micros,
        end: now + 3600n,
      },
    ],
  ];
  for (const [name, node, fields] of cases) {
    const keypair = await Keypair.fromSecret(vector(`secret ${node}`));
    const record = await buildSigned(
      { issued: now, expiry: now + 604800n, ...fields },
      keypair,
      network,
    );
    assert.deepEqual(record.bytes, vector(`record, ${name}`));
  }

  const typed = await buildTyped(report, toBytes("report"), toBytes("draft"), network, now);
  assert.deepEqual(typed.bytes, vector("record, typed"));
  for (const name of ["record, typed horizon", "record, typed tombstone"]) {
    const { value } = parseRecord(vector(name));
    const record = await buildTyped(revisions, toBytes("report"), value, network, now);
    assert.deepEqual(record.bytes, vector(name));
  }
});

test("every record verifies", async () => {
  for (const name of [...vectors.keys()].filter((name) => name.startsWith("record, "))) {
    await verifyRecord(vector(name), { now, types });
  }
});

test("a verified record shows its horizon, its condition and its subkey", async () => {
  const verified = (name) => verifyRecord(vector(`record, ${name}`), { now, types });
  const plain = await verified("signed blog");
  assert.deepEqual([plain.horizon, plain.expected], [null, null]);

  const swap = await verified("signed condition");
  assert.deepEqual([swap.text(), swap.expected], ["edit", 7n]);
  const lasting = await verified("signed horizon");
  assert.equal(lasting.horizon / 1000, Number(now) + 315_576_000);
  assert.ok((await verified("typed tombstone")).deleted);

  const { key, subkey } = await verified("provider instance");
  assert.deepEqual([key, subkey], [toHex(hello), vector("subkey of node id 2 and instance eu")]);
});

test("each refused record is refused for its reason", async () => {
  const refused = readBlock("refused-vectors");
  assert.ok(refused.size > 0);
  for (const [name, hex] of refused) {
    const reason = name.split(",")[0].toLowerCase().replace(" ", "_");
    await assert.rejects(verifyRecord(hexToBytes(hex), { now, types }), { reason }, name);
  }
});

test("a marker is valid only while its holders keep it", async () => {
  const { decode } = findValue({ kind: Kind.signed, key: hello });
  const [{ bytes, remaining }] = decode(vector("values, marker")).found;
  const marker = withRemaining(parseRecord(bytes), remaining, network, now);
  assert.deepEqual([marker.expiry, marker.hidesUntil], [now - 3600n, now + 604800n]);

  await verify(marker, network, now);
  await assert.rejects(verify(marker, network, now + 604800n), /expired/);
});

test("a changed or truncated record is refused", async () => {
  for (const name of ["key-value pair", "signed with all flags", "provider instance"]) {
    const bytes = vector(`record, ${name}`);
    for (const [index, byte] of bytes.entries()) {
      await assert.rejects(verifyRecord(bytes.with(index, byte ^ 1), { now }), {
        name: "KadError",
      });
      await assert.rejects(verifyRecord(bytes.slice(0, index), { now }), { name: "KadError" });
    }
  }
});

test("a record is valid only in its network and between its dates", async () => {
  const bytes = vector("record, signed blog");
  await verifyRecord(bytes, { now: now - 600n });
  await verifyRecord(bytes, { now: now + 604799n });
  await assert.rejects(verifyRecord(bytes, { now: now - 601n }), /future/);
  await assert.rejects(verifyRecord(bytes, { now: now + 604800n }), /expired/);
  await assert.rejects(verifyRecord(bytes, { now, network: "other" }), /signature/);
});

test("requests match", () => {
  assert.deepEqual(ping().frame, vector("ping"));
  assert.deepEqual(
    findValue({ kind: Kind.immutable, key: hello }).frame,
    vector("find_value, immutable"),
  );
  assert.deepEqual(
    findValue({ kind: Kind.provider, key: hello }, vector("node id 1")).frame,
    vector("find_value, providers"),
  );
  assert.deepEqual(
    store(vector("record, immutable hello"), 86400n).frame,
    vector("store, passed on").with(2, 0),
  );
});

test("answers decode, unless they are truncated", () => {
  const { decode } = findValue({ kind: Kind.provider, key: hello });
  assert.equal(ping().decode(vector("pong, IPv4")), now);
  assert.equal(ping().decode(vector("pong, IPv6")), 250n);
  assert.deepEqual(decode(vector("values, none")).found, []);
  assert.equal(decode(vector("values, partial")).isComplete, false);
  assert.throws(() => decode(vector("rejected, busy")), { code: "rate_limited" });

  const page = vector("values, providers");
  assert.equal(toHex(decode(page).next), vectors.get("node id 2"));
  for (const length of page.keys()) {
    assert.throws(() => decode(page.slice(0, length)), { code: "invalid_response" });
  }
});

test("a provider's address is not part of its payload", () => {
  assert.deepEqual(
    stripAddress(hexToBytes("6b61642d616464720100c0000207fba00f68657265")),
    toBytes("here"),
  );
  const ambiguous = toBytes("kad-addr\0here");
  assert.deepEqual(stripAddress(escapePayload(ambiguous)), ambiguous);
});
