/** An application's code, which types.test.js compiles. */

import { Keypair, subkey } from "../dist/index.js";
import type { Client, Entry, KadError, Kept, Provider } from "../dist/index.js";

declare const dht: Client;
declare const entry: Entry;
declare const provider: Provider;
declare const error: KadError;

const keypair = await Keypair.generate();
await Keypair.fromCryptoKeys(keypair.cryptoKeys);
await crypto.subtle.sign("Ed25519", keypair.cryptoKeys.privateKey, entry.value);

new Blob([entry.value, entry.subkey, provider.payload, provider.instance, subkey("data")]);
new Blob([keypair.publicKey, await keypair.sign(entry.value)]);

const { horizon } = await dht.signed.put("name", "value", { horizon: 3600, expected: 0n });
const kept: Kept = await dht.signed.keep(keypair.id, "name");
[horizon, kept.until, entry.horizon].map((date) => date?.getTime());
dht.records({ id: 16, hasHorizon: true, check: () => ({ expiry: 0, isDeletion: true }) });

error.cause?.errors?.map(({ code }) => code);
