/** The signatures on which implementations of Ed25519 disagree. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Point } from "@noble/ed25519";
import { sha512 } from "@noble/hashes/sha2.js";
import { concat, fromLittleEndian, toBigEndian } from "../dist/bytes.js";
import { verifyStrict } from "../dist/ed25519.js";
import { Keypair } from "../dist/index.js";

const ORDER = Point.CURVE().n;
const ORDER_8 = Point.fromHex("c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a");

/** Signs with chosen scalars and added torsion points, and verifies the signature. */
async function attempt({
  secret = 5n,
  nonce = 7n,
  keyTorsion = Point.ZERO,
  nonceTorsion = Point.ZERO,
  excess = 0n,
}) {
  const message = new Uint8Array(32);
  const key = Point.BASE.multiplyUnsafe(secret).add(keyTorsion).toBytes();
  const r = Point.BASE.multiplyUnsafe(nonce).add(nonceTorsion).toBytes();
  const challenge = fromLittleEndian(sha512(concat(r, key, message))) % ORDER;
  const s = ((nonce + challenge * secret) % ORDER) + excess;
  return {
    challenge,
    isValid: await verifyStrict(key, message, concat(r, toBigEndian(s, 32).reverse())),
  };
}

for (const [name, options] of [
  ["a key of small order", { secret: 0n }],
  ["an R of small order", { nonce: 0n }],
  ["a non-canonical scalar", { excess: ORDER }],
  ["a signature that needs the cofactor", { nonceTorsion: ORDER_8 }],
]) {
  test(`${name} is refused`, async () => {
    assert.equal((await attempt(options)).isValid, false);
  });
}

test("a key of mixed order is accepted exactly if the cofactorless equation holds", async () => {
  const outcomes = new Set();
  for (let nonce = 1n; outcomes.size < 2; nonce++) {
    const { challenge, isValid } = await attempt({ nonce, keyTorsion: ORDER_8 });
    assert.equal(isValid, challenge % 8n === 0n);
    outcomes.add(isValid);
  }
});

test("a generated key pair can be stored, but its secret cannot be exported", async () => {
  const keypair = await Keypair.generate();
  const restored = await Keypair.fromCryptoKeys(structuredClone(keypair.cryptoKeys));
  assert.equal(restored.id, keypair.id);
  assert.equal(keypair.cryptoKeys.privateKey.extractable, false);
});
