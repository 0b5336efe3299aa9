"""Upgrades of five members under load, and of stored networks. `.ci/long upgrade` builds the programs."""

import json
import os
import random
import re
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from deployment import SOON, Deployment, archives
from network import CHUNK, Network, Node, host_and_port, run
from processes import SECONDS, until

pytestmark = pytest.mark.long

CURRENT = "kad-node-current"
NEXT = "kad-node-next"
MEMBERS = 5
# Seconds between two versions of a record: the default of `rewrite_interval`. A node refuses faster writes.
REWRITE_INTERVAL = 1
RUN = ("run", "--no-mdns", "--no-port-mapping", "--listen", "127.0.0.1:0", "--data")


class Load:
    """Writes at one member and reads at another member without a pause. No operation is retried."""

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes, self.skipped, self.is_stopped = nodes, None, threading.Event()
        self.values: dict[str, bytes] = {}
        self.rounds = 0
        self.next_rewrite = [0.0] * MEMBERS

    def __enter__(self) -> "Load":
        self.pool = ThreadPoolExecutor(1)
        self.running = self.pool.submit(self._run)
        return self

    def __exit__(self, *_: object) -> None:
        self.is_stopped.set()
        self.pool.shutdown()
        self.running.result()

    def wait(self, rounds: int) -> None:
        goal = self.rounds + rounds
        until("the load continues", lambda: self.rounds >= goal or self.running.done())
        assert not self.running.done(), self.running.exception()

    @contextmanager
    def without(self, index: int) -> Iterator[None]:
        """Keeps the clients away from the API of a member. Its peers get no notice."""
        self.skipped = index
        self.wait(1)
        yield
        self.skipped = None

    def _run(self) -> None:
        while not self.is_stopped.is_set():
            first, second = random.sample([index for index in range(MEMBERS) if index != self.skipped], 2)
            writer, reader, name = self.nodes[first], self.nodes[second], f"round-{self.rounds}"
            content = os.urandom(random.choice([100, CHUNK + 100]))
            writer.put(content, f"name={name}")
            file, record = f"/v1/files/{name}", f"/v1/records/latest@{writer.id}"
            self.values[file] = content
            if time.monotonic() >= self.next_rewrite[first]:
                writer.request("PUT", "/v1/records/latest", name.encode()).json()
                self.values[record] = name.encode()
                self.next_rewrite[first] = time.monotonic() + REWRITE_INTERVAL
            for path in (file, record, random.choice(list(self.values))):
                assert reader.request("GET", path).body == self.values[path], path
            check_tunnel(reader, f"web@{writer.id}")
            self.rounds += 1


def check_tunnel(node: Node, service: str) -> None:
    with socket.create_connection(host_and_port(node.api), SECONDS) as tunnel, tunnel.makefile("rb") as answer:
        path = f"/v1/services/{service}/tunnel"
        tunnel.sendall(node.head_of("POST", path, "Connection: Upgrade", "Upgrade: kad-tunnel"))
        assert b" 101 " in answer.readline(), answer.read1()
        while answer.readline().strip():
            pass
        tunnel.sendall(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")
        assert b" 200 " in answer.readline()


def add_member(network: Network, *options: str) -> Node:
    file = network.next_directory().with_suffix(".join")
    file.write_text(json.dumps(network.nodes[0].command("member", "add", f"member-{file.stem}", *options)))
    return network.start("--join", str(file))


def wait_until_healthy(nodes: list[Node]) -> None:
    for node in nodes:
        node.command("status", "--wait")


def check_refusal(program: str, data: Path, message: bytes) -> None:
    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}

    before = files()
    refusal = run(program, *RUN, data, "--api", "127.0.0.1:0", status=2, timeout=SECONDS).stderr
    assert message in refusal and b"hint: " in refusal, refusal
    assert files() == before


def kill_during_migration(*arguments: object) -> None:
    with subprocess.Popen([NEXT, *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        try:
            pages = (line for line in process.stdout if b"migrating" in line)
            assert next(pages) and next(pages)
        finally:
            process.kill()


def use_new_formats(network: Network) -> str:
    """The first member runs the next release, and the other members do not. Returns the key of a new record."""
    new, old = network.nodes[:2]
    new.put(b"a pin in a new collection", "label=next-only")
    assert not old.get("/v1/pins?label=next-only")["pins"]

    def keys() -> list[str]:
        return re.findall(r"next record (\w{64})", new.data.with_suffix(".log").read_text())

    until("a new record is stored", keys)
    assert old.request("GET", f"/v1/files/{keys()[0]}").status == 404
    # The old program starts with a new join file and certificate.
    assert add_member(network, "--no-store").request("GET", "/v1/files/round-0").status == 200
    network.nodes.pop().stop()
    return keys()[0]


@pytest.mark.parametrize(("old", "new"), [(CURRENT, NEXT)])
def test_a_rolling_upgrade_fails_no_operation_and_loses_nothing(old: str, new: str) -> None:
    version = run(new, "--version").stdout.split()[1].decode()
    with Network(old) as network, Network(old) as outside:
        run(old, "member", "init", "family", "--member", "member-0", "--data", network.next_directory())
        network.start()
        nodes, target = network.nodes, outside.start().metrics
        while len(nodes) < MEMBERS:
            add_member(network)
        for node in nodes:
            node.command("service", "add", "web", target, "--shared")
        wait_until_healthy(nodes)

        with Load(nodes) as load:
            load.wait(20)
            for index, node in enumerate(nodes):
                with load.without(index):
                    node.stop()
                    load.wait(3)
                    if new == NEXT:
                        kill_during_migration(*RUN, node.data)
                    nodes[index] = network.launch(new, node.data, "--listen", node.address)
                    wait_until_healthy([nodes[index]])
                assert nodes[index].id == node.id
                assert nodes[index - 1].get(f"/v1/members/member-{index}")["version"] == version
                if new == NEXT and index == 0:
                    new_record = use_new_formats(network)
                load.wait(10)
                wait_until_healthy(nodes)

        for node in nodes:
            for path, value in load.values.items():
                assert node.request("GET", path).body == value, path
            if new == NEXT:
                assert "migrating" in node.data.with_suffix(".log").read_text(), "the kill came too late"
                assert node.get("/v1/pins?label=next-only")["pins"]
                assert node.request("GET", f"/v1/files/{new_record}").body.startswith(b"next")
        if new == NEXT:
            nodes[0].stop()
            check_refusal(old, nodes[0].data, b"a newer version")
        print(f"{load.rounds} rounds of 2 writes, 3 reads and a tunnel; {len(load.values)} values at each member")


@archives("standalone", "cluster", "private", "open", "members")
def test_the_next_release_migrates_the_data_of_each_release_in_spite_of_a_kill(archive: Path) -> None:
    with Deployment() as deployment:
        report = deployment.unpack(archive)
        setup = report["setup"] | {"daemons": dict.fromkeys(report["setup"]["daemons"], (NEXT,)), "app": None}
        deployment.set_clock(setup["written"] + SOON)
        for name in setup["daemons"]:
            kill_during_migration("run", "--data", name)

        deployment.start_soon(setup)
        deployment.check_answers({request: answer for request, answer in report["soon"].items() if request != "app"})
