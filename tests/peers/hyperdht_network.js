// Nodes of HyperDHT in one process. pairs.py describes the input and the output.

const { createHash } = require("node:crypto");
const { createInterface } = require("node:readline");
const DHT = require("hyperdht");

const PORT = 4000;
const JOIN_CONCURRENCY = 8;

async function startNode(number) {
  const node = new DHT({
    host: `10.${128 + Math.floor(number / 256)}.${number % 256}.1`,
    port: PORT,
    bootstrap: number === 0 ? [] : [{ host: "10.128.0.1", port: PORT }],
    // By default, a node stores records only after about 20 minutes.
    ephemeral: false,
    firewalled: false,
  });
  await node.fullyBootstrapped();
  return node;
}

async function execute(verb, node, keyPair, value) {
  if (verb === "put") {
    await node.mutablePut(keyPair, Buffer.from(value), { seq: Number(value[0]) });
    return "";
  }
  const record = await node.mutableGet(keyPair.publicKey, { latest: verb === "get" });
  return record ? record.value.toString() : "";
}

async function measure(verb, node, key, value) {
  // The key of a mutable record is the public key of its owner.
  const keyPair = DHT.keyPair(createHash("sha256").update(key).digest());
  const result = { key, ok: true, value: "" };

  const began = performance.now();
  try {
    result.value = await execute(verb, node, keyPair, value);
  } catch (error) {
    console.error(`error: ${key}: ${error.message}`);
    result.ok = false;
  }
  console.log(JSON.stringify({ ...result, ms: performance.now() - began }));
}

async function main() {
  const count = Number(process.argv[2]);
  const nodes = [await startNode(0)];
  while (nodes.length < count) {
    const length = Math.min(JOIN_CONCURRENCY, count - nodes.length);
    const joins = Array.from({ length }, (_, offset) => startNode(nodes.length + offset));
    nodes.push(...(await Promise.all(joins)));
  }
  console.log("{}");

  for await (const line of createInterface({ input: process.stdin })) {
    const [verb, number, key, value] = line.split(" ");
    measure(verb, nodes[Number(number)], key, value);
  }
  process.exit();
}

main();
