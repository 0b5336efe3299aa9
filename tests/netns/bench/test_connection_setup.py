"""Connection setup over 20 ms links: the time from the peer record to the first byte, and to the direct path."""

from contextlib import ExitStack
from math import inf

import pytest

from lab.nodes import PublicNetwork
from lab.pairs import FIRST_BYTES, Connector, Keys, Listener, converse
from lab.results import median, print_table
from lab.topology import Lab

pytestmark = pytest.mark.long

DELAY = 20
PUBLIC_NODES = 60
REPETITIONS = 11

# A round trip between two clients through the relay crosses four delayed links.
ROUND_TRIP_MS = 4 * DELAY

# Round trips once the peer record is known: opening the relay session, the QUIC handshake, the first byte and its echo.
FIRST_BYTE_ROUND_TRIPS = 4

DIRECT_MS = 1000

# How long to wait for a direct path; twice the target.
DIRECT_SECONDS = 2


def test_the_first_byte_comes_through_the_relay_in_four_round_trips_and_the_direct_path_within_a_second(
    keys: Keys,
) -> None:
    rows, wrong = [], []
    for one, other, is_direct in (("cone", "cone", True), ("fw", "leaky", True), ("cone", "sym", False)):
        with Lab("speed") as lab, PublicNetwork(lab, PUBLIC_NODES) as network:
            a, b = lab.home("ada", one, DELAY), lab.home("ben", other, DELAY)
            first, direct = [], []
            with ExitStack() as stack:
                # Starts all listeners first, because each takes a while to publish its peer record.
                listeners = [
                    stack.enter_context(Listener(b.client, network.bootstrap, keys)) for _ in range(REPETITIONS)
                ]
                for listener in listeners:
                    listener.ready()
                    with Connector(a.client, network.bootstrap, listener.id) as connector:
                        wait = DIRECT_SECONDS if is_direct else 0
                        outcome = converse(connector, listener, wait, size=2 * FIRST_BYTES)
                    assert outcome.bytes == 2 * FIRST_BYTES, f"{one} and {other} did not connect: {outcome.reason}"
                    found = outcome.report["found_ms"]
                    first.append(outcome.report["first_byte_ms"] - found)
                    if is_direct:
                        # The target applies to the median: the first round may fail, and the next follows after 30 s.
                        direct.append(outcome.report["direct_ms"] - found if outcome.is_direct else inf)
            shown = [f"{median(first):.0f}", f"{max(first):.0f}"]
            shown += [f"{median(direct):.0f}", f"{max(direct):.0f}"] if is_direct else ["", ""]
            rows.append([f"{one} to {other}", *shown])
            if median(first) > FIRST_BYTE_ROUND_TRIPS * ROUND_TRIP_MS:
                wrong.append(f"{one} to {other}: the first byte came after {median(first):.0f} ms")
            if is_direct and median(direct) > DIRECT_MS:
                wrong.append(f"{one} to {other}: the path was direct after {median(direct):.0f} ms")
    head = ["pair", "first byte, median ms", "slowest", "direct, median ms", "slowest"]
    print_table(head, rows)
    assert not wrong, "; ".join(wrong)
