// The first page: signs a profile, and stores it under the address of its signer.

import { Client } from "nautilus-kad";

import { currentAccount, hasWallet } from "./account.js";
import { showError, showNotice } from "./notice.js";
import { profileType, signProfile } from "./profile.js";

// start.js defines CLIENT_OPTIONS as `{ network, gateways }`.
const profiles = new Client(CLIENT_OPTIONS).records(profileType);

const form = document.querySelector("form");
const button = document.querySelector("button");
const link = document.querySelector("#watch");

async function publish(fields) {
  showNotice("Waiting for the signature…");
  const { key, value } = await signProfile(await currentAccount(), fields);

  showNotice("Publishing…");
  await profiles.put(key, value);

  showNotice("Published for 24 hours.", "success");
  link.href = `watch.html?address=${key}`;
  link.hidden = false;
}

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  button.disabled = true;
  await publish(Object.fromEntries(new FormData(form))).catch(showError);
  button.disabled = false;
});

if (hasWallet()) {
  showNotice("Your wallet will sign a message, which costs no gas.");
} else {
  showNotice("No wallet found, so a generated key will sign.");
}
