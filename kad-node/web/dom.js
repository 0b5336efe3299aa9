// Builds and updates elements. Strings always become text nodes, as peers choose many of them.

import { short } from "./format.js";

export const $ = (id) => document.getElementById(id);

const nodes = (children) => children.flat(Infinity).filter((child) => child || child === 0)
  .map((child) => (child instanceof Node ? child : new Text(child)));

const builder = (namespace) => (selector, ...children) => {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElementNS(namespace, tag);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element[name] = value;
    else if (value != null) element.setAttribute(name, value);
  }
  element.append(...nodes(children));
  return element;
};

/** `h("a.class", { attributes }, ...children)`. The attributes are optional, and empty children are skipped. */
export const h = builder("http://www.w3.org/1999/xhtml");
export const svg = builder("http://www.w3.org/2000/svg");

/** Gives `parent` these children. Reuses elements of equal tag and `data-key`, which keeps focus and selection. */
export function update(parent, ...children) {
  let next = parent.firstChild;
  const removeUntil = (end) => {
    while (next !== end) {
      const removed = next;
      next = next.nextSibling;
      removed.remove();
    }
  };
  for (const wanted of nodes(children)) {
    let old = next;
    while (old && (old.nodeName !== wanted.nodeName || old.dataset?.key !== wanted.dataset?.key)) old = old.nextSibling;
    if (old) {
      removeUntil(old);
      next = old.nextSibling;
      assign(old, wanted);
    } else {
      parent.insertBefore(wanted, next);
    }
  }
  removeUntil(null);
}

function assign(old, wanted) {
  if (old instanceof Text) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return;
  }
  for (const name of old.getAttributeNames()) if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = wanted.onclick;
  old.onsubmit = wanted.onsubmit;
  update(old, ...wanted.childNodes);
}

export const ICONS = {
  overview: "M3 12h4l3-8 4 16 3-8h4",
  pairs: "M3 15a4 4 0 1 0 8 0 4 4 0 1 0-8 0M10 12l9-8M16 7l3 3",
  files: "M6 3h8l5 5v13H6zM14 3v5h5",
  directory: "M3 5h7l2 3h9v11H3z",
  members: "M4 4h16v6H4zM4 14h16v6H4zM8 7h1M8 17h1",
  routing: "M5 20V5M10 20V9M15 20v-7M20 20v-3",
  lookup: "M4 10a6 6 0 1 0 12 0 6 6 0 1 0-12 0M15 15l5 5",
  good: "M5 13l5 5 9-11",
  warn: "M12 3 2 20h20zM12 10v4M12 17v.1",
  bad: "M6 6l12 12M18 6 6 18",
  idle: "M3 12a9 9 0 1 0 18 0 9 9 0 1 0-18 0M12 11v5M12 8v.1",
};

export const icon = (name) => svg("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": true }, svg("path", { d: ICONS[name] }));

/** A state in words. `tone` is good, warn, bad or idle. */
export const badge = (tone, text) => h(`span.badge.${tone}`, text);

export const card = (title, ...children) => h("section.card", { "data-key": title }, h("h2", title), children);

export const button = (text, onclick, attributes) => h("button", { type: "button", onclick, ...attributes }, text);

/** A message in the style of the node, as a sentence. Quoted commands and flags become code. */
export function sentence(text) {
  const parts = (text.charAt(0).toUpperCase() + text.slice(1)).split(/('kad-node [^']*'|--[a-z-]+)/);
  return [parts.map((part, index) => (index % 2 ? h("code", part.replaceAll("'", "")) : part)), ". "];
}

export const notice = (tone, what, remedy) =>
  h(`div.notice.${tone}`, icon(tone), h("p", h("strong", sentence(short(what))), remedy && sentence(remedy)));

export const failure = (error) => notice("bad", error.message, error.hint);

export const empty = (name, title, hint) => h("div.empty", icon(name), h("strong", title), h("p", sentence(hint)));

export const loading = (text = "Loading…") => h("p.muted", text);

/** Terms with their values. Terms without a value are skipped. */
export const facts = (terms) =>
  h("dl", Object.entries(terms).map(([term, value]) => value && h("div", h("dt", term), h("dd", value))));

/** `columns` maps each heading to the function that makes its cell. On a phone, the rows become labelled blocks. */
export function table(label, items, keyOf, columns, heading = (name) => h("th", name)) {
  const cells = (item) => Object.entries(columns)
    .map(([name, cell]) => h("td", { "data-label": name }, h("div", cell(item))));
  return h("table", { "aria-label": label },
    h("thead", h("tr", Object.keys(columns).map((name) => heading(name)))),
    h("tbody", items.map((item) => h("tr", { "data-key": keyOf(item) }, cells(item)))));
}

/** Buttons for a list in pages. `cursors` has the `after` of each page up to the shown page. */
export function pager(cursors, next, go) {
  // A disabled button would lose the focus.
  const step = (text, target) => button(text, () => target && go(target), { "aria-disabled": !target });
  return (next || cursors.length > 0) && h("div.spread", { "data-key": "pager" },
    step("Previous", cursors.length > 0 && cursors.slice(0, -1)),
    h("span.muted", `Page ${cursors.length + 1}`),
    step("Next", next && [...cursors, next]));
}

export function copyable(text, what) {
  const copy = async ({ currentTarget }) => {
    try {
      await navigator.clipboard.writeText(text);
      announce("good", `copied the ${what}`);
    } catch {
      // Beyond localhost, only pages with TLS have a clipboard.
      getSelection().selectAllChildren(currentTarget.previousSibling);
      announce("idle", `selected the ${what}`, "copy it with Ctrl-C");
    }
  };
  return h("span.copyable", h("code", text), button("Copy", copy, { "aria-label": `Copy the ${what}` }));
}

const TOAST_MS = 6000;
let toastTimer;

/** Shows the result of an action, and has screen readers read it. */
export function announce(tone, what, remedy) {
  $($("dialog").open ? "dialog-status" : "toast").replaceChildren(notice(tone, what, remedy));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => update($("toast")), TOAST_MS);
}

/** A handler that passes the fields of its form to `action`. */
export const submitted = (action) => (event) => {
  event.preventDefault();
  action(Object.fromEntries([...new FormData(event.target)].map(([name, value]) => [name, value.trim()])));
};
