// The routing table: a bar for each bucket, and a sortable list of peers.

import { call } from "./api.js";
import { $, badge, button, card, empty, failure, h, svg, table, update } from "./dom.js";
import { counted, millis, nameOf } from "./format.js";
import { Resource, state } from "./state.js";

export const title = "Routing table";

/** The value by which each sortable column is ordered. */
const ORDERS = {
  Peer: nameOf,
  Bucket: (peer) => peer.prefix_bits,
  "Round trip": (peer) => peer.round_trip_ms ?? Infinity,
};

let order = { column: "Bucket", sign: 1 };

// Events report new and removed peers, but no new round trips.
const peers = new Resource(async () => {
  state.peers = (await call("v1/peers")).peers;
});

export const refresh = () => peers.refresh();

export function draw() {
  update($("screen-routing"), peers.error && failure(peers.error), state.peers.length > 0 ? [buckets(), list()]
    : card("Peers", empty("routing", "The routing table is empty", "the overview says how this node gets peers")));
}

function buckets() {
  const counts = Array(Math.max(7, ...state.peers.map((peer) => peer.prefix_bits)) + 1).fill(0);
  for (const peer of state.peers) counts[peer.prefix_bits] += 1;
  const [most, width] = [Math.max(3, ...counts), 100 / counts.length];
  const bars = counts.map((count, bucket) => {
    const [height, x] = [Math.max(2, (100 * count) / most), `${(bucket + 0.5) * width}%`];
    return [
      svg(count ? "rect.accent" : "rect.track", { x: `${(bucket + 0.15) * width}%`, width: `${0.7 * width}%`, y: 120 - height, height, rx: 4 }),
      count > 0 && svg("text.name", { x, y: 114 - height }, count),
      svg("text", { x, y: 138 }, bucket),
    ];
  });
  const label = counts.map((count, bucket) => `bucket ${bucket}: ${counted(count, "peer")}`).join(", ");
  const { network_size: nodes } = state.status;
  return card("Buckets",
    h("p.muted", counted(state.peers.length, "peer"), nodes && `, in a network of about ${counted(nodes, "node")}`,
      ". A peer's bucket is the number of leading bits that its id shares with this node's id."),
    svg("svg.diagram", { height: 142, "text-anchor": "middle", role: "img", "aria-label": label }, bars));
}

function list() {
  const value = ORDERS[order.column];
  const sorted = state.peers.toSorted((a, b) =>
    order.sign * ((value(a) > value(b)) - (value(a) < value(b))) || a.id.localeCompare(b.id));
  return card("Peers", table("Peers", sorted, (peer) => peer.id, {
    Peer: (peer) => h("a", { href: `#lookup/${peer.id}`, title: peer.id }, nameOf(peer)),
    Bucket: (peer) => peer.prefix_bits,
    "Last request": (peer) => (peer.failures > 0 ? badge("bad", "no answer") : badge("good", "answered")),
    "Round trip": (peer) => millis(peer.round_trip_ms),
    Addresses: (peer) => peer.addresses.join(", ") || "relayed",
  }, heading));
}

function heading(column) {
  if (!ORDERS[column]) return h("th", column);
  const sign = order.column === column ? order.sign : 0;
  const sort = () => {
    order = { column, sign: -sign || 1 };
    draw();
  };
  return h("th.sortable", { "aria-sort": ["descending", null, "ascending"][sign + 1] }, button(column, sort, { class: "link" }));
}
