// The first screen: health with remedies, the peers, the hash table, space and traffic.

import { call } from "./api.js";
import { $, ICONS, button, card, copyable, empty, facts, failure, h, icon, loading, notice, svg, update } from "./dom.js";
import { pinName } from "./files.js";
import { clipped, counted, duration, millis, nameOf, short, size, withLocalTimes } from "./format.js";
import { Resource, check, members, state } from "./state.js";

export const title = "Overview";

/** More peers do not fit into the diagram. */
const MAX_DRAWN = 6;

const VERDICTS = {
  healthy: { tone: "good", word: "Healthy", text: "Any one machine may now be lost without losing data." },
  degraded: { tone: "warn", word: "Degraded", text: "The node works, but needs attention." },
  unhealthy: { tone: "bad", word: "Unhealthy", text: "The node cannot store data, or cannot reach its network." },
};

const firstPins = new Resource(() => call("v1/pins", { query: { limit: 4 } }));

export const refresh = () => firstPins.refresh();

export function verdict() {
  const { health, contacts } = state.status;
  if (state.connection === "lost") return { tone: "idle", word: "No answer", text: `The node was last seen ${health}.` };
  if (health === "healthy" && contacts === 0) return { ...VERDICTS.healthy, text: "The node works." };
  return VERDICTS[health];
}

export function draw() {
  const { status } = state;
  update($("screen-overview"),
    health(status),
    h("div.columns", network(status), hashTable(status), space(status), traffic(status), details(status), pins()));
}

function health({ problems, warnings }) {
  const { tone, word, text } = verdict();
  // The node writes "problem; remedy".
  const explain = (tone) => (message) => notice(tone, ...withLocalTimes(message).split(/; (.*)/s));
  return h(`section.card.health.${tone}`,
    h("div.verdict", icon(tone), h("div", h("h2", word), h("p", text)),
      state.connection === "live" && button(check.isLoading ? "Checking…" : "Check now", () => check.refresh())),
    problems.map(explain(tone)),
    warnings.map(explain("warn")),
    check.error && state.connection === "live" && failure(check.error));
}

/** The other machines, those that do not answer first. */
function machines({ membership, unreachable }) {
  const list = membership
    ? (members.value ?? []).filter((member) => !member.this_node && member.state !== "revoked")
      .map((member) => ({ ...member, isDown: member.state !== "online" }))
    : [...unreachable.map((id) => ({ id, isDown: true })), ...state.peers.filter(({ id }) => !unreachable.includes(id))];
  return list.sort((a, b) => Boolean(b.isDown) - Boolean(a.isDown));
}

function network(status) {
  const others = machines(status);
  const heading = status.membership ? `Network: ${status.membership.network}` : "Network";
  if (status.membership && !members.value) return card(heading, members.error ? failure(members.error) : loading());
  if (others.length === 0) return card(heading, empty("members", "No other machines", "peers appear here once they connect"));

  const drawn = others.slice(0, MAX_DRAWN);
  const height = Math.max(150, 48 * drawn.length);
  const describe = ({ isDown, relay, round_trip_ms }) => (isDown ? "no answer"
    : [status.membership && (relay ? "relayed" : "direct"), millis(round_trip_ms)].filter(Boolean).join(" · "));
  const machine = (x, y) => [
    svg("circle", { cx: x, cy: y, r: 20 }),
    svg("path.glyph", { d: ICONS.members, transform: `translate(${x - 10.8} ${y - 10.8}) scale(.9)` }),
  ];
  const peers = drawn.map((peer, index) => {
    const y = (height * (index + 0.5)) / drawn.length;
    return svg(peer.isDown ? "g.bad" : "g.good",
      svg(peer.isDown || peer.relay ? "path.line.dashed" : "path.line", { d: `M70 ${height / 2}c40 0 40 ${y - height / 2} 80 ${y - height / 2}` }),
      machine(170, y),
      svg("text.name", { x: 198, y: y - 3 }, clipped(nameOf(peer), 13)),
      svg("text", { x: 198, y: y + 14 }, describe(peer)));
  });
  const label = drawn.map((peer) => `${nameOf(peer)}: ${describe(peer)}`).join("; ");
  return card(heading,
    svg("svg.diagram", { viewBox: `0 0 310 ${height}`, height, role: "img", "aria-label": label }, peers,
      svg("g.accent", { "text-anchor": "middle" }, machine(50, height / 2),
        svg("text.name", { x: 50, y: height / 2 + 39 }, clipped(status.membership?.member ?? short(status.id), 11)),
        svg("text", { x: 50, y: height / 2 + 55 }, "this node"))),
    status.membership
      ? h("a.more", { href: "#members" }, counted(others.length + 1, "member"))
      : h("a.more", { href: "#routing" }, counted(others.length, "peer")));
}

function hashTable({ contacts, network_size, records }) {
  return card("Distributed hash table",
    facts({
      "Routing table": counted(contacts, "contact"),
      "Network size": network_size && `about ${counted(network_size, "node")}`,
      "On this node": counted(records, "record"),
    }),
    h("a.more", { href: "#lookup" }, "Trace a lookup"));
}

function pins() {
  const list = firstPins.value?.pins;
  return card("Pinned files",
    firstPins.error && failure(firstPins.error),
    list?.length === 0
      ? empty("files", "Nothing is pinned", "drop a file on this page")
      : h("ul", list?.map((pin) => h("li.spread", pinName(pin), h("span.muted", size(pin.bytes))))),
    h("a.more", { href: "#files" }, "All files"));
}

const legend = (tone, name, bytes) => h(`p.legend.${tone}`, h("span", name), h("strong", size(bytes)));

function space({ storage_used_bytes: used, storage_leased_bytes: leased, storage_free_bytes: free, ...status }) {
  const bar = (tone, bytes) => svg(`rect.${tone}`, { width: `${bytes && Math.max(1, (100 * bytes) / (used + free))}%`, height: "100%" });
  return card("Space on this node",
    h("p.muted", `${size(used)} used; the limit is ${size(status.storage_limit_bytes)}`),
    svg("svg.meter", { "aria-hidden": true }, bar("second", used), bar("accent", leased)),
    h("div.legends", legend("accent", "Leased", leased), legend("second", "Other replicas", Math.max(0, used - leased)), legend("idle", "Free", free)));
}

function traffic(status) {
  const samples = state.traffic;
  const rates = (field) => samples.slice(1).map((sample, index) =>
    (1000 * (sample[field] - samples[index][field])) / Math.max(1000, sample.time - samples[index].time));
  const [sent, received] = [rates("sent"), rates("received")];
  const peak = Math.max(0, ...sent, ...received);
  const line = (tone, values) => svg(`polyline.line.${tone}`,
    { points: values.map((rate, index) => [index / (values.length - 1), 1 - rate / (peak || 1)]).join(" ") });
  return card("Traffic",
    sent.length < 2 ? h("p.muted.rates", "Measuring the rate…")
      : svg("svg.rates", { viewBox: "0 0 1 1", preserveAspectRatio: "none", "aria-hidden": true }, line("second", received), line("accent", sent)),
    h("div.legends", legend("accent", "Sent", status.bytes_sent), legend("second", "Received", status.bytes_received),
      sent.length > 1 && h("p.legend", "Recent peak", h("strong", `${size(peak)}/s`))));
}

function details(status) {
  const kinds = { cluster: "cluster: a fixed set of machines", private: "private: peers come and go", open: "open: peers are strangers" };
  const kind = kinds[status.network_kind];
  return card("This node", facts({
    "Node id": copyable(status.id, "node id"),
    Mode: `${status.mode}: ${status.mode_reason}`,
    Network: status.membership ? "only members are admitted" : status.standalone ? "standalone" : kind,
    Addresses: status.addresses.join(", "),
    Relays: short(status.relays.join(", ")),
    Store: status.external_store,
    Version: `${status.version}, running for ${duration(status.uptime_s)}`,
  }));
}
