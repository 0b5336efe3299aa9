"""The rows about networks of many nodes in one process, beside rust-libp2p and a bare quinn handshake.

Nautilus KAD is measured by `tests/benches/benches/network`, and its peers by the programs in `src/bin`.
"""

import json
import subprocess
from argparse import Namespace as Options
from pathlib import Path

from lab.namespace import LabError
from results import ROOT, Table
from testbed import Testbed
from usage import COMMAND_SECONDS

OPERATIONS = 1000


def small_values(testbed: Testbed, options: Options) -> Table:
    nodes = options.nodes or 100
    ours = _scenario(testbed, options, "rates", nodes, "--ops", OPERATIONS)
    theirs = _run(testbed, _peer(options, "libp2p-rates"), nodes, OPERATIONS)
    table = Table(f"Values of 1 kB among {nodes:,} nodes, 32 operations at a time", "rust-libp2p")
    for kind, target in (("lookups", 7), ("puts", 6), ("gets", 4)):
        table.rate(f"{kind}/s", ours[f"{kind}_per_second"], theirs[f"{kind}_per_second"], at_least=target)
    return table


def pool(testbed: Testbed, options: Options) -> Table:
    nodes = options.nodes or 500
    ours = _scenario(testbed, options, "pool", nodes)
    if ours["handshakes_per_lookup"] < 1:
        raise LabError(f"{nodes} nodes fit into the pools; give more with --nodes")
    handshake = _run(testbed, _peer(options, "handshake"))["cpu_ms_per_handshake"]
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


def dead_nodes(testbed: Testbed, options: Options) -> Table:
    nodes = options.nodes or 500
    ours = _scenario(testbed, options, "dead", nodes)
    table = Table(f"Median time for 1 kB, after 15 % of {nodes:,} nodes were killed", "before the kill")
    for kind in ("put", "get"):
        table.cost(f"{kind}, ms", ours[f"{kind}_ms_with_dead"], ours[f"{kind}_ms"], at_most=2)
    return table


def _scenario(
    testbed: Testbed, options: Options, name: str, nodes: int, *arguments: object, may_fail: bool = False
) -> dict:
    program = options.network_program or _build("network", "build", "--release", "-pkad-benches", "--bench=network")
    return _run(testbed, program, name, "--nodes", nodes, *arguments, "--json", may_fail=may_fail)


def _peer(options: Options, name: str) -> Path:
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
        status = process.wait(COMMAND_SECONDS)
        if not process.out.all() or (status and not may_fail):
            raise LabError(f"{process.called()} exited with {status}; {process.said()}")
        return process.first_line()
