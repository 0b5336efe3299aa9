#!/usr/bin/env python3
"""Network changes during a connection: a stream resumes within seconds without loss, or both ends report an error."""

import os
import threading
import time
from collections.abc import Callable
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "e2e"))

from natlab.lab import Home, Lab
from natlab.nodes import PublicNetwork
from natlab.pairs import DIRECT, Connector, Keys, Listener
from natlab.tests import Failed, expect, main

DELAY = 10
PUBLIC_NODES = 60

# Bytes sent in each exchange, before and after the change.
PIECE = 16 * 1024

# Time limit in seconds for detecting a dead path and finding another one.
WITHIN = 20

# Both ends detect a router's new address after 2 to 4 s without a response, long before the path counts as dead, and
# then reconnect through a relay. The limit is twice that, for busy machines.
NEW_ADDRESS_WITHIN = 8

# A path is dead after 15 s without a response; the search for another path lasts two minutes.
GIVEN_UP_WITHIN = 160

# Duration of the outage, and time limit for resuming after it, in seconds.
OUTAGE = 60
AFTER_OUTAGE = 45

DIRECT_SECONDS = 10

# Some routers expire an idle mapping after 20 s, although RFC 4787 (section 4.3) requires 120 s.
SHORT_LIVED = 20

SILENT = 60


def check_change(
    change: Callable[[Lab, Home, Home], None],
    one: str,
    other: str,
    must_resume: bool = True,
    within: float = WITHIN,
) -> None:
    """Exchanges data, applies the change, and checks whether the stream resumes."""
    with Lab("change") as lab, Keys() as keys, PublicNetwork(lab, PUBLIC_NODES) as network:
        a, b = lab.home("ada", one, DELAY), lab.home("ben", other, DELAY)
        with Listener(b.client, network.bootstrap, keys).ready() as listener:
            with Connector(a.client, network.bootstrap, listener.id, json=False) as connector:
                expect(connector.exchange(os.urandom(PIECE), 20) == PIECE, f"no connection: {connector.said()}")
                became_direct = connector.errors.wait(lambda line: DIRECT in line, DIRECT_SECONDS)
                expect(became_direct or one == other == "sym", f"the path never became direct: {connector.said()}")
                expect(connector.exchange(os.urandom(PIECE), 5) == PIECE, f"the path carries no data: {connector.said()}")
                change(lab, a, b)
                began = time.monotonic()
                resumed = connector.exchange(os.urandom(PIECE), within) == PIECE
                took = time.monotonic() - began
                if resumed:
                    expect(must_resume, "the stream resumed although the network was cut")
                    status, _ = connector.finish(listener)
                    print(f"  {one} to {other}: resumed after {took:.1f} s")
                    expect(status == 0, f"the stream resumed, but the exit status is {status}: {connector.said()}")
                    return
                ended = connector.process.poll()
                expect(not must_resume, f"the stream stopped; {connector.said()}")
                while ended is None and time.monotonic() - began < GIVEN_UP_WITHIN:
                    time.sleep(0.1)
                    ended = connector.process.poll()
                took = time.monotonic() - began
                if ended is None:
                    raise Failed(f"the stream stopped without an error for {GIVEN_UP_WITHIN} s; {connector.said()}")
                last = connector.errors.last()
                print(f"  {one} to {other}: ended after {took:.1f} s: {last}")
                expect(ended == 1 and last, f"exit status {ended}: {last}")


def a_stream_survives_a_new_public_address_of_the_listener() -> None:
    check_change(lambda lab, a, b: b.renumber(), "cone", "cone", within=NEW_ADDRESS_WITHIN)


def a_stream_survives_a_new_public_address_of_the_connector() -> None:
    check_change(lambda lab, a, b: a.renumber(), "cone", "cone", within=NEW_ADDRESS_WITHIN)


def a_stream_survives_the_loss_of_all_mappings_at_both_ends() -> None:
    check_change(lambda lab, a, b: (a.routers[0].forget(), b.routers[0].forget()), "cone", "cone")


def a_relayed_stream_survives_a_new_address() -> None:
    check_change(lambda lab, a, b: a.renumber(), "sym", "sym", within=NEW_ADDRESS_WITHIN)


def a_stream_survives_a_move_into_another_network() -> None:
    def move(lab: Lab, a: Home, b: Home) -> None:
        lab.home("cafe", "sym", DELAY).take(a.client)

    check_change(move, "cone", "cone")


def a_stream_that_is_idle_for_a_minute_keeps_its_mappings() -> None:
    def wait(lab: Lab, a: Home, b: Home) -> None:
        for home in (a, b):
            home.routers[0].expire_after(SHORT_LIVED)
        time.sleep(SILENT)

    check_change(wait, "cone", "cone")


def a_stream_survives_an_outage_of_a_minute() -> None:
    check_change(lambda lab, a, b: outage(b), "cone", "cone", within=OUTAGE + AFTER_OUTAGE)


def a_relayed_stream_survives_an_outage_of_a_minute() -> None:
    check_change(lambda lab, a, b: outage(b), "sym", "sym", within=OUTAGE + AFTER_OUTAGE)


def outage(home: Home) -> None:
    """Drops all packets at the home's router for `OUTAGE` seconds, starting now."""
    router = home.routers[-1].namespace
    router.nft(
        """table inet outage {
            chain into { type filter hook prerouting priority -400; iifname wan drop; }
            chain out { type filter hook postrouting priority 400; oifname wan drop; }
        }"""
    )
    threading.Timer(OUTAGE, lambda: router.nft("delete table inet outage")).start()


def a_permanent_loss_of_the_network_ends_the_stream_with_an_error() -> None:
    def cut(lab: Lab, a: Home, b: Home) -> None:
        b.client.namespace.ip("link set eth0 down")

    check_change(cut, "cone", "cone", must_resume=False)


if __name__ == "__main__":
    main(
        [
            a_stream_survives_a_new_public_address_of_the_listener,
            a_stream_survives_a_new_public_address_of_the_connector,
            a_stream_survives_the_loss_of_all_mappings_at_both_ends,
            a_relayed_stream_survives_a_new_address,
            a_stream_survives_a_move_into_another_network,
            a_stream_that_is_idle_for_a_minute_keeps_its_mappings,
            a_stream_survives_an_outage_of_a_minute,
            a_relayed_stream_survives_an_outage_of_a_minute,
            a_permanent_loss_of_the_network_ends_the_stream_with_an_error,
        ],
        limit=300,
    )
