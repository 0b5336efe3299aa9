"""Tests of the laboratory itself: the mapping and filtering of each kind of router, and hole punching between them.

Only the last test needs kad-node. The expected result of each pair is from the NAT study that the design follows.
"""

import itertools
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lab import datagrams, punch
from lab.nodes import Daemon, PublicNetwork, ask
from lab.results import median
from lab.topology import Home, Lab
from processes import Process

pytestmark = pytest.mark.long

PUNCH = str(Path(punch.__file__))

DATAGRAMS = (sys.executable, str(Path(datagrams.__file__)))
PORT = "7000"

# Mapping and filtering of each kind, with the abbreviations of RFC 4787 and RFC 5780.
BEHAVIOUR = {
    "full": ("EIM", "EIF"),
    "addr": ("EIM", "ADF"),
    "cone": ("EIM", "APDF"),
    "leaky": ("EIM", "APDF"),
    "sym": ("EDM", "APDF"),
    "fw": ("EIM", "APDF"),
    "open": ("EIM", "EIF"),
    "block": ("blocked", "APDF"),
    "upnp": ("EIM", "APDF"),
}

# Simultaneous hole punching cannot work between these kinds.
UNPUNCHABLE = {frozenset(pair) for pair in [("sym",), ("sym", "cone"), ("sym", "fw"), ("sym", "leaky")]}

# Both sides must start within one one-way delay of each other, or an early packet takes the port at a leaky router.
DELAY = 20

# Concurrent pairs; each runs two Python processes.
AT_ONCE = 8

# Number of unsolicited packets, sent 0.2 s apart.
UNSOLICITED_PACKETS = 15


def client(home: Home, ips: list[str], name: str, peer: str, port: int, *options: str) -> dict:
    command = [sys.executable, PUNCH, "client", *ips, name, peer, "--port", str(port), *options]
    with Process(home.client.namespace, *command) as process:
        process.wait(30)
        found = process.out.wait(lambda _: True, 5)
        assert found, f"the client in {home.name} printed nothing: {process.said()}"
        return json.loads(found[1])


def echo(lab: Lab, ip: str) -> Process:
    server = Process(lab.internet, *DATAGRAMS, "echo", ip, PORT)
    assert server.out.wait(lambda line: line == "ready", 30), f"no server: {server.said()}"
    return server


def say(home: Home, ip: str) -> Process:
    return Process(home.client.namespace, *DATAGRAMS, "say", "5000", ip, PORT)


def source(server: Process, process: Process) -> str:
    """Makes the process send a packet, and returns the source address that the server observed."""
    before = len(server.out.all())
    found = None
    # Retries, because packets are lost until the server listens.
    for _ in range(5):
        process.process.stdin.write(b"hello\n")
        found = server.out.wait(lambda _: True, 1, begin=before)
        if found:
            break
    assert found, f"a packet did not arrive; {process.said()}"
    return found[1]


def test_each_kind_of_router_maps_filters_and_allows_hole_punching_as_specified() -> None:
    kinds = ["full", "addr", "cone", "leaky", "sym", "fw", "open", "block"]
    with Lab("self") as lab, ThreadPoolExecutor(2 * AT_ONCE) as clients, ThreadPoolExecutor(AT_ONCE) as pairs:
        ips = lab.public(3, per_site=1)
        # Two homes of each kind, so that each kind is also paired with itself.
        homes = {(kind, side): lab.home(kind + side, kind, DELAY) for kind in kinds for side in "ab"}
        with Process(lab.internet, sys.executable, PUNCH, "server", *ips) as server:
            assert server.out.wait(lambda line: line == "ready", 30), f"no server: {server.said()}"

            def punched(number: int, a: str, b: str) -> list[str]:
                # Each pair needs its own port, because a used port stays mapped in both routers.
                sides = [(a, "a", f"{number}a", f"{number}b"), (b, "b", f"{number}b", f"{number}a")]
                asked = [
                    clients.submit(client, homes[kind, side], ips, name, peer, 5000 + number)
                    for kind, side, name, peer in sides
                ]
                outcomes = [one.result() for one in asked]
                wrong = []
                for kind, outcome in zip((a, b), outcomes):
                    behaviour = (outcome["mapping"], outcome["filtering"])
                    if behaviour != BEHAVIOUR[kind]:
                        wrong.append(f"{kind} was classified as {behaviour}")
                can = frozenset((a, b)) not in UNPUNCHABLE and "block" not in (a, b)
                for outcome in outcomes:
                    if outcome["ok"] != can:
                        wrong.append(f"{a} and {b}: hole punching {'works' if outcome['ok'] else 'fails'}")
                times = [outcome.get("ms") for outcome in outcomes]
                print(f"  {a:6} {b:6} {'punched in ' + str(times) + ' ms' if can else 'impossible'}")
                return wrong

            all_pairs = list(itertools.combinations_with_replacement(kinds, 2))
            under_way = [pairs.submit(punched, number, a, b) for number, (a, b) in enumerate(all_pairs)]
            wrong = [text for one in under_way for text in one.result()]
    assert not wrong, "; ".join(wrong)


def test_an_early_packet_breaks_hole_punching_only_at_a_leaky_router() -> None:
    with Lab("self") as lab, ThreadPoolExecutor(2) as clients:
        ips = lab.public(3, per_site=1)
        with Process(lab.internet, sys.executable, PUNCH, "server", *ips) as server:
            assert server.out.wait(lambda line: line == "ready", 30), f"no server: {server.said()}"
            for kind, can in (("cone", True), ("leaky", False)):
                a, b = (lab.home(kind + side, kind, DELAY) for side in "ab")
                late = clients.submit(client, a, ips, kind + "a", kind + "b", 5000, "--late", "0.5")
                early = clients.submit(client, b, ips, kind + "b", kind + "a", 5000)
                outcomes = [late.result()["ok"], early.result()["ok"]]
                assert outcomes == [can, can], f"{kind}, one side late: {outcomes}"


def test_links_have_the_configured_delay_and_loss() -> None:
    with Lab("self") as lab:
        ip = lab.public(1)[0]
        home = lab.home("far", "cone", delay=25, loss=20)
        with echo(lab, ip), Process(home.client.namespace, *DATAGRAMS, "ask", ip, PORT, "400") as asking:
            assert asking.wait(60) == 0, asking.said()
            took = json.loads(asking.out.wait(lambda _: True, 5)[1])
    # A round trip succeeds with probability 0.64: 256 of 400, with a standard deviation of 10. The test allows 5
    # standard deviations.
    assert 206 <= len(took) <= 306, f"{len(took)} of 400 came back; expected 256"
    middle = median(took) * 1000
    assert 50 <= middle <= 60, f"a round trip takes {middle:.1f} ms; expected 50"


def test_mappings_expire_and_are_lost_and_addresses_change() -> None:
    with Lab("self") as lab:
        ip = lab.public(1)[0]
        sym, cone = lab.home("sym", "sym"), lab.home("cone", "cone")
        with echo(lab, ip) as server:
            with say(sym, ip) as process:
                first = source(server, process)
                assert source(server, process) == first, "a mapping in use was lost"
                sym.routers[0].forget()
                second = source(server, process)
                assert second != first, f"the router still has its mapping {first}"
                sym.routers[0].expire_after(1)
                third = source(server, process)
                time.sleep(2.5)
                assert source(server, process) != third, f"the mapping {third} did not expire"
            with say(cone, ip) as process:
                before = cone.public
                assert source(server, process) == f"{before}:5000", "wrong cone mapping"
                cone.renumber()
                assert cone.public != before, "the router has its old address"
                assert source(server, process) == f"{cone.public}:5000", "packets do not come from the new address"


def test_a_mapped_port_admits_unsolicited_packets_except_behind_a_double_nat() -> None:
    for kinds, comes_in in (("upnp", True), ("upnp+cone", False)):
        with Lab("self") as lab:
            ips = lab.public(2)
            home = lab.home("home", kinds)
            router = home.client.namespace.output("ip", "route", "show", "default").split()[2]
            mapped = home.client.namespace.output(*DATAGRAMS, "map", router, "5000").strip()
            assert mapped == "5000", f"the port was mapped to {mapped}"
            to_home = ("say", "6000", home.public, mapped)
            with say(home, ips[0]) as process, Process(lab.internet, *DATAGRAMS, *to_home) as stranger:
                found = None
                # The client may start later than the sender, and early packets are lost.
                for _ in range(UNSOLICITED_PACKETS):
                    stranger.process.stdin.write(b"a stranger\n")
                    found = process.out.wait(lambda line: line == "a stranger", 0.2)
                    if found:
                        break
                assert (found is not None) == comes_in, f"{kinds}: an unsolicited packet arrived: {found is not None}"


def test_a_client_moves_to_another_home_and_homes_have_the_same_private_network() -> None:
    with Lab("self") as lab:
        lab.public(1)
        ada, ben = lab.home("ada", "cone", clients=2), lab.home("ben", "sym")
        assert [c.address for c in ada.clients] == ["192.168.1.2", "192.168.1.3"], "clients have other addresses"
        assert ben.client.address == "192.168.1.2", "the private networks differ"
        ben.take(ada.clients[1])
        assert ada.clients[1].address == "192.168.1.3", "the client has no free address in its new home"
        routes = ada.clients[1].namespace.output("ip", "route")
        assert "default via 192.168.1.1 dev eth0" in routes, f"the client has no default route: {routes}"


def test_put_and_get_work_behind_each_kind_of_router() -> None:
    kinds = ["full", "addr", "cone", "leaky", "sym", "fw", "open", "cone+cone", "upnp"]
    with Lab("self") as lab, ThreadPoolExecutor(3) as workers:
        with PublicNetwork(lab, 24) as network:
            homes = [lab.home(f"h{number}", kind, delay=5) for number, kind in enumerate(kinds)]
            value = b"from behind a NAT"

            def put(home: Home) -> str:
                said = ask(
                    home.client.namespace, network.bootstrap, "file", "put", "-", stdin=value + home.kind.encode()
                )
                assert said["status"] == 0, f"put failed behind {home.kind}: {said}"
                return said["key"]

            def get(pair: tuple[Home, str]) -> dict:
                home, key = pair
                return ask(home.client.namespace, network.bootstrap, "file", "get", key, "-o", "/dev/null")

            keys = list(workers.map(put, homes))
            others = keys[1:] + keys[:1]
            for home, said in zip(homes, workers.map(get, zip(homes, others))):
                assert said["status"] == 0, f"get failed behind {home.kind}: {said}"
            blocked = lab.home("blocked", "block")
            said = ask(blocked.client.namespace, network.bootstrap, "file", "get", keys[0], "-o", "/dev/null")
            assert said["status"] in (1, 2) and said.get("detail"), f"without UDP: {said}"
            print(f"  error without UDP: {said['detail']}")
            daemon = Daemon(homes[2].client.namespace, network.bootstrap)
            with daemon:
                joined = daemon.errors.wait(lambda line: "joined" in line, 20)
                assert joined, f"a daemon behind a cone did not join: {daemon.said()}"
