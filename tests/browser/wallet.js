// A wallet and an attacker for the pages of the example `profiles`. test_wallet.py bundles this file
// as the global `testing`, and resolves its imports in the directory of the example.

import { Client } from "nautilus-kad";
import {
  bytesToHex,
  concat,
  hexToBytes,
  hexToString,
  parseSignature,
  serializeSignature,
  stringToBytes,
  toHex,
} from "viem";
import { privateKeyToAccount } from "viem/accounts";

import { parseProfile, profileType, signProfile } from "./web/profile.js";

const CURVE_ORDER = 0xfffffffffffffffffffffffffffffffebaaedce6af48a03bbfd25e8cd0364141n;

function accountOf(secret) {
  return privateKeyToAccount(toHex(secret, { size: 32 }));
}

/** Injects an EIP-1193 provider, as an extension does. */
export function installWallet(secret) {
  const account = accountOf(secret);
  window.ethereum = {
    isRejecting: false,
    shownMessages: [],

    async request({ method, params }) {
      if (method === "eth_requestAccounts") {
        return [account.address];
      }
      if (method !== "personal_sign" || params[1] !== account.address) {
        throw { code: 4200, message: `unsupported request: ${method}` };
      }
      if (this.isRejecting) {
        throw { code: 4001, message: "User rejected the request." };
      }
      this.shownMessages.push(hexToString(params[0]));
      return account.signMessage({ message: { raw: params[0] } });
    },
  };
}

/** Ways to sign a request in the name of `owner`. */
const SIGNERS = {
  genuine: (owner, request) => owner.signMessage(request),
  anotherKey: (_owner, request) => accountOf(666).signMessage(request),
  anotherMessage: (owner) => owner.signMessage({ message: "Sign in to example.com" }),

  async negatedS(owner, request) {
    const { r, s, yParity } = parseSignature(await owner.signMessage(request));
    return serializeSignature({ r, s: toHex(CURVE_ORDER - BigInt(s)), yParity: 1 - yParity });
  },
};

/**
 * Sends a profile for 24 hours to the gateways, without checking it and without a horizon. Returns
 * the verdicts of both checks.
 */
export async function submit({ gateways, secret, signer }) {
  const owner = accountOf(secret);
  const signMessage = (request) => SIGNERS[signer](owner, request);
  const fields = { name: signer, status: "", duration: "day" };
  const { key, value } = await signProfile({ ...owner, signMessage }, fields);

  const issued = parseProfile(value).issued.getTime();
  const now = Math.floor(issued / 1000);
  const unchecked = {
    id: profileType.id,
    check: () => ({ version: BigInt(issued), expiry: now + 3600 }),
  };
  const profiles = new Client({ network: "profiles", gateways }).records(unchecked);
  return {
    page: await verdictOf(profileType.check(new TextEncoder().encode(key), value, now)),
    network: await verdictOf(profiles.put(key, value)),
  };
}

/** Stores a message that a wallet has shown, and does not ask the gateways to keep it. */
export async function store({ client, secret, message }) {
  const owner = accountOf(secret);
  const value = concat([hexToBytes(await owner.signMessage({ message })), stringToBytes(message)]);
  const profiles = new Client(client).records(profileType);
  return verdictOf(profiles.put(owner.address.toLowerCase(), value));
}

export const addressOf = (secret) => accountOf(secret).address.toLowerCase();

async function verdictOf(promise) {
  try {
    await promise;
    return "accepted";
  } catch (error) {
    return error.code ?? error.message;
  }
}

/** Changes the name Ada to Eve in the responses of these gateways, and counts the `forgeries`. */
export function forgeResponses(gateways) {
  const fetch = window.fetch;
  window.forgeries = 0;
  window.fetch = async (...request) => {
    const response = await fetch(...request);
    if (!gateways.includes(new URL(response.url).origin)) {
      return response;
    }

    const genuine = bytesToHex(new Uint8Array(await response.arrayBuffer()));
    const forged = genuine.replace(toHex("Name: Ada").slice(2), toHex("Name: Eve").slice(2));
    if (forged !== genuine) {
      window.forgeries += 1;
    }
    return new Response(hexToBytes(forged), response);
  };
}
