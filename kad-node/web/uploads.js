// Chosen and dropped files. They are stored one at a time, which leaves the browser connections for other requests.

import { upload } from "./api.js";
import { $, announce, badge, button, card, copyable, failure, h, notice, update } from "./dom.js";
import { counted, date, size } from "./format.js";
import { check, emit, state } from "./state.js";

/** Limits the rows that are drawn at each step of the progress. */
const MAX_UPLOADS = 500;

const uploads = new Set();
let running = null;

const isPending = (item) => !item.stored && !item.error;

function add(files) {
  if (uploads.size + files.length > MAX_UPLOADS) {
    return announce("bad", `upload limit reached (${MAX_UPLOADS} files)`, "reload the dashboard, or run 'kad-node file put DIR'");
  }
  const [ttl, encrypt] = [$("ttl").value, $("encrypt").checked];
  for (const file of files) {
    const query = ttl ? { encrypt, ttl } : { encrypt, label: file.name };
    uploads.add({ id: Math.random(), file, query, sent: 0, controller: new AbortController() });
  }
  if (!running && files.length > 0) run();
  emit("change");
}

async function run() {
  while ((running = [...uploads].find(isPending))) {
    const item = running;
    try {
      item.stored = await upload(item.file, item.query, item.controller.signal, (sent) => {
        item.sent = sent;
        emit("change");
      });
      announce("good", `stored ${item.file.name}`);
    } catch (error) {
      item.error = error;
      if (uploads.has(item)) announce("bad", `could not store ${item.file.name}`);
    }
    emit("change");
  }
  check.refresh();
}

function remove(item) {
  uploads.delete(item);
  item.controller.abort();
  $("chooser").focus();
  emit("change");
}

export function drawUploads() {
  update($("uploads"), uploads.size > 0 && card("Uploads", h("ul", [...uploads].map(row))));
}

function row(item) {
  const { file, stored, error } = item;
  const action = isPending(item) ? "Cancel" : "Dismiss";
  return h("li.stack", { "data-key": item.id },
    h("div.controls.upload", h("strong", file.name), progress(item),
      button(action, () => remove(item), { "aria-label": `${action} ${file.name}` })),
    item === running && h("progress", { max: file.size || 1, value: item.sent, "aria-label": file.name }),
    error && failure(error),
    stored && [
      copyable(stored.reference, stored.secret ? "key and secret" : "key"),
      stored.secret && notice("warn", "save this key and secret now", "the node does not keep the secret, and the file is unreadable without it"),
      stored.warning && notice("warn", ...stored.warning.split(/; (.*)/s)),
      stored.expires && h("p.muted", `The file is not pinned, so save its key. It expires on ${date(stored.expires)}.`),
    ]);
}

function progress(item) {
  if (item.stored) return badge("good", `stored with ${counted(item.stored.replicas, "replica", "replicas")}`);
  if (item.error) return badge("bad", "failed");
  if (item !== running) return badge("idle", "queued");
  return badge("idle", item.sent < item.file.size ? `${size(item.sent)} of ${size(item.file.size)}` : "making replicas");
}

$("chooser").onchange = ({ target }) => {
  add([...target.files]);
  target.value = "";
};

addEventListener("dragover", (event) => {
  if (!event.dataTransfer.types.includes("Files")) return;
  event.preventDefault();
  $("drop").classList.add("active");
});
addEventListener("dragleave", () => $("drop").classList.remove("active"));
addEventListener("drop", (event) => {
  const { files, items } = event.dataTransfer;
  if (files.length === 0) return;
  event.preventDefault();
  $("drop").classList.remove("active");
  if (state.connection === "signed-out") return;
  if ([...items].some((item) => item.webkitGetAsEntry()?.isDirectory)) {
    return announce("bad", "the dashboard cannot store a directory", "run 'kad-node file put DIR', or drop a ZIP file");
  }
  location.hash = "files";
  add([...files]);
});

// Leaving would end an upload, or lose the only copy of a secret.
addEventListener("beforeunload", (event) => {
  if ([...uploads].some((item) => isPending(item) || item.stored?.secret)) event.preventDefault();
});
