#!/usr/bin/env python3
"""Attacks on real daemons: measures the cost of each attack, and checks that honest nodes are unaffected.

The tests run in isolated network namespaces, at public addresses: per-address limits are off on loopback, and private
addresses have no address groups. All scenarios together take at most six minutes; pass names as arguments to run only
some of them. Each prints one line with its measurements.

Needs the packages of the second implementation (tests/e2e/python), and installs them into a temporary environment
if they are missing.
"""

import asyncio
import contextlib
import importlib.util
import os
import random
import re
import sys
import time
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(TESTS / "e2e"), str(TESTS / "e2e/python")]

from natlab.packages import run_with

if importlib.util.find_spec("aioquic") is None:
    run_with(TESTS / "e2e/python/requirements.txt")

from aioquic.quic.events import ProtocolNegotiated, QuicEvent
from hostile.floods import Flood, forge, hold, repeat, send_from
from hostile.internet import JOINED, LIMIT_SECONDS, Internet, memory, scenario
from hostile.peers import Answer, Late, Node, Peer, from_each, node
from hostile.stores import copied, endless_file, held, junk, provider, store, store_large, store_values
from natlab.lab import Home
from natlab.nodes import NETWORK as NAME
from natlab.nodes import SERVER_MODE_LOG, Daemon, Process, kad_node
from natlab.pairs import PEER_RECORD, LOG, READY_SECONDS
from natlab.tests import expect, main
from nkad import wire
from nkad.records import Identity, Network
from nkad.wire import Contact, Entry, RecordKind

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

# The command that `kad-node listen` prints for the other user.
INVITATION = re.compile(r"kad-node connect ([0-9a-f]{64}\S*)")

# Connections that a node accepts from one address.
PER_ADDRESS = 16


async def seconds_to_join(home: Home, known: list[str], within: float = 3 * JOIN_SECONDS, mode: str = "auto") -> float:
    def join() -> float:
        with Daemon(home.client.namespace, known, "--no-mdns", "--no-port-mapping", "--mode", mode) as daemon:
            found = daemon.errors.wait(lambda line: JOINED in line, within)
            return found[0] - daemon.began if found else float("inf")

    return await asyncio.to_thread(join)


async def held_connections(sources: list[str], family: str) -> str:
    """Holds as many connections as possible from `sources` to each node, while honest nodes join, put and get."""
    with Internet(4) as internet:
        homes = [internet.home(f"h{number}", "cone") for number in range(4)]
        targets = [getattr(daemon, family) for daemon in internet.daemons]
        attacks = [hold(target, source) for target in targets for source in sources for _ in range(PER_ADDRESS)]
        async with Flood(attacks) as flood:
            await flood.settle(len(attacks), 10)
            joining = [asyncio.ensure_future(seconds_to_join(home, internet.bootstrap)) for home in homes[1:]]
            done = []
            for number in range(2):
                put = await internet.command(homes[0], "put", "-", stdin=b"%d" % number)
                got = await internet.command(homes[0], "get", put.get("key", "0" * 64), "-o", "/dev/null")
                done += [put["status"], got["status"]]
            joined = await asyncio.gather(*joining)
            figures = f"{flood.held} connections held with {flood.rate()}; newcomers joined after "
            figures += f"{', '.join(f'{took:.1f}' for took in joined)} s; {done.count(0)} of {len(done)} puts and gets"
    expect(max(joined) <= JOIN_SECONDS and done.count(0) == len(done), figures)
    return figures


@scenario
async def eight_hosts_that_hold_connections_lock_no_node_out() -> str:
    return await held_connections(EIGHT_HOSTS, "v4")


@scenario
async def one_ipv6_network_that_holds_connections_locks_no_node_out() -> str:
    return await held_connections(ONE_V6_NETWORK, "v6")


@scenario
async def peers_without_a_key_get_no_values() -> str:
    with Internet(3) as internet:
        home = internet.home("home", "cone")
        files = [internet.file(f"note-{number}", b"note %d" % number) for number in range(50)]
        put = await internet.command(home, "put", *files)
        expect(put["status"] == 0, f"nothing was stored: {put}")
        peer = await Peer.dial(internet.daemons[0].v4, "66.1.0.1")
        peer.answer = lambda *_: wire.Rejected(wire.Reason.UNSUPPORTED)
        values = await copied(peer, client_mode=True) + await copied(peer, client_mode=False)
        figures = f"a peer without keys got {len(values)} of {len(files)} values"
    expect(not values, figures)
    return figures


@scenario
async def an_id_alone_admits_no_peer_to_a_listener() -> str:
    secret = "for the friend alone"
    with Internet(4) as internet:
        owner, stranger, friend = (internet.home(name, "cone") for name in ("owner", "stranger", "friend"))
        known = [word for peer in internet.bootstrap for word in ("--bootstrap", peer)]
        with Process(owner.client.namespace, kad_node(), "listen", "--network", NAME, *known, log=LOG) as listener:
            listener.process.stdin.write(secret.encode())
            listener.process.stdin.close()
            printed = listener.errors.wait(INVITATION.search, READY_SECONDS)
            expect(printed and listener.errors.wait(PEER_RECORD.search, READY_SECONDS), f"the listener is not ready: {listener.said()}")
            invitation = INVITATION.search(printed[1])[1]
            # Any node of the network can list the ids of all others.
            shown = [
                await internet.shown(home, "connect", destination, *known)
                for home, destination in ((stranger, invitation.partition("#")[0]), (friend, invitation))
            ]
        got = [secret in text for text in shown]
        figures = f"a peer with only the id {'got' if got[0] else 'did not get'} the data; the invited peer "
        figures += "got it" if got[1] else f"did not: {shown[1].splitlines()[-1]}"
    expect(got == [False, True], figures)
    return figures


@scenario
async def all_daemons_behind_one_address_join() -> str:
    count = 22
    with Internet(1) as internet:
        office = internet.home("office", "cone")
        began = time.monotonic()
        daemons = [Daemon(office.client.namespace, internet.bootstrap, "--no-mdns") for _ in range(count)]
        joined = [daemon.errors.wait(lambda line: JOINED in line, began + 30 - time.monotonic()) for daemon in daemons]
        # The daemons keep their connections open, and a command from the same address needs one more.
        ping = await internet.command(office, "ping", internet.bootstrap[0], known=[])
        put = await internet.command(office, "put", "-", stdin=b"from the office")
        times = [found[0] - began for found in joined if found]
        figures = f"{len(times)} of {count} daemons joined, the last after {max(times, default=0):.1f} s; "
        figures += f"ping and put from that address exit with {ping['status']} and {put['status']}"
    expect(len(times) == count and ping["status"] == put["status"] == 0, figures)
    return figures


@scenario
async def forged_initial_packets_do_not_lock_an_address_out() -> str:
    with Internet(1) as internet:
        home, pings = internet.home("home", "cone"), 10
        async with Flood([forge(home.public, internet.daemons[0].v4, at_once=20, a_second=20)]) as flood:
            await asyncio.sleep(1)
            done = [await internet.command(home, "ping", internet.bootstrap[0], known=[]) for _ in range(pings)]
            answered = [ping["status"] for ping in done].count(0)
            figures = f"{answered} of {pings} pings answered during a flood of {flood.rate()} with the same source address"
    expect(answered == pings, figures)
    return figures


async def junk_in_a_store(sources: list[str], family: str, least: int, repair: int = 0) -> str:
    """Fills a store for 1,000 records: 30 honest address groups store 20 records each, and `sources` store junk closer
    to the node's id. Each honest group must keep `least` records. If `repair` is set, the node also fetches junk from a
    second node after that number of seconds."""
    networks, values = 30, 20
    config = "[limits]\nrecords = 1000\n"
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
    figures = f"{len(sources) * 64} junk records in {took:.0f} s; honest records left of {networks * values}: "
    figures += " and after repair ".join(str(sum(some)) for some in left)
    figures += f"; the minimum per address group is {min(map(min, left))}, and must be {least}"
    expect(min(map(min, left)) >= least, figures)
    return figures


@scenario
async def forged_packets_from_40000_addresses_do_not_prevent_server_mode() -> str:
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
    expect(serves, figures)
    return figures


@scenario
async def junk_from_60_address_groups_takes_no_more_than_its_share_of_a_store() -> str:
    # 90 address groups and the records that the node fetches share a limit of 1,000.
    return await junk_in_a_store([f"66.{number + 100}.0.1" for number in range(60)], "v4", least=10, repair=12)


@scenario
async def junk_from_60_address_groups_of_one_isp_displaces_no_other_records() -> str:
    return await junk_in_a_store([f"2a06:0:{number + 1:x}::1" for number in range(60)], "v6", least=20)


@scenario
async def a_liar_among_the_first_nodes_hides_no_value() -> str:
    network, count = Network("natlab", k=4), 16
    with Internet(24, "[parameters]\nk = 4\n") as internet:
        home = internet.home("home", "cone")
        files = [internet.file(f"value-{number}", b"value %d" % number) for number in range(count)]
        put = [await internet.command(home, "put", file) for file in files]
        hosts = [daemon.v4 for daemon in internet.daemons]

        def hiding(target: bytes) -> list[Contact]:
            """Fake ids close to the target, five per group of four hosts, up to the limit of one response."""
            fours = [tuple(hosts[at : at + 4]) for at in range(0, len(hosts), 4)]
            made_up = [Contact(target[:5] + os.urandom(27), four) for _ in range(5) for four in fours]
            return made_up[: wire.MAX_CONTACTS]

        found, slowest = 0, 0.0
        liar = await Node(node(hiding), network).listen("66.1.0.1")
        for number, stored in enumerate(put):
            began, honest = time.monotonic(), random.Random(number).choice(internet.daemons)
            known = [f"{honest.id}@{honest.address}", liar.bootstrap]
            got = await internet.command(home, "get", stored.get("key", "0" * 64), "-o", "/dev/null", known=known)
            found, slowest = found + (got["status"] == 0), max(slowest, time.monotonic() - began)
        figures = f"{found} of {count} values found, the slowest within {slowest:.1f} s"
    expect(found == count, figures)
    return figures


def slow_to_compare(contacts: list[Contact]) -> Answer:
    """Responds to COMPARE after a delay, claiming that every segment differs completely."""
    ordinary = node(lambda target: contacts)

    def answer(request: wire.Request, peer: Peer) -> wire.Answer | Late:
        if not isinstance(request, wire.Compare):
            return ordinary(request, peer)
        made_up = [wire.Fingerprint(100, os.urandom(32)) for _ in range(wire.PARTS)]
        return Late(wire.Compared([wire.InParts(made_up)] * len(request.parts)), 1.5)

    return answer


@scenario
async def liars_do_not_hold_up_repair() -> str:
    # Several new nodes, because the order in which each queries its peers is random. Twelve liars take 24 s, three at a
    # time. If the first repair began before the new node knew the honest nodes, a second repair follows.
    newcomers, liars, interval, within = 4, 12, 10, 80
    config = f'[intervals]\nrepair = "{interval}s"\n'
    with Internet(3, config, later=newcomers) as internet:
        home = internet.home("home", "cone")
        contacts = [Contact(bytes.fromhex(daemon.id), (daemon.v4,)) for daemon in internet.daemons]
        put = [await internet.command(home, "put", "-", stdin=b"value %d" % number) for number in range(5)]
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
    expect(max(took) < within, figures)
    return figures


# Hostile text that sets the window title, clears the screen and forges a log line.
ESCAPES = "\x1b]0;title\x07\x1b[2J\x1b[1;1Hdone\r\n2026-01-01T00:00:00Z  INFO forged line\u009b2J"


@scenario
async def peers_cannot_inject_text_into_terminals_or_logs() -> str:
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
            "get": await internet.shown(home, "get", "0" * 64, "--bootstrap", at),
        }
        stored = await internet.command(home, "put", "-", stdin=b"a value")
        names = internet.file("names", f"{stored['key']}  \x1b]0;title\x07\x1b[2Jname\n".encode())
        back = str(internet.directory / "back")
        shown["get --list"] = await internet.shown(home, "get", "--list", names, "-o", back, "--bootstrap", honest)
        two = internet.file(f"one\n{stored['key']}  .bashrc", b"two")
        shown["put"] = await internet.shown(home, "put", two, internet.file("other", b"other"), "--bootstrap", honest)
        daemon = await asyncio.to_thread(Daemon, home.client.namespace, [at], "--no-mdns", "--no-port-mapping")
        await asyncio.sleep(2)
        shown["log"] = "\n".join(text for _, text in daemon.errors.all())
    forged = ("\x1b", "\u009b", "\n2026-01-01T00:00:00Z", "\n" + stored["key"] + "  .bashrc")
    affected = [name for name, text in shown.items() if any(part in text for part in forged)]
    figures = f"checked {', '.join(shown)}; hostile text appeared in: {', '.join(affected) or 'none'}"
    expect(not affected, figures)
    return figures


@scenario
async def a_few_hosts_leave_sessions_and_reservations_of_a_relay_to_others() -> str:
    hello, reserve, opened = 0x21, 0x24, 0x27
    with Internet(1) as internet:
        relay = internet.daemons[0].v4
        me, ours = Identity(), [f"66.{200 + number}.0.1" for number in range(3)]
        listener, friend = await Peer.dial(relay, ours[0], me), await Peer.dial(relay, ours[1])
        expect((await listener.reach(hello))[0] and (await listener.reach(reserve))[0], "the relay grants nothing")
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
    expect(session and reservation, figures)
    return figures


@scenario
async def a_file_without_an_end_is_refused() -> str:
    records, total = endless_file()
    with Internet(1) as internet:
        home, directory = internet.home("home", "cone"), internet.directory / "out"
        directory.mkdir()
        peer = await Peer.dial(internet.daemons[0].v4, "66.1.0.1")
        stored = sum([await store(peer, [Entry(record.on_wire(3600))]) for record in records])
        expect(stored == len(records), f"only {stored} of {len(records)} records were stored")
        began, most = time.monotonic(), 0
        getting = asyncio.ensure_future(
            internet.command(home, "get", records[-1].key.hex(), "-o", str(directory / "film"), seconds=4)
        )
        while not getting.done():
            most = max([most, *(file.stat().st_size for file in directory.iterdir())])
            await asyncio.sleep(0.05)
        got = getting.result()
        figures = f"{len(records)} records that claim {total:.0e} bytes: get exits with {got['status']} after "
        figures += f"{time.monotonic() - began:.1f} s, when it had written {most / 1e6:.0f} MB"
    expect(got["status"] and most < 1_000_000, figures)
    return figures


@scenario
async def a_flood_of_provider_requests_does_not_slow_other_clients_down() -> str:
    key = os.urandom(32)
    with Internet(1) as internet:
        home, (daemon,) = internet.home("home", "cone"), internet.daemons
        groups = [f"66.{group + 1}.0.1" for group in range(5)]
        await from_each(groups, daemon.v4, lambda peer: store(peer, [provider(Identity(), key) for _ in range(51)]))
        quiet = await internet.delays(home, daemon, 4)
        ask = wire.encode(wire.FindValue(key, RecordKind.PROVIDER))
        async with Flood([repeat(daemon.v4, "66.100.0.1", ask, at_once=12) for _ in range(16)]) as flood:
            await asyncio.sleep(1)
            busy = await internet.delays(home, daemon, 8)
            figures = f"{flood.rate()} from one host; latency of others {busy['p50_ms']:.1f}, p99 {busy['p99_ms']:.0f} ms; "
            figures += f"without the flood {quiet['p50_ms']:.1f} and {quiet['p99_ms']:.0f} ms"
    expect(busy["p99_ms"] <= 100 and not busy["failed"], figures)
    return figures


@scenario
async def all_floods_at_once_leave_answers_quick_and_memory_small() -> str:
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
            most = memory(daemon)
            figures = f"{flood.rate()} from 8 hosts and one IPv6 network; latency of others {waited['p50_ms']:.1f} ms, "
            figures += f"{waited['p99_ms']:.0f} ms at p99, and {waited['failed']} of their requests failed; "
            figures += f"a newcomer joined after {joined:.1f} s, in auto mode after {unproven:.1f} s; "
            figures += f"peak memory {most:.0f} MiB"
    expect(waited["p99_ms"] <= 250 and not waited["failed"] and most <= 160, figures)
    expect(joined <= JOIN_SECONDS and unproven <= JOIN_SECONDS + PROOF_SECONDS, figures)
    return figures


if __name__ == "__main__":
    main(
        [
            eight_hosts_that_hold_connections_lock_no_node_out,
            one_ipv6_network_that_holds_connections_locks_no_node_out,
            peers_without_a_key_get_no_values,
            an_id_alone_admits_no_peer_to_a_listener,
            all_daemons_behind_one_address_join,
            forged_initial_packets_do_not_lock_an_address_out,
            forged_packets_from_40000_addresses_do_not_prevent_server_mode,
            junk_from_60_address_groups_takes_no_more_than_its_share_of_a_store,
            junk_from_60_address_groups_of_one_isp_displaces_no_other_records,
            a_liar_among_the_first_nodes_hides_no_value,
            liars_do_not_hold_up_repair,
            peers_cannot_inject_text_into_terminals_or_logs,
            a_few_hosts_leave_sessions_and_reservations_of_a_relay_to_others,
            a_file_without_an_end_is_refused,
            a_flood_of_provider_requests_does_not_slow_other_clients_down,
            all_floods_at_once_leave_answers_quick_and_memory_small,
        ],
        limit=LIMIT_SECONDS + 30,
    )
