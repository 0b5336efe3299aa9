// A lookup, request by request: time runs to the right, and peers closer to the key are higher up.

import { call, token } from "./api.js";
import { $, announce, badge, card, empty, facts, failure, h, loading, notice, submitted, svg, table, update } from "./dom.js";
import { clipped, counted, millis, nameOf, short } from "./format.js";
import { check, state } from "./state.js";

export const title = "Lookup";

const TONES = { answered: "good", unreachable: "bad", refused: "warn", abandoned: "idle" };
const ROW_HEIGHT = 28;

/** The latest lookup: its `controller`, and then its `result` or `error`. */
let latest = null;

export function enter(key) {
  if (key && token()) trace(key);
}

async function trace(text) {
  // The secret of KEY#SECRET must not get into a URL.
  const [key] = text.split("#");
  $("lookup-form").elements.key.value = key;
  latest?.controller.abort();
  const own = (latest = { controller: new AbortController() });
  draw();
  try {
    own.result = await call(`v1/lookups/${encodeURIComponent(key)}`, { signal: own.controller.signal });
    const hasFailure = own.result.trace.some(({ outcome }) => outcome !== "answered");
    if (hasFailure && state.status && state.status.network_kind !== "open") check.refresh();
    announce("idle", `the lookup took ${counted(own.result.trace.length, "request")}`);
  } catch (error) {
    own.error = error;
  }
  draw();
}

export function draw() {
  if (state.status) update($("trace"), content());
}

function content() {
  if (!latest) {
    return h("div.card", empty("lookup", "See how the node finds a key",
      "the node asks the closest peers that it knows, and their answers name closer peers"));
  }
  const { result, error } = latest;
  if (error) return h("div", { role: "alert", "data-key": "error" }, failure(error));
  if (!result) return loading("Asking peers…");
  const contacts = [...result.trace, { id: state.status.id, name: "this node" }];
  const name = (id) => nameOf(contacts.find((contact) => contact.id === id) ?? { id });
  return [summary(result, name), result.trace.length > 0 && [timeline(result), requests(result, name)]];
}

function summary({ key, closest, holders, node, trace, elapsed_ms }, name) {
  const addresses = node && [...new Set([...node.addresses, ...node.candidates.map(({ address }) => address)])];
  return card(`Result for ${short(key)}`,
    closest.length === 0 && notice("warn", "no peer has answered", "the overview says what to do"),
    facts({
      Requests: `${trace.length} in ${millis(elapsed_ms)}`,
      Node: node && [`${node.mode} mode`, ...addresses].join(", "),
      Relays: node?.relays.map(nameOf).join(", "),
      Holders: !node && closest.length > 0 && (holders.map(name).join(", ") || "none: no record was found"),
    }));
}

function timeline({ key, trace, holders, elapsed_ms }) {
  const distance = (id) => BigInt(`0x${id}`) ^ BigInt(`0x${key}`);
  const rows = trace.toSorted((a, b) => Number(distance(a.id) - distance(b.id)));
  const end = Math.max(0.1, elapsed_ms, ...trace.map((request) => request.ended_ms ?? request.sent_ms));
  const x = (ms) => `${(100 * ms) / end}%`;
  const y = (request) => (rows.indexOf(request) + 0.5) * ROW_HEIGHT;
  const height = rows.length * ROW_HEIGHT + 22;

  const labels = rows.map((request) => [
    svg("text.name", { y: y(request) + 4 }, clipped(nameOf(request), 9)),
    svg("text", { x: "100%", y: y(request) + 4, "text-anchor": "end" }, counted(request.prefix_bits, "bit")),
  ]);
  const grid = [0, 1, 2, 3, 4].map((step) => svg("line.grid", { x1: `${25 * step}%`, x2: `${25 * step}%`, y2: height - 20 }));
  const axis = [svg("text", { y: height - 4 }, "0"), svg("text", { x: "100%", y: height - 4, "text-anchor": "end" }, millis(end))];
  const referrals = trace.map((request) => {
    const source = trace.find(({ id, outcome }) => id === request.named_by && outcome === "answered");
    return source && svg("line.referral", { x1: x(source.ended_ms), y1: y(source), x2: x(request.sent_ms), y2: y(request) });
  });
  const bars = trace.map((request) => {
    const ended = request.ended_ms ?? end;
    const width = x(Math.max(end / 150, ended - request.sent_ms));
    return [
      svg(`rect.${TONES[request.outcome]}`, { "data-outcome": request.outcome, x: x(request.sent_ms), y: y(request) - 6, width, height: 12, rx: 4 },
        svg("title", `${nameOf(request)}: ${request.outcome} after ${millis(ended - request.sent_ms)}`)),
      holders.includes(request.id) && svg("circle.holder", { cx: x(ended), cy: y(request), r: 8 }),
    ];
  });
  return card("Timeline",
    h("p.muted", "Each bar is a request. Peers closer to the key are higher up. A line leads from an answer to the peer that it named."),
    h("div.timeline", { role: "img", "aria-label": `Timeline of ${counted(trace.length, "request")}; the table below has the same data` },
      svg("svg.diagram", { height }, labels), svg("svg.diagram", { height }, grid, axis, referrals, bars)),
    h("div.controls", Object.entries({ ...TONES, holder: "second" }).map(([text, tone]) => badge(tone, text))));
}

const requests = ({ trace, holders }, name) => card("Requests", table("Requests", trace, (request) => trace.indexOf(request), {
  Peer: (request) => h("span.named", h("strong", nameOf(request)), holders.includes(request.id) && badge("second", "holder")),
  "Shared bits": (request) => request.prefix_bits,
  "Named by": (request) => (request.named_by ? name(request.named_by) : "routing table"),
  "Sent at": (request) => millis(request.sent_ms),
  Took: (request) => millis(request.ended_ms && request.ended_ms - request.sent_ms),
  Outcome: (request) => badge(TONES[request.outcome], request.outcome),
  Contacts: (request) => request.contacts,
}));

$("lookup-form").onsubmit = submitted(({ key }) => trace(key));
$("random-key").onclick = () =>
  trace(Array.from(crypto.getRandomValues(new Uint8Array(32)), (byte) => byte.toString(16).padStart(2, "0")).join(""));
