// The dialogs of one file: its key, the entries of a directory, and its pin.

import { call, download, send } from "./api.js";
import { $, announce, button, copyable, facts, failure, h, icon, loading, pager, sentence, submitted, update } from "./dom.js";
import { short, size } from "./format.js";
import { check, emit } from "./state.js";

const ENTRIES_PER_PAGE = 50;

/** Cancels the reads of a dialog that was closed or replaced. */
let reads = new AbortController();
$("dialog").onclose = () => $("dialog").open || reads.abort();

function show(title, ...body) {
  update($("dialog-title"), title);
  update($("dialog-status"));
  $("dialog-body").replaceChildren();
  update($("dialog-body"), body);
  if (!$("dialog").open) $("dialog").showModal();
  $("dialog-title").focus();
}

const reported = (action) => () => action().catch((error) => announce("bad", error.message, error.hint));

/** Reads the beginning of a file. Any ZIP file is a directory. */
async function inspect(target, options) {
  const { body, headers } = await send(`v1/files/${encodeURIComponent(target)}`, options);
  const reader = body.getReader();
  const { value = [] } = await reader.read();
  await reader.cancel();
  const isZip = String.fromCharCode(...value.slice(0, 4)) === "PK\x03\x04";
  return { key: headers.get("Kad-Key"), bytes: Number(headers.get("Content-Length")), isZip };
}

const withExtension = (label, isZip) => (isZip && !label.includes(".") ? `${label}.zip` : label);

export async function fileName({ key, label }) {
  return label.includes(".") ? label : withExtension(short(label || key), (await inspect(key)).isZip);
}

export const openPin = (pin) => open({ target: pin.key, label: short(pin.label || pin.key), isPinned: true });

export function openReference(reference) {
  const [target, secret] = reference.split("#");
  open({ target, secret, label: short(target) });
}

/** `path` has the entries that lead to the shown subdirectory. */
async function open(file, path = [], cursors = []) {
  reads.abort();
  reads = new AbortController();
  const options = { secret: file.secret, signal: reads.signal };
  let body;
  show(file.label, loading());
  try {
    if (!file.key) Object.assign(file, await inspect(file.target, options));
    body = [summary(file), file.isZip && await entries(file, path, cursors, options).catch(failure)];
  } catch (error) {
    const needsSecret = error.code === "wrong_secret";
    body = [
      file.isPinned && facts({ Key: copyable(file.target, "key") }),
      needsSecret && !file.secret ? h("p", "This file is encrypted. Its secret was shown when it was stored.") : failure(error),
      needsSecret && secretForm(file),
    ];
  }
  if (!options.signal.aborted) update($("dialog-body"), body);
}

const secretForm = (file) =>
  h("form", { onsubmit: submitted(({ secret }) => open({ ...file, secret: secret.split("#").pop() })) },
    h("label.field", "Secret, or KEY#SECRET", h("input", { name: "secret", type: "password", autocomplete: "off" })),
    h("button.primary", "Decrypt"));

function summary({ key, secret, label, bytes, isZip, isPinned }) {
  const pin = async () => {
    await call(`v1/pins/${key}`, { method: "PUT", query: { background: true } });
    announce("good", "added the pin", "the list of pins shows its progress");
  };
  return [
    facts({ Size: size(bytes), Key: copyable(key, "key") }),
    h("div.controls",
      button("Download", reported(() => download(key, secret, withExtension(label, isZip))), { class: "primary" }),
      !isPinned && button("Pin", reported(pin)),
      h("a.button", { href: `#lookup/${key}` }, "Trace a lookup")),
  ];
}

async function entries(file, path, cursors, options) {
  const directory = [file.key, ...path.map((entry) => entry.encoded_name)].join("/");
  const query = { limit: ENTRIES_PER_PAGE, after: cursors.at(-1) };
  const listing = await call(`v1/files/${directory}/`, { ...options, query });
  const row = (entry) => {
    const isDirectory = entry.kind === "directory";
    const onclick = isDirectory ? () => open(file, [...path, entry])
      : reported(() => download(`${directory}/${entry.encoded_name}`, file.secret, entry.name));
    return h("li.spread",
      h("span.named", icon(isDirectory ? "directory" : "files"),
        entry.kind === "link" ? entry.name : button(entry.name, onclick, { class: "link" })),
      h("span.muted", entry.kind === "file" ? size(entry.bytes) : entry.kind));
  };
  return [
    h("div.spread", h("h3", path.map((entry) => entry.name).join(" / ") || "Contents"),
      path.length > 0 && button("Up", () => open(file, path.slice(0, -1)))),
    listing.entries.length > 0 ? h("ul", listing.entries.map(row)) : h("p.muted", "The directory is empty."),
    pager(cursors, listing.next, (cursors) => open(file, path, cursors)),
  ];
}

export function confirmUnpin({ key, kind, label }) {
  const [isName, shown] = [kind === "version", short(label || key)];
  const unpin = async () => {
    if (isName) await call(`v1/names/${encodeURIComponent(label)}`, { method: "DELETE" });
    else await call(`v1/pins/${key}`, { method: "DELETE", query: { label } });
    $("dialog").close();
    $("pins-title").focus();
    announce("good", `unpinned ${shown}`);
    emit("pins");
    check.refresh();
  };
  show(`Unpin ${shown}?`,
    isName && h("p", h("strong", "This removes the name with all its versions.")),
    h("p", sentence("'kad-node file pin add KEY' undoes this for 7 days by default. Without another pin, the file is then deleted")),
    h("div.controls", button(isName ? "Unpin all versions" : "Unpin", reported(unpin), { class: "danger" })));
}
