// The list of pins, with their replicas.

import { call, download } from "./api.js";
import { $, announce, badge, button, empty, failure, h, icon, loading, pager, submitted, table, update } from "./dom.js";
import { date, short, size } from "./format.js";
import { confirmUnpin, fileName, openPin, openReference } from "./open.js";
import { Resource, emit, on, state } from "./state.js";
import { drawUploads } from "./uploads.js";

export const title = "Files";

const PAGE_SIZE = 25;
const COUNT_TIMEOUT_MS = 15_000;

let cursors = [];
let isOutdated = true;

/** The replicas of the shown files by key; null if the count has failed. */
let replicas = new Map();

const isShown = () => location.hash === "#files" && !document.hidden;
const isCounted = (pin) => pin.state === "pinned" || pin.state === "failed";
const searchText = () => $("search").value.trim().toLowerCase();

const page = new Resource(async () => {
  isOutdated = false;
  const found = await (searchText() ? search(searchText()) : list(cursors));
  replicas = new Map([...replicas].filter(([key]) => found.pins.some((pin) => pin.key === key)));
  return found;
});

async function list(cursors) {
  const found = await call("v1/pins", { query: { limit: PAGE_SIZE, after: cursors.at(-1) } });
  return found.pins.length === 0 && cursors.length > 0 ? list(cursors.slice(0, -1)) : { ...found, cursors };
}

/** The API finds only whole labels, so the dashboard reads the list until it has enough matches. */
async function search(text) {
  const matches = [];
  let after;
  do {
    const { pins, next } = await call("v1/pins", { query: { limit: 1000, after } });
    matches.push(...pins.filter((pin) => pin.label.toLowerCase().includes(text) || (text.length >= 8 && pin.key.startsWith(text))));
    after = next;
  } while (after && matches.length <= PAGE_SIZE && text === searchText());
  return { pins: matches.slice(0, PAGE_SIZE), cursors: [], isSearch: true, isCut: matches.length > PAGE_SIZE };
}

const uncounted = () => page.value?.pins.find((pin) => isCounted(pin) && !replicas.has(pin.key));

/** A count covers all chunks of a file, so only the shown files are counted, one at a time. */
const counter = new Resource(async () => {
  for (let pin = uncounted(); pin && isShown() && state.connection === "live"; pin = uncounted()) {
    const count = await call("v1/replicas", { query: { key: pin.key }, signal: AbortSignal.timeout(COUNT_TIMEOUT_MS) }).catch(() => null);
    replicas.set(pin.key, count?.files[0] ?? null);
    emit("change");
  }
});

export const enter = () => replicas.clear();

export function refresh() {
  if (isOutdated || page.error || page.value?.pins.some((pin) => pin.state !== "pinned")) page.refresh();
}

export function draw() {
  drawUploads();
  update($("pins"), page.error && failure(page.error), page.value ? pins(page.value) : !page.error && loading());
  if (uncounted() && !counter.isLoading) counter.refresh();
}

function pins({ pins, cursors, next, isSearch, isCut }) {
  if (pins.length === 0) {
    return isSearch ? empty("lookup", "No pin matches", "search for a part of a label, or the first 8 digits of a key")
      : empty("files", "Nothing is pinned", "store a file above, or with 'kad-node file put FILE'");
  }
  return [
    table("Pins", pins, (pin) => [pin.key, pin.kind, pin.version, pin.label, pin.owner], {
      Label: (pin) => [pinName(pin), pin.error && h("p.muted", short(pin.error))],
      Size: (pin) => size(pin.bytes),
      State: pinState,
      Replicas: pinReplicas,
      Added: (pin) => h("span.muted", date(pin.since)),
      Actions: actions,
    }),
    isCut && h("p.muted", `More than ${PAGE_SIZE} pins match. Type more of the label.`),
    pager(cursors, next, turn),
  ];
}

function turn(target) {
  cursors = target;
  page.refresh();
}

export function pinName(pin) {
  const label = short(pin.label || pin.key);
  return h("span.named", icon("files"),
    button(label, () => openPin(pin), { class: "link" }),
    pin.kind === "file" ? pin.owner && h("small", `of ${pin.owner}`) : h("small", `version ${pin.version}`));
}

function pinState(pin) {
  const count = isCounted(pin) && replicas.get(pin.key);
  if (count?.missing_chunks) return badge("bad", "unreadable");
  if (pin.state === "pinned" && count?.under_replicated && count.replicas < count.replication_factor) return badge("warn", "too few replicas");
  if (pin.state === "pinning") return badge("idle", `fetched ${size(pin.pinned_bytes)}`);
  if (pin.state === "failed") return badge("bad", "retrying");
  return badge(pin.state === "pinned" ? "good" : "idle", pin.state);
}

function pinReplicas(pin) {
  if (pin.state !== "pinned") return null;
  const count = replicas.get(pin.key);
  if (count == null) return h("span.muted", count === null ? "unknown" : "counting…");
  const text = count.replicas < count.replication_factor ? `${count.replicas} of ${count.replication_factor} replicas` : `${count.replicas} replicas`;
  return count.replicas > 1 ? text : badge(count.replicas ? "warn" : "bad", count.replicas ? "1 replica" : "chunks missing");
}

function actions(pin) {
  const action = (text, onclick) => button(text, onclick, { "aria-label": `${text} ${short(pin.label || pin.key)}` });
  // The dialog asks for the secret of an encrypted file.
  const failed = (error) => (error.code === "wrong_secret" ? openPin(pin) : announce("bad", error.message, error.hint));
  const save = async () => download(pin.key, null, await fileName(pin));
  const mayUnpin = pin.own || !state.status?.membership;
  return h("span.actions", action("Download", () => save().catch(failed)), mayUnpin && action("Unpin", () => confirmUnpin(pin)));
}

on("pins", () => {
  isOutdated = true;
  if (isShown()) page.refresh();
});
on("replicas", () => replicas.clear());
$("search").oninput = () => turn([]);
$("open-form").onsubmit = submitted(({ reference }) => openReference(reference));
