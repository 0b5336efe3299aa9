"""IPv6: dual-stack and single-stack homes, and the loss and return of IPv6. Prints the table of docs/nat.md."""

import ipaddress
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from lab.nodes import PublicNetwork, ask
from lab.pairs import DIRECT, MEGABYTE, Connector, Keys, Listener, Outcome, converse
from lab.results import print_table
from lab.topology import Home, Lab

pytestmark = pytest.mark.long

# More nodes than any one node knows, so that uncontacted peers remain for dial-backs. A fifth are IPv4-only.
PUBLIC_NODES, V4_ONLY = 60, 12

DELAY = 10

# A round of hole punching takes 2.5 s on an idle machine.
DIRECT_SECONDS = 10

# Relays forward 64 kB per second, and the data travels in both directions.
SIZE = MEGABYTE // 4
EXCHANGE_SECONDS = 60

# Time limit for a peer record to list the node's relays and verified addresses.
PUBLISHED_SECONDS = 75

# Time limit for dial-backs to verify a reachable address.
VERIFIED_SECONDS = 30

# Bytes sent in each exchange, before and after a change.
PIECE = 16 * 1024

# Time limit in seconds for detecting a dead path and finding another one.
WITHIN = 20

# Time limit in seconds for the peer record to list IPv6 again after it has returned.
BACK_WITHIN = 90

AT_ONCE = 4


@dataclass(frozen=True)
class Kind:
    """The router of a home: its kind for IPv4, and its filter for IPv6."""

    v4: str
    v6: str | None

    def __str__(self) -> str:
        return f"{'no IPv4' if self.v4 == 'none' else self.v4}, {'no IPv6' if self.v6 is None else f'IPv6 {self.v6}'}"


SYM, CONE = Kind("sym", "firewall"), Kind("cone", "firewall")
SYM_OPEN = Kind("sym", "open")
ONLY_V4, ONLY_V6 = Kind("cone", None), Kind("none", "firewall")

# Connector, listener, expected path, expected IP version.
PAIRS = [
    (CONE, SYM_OPEN, "direct_v6", 6),
    (SYM, SYM, "punched", 6),
    (ONLY_V4, CONE, "punched", 4),
    (CONE, ONLY_V4, "punched", 4),
    (ONLY_V6, CONE, "punched", 6),
    (CONE, ONLY_V6, "punched", 6),
    (ONLY_V6, ONLY_V4, "relayed", 6),
    (ONLY_V4, ONLY_V6, "relayed", 4),
]


def family(outcome: Outcome) -> int:
    """The IP version of the path's remote address, which is the peer's or the relay's."""
    remote = (outcome.report.get("paths") or [{}])[-1].get("remote") or ""
    host = remote.rpartition(":")[0].strip("[]")
    return ipaddress.ip_address(host).version if host else 0


def describe(outcome: Outcome) -> str:
    if outcome.bytes != SIZE:
        return f"FAILED after {outcome.bytes} bytes: {outcome.reason}"
    return f"{outcome.path.partition('_')[0]}, IPv{family(outcome)}"


def peer_record(home: Home, network: PublicNetwork, listener: Listener) -> dict:
    return ask(home.client.namespace, network.bootstrap, "lookup", listener.id, seconds=20).get("node") or {}


def is_complete(kind: Kind, said: dict) -> bool:
    """Whether a peer record has all addresses that a connector needs."""
    candidates = said.get("candidates", [])
    v6 = [known for known in candidates if known["address"].startswith("[2a02")]
    relays = " ".join(address for relay in said.get("relays", []) for address in relay["addresses"])
    # Relays of both families, or both addresses of each.
    return (kind.v6 is None or bool(v6)) and "11." in relays and "[2a00" in relays


def is_verified(said: dict) -> bool:
    """Whether a dial-back has verified an IPv6 address. In a network this small, no uncontacted peer may be left."""
    return any(known["kind"] == "verified" for known in said.get("candidates", []) if "[2a02" in known["address"])


def wait_for_peer_record(kind: Kind, home: Home, network: PublicNetwork, listener: Listener) -> dict:
    began = time.monotonic()
    while True:
        said, waited = peer_record(home, network, listener), time.monotonic() - began
        if is_complete(kind, said) and (kind.v6 != "open" or is_verified(said) or waited > VERIFIED_SECONDS):
            return said
        if waited > PUBLISHED_SECONDS:
            raise AssertionError(f"{kind}: the peer record lacks addresses of the listener: {said}; {listener.said()}")
        time.sleep(1)


def test_each_pair_connects_over_the_best_common_path(keys: Keys) -> None:
    with Lab("ipv6", v6=True) as lab, PublicNetwork(lab, PUBLIC_NODES, v4_only=V4_ONLY) as network:
        homes = [
            [lab.home(f"{side}{number}", kind.v4, DELAY, v6=kind.v6) for side, kind in (("a", one), ("b", other))]
            for number, (one, other, _, _) in enumerate(PAIRS)
        ]

        def meet(number: int) -> tuple[Outcome, str]:
            (one, other, path, _), (a, b) = PAIRS[number], homes[number]
            with Listener(b.client, network.bootstrap, keys).ready() as listener:
                said = wait_for_peer_record(other, a, network, listener)
                # Nodes do not dial an unverified address.
                should = "punched" if path == "direct_v6" and not is_verified(said) else path
                with Connector(a.client, network.bootstrap, listener.id) as connector:
                    outcome = converse(connector, listener, DIRECT_SECONDS, SIZE, EXCHANGE_SECONDS)
            print(f"  {one} to {other}: {describe(outcome)}")
            return outcome, should

        with ThreadPoolExecutor(AT_ONCE) as workers:
            outcomes = list(workers.map(meet, range(len(PAIRS))))
    rows = [[f"**{one}**", other, describe(outcome)] for (one, other, _, _), (outcome, _) in zip(PAIRS, outcomes)]
    print_table(["from", "to", "path"], rows)
    wrong = []
    for (one, other, _, version), (outcome, path) in zip(PAIRS, outcomes):
        if outcome.bytes != SIZE or outcome.status != 0:
            wrong.append(f"{one} to {other}: {outcome.bytes} bytes, exit status {outcome.status}: {outcome.reason}")
        elif (outcome.path, family(outcome)) != (path, version):
            wrong.append(f"{one} to {other}: {describe(outcome)}, not {path} over IPv{version}: {outcome.report}")
    assert not wrong, "\n".join(wrong)


def test_ipv6_only_and_ipv4_only_clients_read_each_others_values() -> None:
    with Lab("ipv6", v6=True) as lab, PublicNetwork(lab, 24, v4_only=4) as network:
        homes = [lab.home(name, kind.v4, DELAY, v6=kind.v6) for name, kind in (("ada", ONLY_V6), ("ben", ONLY_V4))]
        for one, other in (homes, homes[::-1]):
            value = f"from {one.name}".encode()
            said = ask(one.client.namespace, network.bootstrap, "file", "put", "-", stdin=value)
            assert said["status"] == 0, f"{one.name} cannot store a value: {said}"
            found = ask(other.client.namespace, network.bootstrap, "file", "get", said["key"], "-o", "/dev/null")
            assert found["status"] == 0, f"{other.name} cannot read what {one.name} has stored: {found}"


def test_an_ipv6_only_client_reaches_k_nodes_of_an_idle_network_through_each_bootstrap_node() -> None:
    """The servers have joined over IPv4, and send each other no requests afterwards."""
    with Lab("ipv6", v6=True) as lab, PublicNetwork(lab, PUBLIC_NODES, v4_only=V4_ONLY) as network:
        client = lab.home("ada", ONLY_V6.v4, DELAY, v6=ONLY_V6.v6).client.namespace
        until = time.monotonic() + VERIFIED_SECONDS
        for peer in (peer for peer in network.bootstrap if "[" in peer):
            while (found := len(ask(client, [peer], "lookup", os.urandom(32).hex()).get("closest", []))) < 20:
                assert time.monotonic() < until, f"{found} nodes were reached through {peer}"
                time.sleep(1)


@dataclass(frozen=True)
class Change:
    """A loss of IPv6 during a stream from the first home to the second, and how to undo it, if at all."""

    name: str
    away: Callable[[Home, Home], None]
    back: Callable[[Home, Home], None] | None


CHANGES = [
    Change("the connector loses its addresses", lambda a, b: a.lose_v6(), lambda a, b: a.regain_v6()),
    Change("the listener loses its addresses", lambda a, b: b.lose_v6(), lambda a, b: b.regain_v6()),
    Change("the listener's router drops IPv6", lambda a, b: b.routers[0].drop_v6(), None),
]


def test_streams_fall_back_to_ipv4_and_new_ones_use_ipv6_when_it_returns(keys: Keys) -> None:
    with Lab("ipv6", v6=True) as lab, PublicNetwork(lab, PUBLIC_NODES, v4_only=V4_ONLY) as network:
        homes = [
            [lab.home(f"{side}{number}", CONE.v4, DELAY, v6=CONE.v6) for side in "ab"] for number in range(len(CHANGES))
        ]

        def run_change(number: int) -> str:
            a, b = homes[number]
            try:
                return check_change(CHANGES[number], a, b, network, keys)
            except AssertionError as error:
                return f"FAILED: {error}"

        with ThreadPoolExecutor(len(CHANGES)) as workers:
            outcomes = workers.map(run_change, range(len(CHANGES)))
            summary = [f"{change.name}: {text}" for change, text in zip(CHANGES, outcomes)]
    print("  " + "\n  ".join(summary))
    assert not any("FAILED" in text for text in summary), "not all streams resumed"


def check_change(change: Change, a: Home, b: Home, network: PublicNetwork, keys: Keys) -> str:
    """Exchanges data over IPv6, applies the change, and checks that the stream resumes. If IPv6 returns, a new
    connection must use it."""
    with Listener(b.client, network.bootstrap, keys, "--keep").ready() as listener:
        wait_for_peer_record(CONE, a, network, listener)
        with Connector(a.client, network.bootstrap, listener.id, json=False) as connector:
            assert connector.exchange(os.urandom(PIECE), WITHIN) == PIECE, f"no connection: {connector.said()}"
            direct = connector.errors.wait(lambda line: DIRECT in line, DIRECT_SECONDS)
            assert direct and "[2a02" in direct[1], f"the path is not over IPv6: {connector.said()}"
            change.away(a, b)
            began = time.monotonic()
            resumed = connector.exchange(os.urandom(PIECE), WITHIN) == PIECE
            assert resumed, f"the stream stopped: {connector.said()}"
            took = time.monotonic() - began
            direct = connector.errors.wait(lambda line: DIRECT in line and "22." in line, WITHIN)
            assert direct, f"the path is not direct over IPv4: {connector.said()}"
            summary = f"resumed after {took:.1f} s, direct after {direct[0] - began:.1f} s"
        if change.back is None:
            return summary
        change.back(a, b)
        began = time.monotonic()
        # The listener may still be waiting for the first connector, and its peer record may not list IPv6 yet.
        while not connects_over_v6(a, network, listener):
            assert time.monotonic() - began < BACK_WITHIN, f"IPv6 is back and not used; {listener.said()}"
        return f"{summary}; over IPv6 again after {time.monotonic() - began:.1f} s"


def connects_over_v6(home: Home, network: PublicNetwork, listener: Listener) -> bool:
    with Connector(home.client, network.bootstrap, listener.id, json=False) as connector:
        if connector.exchange(os.urandom(PIECE), WITHIN) != PIECE:
            return False
        direct = connector.errors.wait(lambda line: DIRECT in line, DIRECT_SECONDS)
        return direct is not None and "[2a02" in direct[1]
