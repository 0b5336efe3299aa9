// The account that signs: the user's wallet (EIP-1193), or a generated key if there is no wallet.

import { createWalletClient, custom } from "viem";
import { generatePrivateKey, privateKeyToAccount } from "viem/accounts";

export function hasWallet() {
  return Boolean(window.ethereum);
}

/** An object with `address` and `signMessage`. A wallet may first ask its user for permission. */
export async function currentAccount() {
  if (!hasWallet()) {
    // Every script of this origin can read the key, so it must never hold funds.
    localStorage.profileKey ??= generatePrivateKey();
    return privateKeyToAccount(localStorage.profileKey);
  }

  const wallet = createWalletClient({ transport: custom(window.ethereum) });
  const [address] = await wallet.requestAddresses();
  return {
    address,
    signMessage: ({ message }) => wallet.signMessage({ account: address, message }),
  };
}
