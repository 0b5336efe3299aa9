"""The row that times each operation through each interface, beside the library and beside a floor.

One node with a disk serves one caller, so the figures show what an interface adds. Each figure is a median.
"""

import asyncio
import json
import os
import socket
import subprocess
import time
from argparse import Namespace as Options
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

from lab.namespace import LabError
from lab.requirements import program
from nautilus_kad import Node
from processes import Daemon
from results import ROOT, Table, markdown, number
from stores import LISTED_PREFIX, fill
from testbed import Testbed

API_PORT, GATEWAY_PORT = 8000, 8080
CALLS = 21

# A small and a large value of each kind of record. The payload of a provider has at most 1,024 bytes.
SIZES = {"pair": (100, 60_000), "signed": (100, 60_000), "provider": (100, 1000), "immutable": (100, 60_000)}

LIST = "list of 10 pairs"

# Microseconds by the name of a case, such as "get pair 100".
Times = dict[str, float]

# Runs an operation on the record with this name and this value.
Call = Callable[[str, bytes], object]


def interfaces(testbed: Testbed, options: Options) -> Table:
    table = Table("The slowest operation of each interface, as a multiple of the library's time")
    for pairs in options.pairs:
        columns = _measure(testbed, pairs)
        library = columns["library"]
        for name, times in list(columns.items())[2:]:
            ratio, case = max((micros / library[case], case) for case, micros in times.items())
            table.cost(f"{name}, {pairs:,} pairs: {case}", ratio)

        rows = [[case, *(_cell(times, library, case) for times in columns.values())] for case in library]
        table.notes += markdown([[f"µs among {pairs:,} pairs", *columns], *rows]) + "\n"
    return table


def _cell(times: Times, library: Times, case: str) -> str:
    if case not in times:
        return "–"
    ratio = "" if times is library else f" ({times[case] / library[case]:.1f}×)"
    return number(times[case]) + ratio


def _measure(testbed: Testbed, pairs: int) -> dict[str, Times]:
    """The times of the floor, of the library, and of each interface that has the operation."""
    machine = testbed.client.namespace
    settings = [str(CALLS), json.dumps(SIZES)]
    fixture = str(Path(testbed.program).with_name("operations"))
    library = json.loads(machine.output(fixture, str(testbed.directory / f"library{pairs}"), str(pairs), *settings))

    data = testbed.directory / f"daemon{pairs}"
    flags = ["--api", f"127.0.0.1:{API_PORT}", "--gateway", f"127.0.0.1:{GATEWAY_PORT}", "--gateway-dht", "*"]
    flags += ["--gateway-write", "1GB", "--network-kind", "cluster", "--listen", "127.0.0.1:4000"]
    with Daemon(machine, [testbed.program], "--data", data, *flags):
        fill(testbed, data, pairs)
        script = [program("node"), str(Path(__file__).with_name("interfaces.mjs"))]
        client = [str(ROOT / "kad-node/js/dist/index.js"), f"http://127.0.0.1:{GATEWAY_PORT}"]
        javascript = json.loads(machine.output(*script, *client, *settings))
        with machine.entered():
            return {
                "floor": _time_floor(testbed.directory, library),
                "library": library,
                "HTTP": _time_http(testbed, data),
                "Python": _time_python(data),
                "CLI": _time_cli(testbed, data),
                **javascript,
            }


def _time(interface: str, calls: dict[str, Call]) -> Times:
    """Runs the calls in their order, so that the gets and deletions of a kind find what its puts have written."""
    times = {}
    for case, call in calls.items():
        for size in SIZES.get(case.split()[1], [None]):
            samples = []
            for count in range(CALLS):
                value = os.urandom((size or 0) // 2).hex().encode()
                began = time.perf_counter()
                call(f"{interface}-{size}-{count}", value)
                samples.append((time.perf_counter() - began) * 1e6)
            times[f"{case} {size}" if size else case] = median(samples)
    return times


def _time_floor(directory: Path, cases: Times) -> Times:
    """A write appends its value and syncs once. A read moves its value through a socket."""
    sender, receiver = socket.socketpair()
    with sender, receiver, (directory / "floor").open("ab", buffering=0) as file:

        def write(_: str, value: bytes) -> None:
            file.write(value)
            os.fdatasync(file.fileno())

        def read(_: str, value: bytes) -> None:
            sender.sendall(value)
            receiver.recv(len(value), socket.MSG_WAITALL)

        calls: dict[str, Call] = {"put": write, "get": read, "delete": lambda name, _: write(name, b"x")}
        times = _time("floor", {f"{verb} {kind}": call for kind in SIZES for verb, call in calls.items()})
    return {case: micros for case, micros in times.items() if case in cases}


def _time_http(testbed: Testbed, data: Path) -> Times:
    token = subprocess.check_output([testbed.program, "admin", "token", "--data", data], text=True).strip()
    connection = HTTPConnection("127.0.0.1", API_PORT)

    def request(method: str, path: str, body: bytes | None = None) -> None:
        connection.request(method, f"/v1/{path}", body, {"Authorization": f"Bearer {token}"})
        response = connection.getresponse()
        text = response.read()
        if response.status >= 300:
            raise LabError(f"{method} {path}: {response.status} {text!r}")

    calls: dict[str, Call] = {LIST: lambda *_: request("GET", f"keys?prefix={LISTED_PREFIX}")}
    for kind, route in (("pair", "kv"), ("signed", "records"), ("provider", "providers")):
        calls[f"put {kind}"] = lambda name, value, route=route: request("PUT", f"{route}/{name}", value)
        calls[f"get {kind}"] = lambda name, _, route=route: request("GET", f"{route}/{name}")
        calls[f"delete {kind}"] = lambda name, _, route=route: request("DELETE", f"{route}/{name}")
    return _time("http", calls)


def _time_python(data: Path) -> Times:
    async def attach() -> Node:
        return await Node.attach(data)

    with asyncio.Runner() as runner:
        run = runner.get_loop().run_until_complete
        node = run(attach())
        calls: dict[str, Call] = {
            "put pair": lambda name, value: run(node.put(name, value)),
            "get pair": lambda name, _: run(node.get(name)),
            "delete pair": lambda name, _: run(node.delete(name)),
            "put signed": lambda name, value: run(node.put_record(name, value)),
            "get signed": lambda name, _: run(node.get_record(name)),
            "delete signed": lambda name, _: run(node.delete_record(name)),
            "put provider": lambda name, value: run(node.provide(name, value)),
            "get provider": lambda name, _: run(node.providers(name)),
            "delete provider": lambda name, _: run(node.withdraw(name)),
        }
        times = _time("python", calls)
        run(node.close())
    return times


def _time_cli(testbed: Testbed, data: Path) -> Times:
    def run(*arguments: str | bytes) -> None:
        subprocess.run([testbed.program, *arguments, "--data", data], capture_output=True, check=True)

    calls: dict[str, Call] = {
        LIST: lambda *_: run("ls", LISTED_PREFIX),
        "put pair": lambda name, value: run("put", name, value),
        "get pair": lambda name, _: run("get", name),
        "delete pair": lambda name, _: run("rm", name),
        "put signed": lambda name, value: run("record", "put", name, value),
        "get signed": lambda name, _: run("record", "get", name),
        "delete signed": lambda name, _: run("record", "rm", name),
        "put provider": lambda name, value: run("provide", name, "--payload", value),
        "get provider": lambda name, _: run("providers", name),
        "delete provider": lambda name, _: run("provide", name, "--withdraw"),
    }
    return _time("cli", calls)
