// The first page: signs a profile or its deletion, stores it under the address of its signer, and
// asks the gateways to keep it.

import { Client } from "nautilus-kad";

import { currentAccount, hasWallet } from "./account.js";
import { describe, showError, showNotice } from "./notice.js";
import { profileType, signDeletion, signProfile } from "./profile.js";

// start.js defines CLIENT_OPTIONS as `{ network, gateways }`.
const profiles = new Client(CLIENT_OPTIONS).records(profileType);

const form = document.querySelector("form");
const buttons = document.querySelectorAll("button");
const link = document.querySelector("#watch");

async function publish() {
  const fields = Object.fromEntries(new FormData(form));
  const { key, value } = await signProfile(await currentAccount(), fields);

  showNotice("Publishing…");
  const { expires, horizon } = await profiles.put(key, value);
  link.href = `watch.html?address=${key}`;
  link.hidden = false;

  await keep(key, {
    kept: `Published until ${horizon.toLocaleDateString()}. You can close this tab.`,
    notKept: `Published, but only until ${expires.toLocaleString()}`,
  });
}

async function remove() {
  const { key, value } = await signDeletion(await currentAccount());

  showNotice("Deleting…");
  const { expires } = await profiles.delete(key, value);

  await keep(key, {
    kept: "Deleted. You can close this tab.",
    notKept: `Deleted, but a copy could return after ${expires.toLocaleString()}`,
  });
}

/** Without a keeper, the network drops a profile or a deletion after its maximum TTL. */
async function keep(key, notices) {
  try {
    await profiles.keep(key);
    showNotice(notices.kept, "success");
  } catch (error) {
    showNotice(`${notices.notKept}: ${describe(error)}`, "error");
  }
}

async function run(action) {
  buttons.forEach((button) => (button.disabled = true));
  showNotice("Waiting for the signature…");
  await action().catch(showError);
  buttons.forEach((button) => (button.disabled = false));
}

form.addEventListener("submit", (event) => {
  event.preventDefault();
  run(publish);
});
document.querySelector("#delete").addEventListener("click", () => run(remove));

if (hasWallet()) {
  showNotice("Your wallet will sign a message, which costs no gas.");
} else {
  showNotice("No wallet found, so a generated key will sign.");
}
