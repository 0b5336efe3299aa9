/** An application's code, which types.test.js compiles. */

import { Keypair, subkey } from "../dist/index.js";
import type { Entry, KadError, Provider } from "../dist/index.js";

declare const entry: Entry;
declare const provider: Provider;
declare const error: KadError;

const keypair = await Keypair.generate();
await Keypair.fromCryptoKeys(keypair.cryptoKeys);
await crypto.subtle.sign("Ed25519", keypair.cryptoKeys.privateKey, entry.value);

new Blob([entry.value, entry.subkey, provider.payload, subkey("data")]);
new Blob([keypair.publicKey, await keypair.sign(entry.value)]);
error.cause?.errors?.map(({ code }) => code);
