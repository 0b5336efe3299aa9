"""The failure rate of each kind of connection. A fault that affects one connection in fifty passes a single run.

Every connection has a new connector, and a new listener unless it goes to a server. It fails unless it carries the data
and ends with exit status 0. The option --repeat sets the number of connections of each kind.
"""

import os
import socketserver
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from lab.nodes import NETWORK, PORT, Daemon, PublicNetwork, ask
from lab.pairs import Connector, Keys, Listener
from lab.requirements import program
from lab.results import median, print_table
from lab.topology import Client, Lab
from mainline.swarm import Swarm

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PUBLIC_NODES, V4_ONLY = 60, 12
DELAY = 10

# Concurrent connections, each between its own two homes. With 20, two cores are saturated and about 1 join in 400 times
# out, which measures the machine and not the kind of connection.
AT_ONCE = 10

# Seconds between the starts of the pairs. Simultaneous joins would overload the one process of the public network.
STAGGER_SECONDS = 0.4

# Bytes that are echoed on the first path, and again on the last path.
PIECE = 16 * 1024

# Time limit for each step of a connection, in seconds.
STEP_SECONDS = 60

# Enough for the first round of hole punching. A connection that is still relayed afterwards has not failed.
DIRECT_SECONDS = 10

# How long a connector waits for a directly reachable address in the listener's peer record.
CANDIDATE_SECONDS = 30

RELAYED = "relayed"

ECHO_PORT = 7000


@dataclass(frozen=True)
class Kind:
    # The expected path, as `kad-node service connect` describes it.
    path: str
    # The IPv4 router and the IPv6 filter of each home. Without a home of its own, the listener is in the connector's.
    connector: tuple[str, str | None]
    listener: tuple[str, str | None] | None
    # The kind of address that the listener must publish for this path.
    candidate: str | None = None
    # Whether the two nodes find each other through the Mainline DHT, without any public node of their network.
    mainline: bool = False
    # Whether a daemon in server mode replaces the listener. New listeners do not know yet that they are reachable.
    server: bool = False


CONE, SYM, ONLY_V6 = ("cone", None), ("sym", None), ("none", "firewall")

KINDS = {
    "local-network": Kind("in the same network", CONE, None),
    "direct": Kind("direct over IPv4", CONE, ("open", None), server=True),
    "mapped-port": Kind("through a mapped port", SYM, ("upnp", None), candidate="mapped"),
    "hole-punched": Kind("punched", CONE, CONE),
    "relayed": Kind(RELAYED, SYM, SYM),
    "ipv6": Kind("punched", ONLY_V6, ONLY_V6),
    "dual-stack-relay": Kind(RELAYED, ONLY_V6, CONE),
    "mainline": Kind("direct over IPv4", CONE, CONE, mainline=True),
}


@dataclass(frozen=True)
class Attempt:
    path: str = ""
    # From the start of the connector until the first echo is complete.
    seconds: float = 0
    error: str = ""


@pytest.fixture(scope="module")
def rows() -> Iterator[list[list[object]]]:
    """The rows of the table, which is printed after the last test."""
    rows: list[list[object]] = []
    yield rows
    head = ["kind", "connections", "failed", "failure rate", "on the expected path", "first echo, median s", "slowest"]
    print_table(head, rows)


@pytest.mark.parametrize("name", KINDS)
def test_no_connection_fails(name: str, keys: Keys, rows: list[list[object]], pytestconfig: pytest.Config) -> None:
    kind, count = KINDS[name], pytestconfig.getoption("repeat")
    has_v6 = kind.mainline or kind.connector[1] is not None
    with Lab("reliability", v6=has_v6) as lab, ExitStack() as stack:
        if kind.mainline:
            swarm = stack.enter_context(Swarm(lab, 30))
            bootstrap = []
        else:
            bootstrap = stack.enter_context(PublicNetwork(lab, PUBLIC_NODES, v4_only=V4_ONLY)).bootstrap
        pairs = [clients(lab, kind, number) for number in range(min(AT_ONCE, count))]
        servers = [start_server(there, bootstrap, stack) for _, there in pairs if kind.server]

        def attempt(number: int) -> Attempt:
            options = ["--mainline", "--mainline-entry", swarm.entry, "--no-mdns"] if kind.mainline else []
            # Nodes that find each other through the Mainline DHT need a network of their own.
            network = f"pair{number}" if kind.mainline else NETWORK
            here, there = pairs[number % len(pairs)]
            try:
                if kind.server:
                    server = servers[number % len(pairs)]
                    with Connector(here, bootstrap, f"echo@{server.id}", json=False) as connector:
                        return carry_data(kind, connector, server)
                return connect(kind, here, there, bootstrap, keys, options, network)
            except AssertionError as error:
                return Attempt(error=str(error))

        def attempts_of_pair(index: int) -> list[Attempt]:
            time.sleep(index * STAGGER_SECONDS)
            return [attempt(number) for number in range(index, count, len(pairs))]

        with ThreadPoolExecutor(len(pairs)) as workers:
            shares = workers.map(attempts_of_pair, range(len(pairs)))
            attempts = [attempt for share in shares for attempt in share]
    errors = [attempt.error for attempt in attempts if attempt.error]
    seconds = [attempt.seconds for attempt in attempts if not attempt.error]
    expected = sum(attempt.path == kind.path for attempt in attempts)
    times = [f"{median(seconds):.1f}", f"{max(seconds):.1f}"] if seconds else ["", ""]
    rows.append([name, count, len(errors), f"{100 * len(errors) / count:.1f} %", expected, *times])
    assert not errors, f"{len(errors)} of {count} connections failed:\n\n" + "\n\n".join(errors[:5])
    paths = Counter(attempt.path for attempt in attempts)
    assert 2 * expected > count, f"most connections did not test this kind of path: {paths}"


def clients(lab: Lab, kind: Kind, number: int) -> tuple[Client, Client]:
    """The machines of a connector and a listener, in new homes."""
    first = lab.home(f"a{number}", kind.connector[0], DELAY, v6=kind.connector[1])
    if kind.listener is None:
        return first.client, first.add_client()
    return first.client, lab.home(f"b{number}", kind.listener[0], DELAY, v6=kind.listener[1]).client


def connect(
    kind: Kind, here: Client, there: Client, bootstrap: list[str], keys: Keys, options: list[str], network: str
) -> Attempt:
    with Listener(there, bootstrap, keys, *options, network=network) as listener:
        # The first node of a network has no peer at which to publish its addresses.
        if not kind.mainline:
            listener.ready(STEP_SECONDS)
        if kind.candidate:
            wait_for_candidate(here, bootstrap, listener.id, kind.candidate)
        with Connector(here, bootstrap, listener.id, *options, json=False, network=network) as connector:
            return carry_data(kind, connector, listener)


def carry_data(kind: Kind, connector: Connector, peer: Listener | Daemon) -> Attempt:
    def said() -> str:
        return f"connector: {connector.said()}\npeer: {peer.said()}"

    assert connector.exchange(os.urandom(PIECE), STEP_SECONDS) == PIECE, f"no connection; {said()}"
    seconds = time.monotonic() - connector.began
    direct = connector.direct_path(0 if kind.path == RELAYED else DIRECT_SECONDS)
    assert connector.exchange(os.urandom(PIECE), STEP_SECONDS) == PIECE, f"the stream stopped; {said()}"
    status, _ = connector.finish(None if kind.server else peer, STEP_SECONDS)
    assert status == 0 and (kind.server or peer.wait(STEP_SECONDS) == 0), f"an exit status is not 0; {said()}"
    return Attempt(direct["kind"] if direct else RELAYED, seconds)


class Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while data := self.request.recv(PIECE):
            self.request.sendall(data)


def start_server(client: Client, bootstrap: list[str], stack: ExitStack) -> Daemon:
    """Starts a daemon in server mode that forwards connections to a TCP echo server."""
    made = []
    client.namespace.within(lambda: made.append(socketserver.ThreadingTCPServer(("127.0.0.1", ECHO_PORT), Echo)))
    echo = stack.enter_context(made[0])
    threading.Thread(target=echo.serve_forever, daemon=True).start()
    stack.callback(echo.shutdown)
    data = f"--data={stack.enter_context(tempfile.TemporaryDirectory())}"
    options = ["--mode", "server", data]
    daemon = stack.enter_context(Daemon(client.namespace, bootstrap, *options, listen=f"{client.address}:{PORT}"))
    assert daemon.errors.wait(lambda line: "joined the network" in line, STEP_SECONDS), daemon.said()
    client.namespace.output(program("kad-node"), "service", "add", "echo", str(ECHO_PORT), "--allow=anyone", data)
    return daemon


def wait_for_candidate(client: Client, bootstrap: list[str], node: str, kind: str) -> None:
    """Waits until the peer record of a node has an address of this kind, or `CANDIDATE_SECONDS` have passed."""
    until = time.monotonic() + CANDIDATE_SECONDS
    while time.monotonic() < until:
        record = ask(client.namespace, bootstrap, "lookup", node).get("node") or {}
        if any(candidate["kind"] == kind for candidate in record.get("candidates", [])):
            return
        time.sleep(2)
