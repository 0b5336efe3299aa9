"""Relaying must not slow down routing: a fully loaded relay answers lookups nearly as fast as an idle one."""

import os
import threading
import time

import pytest

from lab.nodes import NETWORK, PORT, Daemon, PublicNetwork
from lab.pairs import FIRST_BYTES, MEGABYTE, Connector, Keys, Listener
from lab.requirements import program
from lab.results import print_table
from lab.topology import Home, Lab
from processes import Process

pytestmark = pytest.mark.long


PUBLIC_NODES = 24

# One-way delay of each home's link, in milliseconds, including that of the measuring client.
DELAY = 5

# Concurrently relayed pairs: the most that one relay grants.
PAIRS = 4

REQUESTS = 1000
EVERY_MS = 10

# The required limit on the ratio of busy to idle latency (p99).
AT_MOST = 2


def test_lookups_at_a_relay_take_at_most_twice_as_long_while_streams_go_through_it(keys: Keys) -> None:
    with Lab("routing") as lab, PublicNetwork(lab, PUBLIC_NODES, "--no-relay") as network:
        address = lab.public(1, first_site=200)[0]
        with Daemon(lab.internet, network.bootstrap, "--mode", "server", listen=f"{address}:{PORT}") as relay:
            assert relay.errors.wait(lambda line: "joined" in line, 20), f"the relay did not join: {relay.said()}"
            asker = lab.home("asker", "cone", DELAY)
            homes = [(lab.home(f"ada{i}", "sym", DELAY), lab.home(f"ben{i}", "sym", DELAY)) for i in range(PAIRS)]
            idle = measure_latency(asker, relay)
            streams, stop = [], threading.Event()
            moved = [0] * PAIRS

            def stream(index: int, connector: Connector) -> None:
                while not stop.is_set() and connector.exchange(piece := os.urandom(MEGABYTE // 64), 20) == len(piece):
                    moved[index] += len(piece)

            try:
                for index, (a, b) in enumerate(homes):
                    listener = Listener(b.client, network.bootstrap, keys)
                    streams.append(listener)
                    listener.ready()
                    connector = Connector(a.client, network.bootstrap, listener.id, json=False)
                    streams.append(connector)
                    assert connector.exchange(bytes(FIRST_BYTES), 20), f"no connection: {connector.said()}"
                    assert any(relay.id in line for _, line in connector.errors.all()), (
                        f"another relay was used: {connector.said()}"
                    )
                    threading.Thread(target=stream, args=(index, connector), daemon=True).start()
                time.sleep(1)
                before, began = sum(moved), time.monotonic()
                busy = measure_latency(asker, relay)
                rate = (sum(moved) - before) / (time.monotonic() - began)
                stop.set()
            finally:
                for process in reversed(streams):
                    process.end()
    head = ["the relay", "p50 ms", "p99 ms", "relayed bytes a second"]
    rows = [
        ["idle", f"{idle['p50_ms']:.2f}", f"{idle['p99_ms']:.2f}", "0"],
        [f"with {PAIRS} streams", f"{busy['p50_ms']:.2f}", f"{busy['p99_ms']:.2f}", f"{rate:,.0f}"],
    ]
    print_table(head, rows)
    assert rate > 0, "no data was relayed during the measurement"
    assert idle["failed"] == busy["failed"] == 0, f"requests failed: {idle['failed']}, {busy['failed']}"
    assert busy["p99_ms"] <= AT_MOST * idle["p99_ms"], f"p99 went from {idle['p99_ms']} to {busy['p99_ms']} ms"


def measure_latency(asker: Home, relay: Daemon) -> dict:
    """Measures the latency of repeated requests to the relay."""
    options = ["--network", NETWORK, "--count", str(REQUESTS), "--every", str(EVERY_MS)]
    peer = f"{relay.id}@{relay.address}"
    with Process(asker.client.namespace, program("response_times"), *options, peer) as process:
        return process.first_line(REQUESTS * EVERY_MS / 1000 + 60)
