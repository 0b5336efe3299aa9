/** The key pair that signs a client's records. */

import { hexToBytes } from "@noble/hashes/utils.js";
import { concat, KEY_BYTES } from "./bytes.js";
import { ED25519, withWebCrypto } from "./ed25519.js";
import { KadError } from "./error.js";
import { idOf } from "./hash.js";

/** The bytes before an Ed25519 secret in PKCS #8 (RFC 8410, section 7). */
const PKCS8_PREFIX = "302e020100300506032b657004220420";

/** Derived from `crypto`, because the types of Node.js lack the global names of the DOM. */
type CryptoKey = Parameters<typeof crypto.subtle.sign>[1];

interface CryptoKeyPair {
  publicKey: CryptoKey;
  privateKey: CryptoKey;
}

/** An Ed25519 key pair whose secret stays in WebCrypto. */
export class Keypair {
  /** The hash of the public key, in hexadecimal. It names owners, writers and providers. */
  readonly id: string;
  /** The 32 bytes of the public key. */
  readonly publicKey: Uint8Array<ArrayBuffer>;
  /** The keys in a form that IndexedDB can store; see {@link Keypair.fromCryptoKeys}. */
  readonly cryptoKeys: CryptoKeyPair;

  private constructor(cryptoKeys: CryptoKeyPair, publicKey: Uint8Array<ArrayBuffer>) {
    this.id = idOf(publicKey);
    this.publicKey = publicKey;
    this.cryptoKeys = cryptoKeys;
  }

  /** Generates a key pair whose secret no script can export. */
  static async generate(): Promise<Keypair> {
    const keys = await withWebCrypto((subtle) =>
      subtle.generateKey(ED25519, false, ["sign", "verify"]),
    );
    return Keypair.fromCryptoKeys(keys);
  }

  /** Restores a key pair from its {@link Keypair.cryptoKeys}. */
  static async fromCryptoKeys(keys: CryptoKeyPair): Promise<Keypair> {
    if (keys?.privateKey?.algorithm?.name !== ED25519) {
      throw new KadError("invalid_request", "the keys must be an Ed25519 CryptoKeyPair");
    }
    const publicKey = await withWebCrypto((subtle) => subtle.exportKey("raw", keys.publicKey));
    return new Keypair(keys, new Uint8Array(publicKey));
  }

  /** Derives a key pair from a secret of 32 bytes (RFC 8032). */
  static async fromSecret(secret: Uint8Array): Promise<Keypair> {
    if (!(secret instanceof Uint8Array) || secret.length !== KEY_BYTES) {
      throw new KadError("invalid_request", "the secret must be a Uint8Array of 32 bytes");
    }
    const pkcs8 = concat(hexToBytes(PKCS8_PREFIX), secret);

    return withWebCrypto(async (subtle) => {
      // WebCrypto reveals the public key only through the export of the private key.
      const extractable = await subtle.importKey("pkcs8", pkcs8, ED25519, true, ["sign"]);
      const { kty, crv, x } = await subtle.exportKey("jwk", extractable);

      return Keypair.fromCryptoKeys({
        publicKey: await subtle.importKey("jwk", { kty, crv, x }, ED25519, true, ["verify"]),
        privateKey: await subtle.importKey("pkcs8", pkcs8, ED25519, false, ["sign"]),
      });
    });
  }

  /** Returns the signature of a message: 64 bytes. */
  async sign(message: Uint8Array): Promise<Uint8Array<ArrayBuffer>> {
    const { privateKey } = this.cryptoKeys;
    return new Uint8Array(await crypto.subtle.sign(ED25519, privateKey, new Uint8Array(message)));
  }
}
