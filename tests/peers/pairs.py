"""The latency of key-value pairs in Nautilus KAD, rust-libp2p, OpenDHT and HyperDHT.

This module schedules the operations, kills nodes and checks the results, so all systems get the same work. Each system
has a small program that runs its nodes in one process. The program takes the number of nodes as its last argument,
starts node n at `_address(n)`, and prints `{}` once all nodes have joined. Each line of input then starts an operation:

    put NODE KEY VALUE    stores a value, whose first digit is its version
    get NODE KEY          reads the newest value
    first NODE KEY        reads the first replica that arrives

The end of an operation prints `{"key": KEY, "ms": DURATION, "ok": BOOLEAN, "value": VALUE}`. The value is empty for a
put, and for a missing key.
"""

import json
import random
import subprocess
import time
import tomllib
from argparse import Namespace as Options
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from lab.namespace import LabError, Namespace
from networks import INTERNET_NODES, SUBNETS, build_benchmark, build_peer
from processes import Process
from results import (
    ALL_ALIVE,
    DEAD_PERCENT,
    GET_FIRST,
    GET_NEWEST,
    KINDS,
    OURS,
    PUT,
    SOME_DEAD,
    STATES,
    TARGET,
    Table,
    markdown,
)
from testbed import Testbed
from usage import used_by

HERE = Path(__file__).resolve().parent
NODE_MODULES = TARGET / "venv/npm/node_modules"

RTT_MS = 100
VALUE_BYTES = 100

# Networks of each system. Nodes can die unnoticed only once, so more samples need more networks.
NETWORKS = 3

# The joins have ended once a program uses less than this share of a core for this time. The keep-alives of
# 120 idle nodes of rust-libp2p take up to half a core.
QUIET_LOAD = 0.75
QUIET_SECONDS = 5

# Time before each batch of operations, in which the background work of the previous batch ends.
PAUSE_SECONDS = 1

# The operations of a batch start evenly within this time. In a longer batch, the last operations would profit from the
# timeouts of the first operations. A shorter batch would saturate two cores.
BATCH_SECONDS = 1

# Time limit for the joins, and for each result.
TIMEOUT_SECONDS = 300

# Nodes for one sample of each kind in both states: 8 measured nodes, 2 writers, and 2 nodes that may die.
NODES_PER_SAMPLE = 12


@dataclass(frozen=True)
class System:
    """A DHT, the command that runs its nodes, and its guarantees."""

    name: str
    version: str
    command: list
    record: str
    write: str
    read: str


@dataclass(frozen=True)
class Operation:
    """A line of input for a program, and the values that are correct results."""

    kind: str
    key: str
    line: str
    expected: tuple[str, ...] = ("",)


@dataclass(frozen=True)
class Sample:
    kind: str
    ms: float
    is_correct: bool


def latencies(testbed: Testbed, options: Options) -> Table:
    nodes = options.nodes or INTERNET_NODES
    if nodes < 3 * NODES_PER_SAMPLE:
        raise LabError(f"this row needs at least {3 * NODES_PER_SAMPLE} nodes; give more with --nodes")
    systems = _systems(options)

    samples = {state: defaultdict(list) for state in STATES}
    for seed in range(NETWORKS):
        for system in systems:
            for state, batch in _measure_network(testbed, system, nodes, seed).items():
                samples[state][system.name] += batch

    table = Table(f"Pairs among {nodes:,} nodes with a round trip of {RTT_MS} ms", notes=_guarantees(systems))
    for statistic, summarize in (("median", median), ("maximum", max)):
        for state in STATES:
            for kind in KINDS:
                figures = {name: summarize(_durations(name, kind, batch)) for name, batch in samples[state].items()}
                has_target = summarize is median and kind in (PUT, GET_NEWEST)
                table.costs(f"{kind}, {state}, {statistic} ms", figures, at_most=1 if has_target else None)
    for state in STATES:
        wrong = {name: sum(not sample.is_correct for sample in batch) for name, batch in samples[state].items()}
        table.costs(f"failed or wrong among {len(samples[state][OURS])} operations, {state}", wrong)
    return table


def _systems(options: Options) -> list[System]:
    query = ["dpkg-query", "--show", "--showformat=${source:Upstream-Version}", "python3-opendht"]
    opendht_version = subprocess.run(query, capture_output=True, text=True, check=False).stdout
    hyperdht_manifest = NODE_MODULES / "hyperdht/package.json"
    if not opendht_version or not hyperdht_manifest.exists():
        raise LabError("OpenDHT or HyperDHT is not installed; run `.ci/setup speed`")
    crates = tomllib.loads((HERE / "Cargo.lock").read_text())["package"]

    return [
        System(
            name=OURS,
            version="",
            command=[build_benchmark(options), "commands", "--own-subnets", "--nodes"],
            record="signed and versioned; any node may write",
            write="11 of 20 holders have acknowledged",
            read="11 holders have answered, which overlaps with the write quorum",
        ),
        System(
            name="rust-libp2p",
            version=next(crate["version"] for crate in crates if crate["name"] == "libp2p"),
            command=[build_peer(options, "libp2p-network"), "commands"],
            record="unsigned; a holder keeps the value that arrived last",
            write="11 of 20 holders have acknowledged",
            read="11 replicas have arrived; the application counts and compares them",
        ),
        System(
            name="OpenDHT",
            version=opendht_version,
            # Debian's package is only for Debian's interpreter.
            command=["/usr/bin/python3", HERE / "opendht_network.py"],
            record="unsigned here; a put adds a value to the key",
            write="the 8 closest responsive nodes have acknowledged",
            read="the 8 closest responsive nodes have answered; the application compares the values",
        ),
        System(
            name="HyperDHT",
            version=json.loads(hyperdht_manifest.read_text())["version"],
            command=["env", f"NODE_PATH={NODE_MODULES}", "node", HERE / "hyperdht_network.js"],
            record="signed and versioned; only the owner may write",
            write="the 20 closest responsive nodes have answered or timed out; one answer suffices",
            read="the 20 closest responsive nodes have answered",
        ),
    ]


def _guarantees(systems: list[System]) -> str:
    rows = [["", "a record is", "a put returns when", "a get of the newest value returns when"]]
    for system in systems:
        rows.append([f"{system.name} {system.version}".strip(), system.record, system.write, system.read])
    return f"{markdown(rows, alignment='---')}\nIn every system, a get of the first replica may return an old value.\n"


def _measure_network(testbed: Testbed, system: System, nodes: int, seed: int) -> dict[str, list[Sample]]:
    """Starts a network, and measures one batch before the deaths and one batch directly after them."""
    # Each node has one role, so a measured operation is the first operation of its node. Node 0 is the bootstrap node.
    unused = list(range(1, nodes))
    random.Random(seed).shuffle(unused)
    dead = [unused.pop() for _ in range(nodes * DEAD_PERCENT // 100)]
    kinds = KINDS * (nodes // NODES_PER_SAMPLE)
    before = [_operation(kind, unused.pop()) for kind in kinds]
    after = [_operation(kind, unused.pop()) for kind in kinds]
    stored_keys = [operation.key for operation in before + after if operation.kind in (GET_NEWEST, GET_FIRST)]
    writers = {key: unused[number % len(unused)] for number, key in enumerate(stored_keys)}

    namespace = testbed.add_machine().namespace
    namespace.ip(f"route add local {SUBNETS} dev lo")
    command = [*testbed.with_delays(send_ms=RTT_MS // 2), *system.command, nodes]
    with Process(namespace, *map(str, command)) as program:
        program.first_line(TIMEOUT_SECONDS)
        _wait_until_quiet(system, program)

        for version in (1, 2):
            puts = _run_batch(system, program, [_put(writer, key, version) for key, writer in writers.items()])
            if not all(put.is_correct for put in puts):
                raise LabError(f"{system.name} did not store the pairs for the gets; {program.said()}")
            time.sleep(PAUSE_SECONDS)

        all_alive = _run_batch(system, program, before)
        time.sleep(PAUSE_SECONDS)
        _kill(namespace, dead)
        return {ALL_ALIVE: all_alive, SOME_DEAD: _run_batch(system, program, after)}


def _wait_until_quiet(system: System, program: Process) -> None:
    """Waits while the nodes fill their routing tables, so that no measured operation has to wait for a processor."""
    for _ in range(TIMEOUT_SECONDS // QUIET_SECONDS):
        before = used_by([program]).cpu_seconds
        time.sleep(QUIET_SECONDS)
        if used_by([program]).cpu_seconds - before < QUIET_LOAD * QUIET_SECONDS:
            return
    raise LabError(f"the idle nodes of {system.name} keep this machine busy; give fewer with --nodes")


def _operation(kind: str, node: int) -> Operation:
    key = f"key{node}"
    if kind == PUT:
        return _put(node, key, 1)
    if kind == GET_NEWEST:
        return Operation(kind, key, f"get {node} {key}", (_value(key, 2),))
    if kind == GET_FIRST:
        return Operation(kind, key, f"first {node} {key}", (_value(key, 1), _value(key, 2)))
    return Operation(kind, key, f"get {node} {key}")


def _put(node: int, key: str, version: int) -> Operation:
    return Operation(PUT, key, f"put {node} {key} {_value(key, version)}")


def _value(key: str, version: int) -> str:
    return f"{version}{key}".ljust(VALUE_BYTES, "x")


def _address(node: int) -> str:
    return f"10.{128 + node // 256}.{node % 256}.1"


def _kill(namespace: Namespace, nodes: list[int]) -> None:
    """Drops all packets from and to these nodes, so that their peers receive neither a notice nor an ICMP error."""
    addresses = ", ".join(map(_address, nodes))
    namespace.nft(f"""
        add table ip dead
        add chain ip dead input {{ type filter hook input priority 0; }}
        add rule ip dead input ip saddr {{ {addresses} }} drop
        add rule ip dead input ip daddr {{ {addresses} }} drop
    """)


def _run_batch(system: System, program: Process, operations: list[Operation]) -> list[Sample]:
    """Runs operations with distinct keys concurrently. A wrong result of Nautilus KAD fails the row."""
    first_line = len(program.out.all())
    began = time.monotonic()
    for number, operation in enumerate(operations):
        due = began + BATCH_SECONDS * number / len(operations)
        time.sleep(max(0, due - time.monotonic()))
        program.process.stdin.write(f"{operation.line}\n".encode())

    by_key = {operation.key: operation for operation in operations}
    samples = []
    for number in range(len(operations)):
        printed = program.out.wait(bool, TIMEOUT_SECONDS, first_line + number)
        if printed is None:
            raise LabError(f"an operation of {system.name} did not end; {program.said()}")
        _, line = printed

        result = json.loads(line)
        operation = by_key.pop(result["key"])
        is_correct = result["ok"] and result["value"] in operation.expected
        if system.name == OURS and not is_correct:
            raise LabError(f"wrong result of `{operation.line}`: {line}; {program.said()}")
        if is_correct and operation.kind == PUT and result["ms"] < RTT_MS:
            raise LabError(f"a put of {system.name} took less than a round trip; its datagrams are not delayed")
        samples.append(Sample(operation.kind, result["ms"], is_correct))
    return samples


def _durations(name: str, kind: str, samples: list[Sample]) -> list[float]:
    """The milliseconds of the correct operations of one kind."""
    durations = [sample.ms for sample in samples if sample.kind == kind and sample.is_correct]
    if not durations:
        raise LabError(f"{name}: every {kind} failed")
    return durations
