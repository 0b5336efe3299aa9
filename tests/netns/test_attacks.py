"""Attacks on real daemons: measures the cost of each attack, and checks that honest nodes are unaffected.

The tests run in isolated network namespaces, at public addresses: per-address limits are off on loopback, and private
addresses have no subnets. Each test prints one line with its measurements.
"""

import asyncio
import contextlib
import os
import random
import re
import time
import zipfile

import pytest
from aioquic.quic.events import ProtocolNegotiated, QuicEvent

from attackers.floods import Flood, forge, hold, repeat, send_from
from attackers.internet import COMMAND_SECONDS, JOINED, Internet, memory, scenario
from attackers.peers import Answer, Late, Node, Peer, from_each, node
from attackers.stores import endless_file, held, junk, provider, store, store_large, store_values
from lab.files import random_file
from lab.nodes import NETWORK as NAME
from lab.nodes import SERVER_MODE_LOG, Daemon
from lab.pairs import GENEROUS_SECONDS, LOG, PEER_RECORD
from lab.requirements import program
from lab.topology import Home
from nkad import wire
from nkad.records import Identity, Network
from nkad.wire import Contact, Entry, RecordKind
from processes import Process

# Time limit for an honest node to join during any attack.
JOIN_SECONDS = 5

# How long a new node behind a NAT waits for its reachability check (CHECK_TIMEOUT), with or without attackers. It does
# not wait if its mode is fixed or it finds fewer than five servers.
PROOF_SECONDS = 5

# Time limit for a node at a public address to detect that it is reachable.
SERVE_SECONDS = 90

EIGHT_HOSTS = [f"66.{number}.0.1" for number in range(1, 9)]
# Addresses in one /48, which an ISP assigns to a single customer.
ONE_V6_NETWORK = [f"2a06:0:1:{number}::1" for number in range(1, 9)]

# The command that `kad-node service listen` prints for the other user.
INVITATION = re.compile(r"kad-node service connect ([0-9a-f]{64}\S*)")

# Connections that a node accepts from one address.
PER_ADDRESS = 16


async def seconds_to_join(home: Home, known: list[str], within: float = 3 * JOIN_SECONDS, mode: str = "auto") -> float:
    def join() -> float:
        with Daemon(home.client.namespace, known, "--no-mdns", "--no-port-mapping", "--mode", mode) as daemon:
            found = daemon.errors.wait(lambda line: JOINED in line, within)
            return found[0] - daemon.began if found else float("inf")

    return await asyncio.to_thread(join)


async def seconds_to_put_and_get(internet: Internet, home: Home, within: float = 60) -> float:
    """Stores and fetches a new file of 1 MB, and fails unless that works."""
    with random_file(1_000_000) as files:
        began = time.monotonic()
        put = await internet.command(home, "file", "put", "--quorum=1", str(files.sent), seconds=within)
        assert put["status"] == 0, put
        got = await internet.command(home, "file", "get", put["key"], "-o", str(files.received), seconds=within)
        assert got["status"] == 0 and files.are_alike(), got
        return time.monotonic() - began


async def held_connections(sources: list[str], family: str, nodes: int, deadline: float) -> float:
    """Holds as many connections as possible from `sources` to each node, while honest nodes join, put and get, each
    within `deadline` seconds. Returns the seconds of the slowest join."""
    with Internet(nodes) as internet:
        homes = [internet.home(f"h{number}", "cone") for number in range(4)]
        targets = [getattr(daemon, family) for daemon in internet.daemons]
        attacks = [hold(target, source) for target in targets for source in sources for _ in range(PER_ADDRESS)]
        async with Flood(attacks) as flood:
            await flood.settle(len(attacks), deadline)
            assert flood.held, "the attackers hold no connection"
            joining = [asyncio.ensure_future(seconds_to_join(home, internet.bootstrap, deadline)) for home in homes[1:]]
            done = []
            for number in range(2):
                put = await internet.command(homes[0], "file", "put", "-", stdin=b"%d" % number, seconds=deadline)
                got = await internet.command(
                    homes[0], "file", "get", put.get("key", "0" * 64), "-o", "/dev/null", seconds=deadline
                )
                done += [put["status"], got["status"]]
            joined = await asyncio.gather(*joining)
            await seconds_to_put_and_get(internet, homes[0])
            figures = f"{flood.held} connections held with {flood.rate()}; newcomers joined after "
            figures += f"{', '.join(f'{took:.1f}' for took in joined)} s; {done.count(0)} of {len(done)} puts and gets"
    print(figures)
    assert max(joined) <= deadline and done.count(0) == len(done), figures
    return max(joined)


@scenario
async def test_eight_hosts_that_hold_connections_lock_no_node_out() -> None:
    await held_connections(EIGHT_HOSTS, "v4", 1, GENEROUS_SECONDS)


@pytest.mark.long
@pytest.mark.parametrize(("sources", "family"), [(EIGHT_HOSTS, "v4"), (ONE_V6_NETWORK, "v6")], ids=["ipv4", "ipv6"])
@scenario
async def test_held_connections_do_not_delay_a_join(sources: list[str], family: str) -> None:
    assert await held_connections(sources, family, 4, COMMAND_SECONDS) <= JOIN_SECONDS


@scenario
async def test_an_id_alone_admits_no_peer_to_a_listener() -> None:
    secret = "for the friend alone"
    with Internet(4) as internet:
        owner, stranger, friend = (internet.home(name, "cone") for name in ("owner", "stranger", "friend"))
        known = [word for peer in internet.bootstrap for word in ("--bootstrap", peer)]
        with Process(
            owner.client.namespace, program("kad-node"), "service", "listen", "--network", NAME, *known, log=LOG
        ) as listener:
            listener.process.stdin.write(secret.encode())
            listener.process.stdin.close()
            printed = listener.errors.wait(INVITATION.search, GENEROUS_SECONDS)
            assert printed and listener.errors.wait(PEER_RECORD.search, GENEROUS_SECONDS), (
                f"the listener is not ready: {listener.said()}"
            )
            invitation = INVITATION.search(printed[1])[1]
            # Any node of the network can list the ids of all others.
            shown = [
                await internet.shown(home, "service", "connect", destination, *known)
                for home, destination in ((stranger, invitation.partition("#")[0]), (friend, invitation))
            ]
        got = [secret in text for text in shown]
        figures = f"a peer with only the id {'got' if got[0] else 'did not get'} the data; the invited peer "
        figures += "got it" if got[1] else f"did not: {shown[1].splitlines()[-1]}"
    print(figures)
    assert got == [False, True], figures


@pytest.mark.long
@scenario
async def test_all_daemons_behind_one_address_join() -> None:
    count = 22
    with Internet(1) as internet:
        office = internet.home("office", "cone")
        began = time.monotonic()
        daemons = [Daemon(office.client.namespace, internet.bootstrap, "--no-mdns") for _ in range(count)]
        joined = [daemon.errors.wait(lambda line: JOINED in line, began + 30 - time.monotonic()) for daemon in daemons]
        # The daemons keep their connections open, and a command from the same address needs one more.
        ping = await internet.command(office, "ping", internet.bootstrap[0], known=[])
        put = await internet.command(office, "file", "put", "-", stdin=b"from the office")
        times = [found[0] - began for found in joined if found]
        figures = f"{len(times)} of {count} daemons joined, the last after {max(times, default=0):.1f} s; "
        figures += f"ping and put from that address exit with {ping['status']} and {put['status']}"
    print(figures)
    assert len(times) == count and ping["status"] == put["status"] == 0, figures


@pytest.mark.long
@scenario
async def test_forged_initial_packets_do_not_lock_an_address_out() -> None:
    with Internet(1) as internet:
        home, pings = internet.home("home", "cone"), 10
        async with Flood([forge(home.public, internet.daemons[0].v4, at_once=20, a_second=20)]) as flood:
            await asyncio.sleep(1)
            done = [await internet.command(home, "ping", internet.bootstrap[0], known=[]) for _ in range(pings)]
            answered = [ping["status"] for ping in done].count(0)
            figures = (
                f"{answered} of {pings} pings answered during a flood of {flood.rate()} with the same source address"
            )
    print(figures)
    assert answered == pings, figures


async def junk_in_a_store(sources: list[str], family: str, repair: int = 0) -> None:
    """Fills a store for 2,000 records: 30 honest subnets store 20 records each, and `sources` store junk closer
    to the node's id. Each honest subnet must keep all its records, and a new subnet must still be able to store. If
    `repair` is set, the node also fetches junk from a second node after that number of seconds."""
    networks, values = 30, 20
    config = 'max_storage = "4100KB"\n'
    if repair:
        # The first repair comes after a twelfth of the interval.
        config += f'[intervals]\nrepair = "{12 * repair}s"\n'
    with Internet(2 if repair else 1, config) as internet:
        began, first = time.monotonic(), internet.daemons[0]
        honest, near = [f"66.{number + 1}.0.1" for number in range(networks)], bytes.fromhex(first.id)
        keys = await from_each(honest, first.v4, lambda peer: store_values(peer, values))
        for daemon in reversed(internet.daemons):
            await from_each(sources, getattr(daemon, family), lambda peer: store(peer, junk(near, 64)))
        took, left = time.monotonic() - began, []
        for seconds in (0, repair + 5) if repair else (0,):
            await asyncio.sleep(seconds)
            peer = await Peer.dial(first.v4, "66.250.0.1")
            left.append([await held(peer, some) for some in keys])
        newcomer = await store_values(peer, 1)
    figures = f"{len(sources) * 64} junk records in {took:.0f} s; honest records left of {networks * values}: "
    figures += " and after repair ".join(str(sum(some)) for some in left)
    figures += f"; the minimum per subnet is {min(map(min, left))}, and must be {values}"
    print(figures)
    assert min(map(min, left)) == values, figures
    assert newcomer, "a new subnet could not store"


@pytest.mark.long
@scenario
async def test_forged_packets_from_40000_addresses_do_not_prevent_server_mode() -> None:
    # A long header with an unsupported version, which triggers Version Negotiation (RFC 9000, section 6).
    packet = b"\xc5\x1a\x2a\x3a\x4a\x08" + bytes(8) + b"\x08" + bytes(1200 - 15)
    with Internet(8, later=1) as internet:
        newcomer = await asyncio.to_thread(internet.start, "--mode", "auto")
        for number in range(40_000):
            send_from(f"66.{number >> 8}.{number & 255}.1", newcomer.v4, packet)
            if number % 50 == 0:
                await asyncio.sleep(0.002)
        sent = time.monotonic() - newcomer.began
        serves = await asyncio.to_thread(newcomer.errors.wait, lambda line: SERVER_MODE_LOG in line, SERVE_SECONDS)
        took = f"{serves[0] - newcomer.began:.0f} s" if serves else "never"
        figures = f"forged packets arrived for the first {sent:.0f} s; time to server mode: {took}"
    print(figures)
    assert serves, figures


@pytest.mark.long
@scenario
async def test_junk_from_60_subnets_displaces_no_other_records() -> None:
    await junk_in_a_store([f"66.{number + 100}.0.1" for number in range(60)], "v4", repair=12)


@pytest.mark.long
@scenario
async def test_junk_from_60_subnets_of_one_isp_displaces_no_other_records() -> None:
    await junk_in_a_store([f"2a06:0:{number + 1:x}::1" for number in range(60)], "v6")


@pytest.mark.long
@scenario
async def test_a_liar_among_the_first_nodes_hides_no_value() -> None:
    network, count = Network("natlab", k=4), 16
    with Internet(24, "[parameters]\nk = 4\n") as internet:
        home = internet.home("home", "cone")
        files = [internet.file(f"value-{number}", b"value %d" % number) for number in range(count)]
        put = [await internet.command(home, "file", "put", file) for file in files]
        hosts = [daemon.v4 for daemon in internet.daemons]

        def hiding(target: bytes) -> list[Contact]:
            """Fake ids close to the target, five per subnet of four hosts, up to the limit of one response."""
            fours = [tuple(hosts[at : at + 4]) for at in range(0, len(hosts), 4)]
            made_up = [Contact(target[:5] + os.urandom(27), four) for _ in range(5) for four in fours]
            return made_up[: wire.MAX_CONTACTS]

        found, slowest = 0, 0.0
        liar = await Node(node(hiding), network).listen("66.1.0.1")
        for number, stored in enumerate(put):
            began, honest = time.monotonic(), random.Random(number).choice(internet.daemons)
            known = [f"{honest.id}@{honest.address}", liar.bootstrap]
            got = await internet.command(
                home, "file", "get", stored.get("key", "0" * 64), "-o", "/dev/null", known=known
            )
            found, slowest = found + (got["status"] == 0), max(slowest, time.monotonic() - began)
        figures = f"{found} of {count} values found, the slowest within {slowest:.1f} s"
    print(figures)
    assert found == count, figures


def slow_to_compare(contacts: list[Contact]) -> Answer:
    """Responds to COMPARE after a delay, claiming that every segment differs completely."""
    ordinary = node(lambda target: contacts)

    def answer(request: wire.Request, peer: Peer) -> wire.Answer | Late:
        if not isinstance(request, wire.Compare):
            return ordinary(request, peer)
        made_up = [wire.Fingerprint(100, os.urandom(32)) for _ in range(wire.PARTS)]
        return Late(wire.Compared([wire.InParts(made_up)] * len(request.parts)), 1.5)

    return answer


@pytest.mark.long
@scenario
async def test_liars_do_not_hold_up_repair() -> None:
    # Several new nodes, because the order in which each queries its peers is random. Twelve liars take 24 s, three at a
    # time. If the first repair began before the new node knew the honest nodes, a second repair follows.
    newcomers, liars, interval, within = 4, 12, 10, 80
    config = f'[intervals]\nrepair = "{interval}s"\n'
    with Internet(3, config, later=newcomers) as internet:
        home = internet.home("home", "cone")
        contacts = [Contact(bytes.fromhex(daemon.id), (daemon.v4,)) for daemon in internet.daemons]
        put = [await internet.command(home, "file", "put", "-", stdin=b"value %d" % number) for number in range(5)]
        keys = [bytes.fromhex(stored["key"]) for stored in put]
        lies = [await Node(slow_to_compare(contacts)).listen(f"66.{number + 1}.0.1") for number in range(liars)]

        async def seconds_to_repair() -> float:
            newcomer = await asyncio.to_thread(internet.start)
            began = time.monotonic()
            for liar in lies:
                # On a busy machine a handshake can take too long. The other liars are enough.
                with contextlib.suppress(TimeoutError):
                    await liar.introduce(newcomer.v4)
            peer = await Peer.dial(newcomer.v4, "66.200.0.1")
            while time.monotonic() - began < within:
                if await held(peer, keys) == len(keys):
                    return time.monotonic() - began
                await asyncio.sleep(1)
            return float("inf")

        took = await asyncio.gather(*(seconds_to_repair() for _ in range(newcomers)))
        figures = f"with {liars} liars and a repair every {interval} s, newcomers have their records after "
        figures += f"{', '.join(f'{seconds:.0f}' for seconds in took)} s"
    print(figures)
    assert max(took) < within, figures


# Hostile text that sets the window title, clears the screen and forges a log line.
ESCAPES = "\x1b]0;title\x07\x1b[2J\x1b[1;1Hdone\r\n2026-01-01T00:00:00Z  INFO forged line\u009b2J"


@scenario
async def test_peers_cannot_inject_text_into_terminals_or_logs() -> None:
    def refuse(event: QuicEvent, peer: Peer) -> None:
        if isinstance(event, ProtocolNegotiated):
            peer._quic.close(error_code=0x0A, frame_type=0x06, reason_phrase=ESCAPES)
            peer.transmit()

    with Internet(1) as internet:
        home = internet.home("home", "cone")
        liar = await Node(node(), on_event=refuse).listen("66.1.0.1")
        at, (honest,) = liar.bootstrap.split("@")[1], internet.bootstrap
        shown = {
            "ping": await internet.shown(home, "ping", at),
            "get": await internet.shown(home, "file", "get", "0" * 64, "--bootstrap", at),
        }
        tree = internet.directory / ESCAPES
        tree.mkdir()
        (tree / ESCAPES).write_text("content")
        os.mkfifo(tree / f"skipped {ESCAPES}")
        with zipfile.ZipFile(unsafe := internet.directory / "unsafe.zip", "w") as archive:
            archive.writestr(f"../{ESCAPES}", "content")
        listed, refused = [
            await internet.command(home, "file", "put", str(path), seconds=GENEROUS_SECONDS) for path in (tree, unsafe)
        ]
        back = str(internet.directory / "back")
        for command in (["put", str(tree)], ["ls", listed["key"]], ["get", refused["key"], "--extract", back]):
            text = await internet.shown(home, "file", *command, "--bootstrap", honest)
            shown[f"{command[0]} of a directory"] = text
            assert "forged line" in text, f"{command[0]} does not show the name: {text}"
        daemon = await asyncio.to_thread(Daemon, home.client.namespace, [at], "--no-mdns", "--no-port-mapping")
        warned = await asyncio.to_thread(daemon.errors.wait, lambda line: "WARN" in line, GENEROUS_SECONDS)
        assert warned, f"the daemon did not log the refusal; {daemon.said()}"
        await asyncio.sleep(2)
        shown["log"] = "\n".join(text for _, text in daemon.errors.all())
    forged = ("\x1b", "\u009b", "\n2026-01-01T00:00:00Z")
    affected = [name for name, text in shown.items() if any(part in text for part in forged)]
    figures = f"checked {', '.join(shown)}; hostile text appeared in: {', '.join(affected) or 'none'}"
    print(figures)
    assert not affected, figures


@pytest.mark.long
@scenario
async def test_a_few_hosts_leave_sessions_and_reservations_of_a_relay_to_others() -> None:
    hello, reserve, opened = 0x21, 0x24, 0x27
    with Internet(1) as internet:
        relay = internet.daemons[0].v4
        me, ours = Identity(), [f"66.{200 + number}.0.1" for number in range(3)]
        listener, friend = await Peer.dial(relay, ours[0], me), await Peer.dial(relay, ours[1])
        assert (await listener.reach(hello))[0] and (await listener.reach(reserve))[0], "the relay grants nothing"
        targets = [Identity() for _ in range(4)]
        called = [await Peer.dial(relay, f"66.{10 + number}.0.1", target) for number, target in enumerate(targets)]
        for peer in called:
            await peer.reach(reserve)
        openers = [await Peer.dial(relay, f"66.{20 + number}.0.1") for number in range(6)]
        taken = [(await opener.reach(opened, target.id))[0] for opener in openers for target in targets]
        session, _ = await friend.reach(opened, me.id)
        reserved = 0
        for number in range(144):
            peer = await Peer.dial(relay, f"66.{100 + number // 16}.0.{number // 8 % 2 + 1}")
            reserved += (await peer.reach(reserve))[0]
        reservation, _ = await (await Peer.dial(relay, ours[2])).reach(reserve)
        figures = f"10 hosts took {sum(taken)} sessions, 18 took {reserved} reservations; an honest pair "
        figures += f"{'got' if session else 'was refused'} a session, an honest client "
        figures += f"{'got' if reservation else 'was refused'} a reservation"
    print(figures)
    assert session and reservation, figures


@pytest.mark.long
@scenario
async def test_a_file_without_an_end_is_refused() -> None:
    records, total = endless_file()
    with Internet(1) as internet:
        home, directory = internet.home("home", "cone"), internet.directory / "out"
        directory.mkdir()
        peer = await Peer.dial(internet.daemons[0].v4, "66.1.0.1")
        stored = sum([await store(peer, [Entry(record.on_wire(3600))]) for record in records])
        assert stored == len(records), f"only {stored} of {len(records)} records were stored"
        began, most = time.monotonic(), 0
        getting = asyncio.ensure_future(
            internet.command(home, "file", "get", records[-1].key.hex(), "-o", str(directory / "film"), seconds=4)
        )
        while not getting.done():
            most = max([most, *(file.stat().st_size for file in directory.iterdir())])
            await asyncio.sleep(0.05)
        got = getting.result()
        figures = f"{len(records)} records that claim {total:.0e} bytes: get exits with {got['status']} after "
        figures += f"{time.monotonic() - began:.1f} s, when it had written {most / 1e6:.0f} MB"
    print(figures)
    assert got["status"] and most < 1_000_000, figures


@pytest.mark.long
@scenario
async def test_a_flood_of_provider_requests_does_not_slow_other_clients_down() -> None:
    key = os.urandom(32)
    with Internet(1) as internet:
        home, (daemon,) = internet.home("home", "cone"), internet.daemons
        subnets = [f"66.{subnet + 1}.0.1" for subnet in range(5)]
        await from_each(subnets, daemon.v4, lambda peer: store(peer, [provider(Identity(), key) for _ in range(51)]))
        quiet = await internet.delays(home, daemon, 4)
        ask = wire.encode(wire.FindValue(key, RecordKind.PROVIDER))
        async with Flood([repeat(daemon.v4, "66.100.0.1", ask, at_once=12) for _ in range(16)]) as flood:
            await asyncio.sleep(1)
            busy = await internet.delays(home, daemon, 8)
            await seconds_to_put_and_get(internet, home)
            figures = (
                f"{flood.rate()} from one host; latency of others {busy['p50_ms']:.1f}, p99 {busy['p99_ms']:.0f} ms; "
            )
            figures += f"without the flood {quiet['p50_ms']:.1f} and {quiet['p99_ms']:.0f} ms"
    print(figures)
    assert busy["p99_ms"] <= 100 and not busy["failed"], figures


@scenario
async def test_peers_that_do_not_read_large_answers_delay_no_transfer() -> None:
    with Internet(3) as internet:
        home, attacks = internet.home("home", "cone"), []
        for daemon in internet.daemons:
            large = await store_large(await Peer.dial(daemon.v4, "66.200.0.1"))
            value = wire.FindValue(large, RecordKind.IMMUTABLE)
            attacks += [hold(daemon.v4, source, value, unread=30) for source in EIGHT_HOSTS[:2]]
        quiet = await seconds_to_put_and_get(internet, home)
        async with Flood(attacks) as flood:
            await flood.settle(len(attacks), 8)
            await asyncio.sleep(2)
            attacked, stalled = await seconds_to_put_and_get(internet, home), flood.held
    figures = f"a put and a get of 1 MB take {quiet:.1f} s, and {attacked:.1f} s with {stalled} stalled connections"
    print(figures)
    assert stalled == len(attacks) and attacked <= 3 * quiet + 2, figures


@pytest.mark.long
@scenario
async def test_all_floods_together_leave_answers_quick_and_memory_small() -> None:
    key = os.urandom(32)
    with Internet(2) as internet:
        home, daemon = internet.home("home", "cone"), internet.daemons[0]
        peer = await Peer.dial(daemon.v4, "66.200.0.1")
        await store(peer, [provider(Identity(), key) for _ in range(64)])
        large = await store_large(peer)
        hosts = [(daemon.v4, source) for source in EIGHT_HOSTS] + [(daemon.v6, source) for source in ONE_V6_NETWORK]
        value, announced = wire.FindValue(large, RecordKind.IMMUTABLE), wire.FindValue(key, RecordKind.PROVIDER)
        requests = [wire.encode(each) for each in (value, announced, wire.Store(junk(bytes.fromhex(daemon.id), 64)))]
        attacks = [repeat(*host, request, at_once=4) for host in hosts for request in requests]
        attacks += [hold(*host, value) for host in hosts for _ in range(8)]
        attacks.append(forge("66.99.0.1", daemon.v4, at_once=20, a_second=50))
        async with Flood(attacks) as flood:
            await flood.settle(len(hosts) * 8, 8)
            waited = await internet.delays(home, daemon, 8)
            joined = await seconds_to_join(home, [daemon.address], mode="client")
            unproven = await seconds_to_join(home, [daemon.address])
            await seconds_to_put_and_get(internet, home)
            most = memory(daemon)
            figures = f"{flood.rate()} from 8 hosts and one IPv6 network; latency of others {waited['p50_ms']:.1f} ms, "
            figures += f"{waited['p99_ms']:.0f} ms at p99, and {waited['failed']} of their requests failed; "
            figures += f"a newcomer joined after {joined:.1f} s, in auto mode after {unproven:.1f} s; "
            figures += f"peak memory {most:.0f} MiB"
    print(figures)
    assert waited["p99_ms"] <= 250 and not waited["failed"] and most <= 160, figures
    assert joined <= JOIN_SECONDS and unproven <= JOIN_SECONDS + PROOF_SECONDS, figures
