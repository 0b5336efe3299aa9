"""The rows about networks of many nodes in one process, beside rust-libp2p and a bare quinn handshake.

Nautilus KAD is measured by `tests/benches/benches/network`, and its peers by the programs in `src/bin`.
"""

import json
import os
import signal
import subprocess
import time
from argparse import Namespace as Options
from pathlib import Path
from statistics import median

from lab.namespace import LabError
from results import ROOT, Table
from testbed import Testbed

OPERATIONS = 1000

# Time limit for one run of a program.
RUN_SECONDS = 3600

# Single runs of a rate differ by a factor of 2.
RUNS = 5

# Nodes in the rows beside rust-libp2p with a round trip. With 300 nodes, rust-libp2p saturates two cores.
INTERNET_NODES = 120

# Operations of each kind in those rows, and in the row `tail`.
INTERNET_OPERATIONS, TAIL_OPERATIONS = 100, 300

# The addresses of nodes with their own subnets.
SUBNETS = "10.128.0.0/9"

# A process with a quarter of a core runs on one core, and alternates between these times in seconds.
RUNNING, STOPPED = 0.025, 0.075

# Each of these lookups takes seconds.
LOOKUPS_AFTER_SLOW_JOINS = 30


def small_values(testbed: Testbed, options: Options) -> Table:
    nodes = options.nodes or 100
    ours, theirs = _median_rates(testbed, options, "rates", nodes)
    table = Table(f"Values of 1 kB among {nodes:,} nodes on loopback", "rust-libp2p")
    for kind, target in (("lookups", 5.5), ("puts", 5), ("gets", 7)):
        table.rate(f"{kind}/s", ours[f"{kind}_per_second"], theirs[f"{kind}_per_second"], at_least=target)
    table.cost("requests per get", ours["requests_per_get"])
    return table


def pair_rates(testbed: Testbed, options: Options) -> Table:
    nodes = options.nodes or 100
    ours, theirs = _median_rates(testbed, options, "pair-rates", nodes)
    table = Table(f"Pairs of 1 kB among {nodes:,} nodes on loopback", "rust-libp2p")
    for label, our_kind, their_kind, target in (
        ("puts/s", "puts", "puts", 4),
        ("gets/s of the newest value", "newest_gets", "newest_gets", None),
        ("gets/s of the first replica", "first_gets", "first_gets", 3),
        ("gets/s, our newest value beside their first replica", "newest_gets", "first_gets", 1),
    ):
        table.rate(label, ours[f"{our_kind}_per_second"], theirs[f"{their_kind}_per_second"], at_least=target)
    table.cost("requests per put", ours["requests_per_put"])
    table.cost("requests per get of the newest value", ours["requests_per_newest_get"])
    table.cost("requests per get of the first replica", ours["requests_per_first_get"])
    return table


def _median_rates(testbed: Testbed, options: Options, scenario: str, nodes: int) -> tuple[dict, dict]:
    """The median of each figure of Nautilus KAD and of rust-libp2p, from alternating runs."""
    ours = []
    theirs = []
    for _ in range(RUNS):
        ours.append(_scenario(testbed, options, scenario, nodes, "--ops", OPERATIONS))
        theirs.append(_run(testbed, build_peer(options, "libp2p-network"), scenario, nodes, OPERATIONS))
    return _medians(ours), _medians(theirs)


def _medians(runs: list[dict]) -> dict:
    return {name: median(run[name] for run in runs) for name in runs[0]}


def internet_100ms(testbed: Testbed, options: Options) -> Table:
    return _internet(testbed, options, 100)


def internet_300ms(testbed: Testbed, options: Options) -> Table:
    return _internet(testbed, options, 300)


def _internet(testbed: Testbed, options: Options, rtt: int) -> Table:
    nodes = options.nodes or INTERNET_NODES
    ours = _latencies(testbed, options, nodes, rtt, INTERNET_OPERATIONS)
    peer = build_peer(options, "libp2p-network")
    theirs = _run(testbed, *testbed.with_delays(send_ms=rtt // 2), peer, "latencies", nodes, INTERNET_OPERATIONS)
    table = Table(f"{nodes:,} nodes with a round trip of {rtt} ms", "rust-libp2p")
    table.cost("join, median ms", ours["join_ms"], theirs["join_ms"])
    _add_latencies(table, ours, theirs)
    # A failed operation of Nautilus KAD fails the row.
    failed = sum(count for key, count in theirs.items() if key.startswith("failed_"))
    table.cost("failed or inexact lookups with 15 % dead", 0, failed)
    return table


def tail(testbed: Testbed, options: Options) -> Table:
    nodes = options.nodes or 800
    ours = _latencies(testbed, options, nodes, 100, TAIL_OPERATIONS)
    table = Table(f"{nodes:,} nodes with a round trip of 100 ms")
    _add_latencies(table, ours, {})
    table.cost("lookup, p99 divided by the median", ours["lookup_p99_ms"] / ours["lookup_ms"], at_most=1.8)
    return table


def _add_latencies(table: Table, ours: dict, theirs: dict) -> None:
    for kind, suffix in (("lookup", ""), ("put", ""), ("get", ""), ("lookup", "_with_dead")):
        state = " with 15 % dead" if suffix else ""
        for figure, label in (("ms", "median"), ("p99_ms", "p99")):
            key = f"{kind}_{figure}{suffix}"
            table.cost(f"{kind}{state}, {label} ms", ours[key], theirs.get(key))


def _latencies(testbed: Testbed, options: Options, nodes: int, rtt: int, operations: int) -> dict:
    testbed.client.namespace.ip(f"route add local {SUBNETS} dev lo")
    arguments = ["latencies", "--nodes", nodes, "--ops", operations, "--own-subnets", "--json"]
    return _run(testbed, *testbed.with_delays(send_ms=rtt // 2), build_benchmark(options), *arguments)


def pool(testbed: Testbed, options: Options) -> Table:
    """The cost of requests in a network that exceeds the connection pools, so that most requests need a handshake.

    CPU time, handshakes and bytes are those of the whole network. The bare handshake also authenticates both ends with
    Ed25519.
    """
    nodes = options.nodes or 500
    ours = _scenario(testbed, options, "pool", nodes)
    if ours["handshakes_per_lookup"] < 1:
        raise LabError(f"{nodes} nodes fit into the pools; give more with --nodes")
    handshake = _run(testbed, build_peer(options, "handshake"))["cpu_ms_per_handshake"]
    table = Table(f"{nodes:,} nodes with pools of 128 connections", "a bare quinn handshake")
    table.cost("request to a new peer, CPU-ms", ours["cpu_ms_per_new_peer"], handshake, at_most=1.5)
    table.cost("lookup, CPU-ms", ours["cpu_ms_per_lookup"])
    table.cost("lookup, handshakes", ours["handshakes_per_lookup"])
    table.cost("lookup, kB of messages", ours["message_bytes_per_lookup"] / 1000)
    table.cost("join, handshakes", ours["handshakes_per_join"])
    table.cost("join, handshakes in the worst run of 50 joins", ours["max_handshakes_per_join"])
    return table


def joins(testbed: Testbed, options: Options) -> Table:
    nodes = options.nodes or 1000
    # Failed operations are the figures of this row.
    ours = _scenario(testbed, options, "joins", nodes, may_fail=True)
    table = Table(f"{nodes:,} nodes join, 16 at a time")
    table.cost("failed joins", int(ours["failed_joins"]), at_most=0)
    table.cost("most handshakes until a node is usable", int(ours["max_handshakes_until_usable"]), at_most=40)
    table.rate("exact lookups afterwards, %", ours["exact_lookups_percent"], at_least=100)
    return table


def slow_joins(testbed: Testbed, options: Options) -> Table:
    """As `joins`, while the process runs on one core for a quarter of the time."""
    nodes = options.nodes or 1000
    core = min(os.sched_getaffinity(0))
    arguments = ["joins", "--nodes", nodes, "--ops", LOOKUPS_AFTER_SLOW_JOINS, "--json"]
    with testbed.client.start("taskset", "-c", core, build_benchmark(options), *arguments) as run:
        deadline = time.monotonic() + RUN_SECONDS
        while run.process.poll() is None and time.monotonic() < deadline:
            for number, seconds in ((signal.SIGSTOP, STOPPED), (signal.SIGCONT, RUNNING)):
                run.process.send_signal(number)
                time.sleep(seconds)
        run.wait(1)
        ours = run.first_line()
    table = Table(f"{nodes:,} nodes join, 16 at a time, with a quarter of a core")
    table.cost("failed joins", int(ours["failed_joins"]), at_most=0)
    table.cost("join, median ms", ours["join_ms"])
    table.cost("join, p99 ms", ours["join_p99_ms"])
    table.rate("exact lookups afterwards, %", ours["exact_lookups_percent"])
    return table


def dead_nodes(testbed: Testbed, options: Options) -> Table:
    """Puts and gets on loopback, before and after 15 % of the nodes begin to drop all packets."""
    nodes = options.nodes or 500
    ours = _scenario(testbed, options, "dead", nodes)
    table = Table(f"Median time for 1 kB, after 15 % of {nodes:,} nodes were killed", "before the kill")
    for kind in ("put", "get"):
        table.cost(f"{kind}, ms", ours[f"{kind}_ms_with_dead"], ours[f"{kind}_ms"], at_most=2)
    return table


def _scenario(
    testbed: Testbed, options: Options, name: str, nodes: int, *arguments: object, may_fail: bool = False
) -> dict:
    return _run(testbed, build_benchmark(options), name, "--nodes", nodes, *arguments, "--json", may_fail=may_fail)


def build_benchmark(options: Options) -> Path:
    return options.network_program or _build("network", "build", "--release", "-pkad-benches", "--bench=network")


def build_peer(options: Options, name: str) -> Path:
    manifest = ROOT / "tests/peers/Cargo.toml"
    return _build(name, "build", "--release", "--manifest-path", manifest, "--target-dir", options.peers_target)


def _build(name: str, *arguments: object) -> Path:
    """Runs cargo, and returns the path of the program with this name."""
    command = ["cargo", *map(str, arguments), "--locked", "--message-format=json-render-diagnostics"]
    built = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if built.returncode:
        raise LabError(f"the build of {name} failed")
    messages = map(json.loads, built.stdout.splitlines())
    return next(
        Path(line["executable"]) for line in messages if line.get("executable") and line["target"]["name"] == name
    )


def _run(testbed: Testbed, *command: object, may_fail: bool = False) -> dict:
    """Runs a program, and returns the JSON object that it prints."""
    with testbed.client.start(*command) as process:
        status = process.wait(RUN_SECONDS)
        if not process.out.all() or (status and not may_fail):
            raise LabError(f"{process.called()} exited with {status}; {process.said()}")
        return process.first_line()
