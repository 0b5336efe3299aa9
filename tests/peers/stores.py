"""The row about the growth of a store: what an import writes, and how long a list and a start take."""

import hashlib
import json
import os
import subprocess
import time
from argparse import Namespace as Options
from collections.abc import Callable
from pathlib import Path
from statistics import median

from lab.namespace import LabError
from processes import Daemon
from results import MB, Table
from testbed import Testbed
from usage import Usage, including, peak_memory

VALUE_BYTES = 100
LISTS = 11
LISTED_PREFIX, LISTED_KEYS = "few/", 10

# The key of each number. Random keys spread over the index of names, as the hashes of all keys do over the records.
KEY_PATTERNS: dict[str, Callable[[int], str]] = {
    "ascending": lambda number: f"user/{number:09}",
    "random": lambda number: hashlib.sha256(str(number).encode()).hexdigest()[:32],
}


def imports(testbed: Testbed, options: Options) -> Table:
    table = Table(f"An import of pairs of {VALUE_BYTES} bytes into one daemon")
    for pattern in KEY_PATTERNS:
        for pairs in options.pairs:
            _measure(testbed, table, pattern, pairs)
    return table


def fill(testbed: Testbed, data: Path, pairs: int, pattern: str = "ascending") -> float:
    """Imports pairs, and some under `LISTED_PREFIX`, into a running daemon. Returns the seconds that this takes."""
    source = testbed.directory / "pairs.jsonl"
    with source.open("w") as lines:
        for number in range(pairs):
            key = f"{LISTED_PREFIX}{number}" if number < LISTED_KEYS else KEY_PATTERNS[pattern](number)
            print(json.dumps({"key": key, "value": os.urandom(VALUE_BYTES // 2).hex()}), file=lines)

    began = time.monotonic()
    Usage().wait(testbed.client.start(testbed.program, "admin", "import", source, "--data", data))
    return time.monotonic() - began


def _measure(testbed: Testbed, table: Table, pattern: str, pairs: int) -> None:
    data = testbed.directory / f"{pattern}{pairs}"
    label = f"{pairs:,} {pattern} keys"

    def start() -> Daemon:
        return Daemon(testbed.client.namespace, [testbed.program], "--data", data)

    with start() as daemon:
        with including([daemon]) as usage:
            seconds = fill(testbed, data, pairs, pattern)
        table.rate(f"{label}: pairs/s", pairs / seconds)
        table.cost(f"{label}: kB written for each", usage.written / pairs / 1000, at_most=3)
        table.cost(f"{label}: peak memory, MB", peak_memory(daemon) / MB, at_most=300)
        daemon.kill()

    began = time.monotonic()
    with start():
        table.cost(f"{label}: start after a crash, s", time.monotonic() - began)
        table.cost(
            f"{label}: `ls` of {LISTED_KEYS} keys, ms", median(_list(testbed, data) for _ in range(LISTS)), at_most=10
        )


def _list(testbed: Testbed, data: Path) -> float:
    began = time.monotonic()
    keys = subprocess.check_output([testbed.program, "ls", LISTED_PREFIX, "--quiet", "--data", data]).split()
    if len(keys) != LISTED_KEYS:
        raise LabError(f"the list has {len(keys)} keys instead of {LISTED_KEYS}")
    return (time.monotonic() - began) * 1000
