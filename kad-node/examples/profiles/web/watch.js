// The second page: shows the profile of an address, and follows its changes.

import { Client } from "nautilus-kad";
import { getAddress, isAddress } from "viem";

import { normalizeAddress } from "./address.js";
import { showError, showNotice } from "./notice.js";
import { parseProfile, profileType } from "./profile.js";

// start.js defines CLIENT_OPTIONS as `{ network, gateways }`.
const profiles = new Client(CLIENT_OPTIONS).records(profileType);

const card = document.querySelector("article");

async function watch(address) {
  showNotice("Looking up the profile…");
  for await (const change of profiles.watch(address.toLowerCase())) {
    if (change.type === "list") {
      showList(change);
    } else if (change.type === "error") {
      showError(change.error);
    }
  }
}

/** The list has at most one record, which has passed `profileType.check`. */
function showList({ items: [record], confirmed }) {
  card.hidden = !record;
  if (record) {
    showProfile(parseProfile(record.value), record.expires);
  }

  if (!confirmed) {
    showNotice("Unconfirmed: a newer profile may exist.");
  } else if (record) {
    showNotice("Signature verified. Watching for changes.", "success");
  } else {
    showNotice("This address has no profile. Watching for changes.");
  }
}

function showProfile({ name, status, address, issued }, validUntil) {
  // A signature does not make a stranger's text safe, so it is never inserted as HTML.
  card.querySelector("#name").textContent = name;
  card.querySelector("#status").textContent = status;
  card.querySelector("#signer").textContent = getAddress(address);
  card.querySelector("#issued").textContent = issued.toLocaleString();
  card.querySelector("#horizon").textContent = validUntil.toLocaleString();
  card.style.setProperty("--hue", Number(BigInt(address) % 360n));
}

const address = new URLSearchParams(location.search).get("address")?.trim() ?? "";
document.querySelector("input").value = address;
if (isAddress(normalizeAddress(address))) {
  watch(address).catch(showError);
} else if (address) {
  showNotice("This is not a valid Ethereum address.", "error");
}
