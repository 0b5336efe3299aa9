"""Nodes on typical access lines: each direction has a rate and a queue.

Times are compared with the transmission time of the sent bytes at the line rate. The options --line and --size replace
the lines and file sizes of the long tests of puts, pipes and lookups, to measure another case:

    pytest tests/netns/test_slow_links.py -k line_rate --line 2mbit --size 1000000
"""

import json
import os
import pty
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from lab.files import random_file
from lab.lines import named
from lab.nodes import NETWORK, PORT, Daemon, PublicNetwork, ask
from lab.pairs import GENEROUS_SECONDS, LOG, PEER_RECORD, READY_SECONDS, RELAYED, Keys
from lab.requirements import program
from lab.results import print_table
from lab.topology import Home, Lab
from processes import START_SECONDS, Process, until

# Public nodes; replicas of a value or a single-chunk file; replicas of each chunk of a larger file.
NODES, REPLICAS, REPLICAS_OF_CHUNK = 24, 20, 5

JOINED = "joined the network"

# Time limit for nodes behind one address to join.
JOIN_SECONDS = 20

# Routing tables count as stable once they have not grown for this long.
STILL_SECONDS = 8

# An operation may take its transmission time multiplied by this factor, plus these seconds.
SLACK, MORE_SECONDS = 1.3, 3

# Bytes that a publisher may send for each byte of a large file.
MAX_SENT = 1.8

# Maximum ratio of the lookup latency during an upload to that on an idle line.
SLOWER = 3

# Below this uplink rate in bits per second, the transfer fills the router's queue of four packets. The first round
# of hole punching may then lose its handshake, and the transfer ends before the second round.
MIN_RATE_FOR_PUNCHING = 500_000

# An outage that connections survive, and the time limit for both ends to detect a dead connection.
OUTAGE_SECONDS, DEAD_SECONDS = 60, 150

# Time in which the last requests of a put could still remove a contact.
SETTLE_SECONDS = 2

# Time limit for a process to exit once its work is done.
END_SECONDS = 15

Choice = Callable[[str, int], tuple[str, int]]


class Internet:
    """Public daemons that all know each other, each a process with its own address. A context manager."""

    def __init__(self, lab: Lab, count: int = NODES) -> None:
        self.lab, self.daemons = lab, []
        # One /24 each, or the limit on contacts per subnet would keep some out of the routing tables.
        addresses = [f"{address}:{PORT}" for address in lab.public(count, per_site=1)]
        self.bootstrap = addresses[:1]
        try:
            self._start(addresses[0])
            with ThreadPoolExecutor(4) as starting:
                list(starting.map(self._start, addresses[1:]))
            self._meet()
        except BaseException:
            self.__exit__()
            raise

    def _start(self, address: str) -> None:
        known = [] if address in self.bootstrap else self.bootstrap
        how = ["--mode", "server", "--no-mdns", "--no-port-mapping", "--metrics", "127.0.0.1:0"]
        self.daemons.append(Daemon(self.lab.internet, known, *how, listen=address))

    def _meet(self) -> None:
        """Waits until every routing table has all other daemons, or none has grown for `STILL_SECONDS`."""
        known, since = 0, time.monotonic()
        while known < len(self.daemons) * (len(self.daemons) - 1) and time.monotonic() - since < STILL_SECONDS:
            time.sleep(0.2)
            if (now := sum(self.contacts())) > known:
                known, since = now, time.monotonic()

    def contacts(self) -> list[int]:
        """Contacts in the table of each daemon."""
        return self._metric("kad_contacts")

    def stored_bytes(self) -> int:
        """Bytes of the records in the stores of all daemons."""
        return sum(self._metric("kad_store_bytes"))

    def _metric(self, name: str) -> list[int]:
        return [round(daemon.metric(name)) for daemon in self.daemons]

    def __enter__(self):
        return self

    def __exit__(self, *_: object) -> None:
        with ThreadPoolExecutor(8) as ending:
            list(ending.map(Process.end, self.daemons))


def measure(where, bootstrap: list[str], file: Path, seconds: float) -> dict:
    """Runs the fixture `lookups_during_put`, and returns its report."""
    known = [word for peer in bootstrap for word in ("--bootstrap", peer)]
    command = [program("lookups_during_put"), str(file), "--network", NETWORK, *known]
    with Process(where, *command) as process:
        assert process.wait(seconds) == 0, f"{process.called()} failed; {process.said()}"
        return json.loads(process.out.wait(lambda _: True, END_SECONDS)[1])


@pytest.fixture
def chosen(pytestconfig: pytest.Config) -> Choice:
    """Replaces the line and the size of a case with those of the command line, if any."""
    return lambda line, size: (pytestconfig.getoption("line") or line, pytestconfig.getoption("size") or size)


def put(internet: Internet, home: Home, size: int) -> tuple[dict, float, int]:
    """Stores a file from a home, and checks its availability after the publisher has exited. Returns the publisher's
    report, its duration in seconds, and the bytes that it sent."""
    with random_file(size) as files:
        held, before, began = internet.stored_bytes(), home.sent(), time.monotonic()
        timeout = 60 + 400 * size * 8 / home.line.up
        stored = ask(home.client.namespace, internet.bootstrap, "file", "put", str(files.sent), seconds=timeout)
        took, sent = time.monotonic() - began, home.sent() - before
        assert stored["status"] == 0, stored
        get = ["file", "get", stored["key"], "-o", str(files.received)]
        fetched = ask(internet.lab.internet, internet.bootstrap, *get, seconds=GENEROUS_SECONDS)
        assert fetched["status"] == 0 and files.are_alike(), f"another node cannot get the file: {fetched}"
    assert stored["replicas"] >= min(REPLICAS if stored["chunks"] == 1 else REPLICAS_OF_CHUNK, len(internet.daemons)), (
        stored
    )
    # The daemons must confirm the publisher's count.
    claimed = stored["stored_bytes"]
    deadline = time.monotonic() + GENEROUS_SECONDS
    while (added := internet.stored_bytes() - held) < claimed:
        assert time.monotonic() < deadline, f"the publisher counts {claimed} bytes, but the daemons gained {added}"
        time.sleep(0.2)
    return stored, took, sent


def test_a_file_stored_over_a_slow_link_is_available_after_its_publisher_exits() -> None:
    with Lab("links") as lab, Internet(lab, 8) as internet:
        put(internet, lab.home("home", "cone", line=named("2mbit")), 130_000)


@pytest.mark.long
def test_files_are_stored_at_line_rate_without_losing_contacts(chosen: Choice, subtests: pytest.Subtests) -> None:
    cases = [("500kbit", 30_000), ("2mbit", 130_000), ("10mbit", 500_000), ("cable", 300_000)]
    rows = []
    with Lab("links") as lab, Internet(lab) as internet:
        for number, (line, size) in enumerate(dict.fromkeys(chosen(*case) for case in cases)):
            with subtests.test(line=line, size=size):
                home, known = lab.home(f"h{number}", "cone", line=named(line)), internet.contacts()
                stored, took, sent = put(internet, home, size)
                time.sleep(SETTLE_SECONDS)
                lost = sum(max(0, then - now) for then, now in zip(known, internet.contacts()))
                transmission = sent * 8 / home.line.up
                row = [line, size, f"{took:.1f}", f"{sent / size:.1f}", f"{took / transmission:.2f}"]
                rows.append([*row, stored["replicas"], f"{stored['stored_bytes'] / size:.1f}", lost])
                assert took <= SLACK * transmission + MORE_SECONDS
                assert size < 1_000_000 or sent <= MAX_SENT * size
                assert lost == 0, "healthy contacts were lost"
    head = [
        "line",
        "bytes",
        "s",
        "sent / size",
        "time / (sent / rate)",
        "fewest replicas",
        "stored / size",
        "contacts lost",
    ]
    print_table(head, rows)


@dataclass
class Pipe:
    """`service connect ID < file` on one side, `service listen > file` on the other."""

    sender: Home
    receiver: Home
    relayed: bool

    def run(self, network: PublicNetwork, keys: Keys, size: int, fault: Callable[[], None] | None = None) -> tuple:
        """Returns the exit statuses of sender and receiver, whether the copy is identical, the bytes received, and the
        duration in seconds. The fault starts once a third of the file has arrived."""
        key, id = keys.new(self.receiver.client.namespace)
        known = ["--network", NETWORK, *(word for peer in network.bootstrap for word in ("--bootstrap", peer))]
        with random_file(size) as files, files.sent.open("rb") as source, files.received.open("wb") as sink:
            listen = [program("kad-node"), "service", "listen", *known, "--identity", key, "--from", "anyone"]
            to, nothing = self.receiver.client.namespace, subprocess.DEVNULL
            with Process(to, *listen, log=LOG, stdin=nothing, stdout=sink) as listener:
                wait_until_ready(listener)
                connect = [program("kad-node"), "service", "connect", id, *known, "--json"]
                with Process(self.sender.client.namespace, *connect, stdin=source, stdout=nothing) as connector:
                    slowest = 16 * size * 8 / min(self.sender_rate(), 500_000)
                    until("a byte arrives", lambda: files.arrived() > 0 or connector.process.poll() is not None, 60)
                    first = time.monotonic()
                    if fault:
                        until("a third has arrived", lambda: files.arrived() >= size // 3, slowest)
                        assert files.arrived() < size, "all bytes arrived before the fault began"
                        fault()
                    statuses = [ended(connector, slowest + DEAD_SECONDS)]
                    statuses.append(ended(listener, DEAD_SECONDS if fault else END_SECONDS))
                    took = time.monotonic() - first
                    report = [text for _, text in connector.errors.all() if text.startswith("{")]
                    paths = json.loads(report[-1]).get("paths", []) if report else []
            may_stay_relayed = not self.relayed and self.sender_rate() < MIN_RATE_FOR_PUNCHING
            if paths and not fault and not may_stay_relayed:
                relayed = paths[-1].get("kind") == RELAYED
                assert relayed == self.relayed, f"the path is {paths[-1].get('kind')}"
            return (*statuses, files.are_alike(), files.arrived(), took)

    def sender_rate(self) -> int:
        return self.sender.line.up

    def outage(self, seconds: float) -> None:
        self.sender.cut()
        time.sleep(seconds)
        self.sender.mend()


def wait_until_ready(listener: Process) -> None:
    ready = listener.errors.wait(PEER_RECORD.search, READY_SECONDS)
    assert ready, f"the listener is unreachable: {listener.said()}"


def ended(process: Process, seconds: float) -> int | None:
    """The exit status; None if the process is still running."""
    try:
        return process.process.wait(seconds)
    except subprocess.TimeoutExpired:
        return None


# Faults injected during a transfer.
NO_FAULT, OUTAGE, CUT = "", "outage", "cut"


def pipes(cases: list[tuple[str, int, bool, str]]) -> None:
    """Runs file transfers concurrently. A case is the line, the size, whether the path is relayed, and the fault."""

    def transfer(number: int) -> tuple[list[object], str]:
        line, size, relayed, fault = cases[number]
        pipe, name = pairs[number], "relayed" if relayed else "direct"
        faults = {NO_FAULT: None, OUTAGE: lambda: pipe.outage(OUTAGE_SECONDS), CUT: pipe.sender.cut}
        try:
            sender, receiver, alike, arrived, took = pipe.run(network, keys, size, faults[fault])
        except AssertionError as error:
            return [line, name, fault, size, "", "", "", ""], f"{line}, {name} {fault}: {error}"
        row = [line, name, fault, size, sender, receiver, arrived, f"{took:.1f}"]
        if fault == CUT:
            good = bool(sender and receiver)
        else:
            good = (sender, receiver, alike) == (0, 0, True)
        return row, "" if good else f"{line}, {name} {fault}: exit {sender} and {receiver}, {arrived} of {size} bytes"

    with Lab("links") as lab, Keys() as keys, PublicNetwork(lab, NODES) as network:
        pairs = []
        for number, (line, _, relayed, _) in enumerate(cases):
            kind = "sym" if relayed else "cone"
            sender = lab.home(f"a{number}", kind, line=named(line))
            pairs.append(Pipe(sender, lab.home(f"b{number}", kind, line=named("50mbit")), relayed))
        with ThreadPoolExecutor(len(cases)) as workers:
            done = list(workers.map(transfer, range(len(cases))))
    head = ["line", "path", "fault", "bytes", "sender's exit", "receiver's exit", "arrived", "s"]
    print_table(head, [row for row, _ in done])
    wrong = [text for _, text in done if text]
    assert not wrong, "; ".join(wrong)


@pytest.mark.long
def test_pipes_lose_no_data_and_both_ends_detect_a_cut(chosen: Choice) -> None:
    cases = [
        ("200kbit", 100_000, False, NO_FAULT),
        ("1mbit", 500_000, False, NO_FAULT),
        ("10mbit", 1_000_000, False, NO_FAULT),
        ("200kbit", 100_000, True, NO_FAULT),
        ("1mbit", 300_000, True, NO_FAULT),
        ("10mbit", 500_000, True, NO_FAULT),
        ("1mbit", 500_000, False, OUTAGE),
        ("1mbit", 500_000, True, OUTAGE),
        ("1mbit", 500_000, False, CUT),
        ("1mbit", 500_000, True, CUT),
    ]
    pipes(list(dict.fromkeys((*chosen(line, size), relayed, fault) for line, size, relayed, fault in cases)))


@pytest.mark.long
def test_transfers_in_a_terminal_end_by_themselves(keys: Keys) -> None:
    with Lab("links") as lab, PublicNetwork(lab, NODES) as network, random_file(300_000) as files:
        a, b = (lab.home(name, "cone", line=named("10mbit")) for name in ("a", "b"))
        known = ["--network", NETWORK, *(word for peer in network.bootstrap for word in ("--bootstrap", peer))]
        key, id = keys.new(b.client.namespace)
        # The terminals of users who type `listen > photos.tar` and `tar c photos | connect ID`.
        (keyboard, input), (screen, output) = pty.openpty(), pty.openpty()
        listen, connect = (
            [program("kad-node"), "service", "listen", *known, "--identity", key, "--from", "anyone"],
            [program("kad-node"), "service", "connect", id, *known],
        )
        with files.received.open("wb") as sink, subprocess.Popen(["cat", files.sent], stdout=subprocess.PIPE) as tar:
            with Process(b.client.namespace, *listen, log=LOG, stdin=input, stdout=sink) as listener:
                wait_until_ready(listener)
                with Process(a.client.namespace, *connect, stdin=tar.stdout, stdout=output) as connector:
                    until(
                        "all has arrived",
                        lambda: files.arrived() == files.size or connector.process.poll() is not None,
                        60,
                    )
                    statuses = ended(connector, END_SECONDS), ended(listener, END_SECONDS)
            tar.stdout.close()
        for end in (keyboard, input, screen, output):
            os.close(end)
        assert statuses == (0, 0) and files.are_alike(), f"exit {statuses}, {files.arrived()} of {files.size} bytes"


@pytest.mark.long
@pytest.mark.parametrize("count", [24, 60])
def test_all_nodes_behind_one_address_join(count: int) -> None:
    """`count` daemons that share an address join through the first of them."""
    address = "10.77.0.1"
    with Lab("links") as lab:
        lab.internet.ip(f"addr add {address}/32 dev lo")
        how = [
            program("kad-node"),
            "run",
            "--network",
            NETWORK,
            "--mode",
            "server",
            "--no-mdns",
            "--no-port-mapping",
            "--json",
        ]
        first = Process(lab.internet, *how, "--listen", f"{address}:{PORT}", log="info")
        daemons = [first]
        try:
            first.first_line()
            began = time.monotonic()
            for number in range(1, count):
                at = ["--listen", f"{address}:{PORT + number}", "--bootstrap", f"{address}:{PORT}"]
                daemons.append(Process(lab.internet, *how, *at, log="info"))
            deadline = began + JOIN_SECONDS
            others = [daemon.errors for daemon in daemons[1:]]
            joined = [said.wait(lambda line: JOINED in line, deadline - time.monotonic()) for said in others]
        finally:
            with ThreadPoolExecutor(16) as ending:
                list(ending.map(Process.end, daemons))
    times = [found[0] - began for found in joined if found]
    print(f"  {len(times)} of {count - 1} joined, the last after {max(times, default=0):.1f} s")
    late = [daemon.said() for daemon, found in zip(daemons[1:], joined) if not found]
    assert not late, f"{len(late)} of {count - 1} have not joined after {JOIN_SECONDS} s; one of them: {late[:1]}"


@pytest.mark.long
def test_lookups_are_not_stuck_behind_a_file(chosen: Choice) -> None:
    line, size = chosen("cable", 500_000)
    with Lab("links") as lab, Internet(lab) as internet:
        home = lab.home("home", "cone", line=named(line))
        with random_file(size) as files:
            seconds = START_SECONDS + 400 * size * 8 / home.line.up
            found = measure(home.client.namespace, internet.bootstrap, files.sent, seconds)
    print(f"  {json.dumps(found)}")
    idle, busy = found["idle"]["p99_ms"], found["busy"]["p99_ms"]
    assert busy and busy <= SLOWER * idle, f"lookups take {busy} ms during an upload, and {idle} ms without (p99)"
    assert not found["busy"]["failed"], f"{found['busy']['failed']} lookups failed"
    assert found["contacts"] >= found["contacts_before"], f"the node lost contacts: {found}"
    assert found["stored"].get("replicas", 0) >= REPLICAS_OF_CHUNK, f"the file has too few replicas: {found['stored']}"


@pytest.mark.long
def test_an_unresponsive_resolver_does_not_delay_a_command_that_has_another_bootstrap_node() -> None:
    with Lab("links") as lab, Internet(lab, 2) as internet, tempfile.NamedTemporaryFile("w") as resolvers:
        client = lab.home("home", "cone").client.namespace
        client.nft("table inet mute {\n chain input { type filter hook input priority 0; udp dport 53 drop; }\n}")
        print("nameserver 127.0.0.1", file=resolvers)
        # `ip netns exec` gives each process a mount namespace of its own.
        mute = ["sh", "-c", f'mount --bind {resolvers.name} /etc/resolv.conf && exec "$@"', "sh"]
        known = ["--network", NETWORK, "--bootstrap", f"slow.example:{PORT},{internet.bootstrap[0]}"]
        with Process(client, *mute, "getent", "hosts", "slow.example") as resolving:
            with Process(client, *mute, program("kad-node"), "lookup", "0" * 64, *known) as process:
                assert process.wait(END_SECONDS) == 0, process.said()
            assert resolving.process.poll() is None, "the command took as long as the resolver"
            print(f"the command took {time.monotonic() - process.began:.1f} s")
