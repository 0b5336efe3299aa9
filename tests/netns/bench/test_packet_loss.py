"""Lossy links: with a delay of 50 ms and 5 % packet loss on each link, all pairs connect, nine in ten within 3 s.

No bound holds for all of them. A round trip through the relay loses a packet in one of five cases, and QUIC doubles its
pause after each loss (RFC 9002, section 6.2.1), so that three losses in a row cost over two seconds.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import pytest

from lab.nodes import PublicNetwork
from lab.pairs import FIRST_BYTES, Connector, Keys, Listener, converse
from lab.results import median, print_table
from lab.topology import Home, Lab

pytestmark = pytest.mark.long

DELAY, LOSS = 50, 5
PUBLIC_NODES = 60
REPETITIONS = 20
WITHIN_MS = 3000
MAX_LATE = REPETITIONS // 10

# Concurrent runs, each with its own pair of homes.
AT_ONCE = 4


def test_all_pairs_connect_and_nine_in_ten_within_three_seconds_despite_packet_loss(keys: Keys) -> None:
    rows, wrong = [], []
    for one, other in (("cone", "cone"), ("cone", "sym")):
        with Lab("loss") as lab, PublicNetwork(lab, PUBLIC_NODES) as network:
            homes = [
                (lab.home(f"ada{index}", one, DELAY, LOSS), lab.home(f"ben{index}", other, DELAY, LOSS))
                for index in range(AT_ONCE)
            ]

            with ThreadPoolExecutor(AT_ONCE) as workers:
                took = [
                    one for of_home in workers.map(partial(connect_repeatedly, network, keys), homes) for one in of_home
                ]
        connected = [one for one in took if one is not None]
        times = [f"{median(connected):.0f}", f"{max(connected):.0f}"]
        rows.append([f"{one} to {other}", len(took), len(connected), *times])
        late = [one for one in connected if one > WITHIN_MS]
        if len(late) > MAX_LATE or len(connected) < len(took):
            failed = len(took) - len(connected)
            wrong.append(f"{one} to {other}: {failed} did not connect, {len(late)} took more than {WITHIN_MS} ms")
    head = ["pair", "runs", "connected", "median ms from the peer record to the connection", "slowest"]
    print_table(head, rows)
    assert not wrong, "; ".join(wrong)


def connect_repeatedly(network: PublicNetwork, keys: Keys, pair: tuple[Home, Home]) -> list[float | None]:
    """The milliseconds from the peer record to each connection; None for a failure."""
    a, b = pair
    took = []
    with ExitStack() as stack:
        # Starts all listeners first, because each takes a while to publish its peer record.
        started = [Listener(b.client, network.bootstrap, keys) for _ in range(REPETITIONS // AT_ONCE)]
        for listener in [stack.enter_context(one) for one in started]:
            listener.ready()
            with Connector(a.client, network.bootstrap, listener.id) as connector:
                outcome = converse(connector, listener, 0, size=2 * FIRST_BYTES)
            connected = outcome.bytes == 2 * FIRST_BYTES
            report = outcome.report
            took.append(report["connected_ms"] - report["found_ms"] if connected else None)
    return took
