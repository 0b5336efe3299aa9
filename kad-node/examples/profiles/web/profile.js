// The record type of profiles. It has the same rules as main.rs, as a page trusts no gateway.
//
// The key is an Ethereum address in lowercase. The value is a signature of 65 bytes, followed by the
// message that the wallet shows to its user.

import { bytesToBigInt, concat, hexToBytes, recoverMessageAddress, stringToBytes } from "viem";

const PUBLISH = {
  year: "Publish this profile for 1 year on example.org/profiles/1",
  day: "Publish this profile for 24 hours on example.org/profiles/1",
};
const DELETE = "Delete my profile on example.org/profiles/1";
const MESSAGE =
  /^([^\n]*)\n\n(?:Name: ([^\n]*)\nStatus: ([^\n]*)\n)?Address: (\w+)\nIssued: (\S+)$/;

const DAY_SECONDS = 24 * 60 * 60;
/** The seconds for which a message is valid. A deletion has to outlast every earlier profile. */
const VALIDITY = new Map([
  [PUBLISH.year, 365 * DAY_SECONDS],
  [PUBLISH.day, DAY_SECONDS],
  [DELETE, 365 * DAY_SECONDS],
]);

const MAX_CLOCK_OFFSET_SECONDS = 10 * 60;
const MAX_MESSAGE_BYTES = 1024;
const SIGNATURE_BYTES = 65;
const CURVE_ORDER = 0xfffffffffffffffffffffffffffffffebaaedce6af48a03bbfd25e8cd0364141n;

// Like Rust, this decoder refuses invalid UTF-8, and keeps a byte order mark.
const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export const profileType = {
  id: 16,
  hasHorizon: true,

  async check(key, value, now) {
    const profile = parseProfile(value);
    if (profile.address !== utf8.decode(key)) {
      throw new Error("the profile belongs to another address");
    }

    const issued = Math.floor(profile.issued.getTime() / 1000);
    if (issued > now + MAX_CLOCK_OFFSET_SECONDS) {
      throw new Error("the profile is dated in the future");
    }
    if ((await recoverSigner(value)) !== profile.address) {
      throw new Error("invalid signature");
    }
    return {
      version: BigInt(profile.issued.getTime()),
      expiry: issued + profile.validity,
      isDeletion: profile.isDeletion,
    };
  },
};

/** `duration` is "year" or "day". */
export function signProfile(account, { name, status, duration }) {
  return sign(account, [PUBLISH[duration], "", `Name: ${name}`, `Status: ${status}`]);
}

export function signDeletion(account) {
  return sign(account, [DELETE, ""]);
}

/** Asks an account for its signature (EIP-191), and returns the key and the value of the record. */
async function sign(account, lines) {
  const address = account.address.toLowerCase();
  const message = [...lines, `Address: ${address}`, `Issued: ${new Date().toISOString()}`].join(
    "\n",
  );

  const signature = hexToBytes(await account.signMessage({ message }));
  // Some hardware wallets return a `v` of 0 or 1 instead of 27 or 28.
  if (signature[64] < 27) {
    signature[64] += 27;
  }
  return { key: address, value: concat([signature, stringToBytes(message)]) };
}

/** The fields of a value. Only `check` verifies them. */
export function parseProfile(value) {
  const message = value.subarray(SIGNATURE_BYTES);
  const [, heading, name, status, address, time] = MESSAGE.exec(utf8.decode(message)) ?? [];
  const issued = new Date(time);
  const validity = VALIDITY.get(heading);
  const isDeletion = heading === DELETE;

  const fitsHeading = validity !== undefined && isDeletion === (name === undefined);
  if (message.length > MAX_MESSAGE_BYTES || !fitsHeading || issued.toJSON() !== time) {
    throw new Error("malformed profile");
  }
  return { name, status, address, issued, validity, isDeletion };
}

/** The address that has signed a value, or null if the signature is not in its canonical form. */
async function recoverSigner(value) {
  const signature = value.subarray(0, SIGNATURE_BYTES);
  const s = bytesToBigInt(signature.subarray(32, 64));
  const v = signature[64];
  // viem accepts the other forms, which anyone can derive from a valid signature (EIP-2).
  if (s > CURVE_ORDER / 2n || (v !== 27 && v !== 28)) {
    return null;
  }

  const message = { raw: value.subarray(SIGNATURE_BYTES) };
  const signer = await recoverMessageAddress({ message, signature });
  return signer.toLowerCase();
}
