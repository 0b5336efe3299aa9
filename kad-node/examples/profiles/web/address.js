// Ethereum addresses as users enter them.

/** Converts an all-uppercase address to lowercase. Mixed case is a checksum (EIP-55), and stays. */
export function normalizeAddress(address) {
  return /[a-f]/.test(address) ? address : address.toLowerCase();
}
