// Members and services, with the path to each.

import { call } from "./api.js";
import { $, badge, card, copyable, empty, failure, h, icon, loading, sentence, table, update } from "./dom.js";
import { counted, millis, short, size } from "./format.js";
import { Resource, members, state } from "./state.js";

export const title = "Members and services";

const TONES = { online: "good", up: "good", offline: "bad", unreachable: "bad", down: "warn", full: "warn" };

const services = new Resource(async () => (await call("v1/services")).services);

export const refresh = () => services.refresh();

const stateOf = (item) => badge(TONES[item.state] ?? "idle", item.state.replace("_", " "));
const pathOf = (member) => (member?.this_node ? "this node" : member?.path);

export function draw() {
  const content = ({ value, error }, view) => (error ? failure(error) : value ? view(value) : loading());
  update($("screen-members"),
    card("Members", content(members, memberTable)),
    card("Services", content(services, serviceTable)));
}

function memberTable(list) {
  if (!state.status.membership) {
    return empty("members", "This node is not in a network of members",
      "members have names, share their pins, and admit no other nodes. Create a network with 'kad-node member init NAME'");
  }
  return [
    table("Members", list, (member) => member.id, {
      Member: (member) => h("span.named", icon("members"), h("strong", member.name)),
      State: stateOf,
      Path: pathOf,
      "Round trip": (member) => millis(member.round_trip_ms),
      Version: (member) => member.version,
      "Free space": (member) => (member.stores ? size(member.storage_free_bytes) : "holds no replicas"),
    }),
    h("p.muted", sentence("add a machine with 'kad-node member add NAME'")),
  ];
}

function serviceTable(list) {
  if (list.length === 0) {
    const allow = state.status.membership ? "" : " --allow ID";
    return empty("overview", "No services", `a service is a port that peers reach by name. Try 'kad-node service add ssh 22${allow}'`);
  }
  const providerOf = (service) => members.value?.find(({ name }) => name === service.provider);
  const address = ({ name, provider, naming }) => (naming === "shared" && state.status.membership ? name : `${name}@${provider}`);
  const details = ({ target, allow, connections }) =>
    `target ${target}, for ${short(allow.join(", ")) || "all members"}, ${counted(connections, "connection")}`;
  return table("Services", list, (service) => [service.name, service.provider], {
    Service: ({ name, local }) => [h("strong", name), local && h("p.muted", details(local))],
    State: stateOf,
    Provider: (service) => short(service.provider),
    Path: (service) => (service.local ? "this node" : pathOf(providerOf(service))),
    Command: (service) => copyable(`kad-node service forward ${address(service)} 8080`, `command for ${short(address(service))}`),
  });
}
