#!/usr/bin/env python3
"""Measures Nautilus KAD beside other programs. Prints a table for each row, and saves it in a JSON file.

Run it as root on an otherwise idle machine. A failed or wrong transfer fails the run; a missed target does not.
Each result records the commit of the checkout, so the measured program must be built from it.
The performance pages in docs/ explain the rows that they show, and report.py writes them into the documents.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from datetime import date
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "netns"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "kad-node/python"))

import beside_etcd
import checkout
import clusters
import daemons
import interfaces
import networks
import pairs
import results
import space
import stores
import transfers
from lab.namespace import LabError
from lab.requirements import check_machine, program
from lab.topology import Lab
from nautilus_kad import KadError
from testbed import Testbed

ROWS = {
    "members": transfers.members,
    "members-30ms": transfers.members_30ms,
    "files": transfers.files,
    "tunnel": transfers.tunnel,
    "link-30ms": transfers.link_30ms,
    "link-100ms": transfers.link_100ms,
    "slow-link": transfers.slow_link,
    "dead-node": transfers.dead_node,
    "small-files": space.small_files,
    "large-store": space.large_store,
    "imports": stores.imports,
    "interfaces": interfaces.interfaces,
    "beside-etcd": beside_etcd.beside_etcd,
    "syncs": daemons.syncs,
    "idle-members": daemons.idle_members,
    "dead-minority": clusters.dead_minority,
    "small-values": networks.small_values,
    "pair-latencies": pairs.latencies,
    "pair-rates": networks.pair_rates,
    "internet-100ms": networks.internet_100ms,
    "internet-300ms": networks.internet_300ms,
    "tail": networks.tail,
    "pool": networks.pool,
    "joins": networks.joins,
    "slow-joins": networks.slow_joins,
    "dead-nodes": networks.dead_nodes,
}

# These rows take about 5 minutes or more each.
LONG_ROWS = (
    "slow-link",
    "large-store",
    "imports",
    "interfaces",
    "small-values",
    *results.PAIR_ROWS,
    "internet-100ms",
    "internet-300ms",
    "tail",
    "slow-joins",
)

UNITS = {"kB": 10**3, "MB": 10**6, "GB": 10**9}


def parse_size(text: str) -> int:
    found = re.fullmatch(r"([1-9][0-9]*)(kB|MB|GB)", text)
    if not found:
        raise argparse.ArgumentTypeError(f"{text} is not a size such as 300MB or 1GB")
    return int(found[1]) * UNITS[found[2]]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    rows = f"{', '.join(ROWS)}; pairs for the chart of the README; page for the performance pages; or all"
    add("rows", nargs="*", metavar="ROW", help=f"{rows} [default: all but {', '.join(LONG_ROWS)}]")
    add("--program", metavar="FILE", help="program to measure [default: kad-node on PATH]")
    add("--json", type=Path, metavar="FILE", help="results; other rows in the file stay [default: target/speed.json]")
    for flag, default, meaning in (
        ("--size", "1GB", "members, files and tunnel"),
        ("--link-size", "200MB", "members-30ms, link-30ms and link-100ms"),
        ("--slow-size", "20MB", "slow-link"),
        ("--store-size", "10GB", "large-store"),
    ):
        add(flag, type=parse_size, default=default, metavar="SIZE", help=f"size for {meaning} [default: {default}]")
    pairs = "pairs in the store of imports and interfaces; repeat the flag for several sizes [default: 10000, 1000000]"
    add("--pairs", type=int, action="append", metavar="N", help=pairs)
    add("--fast-rate", type=int, metavar="MBIT", help="Mbit/s of link-100ms [default: the most that the link carries]")
    add("--nodes", type=int, metavar="N", help="nodes of the rows from small-values on [default: 100 to 1000]")
    add(
        "--network-program",
        metavar="FILE",
        help="program for these rows [default: build tests/benches/benches/network]",
    )
    add("--peers-target", type=Path, metavar="DIR", help="where the peers are built [default: target/peers]")
    add("--lab", default="speed", metavar="NAME", help="name of the network namespaces [default: %(default)s]")
    parser.set_defaults(json=results.TARGET / "speed.json", peers_target=results.TARGET / "peers")
    options = parser.parse_intermixed_args()
    options.pairs = options.pairs or [10**4, 10**6]
    if options.rows == ["all"]:
        options.rows = list(ROWS)
    elif options.rows == ["pairs"]:
        options.rows = list(results.PAIR_ROWS)
    elif options.rows == ["page"]:
        options.rows = list(results.PAGE_ROWS)
    options.rows = options.rows or [name for name in ROWS if name not in LONG_ROWS]
    if unknown := set(options.rows) - set(ROWS):
        parser.error(f"unknown row: {', '.join(unknown)}; the rows are {', '.join(ROWS)}")
    if options.program and not shutil.which(options.program):
        parser.error(f"{options.program} is not an executable file")
    return options


def describe_setting(kad_node: str) -> str:
    """The date, the versions of the programs, and the machine."""
    ours = subprocess.run([kad_node, "--version"], capture_output=True, text=True, check=True).stdout.strip()
    theirs = subprocess.run(["ssh", "-V"], capture_output=True, text=True, check=True).stderr.split()[0]
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cores = f"{len(os.sched_getaffinity(0))} cores, {model[1] if model else os.uname().machine}"
    return f"Measured on {date.today()} with {ours} and {theirs}, on {cores}."


def main() -> None:
    options = parse_options()
    check_machine()
    for name in ("ssh", "scp", "sshd", "iperf3"):
        program(name)
    kad_node = options.program or program("kad-node")
    setting = describe_setting(kad_node)
    commit = checkout.commit()
    failed = []
    print(f"{setting} Commit {commit}.", end="\n\n", flush=True)
    # SIGTERM removes the namespaces and files, as Ctrl-C does.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for name in options.rows:
        # A failed row must not leave its earlier figures in the file.
        table = None
        try:
            with tempfile.TemporaryDirectory(prefix="speed-") as directory, Lab(options.lab) as lab:
                table = ROWS[name](Testbed(lab, Path(directory), kad_node), options)
            table.setting = setting
            table.commit = commit
            print(table, flush=True)
        except (LabError, KadError, AssertionError, OSError) as error:
            print(f"error: {name}: {error}\n", file=sys.stderr, flush=True)
            failed.append(name)
        tables = (results.load(options.json) if options.json.exists() else {}) | {name: table}
        results.save(options.json, {row: tables[row] for row in ROWS if tables.get(row)})
    if failed:
        sys.exit(f"error: failed rows: {', '.join(failed)}")


if __name__ == "__main__":
    try:
        main()
    except LabError as error:
        sys.exit(f"error: {error}")
