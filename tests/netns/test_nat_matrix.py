"""The NAT matrix: nodes behind each pair of router kinds connect by id and echo a megabyte. Prints the table of
docs/nat.md.
"""

import itertools
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from lab.nodes import NETWORK, PublicNetwork, public_daemons
from lab.pairs import GENEROUS_SECONDS, MEGABYTE, Connector, Keys, Listener, Outcome, converse
from lab.requirements import program
from lab.results import print_table
from lab.topology import Home, Lab
from processes import Process

KINDS = ("full", "addr", "cone", "leaky", "sym", "fw", "open")

# More nodes than any one node knows, so that finding a peer record takes a lookup.
PUBLIC_NODES = 60

# One-way delay of each home's link, in milliseconds. Both sides start hole punching within this time of each other.
DELAY = 20

# Hole punching with one port per side cannot work between these kinds, so their path stays relayed.
RELAYED = {frozenset(pair) for pair in [("sym",), ("sym", "cone"), ("sym", "fw"), ("sym", "leaky")]}

# A round of hole punching takes 2.5 s on an idle machine.
DIRECT_SECONDS = 10

# Relays forward 64 kB per second, and a megabyte travels in both directions.
EXCHANGE_SECONDS = 120

# Concurrent pairs. With too many, the times measure the machine's load.
AT_ONCE = 4


@pytest.mark.parametrize(
    ("kind", "v6", "remote"),
    [
        pytest.param("cone", None, "22.", id="hole-punched"),
        pytest.param("sym", None, None, id="relayed"),
        pytest.param("none", "firewall", "[2a02:", id="ipv6"),
    ],
)
def test_two_homes_exchange_data(keys: Keys, kind: str, v6: str | None, remote: str | None) -> None:
    """`remote` is the start of the address of the direct path; None if the path must stay relayed."""
    data = os.urandom(MEGABYTE // 16)
    with Lab("matrix", v6=bool(v6)) as lab, public_daemons(lab) as bootstrap:
        a, b = (lab.home(name, kind, DELAY, v6=v6) for name in ("ada", "ben"))
        with (
            Listener(b.client, bootstrap, keys).ready(GENEROUS_SECONDS) as listener,
            Connector(a.client, bootstrap, listener.id, json=False) as connector,
        ):
            assert connector.exchange(data, GENEROUS_SECONDS) == len(data), connector.said()
            path = connector.direct_path(GENEROUS_SECONDS if remote else 0)
            if remote:
                assert path and path["remote"].startswith(remote) and "punch" in path["kind"], connector.said()
                assert connector.exchange(data, GENEROUS_SECONDS) == len(data), connector.said()
            else:
                assert not path and "connected through relay" in connector.said(), connector.said()
            status, _ = connector.finish(listener, GENEROUS_SECONDS)
            assert (status, listener.wait(GENEROUS_SECONDS)) == (0, 0), f"{connector.said()}\n{listener.said()}"


@pytest.mark.long
@pytest.mark.parametrize("kind", ["cone", *["sym"] * 8])
def test_a_call_reaches_a_peer_behind_a_nat_unless_its_rule_refuses_the_caller(kind: str) -> None:
    """The callee closes the first path of a new caller, which races with the handshake on that path. So the test is
    repeated, each time in a new network: relays limit the circuits of one host."""
    with Lab("matrix") as lab, public_daemons(lab) as bootstrap:
        a, b = (lab.home(name, kind, DELAY) for name in ("ada", "ben"))
        command = [program("calls"), "--network", NETWORK, bootstrap[0]]

        def call(callee: str, metadata: str) -> dict:
            with Process(a.client.namespace, *command, "--call", callee, "--metadata", metadata) as caller:
                return caller.first_line()

        with Process(b.client.namespace, *command) as serving:
            callee = serving.first_line()["id"]
            assert call(callee, "friend") == {"answer": "friend"}
            assert call(callee, "stranger") == {"error": "the peer does not admit this node"}


@pytest.mark.long
def test_each_pair_connects_by_id_and_directly_where_hole_punching_can_work(keys: Keys) -> None:
    with Lab("matrix") as lab, PublicNetwork(lab, PUBLIC_NODES) as network:
        # Two homes of each kind, so that each kind is also paired with itself.
        a = {kind: lab.home(f"{kind}a", kind, DELAY) for kind in KINDS}
        b = {kind: lab.home(f"{kind}b", kind, DELAY) for kind in KINDS}

        def meet(pair: tuple[str, str]) -> Outcome:
            outcome = connect(a[pair[0]], b[pair[1]], network, keys)
            print(f"  {pair[0]:6} {pair[1]:6} {describe(outcome)}")
            return outcome

        pairs = list(itertools.combinations_with_replacement(KINDS, 2))
        with ThreadPoolExecutor(AT_ONCE) as workers:
            outcomes = dict(zip(pairs, workers.map(meet, pairs)))
    print_matrix(outcomes)
    wrong = []
    for (one, other), outcome in outcomes.items():
        should = frozenset((one, other)) not in RELAYED
        if outcome.bytes != MEGABYTE or outcome.status != 0:
            ended = f"{outcome.bytes} bytes came back, exit status {outcome.status}"
            wrong.append(f"{one} and {other}: {ended}: {outcome.reason}")
        elif outcome.is_direct != should:
            wrong.append(f"{one} and {other}: the path {'is' if outcome.is_direct else 'never became'} direct")
    assert not wrong, "; ".join(wrong)


@pytest.mark.long
def test_blocked_udp_is_reported_as_an_error(keys: Keys) -> None:
    with Lab("matrix") as lab, PublicNetwork(lab, 24) as network:
        blocked, cone = lab.home("block", "block", DELAY), lab.home("cone", "cone", DELAY)
        with Listener(cone.client, network.bootstrap, keys).ready() as listener:
            with Connector(blocked.client, network.bootstrap, listener.id) as connector:
                outcome = converse(connector, listener, 0)
            print(f"  connector without UDP: {outcome.reason}")
            assert outcome.status == 2 and "UDP" in outcome.report["hint"], outcome
        with Listener(blocked.client, network.bootstrap, keys) as listener:
            with Connector(cone.client, network.bootstrap, listener.id) as connector:
                outcome = converse(connector, listener, 0)
            print(f"  listener without UDP: {outcome.reason}")
            assert outcome.status == 1 and outcome.reason, f"exit status {outcome.status}: {outcome.reason}"


@pytest.mark.long
def test_two_nodes_behind_one_router_connect_over_the_local_network(keys: Keys) -> None:
    with Lab("matrix") as lab, PublicNetwork(lab, 24) as network:
        home = lab.home("home", "cone", DELAY, clients=2)
        with Listener(home.clients[1], network.bootstrap, keys).ready() as listener:
            with Connector(home.clients[0], network.bootstrap, listener.id) as connector:
                outcome = converse(connector, listener, DIRECT_SECONDS)
    print(f"  {describe(outcome)}")
    assert outcome.bytes == MEGABYTE and outcome.path == "lan", describe(outcome)


@pytest.mark.long
def test_the_outer_router_of_a_double_nat_determines_the_path(keys: Keys) -> None:
    with Lab("matrix") as lab, PublicNetwork(lab, 60) as network:
        cone = lab.home("cone", "cone", DELAY)
        for name, kinds, should in (("twice", "cone+cone", True), ("mobile", "cone+sym", False)):
            outcome = connect(cone, lab.home(name, kinds, DELAY), network, keys)
            print(f"  cone   {kinds}: {describe(outcome)}")
            assert outcome.bytes == MEGABYTE and outcome.is_direct == should, f"{kinds}: {describe(outcome)}"


def connect(one: Home, other: Home, network: PublicNetwork, keys: Keys) -> Outcome:
    with Listener(other.client, network.bootstrap, keys).ready() as listener:
        with Connector(one.client, network.bootstrap, listener.id) as connector:
            return converse(connector, listener, DIRECT_SECONDS, seconds=EXCHANGE_SECONDS)


def describe(outcome: Outcome) -> str:
    if outcome.bytes != MEGABYTE:
        return f"FAILED after {outcome.bytes} bytes: {outcome.reason}"
    report = outcome.report
    direct = f", direct after {report['direct_ms']:.0f} ms" if outcome.is_direct else ""
    return f"{outcome.path}, first byte after {report['first_byte_ms']:.0f} ms{direct}"


def print_matrix(outcomes: dict[tuple[str, str], Outcome]) -> None:
    rows = []
    for one in KINDS:
        row = [f"**{one}**"]
        for other in KINDS:
            outcome = outcomes.get((one, other))
            if outcome is None:
                row.append("")
            elif outcome.bytes != MEGABYTE:
                row.append("failed")
            else:
                row.append(outcome.path.replace("_", " "))
        rows.append(row)
    print_table(["", *KINDS], rows)
