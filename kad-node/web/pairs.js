// Key-value pairs: put, get and watch.

import { call, readEvents, send } from "./api.js";
import { $, announce, badge, button, card, empty, facts, failure, h, loading, notice, table, update } from "./dom.js";
import { clipped, counted, date, short, size } from "./format.js";
import { state } from "./state.js";

export const title = "Key-value pairs";

const MAX_CHANGES = 50;
const MAX_SHOWN_CHARACTERS = 2000;

/** The latest put or get: its `title`, and then its `error`, or a function `content` that builds its elements. */
let latest = null;

/** The watch: its `key`, its `changes` (newest first), its last `error`, and the `controller` of its open stream. */
let watch = null;

function pathOf(route, key) {
  // Browsers resolve these path segments, even if they are percent-encoded.
  if (key === "." || key === "..") throw new Error(`a browser cannot send the key "${key}"`);
  return `${route}/${encodeURIComponent(key)}`;
}

/** Shows the result of `request`, unless a later request has begun. */
async function show(title, request) {
  const result = { title };
  latest = result;
  draw();
  try {
    result.content = await request();
  } catch (error) {
    result.error = error;
  }
  draw();
}

function shownExpiry(written) {
  if (written.permanent) return "never";
  return written.republished ? "not while this node republishes it" : date(written.expires);
}

async function put(key, value, ttl) {
  const written = await call(pathOf("v1/kv", key), { method: "PUT", query: { ttl: ttl || null }, body: value });
  announce("good", `stored the pair with ${counted(written.replicas, "replica")}`);
  return () => [
    written.superseded && notice("warn", "a concurrent write has already replaced this value"),
    written.warning && notice("warn", written.warning),
    facts({
      Replicas: `${written.replicas} of ${written.replication_factor}`,
      Version: written.version,
      Expires: shownExpiry(written),
    }),
  ];
}

async function get(key) {
  const response = await send(pathOf("v1/kv", key));
  const bytes = await response.arrayBuffer();
  announce("good", `read ${size(bytes.byteLength)}`);
  return () => [
    response.headers.get("Kad-Confirmed") === "false" && notice("warn", "read quorum not met: a newer version may exist"),
    facts({
      Value: shownValue(textOf(bytes), bytes.byteLength),
      Writer: writerName(response.headers.get("Kad-Writer")),
      Version: response.headers.get("ETag").replaceAll('"', ""),
      Expires: `${date(response.headers.get("Kad-Expires"))}, unless it is republished`,
    }),
  ];
}

/** Null unless the bytes are UTF-8. */
function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch {
    return null;
  }
}

function shownValue(text, length) {
  if (text == null) return h("span.muted", `${size(length)} of binary data`);
  return text ? h("code.value", clipped(text, MAX_SHOWN_CHARACTERS)) : h("span.muted", "empty");
}

const writerName = (id) => (id === state.status.id ? "this node" : short(id));

function setWatch(key) {
  watch?.controller?.abort();
  watch = key == null ? null : { key, changes: [] };
  refresh();
  draw();
}

/** Opens the stream of the watch, unless it is open. A hidden tab has no stream, as all tabs share 6 connections. */
export async function refresh() {
  const current = watch;
  if (!current || current.controller || document.hidden) return;
  const handlers = {
    record(record) {
      // A stream that is opened again repeats the current version.
      const id = `${record.version} ${record.expired}`;
      if (current.changes.some((change) => change.id === id)) return;
      current.changes = [{ ...record, id, received: new Date() }, ...current.changes].slice(0, MAX_CHANGES);
      draw();
    },
    recovered() {
      current.error = null;
      draw();
    },
    problem({ detail, hint }) {
      current.error = { message: detail, hint };
      draw();
    },
  };

  const controller = new AbortController();
  Object.assign(current, { controller, error: null });
  try {
    await readEvents(pathOf("v1/watch/kv", current.key), handlers, controller);
  } catch (error) {
    // The next `refresh` opens the stream again.
    if (error.name !== "AbortError") current.error = error;
  }
  current.controller = null;
  draw();
}

export function draw() {
  if (!state.status) return;
  const introduction = !latest && !watch && h("div.card", empty("pairs", "Store a value under any key",
    "any node may write any key, and the last write wins"));
  update($("pairs"), introduction, latest && resultCard(latest), watch && watchCard(watch));
}

function resultCard({ title, content, error }) {
  if (error) return card(title, h("div", { role: "alert" }, failure(error)));
  return card(title, content ? content() : loading("Asking peers…"));
}

function watchCard({ key, changes, error }) {
  const stop = () => {
    setWatch(null);
    $("get-form").elements.key.focus();
  };
  return h("section.card", { "data-key": "watch" },
    h("div.spread", h("h2", `Watching ${clipped(key, 80)}`), button("Stop", stop)),
    error && h("div", { role: "alert" }, failure(error)),
    changes.length === 0 ? loading("Waiting for a value…") : table("Changes", changes, (change) => change.id, {
      Value: changedValue,
      Writer: (change) => change.writer && writerName(change.writer),
      Version: (change) => change.version,
      Received: (change) => change.received.toLocaleTimeString(),
    }));
}

function changedValue({ deleted, expired, value, value_base64 }) {
  if (deleted) return badge("idle", "deleted");
  if (expired) return badge("idle", "expired");
  return shownValue(value, atob(value_base64).length);
}

// Spaces are part of keys and values, so these forms do not use `submitted`, which trims them.
$("put-form").onsubmit = (event) => {
  event.preventDefault();
  const { key, value, ttl } = Object.fromEntries(new FormData(event.target));
  $("get-form").elements.key.value ||= key;
  show(`Put ${clipped(key, 80)}`, () => put(key, value, ttl));
};

$("get-form").onsubmit = (event) => {
  event.preventDefault();
  const key = event.target.elements.key.value;
  if (event.submitter?.id === "watch") setWatch(key);
  else show(`Get ${clipped(key, 80)}`, () => get(key));
};

document.addEventListener("visibilitychange", () => (document.hidden ? watch?.controller?.abort() : refresh()));
