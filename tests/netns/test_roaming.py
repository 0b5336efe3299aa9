"""Network changes during a connection: a stream resumes within seconds without loss, or both ends report an error."""

import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import pytest

from lab.nodes import PublicNetwork, public_daemons
from lab.pairs import GENEROUS_SECONDS, READY_SECONDS, Connector, Keys, Listener
from lab.topology import Home, Lab
from processes import END_SECONDS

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


@dataclass
class Stream:
    """A working connection from home `a` to home `b`."""

    lab: Lab
    a: Home
    b: Home
    connector: Connector
    listener: Listener

    def carries_data(self, seconds: float) -> bool:
        return self.connector.exchange(os.urandom(PIECE), seconds) == PIECE

    def assert_resumes(self, seconds: float, end_seconds: float = END_SECONDS) -> None:
        began = time.monotonic()
        assert self.carries_data(seconds), f"the stream stopped; {self.connector.said()}"
        print(f"  {self.lab.name}, {self.a.kind} to {self.b.kind}: resumed after {time.monotonic() - began:.1f} s")
        status, _ = self.connector.finish(self.listener, end_seconds)
        assert status == 0, f"the stream resumed, but the exit status is {status}: {self.connector.said()}"


@contextmanager
def connected(name: str, kind: str, deadline: float | None = None) -> Iterator[Stream]:
    """Connects two homes of this kind in a lab of their own. The gate passes a `deadline`, which replaces the time
    limits of all steps, and gets a small network."""
    with Lab(name) as lab, Keys() as keys, ExitStack() as stack:
        if deadline:
            bootstrap = stack.enter_context(public_daemons(lab))
        else:
            bootstrap = stack.enter_context(PublicNetwork(lab, PUBLIC_NODES)).bootstrap
        a, b = lab.home("ada", kind, DELAY), lab.home("ben", kind, DELAY)
        with (
            Listener(b.client, bootstrap, keys).ready(deadline or READY_SECONDS) as listener,
            Connector(a.client, bootstrap, listener.id, json=False) as connector,
        ):
            stream = Stream(lab, a, b, connector, listener)
            assert stream.carries_data(deadline or 20), f"no connection: {connector.said()}"
            direct = connector.direct_path(deadline or DIRECT_SECONDS)
            assert direct or kind == "sym", f"the path never became direct: {connector.said()}"
            assert stream.carries_data(deadline or 5), f"the path carries no data: {connector.said()}"
            yield stream


def test_a_stream_survives_a_new_public_address() -> None:
    with connected("address", "cone", GENEROUS_SECONDS) as stream:
        stream.b.renumber()
        stream.assert_resumes(GENEROUS_SECONDS, GENEROUS_SECONDS)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "end"), [("cone", "listener"), ("cone", "connector"), ("sym", "connector")])
def test_a_stream_resumes_within_seconds_at_a_new_public_address(kind: str, end: str) -> None:
    with connected("address", kind) as stream:
        (stream.a if end == "connector" else stream.b).renumber()
        stream.assert_resumes(NEW_ADDRESS_WITHIN)


@pytest.mark.long
def test_a_stream_survives_the_loss_of_all_mappings_at_both_ends() -> None:
    with connected("mappings", "cone") as stream:
        for home in (stream.a, stream.b):
            home.routers[0].forget()
        stream.assert_resumes(WITHIN)


@pytest.mark.long
def test_a_stream_survives_a_move_into_another_network() -> None:
    with connected("move", "cone") as stream:
        stream.lab.home("cafe", "sym", DELAY).take(stream.a.client)
        stream.assert_resumes(WITHIN)


@pytest.mark.long
def test_a_stream_survives_a_minute_of_silence_and_fails_at_a_permanent_loss(subtests: pytest.Subtests) -> None:
    """The cases mostly wait, so they run concurrently."""
    cases = {
        "an idle stream keeps its mappings": check_idle_minute,
        "a direct stream survives an outage": lambda: check_outage("cone"),
        "a relayed stream survives an outage": lambda: check_outage("sym"),
        "a permanent loss ends the stream with an error": check_permanent_loss,
    }
    with ThreadPoolExecutor(len(cases)) as workers:
        results = {name: workers.submit(case) for name, case in cases.items()}
    for name, result in results.items():
        with subtests.test(name):
            result.result()


def check_idle_minute() -> None:
    with connected("idle", "cone") as stream:
        for home in (stream.a, stream.b):
            home.routers[0].expire_after(SHORT_LIVED)
        time.sleep(SILENT)
        stream.assert_resumes(WITHIN)


def check_outage(kind: str) -> None:
    with connected(f"outage{kind}", kind) as stream:
        outage(stream.b)
        stream.assert_resumes(OUTAGE + AFTER_OUTAGE)


def check_permanent_loss() -> None:
    with connected("cut", "cone") as stream:
        stream.b.client.namespace.ip("link set eth0 down")
        began = time.monotonic()
        assert not stream.carries_data(WITHIN), "the stream resumed although the network was cut"
        status = stream.connector.wait(began + GIVEN_UP_WITHIN - time.monotonic())
        last = stream.connector.errors.last()
        print(f"  permanent loss: ended after {time.monotonic() - began:.1f} s: {last}")
        assert status == 1 and last, f"exit status {status}: {last}"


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
