#!/usr/bin/env python3
"""The NAT matrix: nodes behind each pair of router kinds connect by id and echo a megabyte. Prints the table of
docs/nat-results.md, and writes it to $NATLAB_RESULTS/matrix.md.
"""

import itertools
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "e2e"))

from concurrent.futures import ThreadPoolExecutor

from natlab.lab import Home, Lab
from natlab.nodes import PublicNetwork
from natlab.pairs import MEGABYTE, Connector, Keys, Listener, Outcome, converse
from natlab.tests import expect, main, save, table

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
AT_ONCE = int(os.environ.get("NATLAB_AT_ONCE", "4"))


def each_pair_connects_by_id_and_directly_where_hole_punching_can_work() -> None:
    with Lab("matrix") as lab, Keys() as keys, PublicNetwork(lab, PUBLIC_NODES) as network:
        # Two homes of each kind, so that each kind is also paired with itself.
        a = {kind: lab.home(f"{kind}a", kind, DELAY) for kind in KINDS}
        b = {kind: lab.home(f"{kind}b", kind, DELAY) for kind in KINDS}

        def meet(pair: tuple[str, str]) -> Outcome:
            outcome = connect(a[pair[0]], b[pair[1]], network, keys)
            print(f"  {pair[0]:6} {pair[1]:6} {describe(outcome)}", flush=True)
            return outcome

        pairs = list(itertools.combinations_with_replacement(KINDS, 2))
        with ThreadPoolExecutor(AT_ONCE) as workers:
            outcomes = dict(zip(pairs, workers.map(meet, pairs)))
    text = format_table(outcomes)
    print(text)
    save("matrix.md", text)
    wrong = []
    for (one, other), outcome in outcomes.items():
        should = frozenset((one, other)) not in RELAYED
        if outcome.bytes != MEGABYTE or outcome.status != 0:
            ended = f"{outcome.bytes} bytes came back, exit status {outcome.status}"
            wrong.append(f"{one} and {other}: {ended}: {outcome.reason}")
        elif outcome.is_direct != should:
            wrong.append(f"{one} and {other}: the path {'is' if outcome.is_direct else 'never became'} direct")
    expect(not wrong, "; ".join(wrong))


def blocked_udp_is_reported_as_an_error() -> None:
    with Lab("matrix") as lab, Keys() as keys, PublicNetwork(lab, 24) as network:
        blocked, cone = lab.home("block", "block", DELAY), lab.home("cone", "cone", DELAY)
        with Listener(cone.client, network.bootstrap, keys).ready() as listener:
            with Connector(blocked.client, network.bootstrap, listener.id) as connector:
                outcome = converse(connector, listener, 0)
            print(f"  connector without UDP: {outcome.reason}")
            expect(outcome.status == 2 and "UDP" in outcome.reason, f"exit status {outcome.status}: {outcome.reason}")
        with Listener(blocked.client, network.bootstrap, keys) as listener:
            with Connector(cone.client, network.bootstrap, listener.id) as connector:
                outcome = converse(connector, listener, 0)
            print(f"  listener without UDP: {outcome.reason}")
            expect(outcome.status == 1 and outcome.reason, f"exit status {outcome.status}: {outcome.reason}")


def two_nodes_behind_one_router_connect_over_the_local_network() -> None:
    with Lab("matrix") as lab, Keys() as keys, PublicNetwork(lab, 24) as network:
        home = lab.home("home", "cone", DELAY, clients=2)
        with Listener(home.clients[1], network.bootstrap, keys).ready() as listener:
            with Connector(home.clients[0], network.bootstrap, listener.id) as connector:
                outcome = converse(connector, listener, DIRECT_SECONDS)
    print(f"  {describe(outcome)}")
    expect(outcome.bytes == MEGABYTE and outcome.path == "lan", describe(outcome))


def the_outer_router_of_a_double_nat_determines_the_path() -> None:
    with Lab("matrix") as lab, Keys() as keys, PublicNetwork(lab, 60) as network:
        cone = lab.home("cone", "cone", DELAY)
        for name, kinds, should in (("twice", "cone+cone", True), ("mobile", "cone+sym", False)):
            outcome = connect(cone, lab.home(name, kinds, DELAY), network, keys)
            print(f"  cone   {kinds}: {describe(outcome)}")
            expect(outcome.bytes == MEGABYTE and outcome.is_direct == should, f"{kinds}: {describe(outcome)}")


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


def format_table(outcomes: dict[tuple[str, str], Outcome]) -> str:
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
    return table(["", *KINDS], rows)


if __name__ == "__main__":
    main(
        [
            each_pair_connects_by_id_and_directly_where_hole_punching_can_work,
            blocked_udp_is_reported_as_an_error,
            two_nodes_behind_one_router_connect_over_the_local_network,
            the_outer_router_of_a_double_nat_determines_the_path,
        ],
        limit=400,
    )
