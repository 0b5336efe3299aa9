// Times the JavaScript client for interfaces.py: node interfaces.mjs PACKAGE GATEWAY CALLS SIZES
// The time of the gateway is the time for which the client waits for the responses to its requests.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

// Keeps the writes below the gateway's rate limit for one client.
const PAUSE_MS = 50;

const [entry, gateway, count, sizes] = process.argv.slice(2);
const { Client, topicKey } = await import(entry);

let waited = 0;
const plainFetch = globalThis.fetch;
globalThis.fetch = async (...request) => {
  const began = performance.now();
  const response = await plainFetch(...request);
  waited += performance.now() - began;
  return response;
};

const dht = new Client({ gateways: [gateway] });
const owner = await dht.id();
const keys = new Map();

function found(result) {
  if (!result || result.length === 0) throw new Error("a record was not found");
}

const calls = {
  "put pair": (name, value) => dht.put(name, value),
  "get pair": (name) => dht.get(name).then(found),
  "delete pair": (name) => dht.delete(name),
  "put signed": (name, value) => dht.signed.put(name, value),
  "get signed": (name) => dht.signed.get(owner, name).then(found),
  "delete signed": (name) => dht.signed.delete(name),
  "put provider": (name, payload) => dht.providers.announce(topicKey(name), { payload }),
  "get provider": (name) => dht.providers.get(topicKey(name)).then(found),
  "delete provider": (name) => dht.providers.withdraw(topicKey(name)),
  "put immutable": async (name, value) => keys.set(name, (await dht.immutable.put(value)).key),
  "get immutable": (name) => dht.immutable.get(keys.get(name)).then(found),
};

const medianMicros = (samples) => samples.sort((one, other) => one - other)[samples.length >> 1] * 1000;
const times = { gateway: {}, JavaScript: {} };
for (const [operation, call] of Object.entries(calls)) {
  for (const size of JSON.parse(sizes)[operation.split(" ")[1]]) {
    const totals = [];
    const waits = [];
    for (let number = 0; number < Number(count); number++) {
      const value = new Uint8Array(randomBytes(size));
      await sleep(PAUSE_MS);
      waited = 0;
      const began = performance.now();
      await call(`javascript-${size}-${number}`, value);
      totals.push(performance.now() - began);
      waits.push(waited);
    }
    times.JavaScript[`${operation} ${size}`] = medianMicros(totals);
    times.gateway[`${operation} ${size}`] = medianMicros(waits);
  }
}
console.log(JSON.stringify(times));
