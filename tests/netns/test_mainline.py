"""Interoperability of the Mainline client with other implementations, and peer discovery through them.

The tests run in isolated network namespaces, at public addresses, and share one DHT of 30 libtorrent nodes.
"""

import contextlib
import hashlib
import os
import re
import shutil
import socket
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lab.nodes import SERVER_MODE_LOG
from lab.requirements import program
from lab.results import median, percentile
from lab.topology import Home, Lab
from mainline.liars import Liars, flood, holders_of
from mainline.swarm import ANY_RATE, PORT, USUAL_RATE, Swarm
from processes import Process

LOG = "info,kad_dht::connectivity::mainline=debug"
JOINED, ANNOUNCED, LOOKED_UP = "joined the network", "announced this node", "looked for members"
ALONE = "no other member was found"

# The one-way delay of a home's link, in milliseconds.
DELAY = 10

# Where `.ci/setup long` installs bittorrent-dht: inside the Python environment.
NODE_MODULES = Path(sys.prefix, "npm/node_modules")


class World:
    """A laboratory with a Mainline DHT."""

    def __init__(self, lab: Lab, swarm: Swarm, directories: pytest.TempPathFactory) -> None:
        self.lab, self.swarm, self._directories = lab, swarm, directories

    def home(self, kind: str = "open", delay: float = 0, **options) -> Home:
        return self.lab.home(f"h{len(self.lab.homes)}", kind, delay=delay, **options)

    def directory(self) -> str:
        return str(self._directories.mktemp("mainline"))

    def member(self, at: Home, network: str, *arguments: str, entry: str = "", **options) -> "Member":
        return Member(at, network, entry or self.swarm.entry, *arguments, **options)


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with Lab("mainline", v6=True) as lab, Swarm(lab, 30) as swarm:
        yield World(lab, swarm, tmp_path_factory)


def sha1(topic: str) -> bytes:
    return hashlib.sha1(topic.encode()).digest()


class Commands(Process):
    """A client that answers each line with a line."""

    def ask(self, command: str) -> str:
        answered = len(self.out.all())
        self.process.stdin.write(f"{command}\n".encode())
        answer = self.out.wait(lambda _: True, 60, answered)
        assert answer, f"no answer to '{command}'; {self.said()}"
        return answer[1]

    def finds(self, topic: str, peer: str) -> None:
        """Waits until the peer of a topic is found."""
        until = time.monotonic() + 40
        while peer not in (found := self.ask(f"peers {topic}")):
            assert time.monotonic() < until, f"{peer} is not among the peers of {topic}: {found}"
            time.sleep(1)

    def put(self, salt: str, value: str) -> str:
        """Stores an item, and returns its public key."""
        key = re.search("[0-9a-f]{64}", answer := self.ask(f"put {salt} {value}"))
        assert key, answer
        return key[0]


def example(at: Home, entry: str) -> Commands:
    return Commands(at.client.namespace, program("mainline"), entry)


class Member(Process):
    """A command of kad-node that knows only the name of its network and one node of the Mainline DHT."""

    def __init__(self, at: Home, network: str, entry: str, *arguments: str, **options) -> None:
        finds = [] if "--bootstrap" in arguments else ["--mainline"]
        finds += ["--mainline-entry", entry, "--network", network, "--no-mdns"]
        super().__init__(at.client.namespace, program("kad-node"), *arguments, *finds, **({"log": LOG} | options))

    def logs(self, text: str, seconds: float = 40) -> float:
        """The time of the first line of the log with this text."""
        line = self.errors.wait(lambda line: text in line, seconds)
        assert line, f"'{text}' is not in the log after {seconds} s; {self.said()}"
        return line[0]

    def count(self, text: str) -> int:
        return sum(text in line for _, line in self.errors.all())


def test_the_example_and_libtorrent_read_each_other_in_both_families(world: World) -> None:
    swarm = world.swarm
    at = world.home(v6="open")
    for family, entry, own in ((4, swarm.entry, at.client.address), (6, swarm.entry_v6, at.client.v6)):
        with example(at, entry) as ours:
            ours.ask(f"announce ours{family} 7000")
            assert f"{own}:7000" in (peers := swarm.peers(sha1(f"ours{family}"))), f"libtorrent finds {peers}"
            theirs = swarm.announce(sha1(f"theirs{family}"), 7001)
            ours.finds(f"theirs{family}", theirs if family == 4 else f"[{swarm.addresses_v6[1]}]:7001")
            assert "by-us" in (item := swarm.get(ours.put("salt", "by-us"), b"salt")), f"libtorrent reads {item}"
            key = swarm.put(f"salt{family}".encode(), b"by-libtorrent")
            assert "by-libtorrent" in (item := ours.ask(f"get {key} salt{family}")), item


@pytest.mark.long
def test_two_nodes_that_know_only_the_name_of_their_network_join(world: World, request: pytest.FixtureRequest) -> None:
    world.swarm.limit_rate(USUAL_RATE)
    request.addfinalizer(lambda: world.swarm.limit_rate(ANY_RATE))

    def join(network: str, one: Home, other: Home, waits: bool) -> float:
        entry = world.swarm.entry_v6 if one.v6 else ""
        with world.member(one, network, "run", entry=entry) as first:
            if waits:
                first.logs(ANNOUNCED)
            with world.member(other, network, "run", entry=entry) as second:
                joined = min(filter(None, wait_for_any([first, second], JOINED))) - second.began
                assert not waits or not second.count(ALONE), f"the second node missed the first: {second.said()}"
                return joined

    pairs = [(world.home(delay=DELAY), world.home(delay=DELAY), waits) for waits in (True, False) * 3]
    pairs.append((world.home("none", v6="open"), world.home("none", v6="open"), True))
    with ThreadPoolExecutor(len(pairs)) as pool:
        seconds = list(pool.map(lambda number: join(f"pair{number}", *pairs[number]), range(len(pairs))))
    figures = f"after {median(seconds):.1f} s at the median and {max(seconds):.1f} s at most, in {len(pairs)} networks"
    print(figures)
    assert median(seconds) <= 10, figures


def wait_for_any(members: list[Member], text: str, seconds: float = 40) -> list[float | None]:
    """The times of the lines with this text, once one of the members has logged it."""
    until = time.monotonic() + seconds
    while not any(lines := [member.errors.wait(lambda line: text in line, 0.05) for member in members]):
        assert time.monotonic() < until, f"'{text}' is in no log; " + "\n".join(member.said() for member in members)
    return [line and line[0] for line in lines]


@pytest.mark.long
def test_two_nodes_behind_port_restricted_nats_connect_without_a_server(world: World) -> None:
    def connect(network: str, one: Home, other: Home, waits: float) -> float:
        with world.member(
            one, network, "service", "listen", "--mainline-entry", world.swarm.entry_v6, log=""
        ) as listener:
            invited = listener.errors.wait(lambda line: "kad-node service connect" in line, 30)
            assert invited, f"there is no invitation; {listener.said()}"
            time.sleep(waits)
            with world.member(other, network, "service", "connect", invited[1].split()[-1], log="") as connector:
                for end, text in ((listener, b"there\n"), (connector, b"here\n")):
                    end.process.stdin.write(text)
                    end.process.stdin.close()
                arrived = connector.out.wait("there".__eq__, 40)
                assert arrived and listener.out.wait("here".__eq__, 5), f"{connector.said()}\n{listener.said()}"
                assert (connector.wait(15), listener.wait(15)) == (0, 0), f"{connector.said()}\n{listener.said()}"
                return arrived[0] - connector.began

    # Each listener also has IPv6, and must remain reachable over IPv4.
    pairs = [(world.home("cone", DELAY, v6="firewall"), world.home("cone", DELAY), waits) for waits in (0, 7, 14, 40)]
    with ThreadPoolExecutor(len(pairs)) as pool:
        seconds = list(pool.map(lambda number: connect(f"nat{number}", *pairs[number]), range(len(pairs))))
    figures = f"the first byte came after {min(seconds):.1f} to {max(seconds):.1f} s"
    print(figures)
    assert max(seconds) <= 30, figures


@pytest.mark.long
def test_partitions_that_started_separately_merge(world: World) -> None:
    lab = world.lab
    homes = [world.home() for _ in range(4)]
    left, right = (", ".join(one.client.address for one in half) for half in (homes[:2], homes[2:]))
    rules = f"ip saddr {{ {left} }} ip daddr {{ {right} }} drop; ip saddr {{ {right} }} ip daddr {{ {left} }} drop"
    lab.internet.nft(f"table ip apart {{ chain forward {{ type filter hook forward priority 0; {rules}; }}; }}")
    with contextlib.ExitStack() as stack:
        data = [world.directory() for _ in homes]

        def start(index: int, mode: str) -> Member:
            return stack.enter_context(
                world.member(homes[index], "halves", "run", "--mode", mode, "--data", data[index])
            )

        # A node in mode auto that finds a server stays a client, and leaves that server without a contact.
        members = [start(0, "auto"), start(2, "auto")]
        for member in members:
            member.logs(ANNOUNCED)
        members += [start(1, "server"), start(3, "server")]
        for member in members:
            member.logs(JOINED)
        wait_for_any(members, "no member is at")
        # Dials that are in flight would succeed.
        time.sleep(10)

        def peers() -> list[str]:
            command = [program("kad-node"), "peers", "--json", "--data"]
            return [at.client.namespace.output(*command, path) for at, path in zip(homes, data)]

        def counts() -> list[int]:
            return [listed.count('"id"') for listed in peers()]

        assert max(counts()) == 1, f"the halves are not partitioned: {peers()}"
        lab.internet.nft("delete table ip apart")
        began = time.monotonic()
        while min(counts()) < 2:
            assert time.monotonic() - began < 150, f"the halves have not merged: {counts()}"
            time.sleep(1)
        print(f"after {time.monotonic() - began:.0f} s")


@pytest.mark.long
def test_a_signed_record_leads_to_a_server_that_has_moved_and_lost_its_entry_point(world: World) -> None:
    data, client = world.directory(), world.home("cone")
    for entry, mode in (("", "auto"), ("11.99.0.1:6881", "server")):
        with world.member(
            world.home(), "signed", "run", "--mode", mode, "--data", data, "--json", entry=entry
        ) as server:
            bootstrap = server.first_line()["bootstrap"]
            server.logs("stored the peer record")
            with world.member(client, "signed", "file", "put", "-", "--bootstrap", bootstrap) as put:
                put.process.stdin.write(b"value")
                put.process.stdin.close()
                assert put.wait(40) == 0, put.said()
                assert not put.count(LOOKED_UP), f"it used the info hash: {put.said()}"
            assert os.path.exists(f"{data}/mainline.json"), "no nodes were saved"
            server.kill()


@pytest.mark.long
def test_a_member_is_found_among_600_false_entries_of_one_host(world: World) -> None:
    lab, swarm = world.lab, world.swarm
    with world.member(world.home(), "flooded", "run") as first:
        line = first.errors.wait(lambda line: ANNOUNCED in line, 40)
        assert line, first.said()
        info_hash = bytes.fromhex(re.search("[0-9a-f]{40}", line[1])[0])
        listed = flood(world.home("fw").client.namespace, holders_of(lab, swarm.addresses, info_hash), info_hash, 600)
        assert listed >= 50, f"the flood has left only {listed} peers in an answer"
        with world.member(world.home(), "flooded", "run") as second:
            # A response has 100 of 500 entries, so one lookup in six misses the member. The next follows a minute
            # later.
            joined = min(filter(None, wait_for_any([first, second], JOINED, 200))) - second.began
            print(f"after {joined:.1f} s")


@pytest.mark.long
def test_a_member_is_found_among_50_hosts_that_claim_every_hash(world: World) -> None:
    lab, swarm = world.lab, world.swarm
    homes = [world.home("open"), world.home("cone"), world.home("cone")]
    private = "ip daddr { 10.0.0.0/8, 172.16.0.0/12, 169.254.0.0/16 } counter drop"
    lab.internet.nft(f"table ip private {{ chain arriving {{ type filter hook prerouting priority 0; {private}; }}; }}")
    with Liars(lab, 50, swarm.addresses) as liars:
        with (
            world.member(homes[0], "lied-to", "run", entry=liars.entry) as first,
            world.member(homes[1], "empty", "file", "get", "00" * 32, entry=liars.entry) as lonely,
        ):
            first.logs(SERVER_MODE_LOG, 60)
            with world.member(homes[2], "lied-to", "run", entry=liars.entry) as second:
                # With a probability of 2 %, all eight holders are liars; the log must then give a remedy.
                found = second.errors.wait(lambda line: JOINED in line or "no other member" in line, 40)
                assert found, second.said()
            assert lonely.wait(40) == 2 and lonely.count("give one with --bootstrap"), lonely.said()
            lookups = first.count(LOOKED_UP)
        dials = sum(source[0] == homes[0].client.address for source, _ in liars.dialled)
    assert 0 < dials <= 16 * lookups, f"{dials} victims were dialled in {lookups} lookups"
    counted = lab.internet.output("nft", "list", "table", "ip", "private")
    assert "packets 0 " in counted, f"packets went to private addresses: {counted}"
    outcome = "joined" if JOINED in found[1] else "reported that it found no member"
    print(f"the second node {outcome} after {found[0] - second.began:.1f} s; {dials} dials in {lookups} lookups")


@pytest.mark.long
def test_the_public_entry_points_are_used_and_false_addresses_for_them_are_explained(world: World) -> None:
    swarm = world.swarm

    def run(address: str, *arguments: str) -> Process:
        hosts = Path(world.directory(), "hosts")
        hosts.write_text(f"{address} dht.libtorrent.org router.bittorrent.com\n")
        # Each `ip netns exec` has mounts of its own.
        script = f'mount --bind {hosts} /etc/hosts && exec "$@" --mainline --no-mdns --network dns'
        return Process(
            world.home("cone").client.namespace, "sh", "-c", script, "sh", program("kad-node"), *arguments, log=LOG
        )

    with run(swarm.addresses[0], "run") as honest, run("10.9.9.9", "file", "get", "00" * 32) as private:
        with run("11.99.0.1", "file", "get", "00" * 32) as silent:
            assert honest.errors.wait(lambda line: ANNOUNCED in line, 40), honest.said()
            for poisoned in (private, silent):
                assert poisoned.wait(40) == 2 and "--mainline-entry IP:PORT" in poisoned.said(), poisoned.said()


@pytest.mark.long
def test_lookups_do_not_wait_for_nodes_that_were_just_killed(world: World) -> None:
    swarm = world.swarm

    def look_up(client: Commands, topics: range) -> list[float]:
        times = []
        for topic in topics:
            assert "answered" in (answer := client.ask(f"peers {topic}")) and "failed" not in answer, answer
            times.append(float(answer.split()[0]))
            # The client sends 50 queries a second at most.
            time.sleep(0.3)
        return times

    with example(world.home(), swarm.entry) as ours:
        look_up(ours, range(5))
        dead = f"ip daddr {{ {', '.join(swarm.addresses[-6:])} }} drop"
        swarm.namespace.nft(f"table ip dead {{ chain input {{ type filter hook input priority 0; {dead}; }}; }}")
        meeting, later = look_up(ours, range(10, 25)), look_up(ours, range(100, 200))
        swarm.namespace.nft("delete table ip dead")
    figures = (
        f"up to {max(meeting):.0f} ms on first contact with dead nodes, then {median(later):.1f} ms at the median and "
    )
    figures += f"{percentile(later, 99):.1f} ms at p99"
    # The p99 depends on the machine's load. A client that waits for dead nodes takes 0.5 s per lookup.
    print(figures)
    assert median(later) <= 100, figures


# These tests come last: they leave dead nodes in the routing tables, and libtorrent waits 15 s for each.
@pytest.mark.long
def test_the_example_and_bittorrent_dht_read_each_other(world: World) -> None:
    swarm = world.swarm
    assert NODE_MODULES.is_dir(), "bittorrent-dht is not installed; run `.ci/setup long`"
    # Node.js looks for packages beside the script.
    script = shutil.copy(Path(__file__).parent / "mainline/node.mjs", world.directory())
    Path(script).with_name("node_modules").symlink_to(NODE_MODULES)
    here, there = world.home(), world.home()
    # First as the only holder, then as a client of the libtorrent nodes.
    for known in ([], [swarm.entry]):
        with Commands(there.client.namespace, program("node"), script, *known) as theirs:
            assert theirs.out.wait("ready".__eq__, 30), theirs.said()
            with example(here, [*known, f"{there.client.address}:{PORT}"][0]) as ours:
                ours.ask("announce npm 7000")
                theirs.finds("npm", f"{here.client.address}:7000")
                key = ours.put("salt", "by-us")
                for reader in (theirs, ours):
                    assert "by-us" in (item := reader.ask(f"get {key} salt")), item
                if known:
                    theirs.ask("announce npm 7001")
                    ours.finds("npm", f"{there.client.address}:7001")
                    assert "by-npm" in (item := ours.ask(f"get {theirs.put('salt', 'by-npm')} salt")), item
    there.cut()


@pytest.mark.long
def test_the_example_and_aria2_find_each_other(world: World) -> None:
    swarm = world.swarm
    here, there = world.home(), world.home()
    listeners = []
    here.client.namespace.within(lambda: listeners.append(socket.create_server(("0.0.0.0", 7000))))
    options = (
        f"--no-conf --dir={world.directory()} --dht-file-path={world.directory()}/dht --dht-entry-point={swarm.entry} "
    )
    options += f"--dht-listen-port={PORT} --listen-port=7001 magnet:?xt=urn:btih:{sha1('aria2').hex()}"
    with listeners[0] as listener, example(here, swarm.entry) as ours:
        ours.ask("announce aria2 7000")
        with Process(there.client.namespace, program("aria2c"), *options.split()) as aria2:
            listener.settimeout(60)
            listener.accept()[0].close()
            ours.finds("aria2", f"{there.client.address}:7001")
            with example(here, f"{there.client.address}:{PORT}") as through_aria2:
                through_aria2.finds("aria2", f"{here.client.address}:7000")
            aria2.kill()
    there.cut()
