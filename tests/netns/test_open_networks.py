"""Stored data in an open network of real daemons, while one subnet runs many ids or many subnets flood a store.

The simulator runs more variants of the first attack (tests/sim/tests/open_networks.rs). Each test prints one line with
its measurements.
"""

import asyncio
import contextlib
import json
import os
import re
import time

import pytest

from attackers.internet import SERVER, Internet, scenario
from attackers.peers import Node, Peer, node
from attackers.stores import held
from attackers.swarm import Swarm, ids_next_to
from lab.nodes import NETWORK as NAME
from lab.pairs import GENEROUS_SECONDS
from lab.requirements import program
from lab.topology import Home
from nkad import wire
from nkad.files import MAX_CHUNK
from nkad.records import Content, Identity, Immutable, Network, distance
from nkad.transport import Busy, NoAnswer
from nkad.wire import Entry, Verdict

HOSTILE_IDS = 300
FILES = 3

# Data chunks of a stripe, and the number that an attacker must hide.
STRIPE = 20
ATTACKED = 6

ONE_ADDRESS = ["66.1.0.1"]
ONE_SUBNET = [f"66.1.0.{host}" for host in range(1, 251)]
ONE_V6_SUBNET = [f"2a06:0:1:{network:x}::1" for network in range(HOSTILE_IDS)]

# The address from which the tests count the replicas at each daemon.
AUDITOR = "66.250.0.1"


def chunk_keys(content: bytes) -> list[bytes]:
    return [Immutable(content[at : at + MAX_CHUNK], Content.CHUNK).key for at in range(0, len(content), MAX_CHUNK)]


async def put(internet: Internet, home: Home, content: bytes, *options: str, **more) -> dict:
    return await internet.command(
        home, "file", "put", internet.file("put", content), *options, seconds=GENEROUS_SECONDS, **more
    )


async def is_readable(internet: Internet, home: Home, stored: dict, content: bytes) -> bool:
    path = internet.directory / f"got-{time.monotonic_ns()}"
    got = await internet.command(home, "file", "get", stored["key"], "-o", str(path), seconds=GENEROUS_SECONDS)
    return got["status"] == 0 and path.read_bytes() == content


async def files_survive(honest: int, hosts: list[str], verdict: Verdict, is_aimed: bool = False) -> None:
    """Puts and gets files while a swarm at these hosts answers every record with `verdict`. Its ids are random, or lie
    next to six chunks of each file."""
    contents = [os.urandom(STRIPE * MAX_CHUNK) for _ in range(FILES)]
    with Internet(honest) as internet, contextlib.closing(Swarm(verdict)) as swarm:
        home = internet.home("home", "cone", v6="firewall")
        ids = [bytes.fromhex(daemon.id) for daemon in internet.daemons]
        identities = [] if is_aimed else [Identity() for _ in range(HOSTILE_IDS)]
        for content in contents if is_aimed else []:
            # These chunks are farthest from the honest nodes, and need the fewest key generations.
            keys = sorted(chunk_keys(content), key=lambda key: min(distance(each, key) for each in ids))
            for key in keys[-ATTACKED:]:
                identities += ids_next_to(key, ids, HOSTILE_IDS // (FILES * ATTACKED))
        await swarm.start(identities, hosts)
        for each, daemon in zip(ids, internet.daemons):
            await swarm.introduce(each, daemon.v6 if ":" in hosts[0] else daemon.v4)

        began = time.monotonic()
        stored = [await put(internet, home, content) for content in contents]
        took = (time.monotonic() - began) / FILES
        assert [file["status"] for file in stored] == [0] * FILES, stored
        readable = [await is_readable(internet, home, *file) for file in zip(stored, contents)]
        keys = [key for content in contents for key in chunk_keys(content)]
        auditors = [await Peer.dial(daemon.v4, AUDITOR) for daemon in internet.daemons]
        replicas = [sum([await held(auditor, [key]) for auditor in auditors]) for key in keys]
        attacked = len(swarm.received.intersection(keys))
    figures = (
        f"{sum(readable)} of {FILES} files readable; a put took {took:.1f} s; {len(identities)} ids were asked to "
    )
    figures += f"store {attacked} of {len(keys)} chunks; each chunk has at least {min(replicas)} honest replicas"
    print(figures)
    assert attacked >= FILES * ATTACKED, f"the attack has missed: {figures}"
    assert all(readable) and min(replicas) >= (4 if verdict == Verdict.STORED else 5), figures


@pytest.mark.long
@pytest.mark.parametrize("verdict", [Verdict.STORED, Verdict.FULL], ids=["acknowledging", "refusing"])
@pytest.mark.parametrize("hosts", [ONE_ADDRESS, ONE_SUBNET, ONE_V6_SUBNET], ids=["address", "ipv4", "ipv6"])
@scenario
async def test_300_ids_in_one_subnet_hide_no_file(hosts: list[str], verdict: Verdict) -> None:
    await files_survive(5, hosts, verdict)


@pytest.mark.long
@scenario
async def test_300_ids_at_one_address_hide_no_file_among_30_nodes() -> None:
    await files_survive(30, ONE_ADDRESS, Verdict.STORED)


@pytest.mark.long
@pytest.mark.parametrize("honest", [5, 30])
@scenario
async def test_ids_next_to_the_chunks_of_a_file_do_not_hide_it(honest: int) -> None:
    await files_survive(honest, ONE_ADDRESS, Verdict.STORED, is_aimed=True)


class Sender:
    """A subnet that stores values with the maximum TTL, and remembers which were acknowledged."""

    def __init__(self, peer: Peer, ttl: int) -> None:
        self.peer, self.ttl = peer, ttl
        self.expiries: dict[Immutable, float] = {}
        self.refused = 0

    async def store(self, values: list[Immutable]) -> None:
        expiry = time.monotonic() + self.ttl
        with contextlib.suppress(Busy, NoAnswer):
            answer = await self.peer.request(wire.Store([Entry(value.on_wire(self.ttl)) for value in values]))
            for value, (verdict, _) in zip(values, answer.verdicts if isinstance(answer, wire.Stored) else []):
                if verdict in (Verdict.STORED, Verdict.UNCHANGED):
                    self.expiries[value] = expiry
                self.refused += verdict == Verdict.FULL

    def unexpired(self, margin: float = 0) -> list[Immutable]:
        return [value for value, expiry in self.expiries.items() if expiry > time.monotonic() + margin]

    async def flood(self) -> None:
        """Takes all space that the node grants, and republishes it."""
        while True:
            await self.store([Immutable(os.urandom(30)) for _ in range(wire.MAX_RECORDS)])
            values = self.unexpired()
            for at in range(0, len(values), wire.MAX_RECORDS):
                await self.store(values[at : at + wire.MAX_RECORDS])
            await asyncio.sleep(self.ttl / 8)


@pytest.mark.long
@scenario
async def test_a_flood_from_60_subnets_removes_nothing_and_locks_no_sender_out() -> None:
    ttl, subnets = 60, 60
    ttl_flag = ("--ttl", f"{ttl}s")
    network = Network(NAME, max_ttl=ttl)
    with Internet(0, f'[parameters]\nmax_ttl = "{ttl}s"\n', later=4) as internet:
        home, data = internet.home("home", "cone"), ("--data", str(internet.directory / "data"))
        victim = await asyncio.to_thread(internet.start, *SERVER, "--max-storage", "8MB")
        publisher = await asyncio.to_thread(internet.start, *SERVER, "--no-store", *data)

        async def sender(source: str) -> Sender:
            return Sender(await Peer.dial(victim.v4, source, network=network), ttl)

        async def add_node() -> None:
            spare = await asyncio.to_thread(internet.start)
            assert await asyncio.to_thread(spare.errors.wait, lambda line: "joined" in line, GENEROUS_SECONDS)

        hostile = [await sender(f"66.{100 + subnet}.0.1") for subnet in range(subnets)]
        # A hostile subnet sends the pinned value first, so that it counts for that subnet until it is republished.
        content = os.urandom(20_000)
        await hostile[0].store([Immutable(content)])
        hostile[0].expiries.clear()
        pinned, pinned_at = await put(internet, home, content, *ttl_flag), time.monotonic()
        assert pinned["status"] == 0, pinned
        await asyncio.to_thread(
            home.client.namespace.output, program("kad-node"), "file", "pin", "add", pinned["key"], *data
        )
        early = await sender("66.1.0.1")
        await early.store([Immutable(os.urandom(30)) for _ in range(20)])
        assert len(early.unexpired()) == 20

        floods = [asyncio.ensure_future(subnet.flood()) for subnet in hostile]
        try:
            while not all(subnet.refused for subnet in hostile):
                await asyncio.sleep(0.5)
            full_at = time.monotonic()
            lost = 0
            for subnet in (early, *hostile):
                keys = [value.key for value in subnet.unexpired(margin=10)]
                lost += len(keys) - await held(early.peer, keys)
            assert early.unexpired(margin=10), "the flood began too slowly to test the first values"

            large = os.urandom(2 * STRIPE * MAX_CHUNK)
            refused = await put(internet, home, large, *ttl_flag)
            while (small := await put(internet, home, b"of a new sender", *ttl_flag))["status"] != 0:
                assert time.monotonic() - full_at < ttl, small
            waited = time.monotonic() - full_at

            # The pinned value outlives its first TTL at the victim only if the victim accepts its republications.
            await asyncio.sleep(pinned_at + 1.5 * ttl - time.monotonic())
            auditor = await Peer.dial(victim.v4, AUDITOR, network=network)
            is_republished = await held(auditor, [bytes.fromhex(pinned["key"])]) == 1
            late = await sender("66.2.0.1")
            await late.store([Immutable(os.urandom(MAX_CHUNK))])

            # The full node still counts, so a majority takes two nodes with space.
            await add_node()
            without_quorum = await put(internet, home, large, *ttl_flag)
            assert without_quorum.get("code") == "no_space", without_quorum

            await add_node()
            elsewhere = await put(internet, home, large, *ttl_flag)
            assert elsewhere["status"] == 0 and await is_readable(internet, home, elsewhere, large), elsewhere
            assert not any(flood.done() for flood in floods) and publisher.process.poll() is None
        finally:
            for flood in floods:
                flood.cancel()
    figures = f"{subnets} subnets hold {sum(len(subnet.unexpired()) for subnet in hostile)} records and were refused "
    figures += f"{sum(subnet.refused for subnet in hostile)}; {lost} acknowledged records were lost; the pin was "
    figures += f"{'' if is_republished else 'not '}republished; a new sender stored after {waited:.0f} s, "
    figures += f"and a large file failed with: {refused.get('detail')}"
    print(figures)
    assert lost == 0 and is_republished and late.unexpired(), figures
    assert refused["status"] != 0 and re.search("full|space", str(refused.get("detail"))), figures


def wanting(request: wire.Request, peer: Peer) -> wire.Answer:
    """The answers of a node that asks for the bytes of each offered value."""
    match request:
        case wire.Offer(values=values):
            return wire.Stored([(Verdict.WANTED, 0)] * len(values))
        case wire.Space():
            return wire.FreeSpace(1 << 40, 1)
    return node()(request, peer)


async def at_daemon(internet: Internet, *arguments: str) -> str:
    """Runs a command of the daemon whose data directory is `data`, and returns its output."""
    data = ("--data", str(internet.directory / "data"))
    process = await asyncio.create_subprocess_exec(
        program("kad-node"), *arguments, *data, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0 or arguments[0] == "status", arguments
    return output.decode()


async def upload_seconds(is_distant: bool) -> float:
    """The time of three uploads beside a recipient that is 150 ms late. A distant recipient is late in its handshake
    too. Otherwise its delay looks like a queue of the uplink."""
    with Internet(2, later=1) as internet:
        writer = internet.start(*SERVER, "--data", str(internet.directory / "data"))
        recipient = await Node(wanting).listen(ONE_ADDRESS[0])
        recipient.delay_packets(0.15 if is_distant else 0)
        await recipient.introduce(writer.v4)
        await asyncio.sleep(2)
        recipient.delay_packets(0 if is_distant else 0.15)

        began = time.monotonic()
        for _ in range(3):
            await at_daemon(internet, "file", "put", internet.file("put", os.urandom(2_000_000)), "--ttl", "1h")
        seconds = time.monotonic() - began
        assert "slowest answers: 66.1.0.0/24" in await at_daemon(internet, "status")
        return seconds


@pytest.mark.long
@scenario
async def test_a_recipient_with_late_acknowledgements_does_not_stall_uploads() -> None:
    control = await upload_seconds(is_distant=True)
    attacked = await upload_seconds(is_distant=False)
    print(f"6 MB took {control:.1f} s beside a distant peer, and {attacked:.1f} s beside late acknowledgements")
    assert attacked < 2 * control


@scenario
async def test_a_daemon_warns_of_strangers_and_names_the_subnet_that_stores_most() -> None:
    with Internet(0, later=1) as internet:
        daemon = internet.start(*SERVER, "--data", str(internet.directory / "data"), "--metrics", "127.0.0.1:0")
        assert daemon.errors.wait(lambda line: "any stranger may overwrite" in line, GENEROUS_SECONDS)

        sender = Sender(await Peer.dial(daemon.v4, ONE_ADDRESS[0]), ttl=3600)
        await sender.store([Immutable(os.urandom(30)) for _ in range(10)])

        status = json.loads(await at_daemon(internet, "status", "--json"))
        assert status["top_subnets"]["stored_bytes"] == [{"subnet": "66.1.0.0/24", "value": 10 * 2048}]
        assert "most stored: 66.1.0.0/24 (20.48 kB)" in await at_daemon(internet, "status")
        assert daemon.metric('kad_subnet_stored_bytes{subnet="66.1.0.0/24"}') == 10 * 2048
