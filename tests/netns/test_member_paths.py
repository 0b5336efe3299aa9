"""The paths between members: which path carries the data, how fast, and how soon it returns after a failure."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lab.members import Machine, Members, family, machines
from lab.nodes import PORT
from processes import until

pytestmark = pytest.mark.long

MB = 1_000_000

# One-way delay of each home: a round trip of 100 ms between two homes.
DELAY = 25

# An idle path is suspect after 9 s at most. The rest is for a search, and for a put that was waiting for the old path.
RECOVERY_SECONDS = 20


def put(machine: Machine, size: int = 1000) -> dict:
    """Stores a new file. The result has `replicas` unless the command has failed."""
    (machine.directory / "file").write_bytes(os.urandom(size))
    return {"replicas": 0} | machine.json("file", "put", "file", check=False)


def has_paths(machine: Machine, direct: int, relayed: int = 0) -> bool:
    return f"{direct} direct, {relayed} relayed" in machine.json("status", check=False)["mode_reason"]


def relay_only(members: Members, *options: str) -> tuple[Machine, Machine]:
    """Two members behind symmetric NATs, and a server that stores nothing."""
    public = members.lab.home("server", "open").client
    members.found(public, public.address, "--no-store", *options)
    home, office = (members.add(name, members.lab.home(name, "sym").client) for name in ("home", "office"))
    until("home has its paths", lambda: has_paths(home, 1, 1))
    return home, office


@pytest.mark.parametrize("kinds", ["cone cone", "cone+cone fw", "sym addr", "leaky cone"])
def test_homes_connect_directly_and_work_without_the_server(kinds: str, tmp_path: Path) -> None:
    one, other = kinds.split()
    with family("direct", tmp_path, DELAY, home=one, office=other) as members:
        server, home, office = members.values()
        until("both paths are direct", lambda: has_paths(home, 2))
        print(f"\n{kinds}: direct within {time.monotonic() - office.daemon.began:.1f} s of the start")
        server.kill()
        stored = put(home, MB)
        assert stored["replicas"] == 2, stored
        home.kill()
        office.kad("file", "get", stored["key"], "-o", "copy")
        assert (office.directory / "copy").read_bytes() == (home.directory / "file").read_bytes()


@pytest.mark.parametrize("kind", ["cone", "sym"])
def test_paths_return_after_restarts_and_new_addresses(kind: str, tmp_path: Path) -> None:
    with family("recovery", tmp_path, DELAY, home=kind, office=kind) as members:
        server, home, office = members.values()

        def recovers(event: str) -> None:
            seconds = until("a put makes 3 replicas", lambda: put(office)["replicas"] == 3, RECOVERY_SECONDS)
            print(f"\n{kind}: 3 replicas {seconds:.1f} s after {event}", end="")
            until("office has its paths", lambda: has_paths(office, 2) if kind == "cone" else has_paths(office, 1, 1))

        for machine in (home, server):
            for end in (machine.stop, machine.kill):
                end()
                machine.start()
                stored = put(machine)
                assert stored["replicas"] == 3, f"right after a {end.__name__} of {machine.name}: {stored}"
                recovers(f"a {end.__name__} and a start of {machine.name}")
        for name in ("home", "office"):
            members.lab.homes[name].renumber()
            recovers(f"a new address of {name}")
        members.lab.homes["home"].routers[0].forget()
        recovers("a restart of the router")
        members.lab.homes["home"].cut()
        time.sleep(40)
        members.lab.homes["home"].mend()
        recovers("an outage of 40 s")


@pytest.mark.parametrize("kind", ["cone", "sym"])
def test_a_large_put_survives_a_new_address(kind: str, tmp_path: Path) -> None:
    with family("bulk", tmp_path, DELAY, home=kind, office=kind) as members:
        home, homes = members["home"], members.lab.homes
        until("home has its paths", lambda: kind == "sym" or has_paths(home, 2))
        began = time.monotonic()
        assert put(home, 20 * MB)["replicas"] == 3
        sent = {name: round(it.sent() / MB, 1) for name, it in homes.items()}
        print(f"\n{kind}: 20 MB in {time.monotonic() - began:.1f} s; MB sent: {sent}")
        with ThreadPoolExecutor() as pool:
            before, stored = homes["home"].sent(), pool.submit(put, home, 20 * MB)
            until("the transfer has begun", lambda: homes["home"].sent() > before + MB)
            homes["home"].renumber()
            assert stored.result()["replicas"] >= 2, stored.result()
        members.wait_until_healthy()


def test_a_relay_has_no_limit_of_bytes_or_rate(tmp_path: Path) -> None:
    with machines("relayed", tmp_path) as members:
        home, _ = relay_only(members)
        began = time.monotonic()
        assert put(home, 100 * MB)["replicas"] == 2
        print(f"\n100 MB through the relay at {100 / (time.monotonic() - began):.1f} MB/s")
        assert members.lab.homes["server"].sent() > 100 * MB


def test_a_relay_respects_its_max_upload(tmp_path: Path) -> None:
    with machines("limited", tmp_path) as members:
        home, _ = relay_only(members, "--max-upload", "1MB")
        began = time.monotonic()
        assert put(home, 10 * MB)["replicas"] == 2
        rate = 10 / (time.monotonic() - began)
        print(f"\n{rate:.2f} MB/s through a relay with --max-upload 1MB")
        assert 0.5 < rate < 1.05


def test_five_members_with_a_shared_router_a_laptop_and_a_server_behind_a_nat(tmp_path: Path) -> None:
    with machines("five", tmp_path) as members:
        lab = members.lab
        cloud, flat = lab.home("cloud", "full"), lab.home("flat", "sym", DELAY, clients=2)
        mapping = f"{PORT} timeout 1h : {cloud.client.address} . {PORT}"
        cloud.routers[0].namespace.nft(f"add element ip lab eim {{ {mapping} }}")
        members.found(cloud.client, cloud.public)
        desk = members.add("desk", flat.clients[0], run=("--no-mdns",))
        members.add("nas", flat.clients[1], run=("--no-mdns",))
        members.add("office", lab.home("office", "cone", DELAY).client)
        laptop = members.add("laptop", lab.home("cafe", "sym", DELAY).client, "--no-store")
        assert put(laptop, MB)["replicas"] == 3
        members.wait_until_healthy()
        until("both machines have their paths", lambda: has_paths(laptop, 1, 3) and has_paths(desk, 2, 2))
        flat.cut()
        until("desk has one direct path", lambda: has_paths(desk, 1))
        assert put(desk, MB)["replicas"] == 2


def test_a_member_that_has_met_the_server_through_a_neighbour_dials_its_address(tmp_path: Path) -> None:
    with family("neighbour", tmp_path, home="sym") as members:
        client = members.lab.homes["home"].add_client()
        client.namespace.nft(
            "table ip block { chain out { type filter hook output priority 0; ip daddr != 192.168.0.0/16 drop; }; }"
        )
        nas = members.add("nas", client, run=("--no-mdns", "--bootstrap", f"{members['home'].client.address}:{PORT}"))
        until("the server is reached through the neighbour", lambda: has_paths(nas, 1, 1))
        # The first attempts at a direct path have to end.
        time.sleep(30)
        client.namespace.nft("delete table ip block")
        until("the server is reached directly", lambda: has_paths(nas, 2, 0), 20)


def test_a_member_still_counts_after_another_member_has_got_its_port_at_the_router(tmp_path: Path) -> None:
    # The office keeps a majority of the voters up, without which no member becomes a voter.
    with family("port", tmp_path, home="cone", office="cone") as members:
        server, home, _ = members.values()
        assert put(server)["replicas"] == 3
        absent = home.daemon.first_line()["id"]
        home.kill()
        members.lab.homes["home"].routers[0].forget()
        members.add("nas", members.lab.homes["home"].add_client())
        until("a put makes 3 replicas", lambda: put(server)["replicas"] == 3)
        until(
            "the absent member is unreachable",
            lambda: server.json("status", check=False)["unreachable"] == [absent],
            RECOVERY_SECONDS,
        )
