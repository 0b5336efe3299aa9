// What the dashboard knows about its node, and the event stream that keeps it current.

import { call, readEvents, setToken, token } from "./api.js";

const RECONNECT_MS = 2000;

/** One sample for each `status` event: 5 minutes. */
const TRAFFIC_SAMPLES = 60;

export const state = {
  /** connecting, live, lost or signed-out. */
  connection: "connecting",
  signInError: null,
  status: null,
  peers: [],
  traffic: [],
};

/** `change`: draw again. `tick`: every 5 s. `pins` and `replicas`: these may have changed. */
const events = new EventTarget();
export const on = (name, listener) => events.addEventListener(name, () => listener());
export const emit = (name) => events.dispatchEvent(new Event(name));

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** A value from the API. One request runs at a time, and all calls of `refresh` meanwhile cause one further request. */
export class Resource {
  value = null;
  error = null;
  isLoading = false;
  #isRunning = false;
  #isWanted = false;

  constructor(load, pauseMs = 250) {
    Object.assign(this, { load, pauseMs });
  }

  async refresh() {
    this.#isWanted = true;
    if (this.#isRunning) return;
    this.#isRunning = true;
    while (this.#isWanted && state.connection === "live") {
      [this.#isWanted, this.isLoading] = [false, true];
      emit("change");
      try {
        [this.value, this.error] = [await this.load(), null];
      } catch (error) {
        this.error = error;
      }
      this.isLoading = false;
      emit("change");
      await sleep(this.pauseMs);
    }
    this.#isRunning = false;
  }
}

/** A new health check. Events repeat the last check for a minute or more. */
export const check = new Resource(async () => setStatus(await call("v1/status")), 2000);

export const members = new Resource(async () => {
  const list = state.status.membership ? (await call("v1/members")).members : [];
  const states = (list) => String(list.map((member) => member.id + member.state));
  if (members.value && states(members.value) !== states(list)) {
    check.refresh();
    emit("replicas");
  }
  return list;
});

function setStatus(status) {
  const previous = state.status;
  state.status = status;
  const summary = ({ health, unreachable, under_replicated }) => String([health, unreachable, under_replicated]);
  if (previous && summary(previous) !== summary(status)) emit("replicas");
}

const handlers = {
  status(status) {
    const isFirst = state.traffic.length === 0;
    const sample = { time: performance.now(), sent: status.bytes_sent, received: status.bytes_received };
    state.traffic = [...state.traffic, sample].slice(-TRAFFIC_SAMPLES);
    setConnection("live");
    setStatus(status);
    if (isFirst) {
      emit("pins");
      // In an open network, a check takes many lookups.
      if (status.network_kind !== "open") check.refresh();
    }
    members.refresh();
    emit("tick");
  },
  peers({ peers }) {
    state.peers = peers;
    if (state.status && state.status.network_kind !== "open") check.refresh();
    emit("change");
  },
  pin: () => emit("pins"),
};

function setConnection(connection) {
  state.connection = connection;
  emit("change");
}

let stream;

/** Opens the event stream again. A hidden tab has none, as all tabs share 6 connections. */
export async function connect() {
  stream?.abort();
  const own = (stream = new AbortController());
  if (!token()) return setConnection("signed-out");
  if (document.hidden) return;
  state.traffic = [];
  const error = await readEvents("v1/events", handlers, own).catch((error) => error);
  if (stream !== own) return;
  if (error?.code === "unauthorized") {
    setToken("");
    state.signInError = { message: "the session has ended, or the token is wrong" };
    return setConnection("signed-out");
  }
  setConnection("lost");
  await sleep(RECONNECT_MS);
  if (stream === own) connect();
}
