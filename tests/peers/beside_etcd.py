"""The row in which a cluster of three daemons runs beside three members of etcd.

Both systems sync each write to disk, and both get HTTP requests with keep-alive from wrk. etcd answers them through
its JSON gateway.
"""

import base64
import json
import re
import time
from argparse import Namespace as Options
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

from clusters import start_cluster
from lab.namespace import LabError
from lab.requirements import program
from processes import Process
from results import Table
from testbed import Machine, Testbed
from usage import used_by

MEMBERS = 3
API_PORT, ETCD_CLIENT_PORT, ETCD_PEER_PORT = 8000, 2370, 2380
ROUNDS, SECONDS, CLIENTS = 5, 4, 32

# The pause after a load, in which a system finishes its work in the background.
PAUSE_SECONDS = 1

LISTS = 21

# The keys of load.lua are "key", a series of one digit, and eight digits. These ten keys have one prefix.
LISTED_PREFIX, LISTED_END, LISTED_KEYS = "key00000001", "key00000002", 10


@dataclass(frozen=True)
class Load:
    """The result of one run of wrk."""

    requests: int
    rate: float
    written: int


@dataclass(frozen=True)
class System:
    name: str
    machine: Machine
    port: int
    processes: list[Process]
    token: str = ""

    def load(self, verb: str, clients: int, series: int, stored: int = 0) -> Load:
        """Runs `put` with new keys, `overwrite` with one key, or `get` with the first `stored` keys of a series."""
        before = used_by(self.processes).written
        options = ["-t1", f"-c{clients}", f"-d{SECONDS}s", "-s", str(Path(__file__).with_name("load.lua"))]
        arguments = [self.name, verb, str(series), str(stored), self.token]
        url = f"http://127.0.0.1:{self.port}"
        output = self.machine.namespace.output(program("wrk"), *options, url, "--", *arguments)
        time.sleep(PAUSE_SECONDS)

        requests, failures, microseconds = map(int, re.findall(r"^result (\d+) (\d+) (\d+)", output, re.MULTILINE)[0])
        if failures or not requests:
            raise LabError(f"{self.name}: {failures} of {requests} requests to {verb} have failed")
        return Load(requests, requests * 1e6 / microseconds, used_by(self.processes).written - before)

    def list_milliseconds(self) -> float:
        connection = HTTPConnection("127.0.0.1", self.port)
        self.machine.namespace.within(connection.connect)
        samples = []
        for _ in range(LISTS):
            began = time.monotonic()
            count = self._list(connection)
            samples.append((time.monotonic() - began) * 1000)
            if count != LISTED_KEYS:
                raise LabError(f"{self.name} lists {count} keys instead of {LISTED_KEYS}")
        return median(samples)

    def _list(self, connection: HTTPConnection) -> int:
        if self.name == "etcd":
            bounds = {"key": _base64(LISTED_PREFIX), "range_end": _base64(LISTED_END), "keys_only": True}
            connection.request("POST", "/v3/kv/range", json.dumps(bounds))
            return len(json.load(connection.getresponse())["kvs"])
        headers = {"Authorization": f"Bearer {self.token}"}
        connection.request("GET", f"/v1/keys?prefix={LISTED_PREFIX}", headers=headers)
        return connection.getresponse().read().count(LISTED_PREFIX.encode())


def beside_etcd(testbed: Testbed, options: Options) -> Table:
    version = testbed.client.namespace.output(program("etcd"), "--version").split()[2]
    table = Table("Pairs of 100 bytes in a cluster of three daemons, over HTTP", f"etcd {version}")
    with ExitStack() as stack:
        systems = [_start_daemons(testbed, stack), _start_etcd(testbed, stack)]
        rounds = [_run_round(systems, number) for number in range(ROUNDS)]
        lists = [system.list_milliseconds() for system in systems]

    def medians(name: str, figure: Callable[[Load], float] = lambda load: load.rate) -> list[float]:
        return [median(figure(loads[name][index]) for loads in rounds) for index in range(len(systems))]

    table.rate(f"puts/s, {CLIENTS} clients", *medians("puts"), at_least=1)
    table.rate(f"gets/s, {CLIENTS} clients", *medians("gets"), at_least=1.2)
    table.rate("puts/s, one client", *medians("single puts"), at_least=1)
    table.rate("puts/s of one key, one client", *medians("overwrites"), at_least=1)
    written = medians("single puts", lambda load: load.written / load.requests / 1000)
    table.cost("kB that all members write for a put of one client", *written, at_most=2)
    table.cost(f"list of {LISTED_KEYS} keys, ms", *lists)
    return table


def _run_round(systems: list[System], number: int) -> dict[str, list[Load]]:
    """Each load runs on one system after the other. Both kinds of puts have a series of keys of their own."""
    puts = [system.load("put", CLIENTS, number) for system in systems]
    stored = min(load.requests for load in puts) - CLIENTS
    return {
        "puts": puts,
        "gets": [system.load("get", CLIENTS, number, stored) for system in systems],
        "single puts": [system.load("put", 1, ROUNDS + number) for system in systems],
        "overwrites": [system.load("overwrite", 1, number) for system in systems],
    }


def _start_daemons(testbed: Testbed, stack: ExitStack) -> System:
    directories = [testbed.directory / f"node{number}" for number in range(MEMBERS)]
    machine = testbed.add_machine()
    api = ["--api", f"127.0.0.1:{API_PORT}"]
    daemons = start_cluster(testbed, stack, machine, directories, [testbed.program], api)
    token = machine.namespace.output(testbed.program, "admin", "token", "--data", str(directories[0]))
    return System("kad", machine, API_PORT, list(daemons), token.strip())


def _start_etcd(testbed: Testbed, stack: ExitStack) -> System:
    machine = testbed.add_machine()
    peers = [f"http://127.0.0.1:{ETCD_PEER_PORT + number}" for number in range(MEMBERS)]
    cluster = ",".join(f"member{number}={url}" for number, url in enumerate(peers))
    members = []
    for number, peer in enumerate(peers):
        client = f"http://127.0.0.1:{ETCD_CLIENT_PORT + number}"
        flags = {
            "name": f"member{number}",
            "data-dir": testbed.directory / f"etcd{number}",
            "initial-cluster": cluster,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "listen-client-urls": client,
            "advertise-client-urls": client,
        }
        command = [program("etcd"), *(f"--{name}={value}" for name, value in flags.items())]
        members.append(stack.enter_context(machine.start(*command)))

    if members[0].errors.wait(lambda line: "ready to serve client requests" in line, 30) is None:
        raise LabError(f"etcd has not started; {members[0].said()}")
    return System("etcd", machine, ETCD_CLIENT_PORT, members)


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
