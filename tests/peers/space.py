"""The rows about disk space and the store."""

import os
import time
from argparse import Namespace as Options

from results import GB, MB, MIB, Table
from testbed import Testbed
from usage import Usage, disk_usage, including, peak_memory

SMALL_FILES, SMALL_BYTES = 1000, 1000

# Limits on the space of one small file at one node: about 60 KiB in records, and 12 % more on disk.
MAX_RECORD_BYTES = 61_524
MAX_DISK_BYTES = 68_639

# The large store is filled with this number of files.
LARGE_FILES = 10

IDLE_SECONDS = 30

# After the removal, this share of the space must return within this time.
RETURNED_PERCENT, RETURN_SECONDS = 90, 300

DAY_SECONDS = 86_400


def small_files(testbed: Testbed, _: Options) -> Table:
    """One command for each file, through a running node. Encryption pads small files to hide their size."""
    originals = testbed.directory / "originals"
    originals.mkdir()
    paths = [originals / str(number) for number in range(SMALL_FILES)]
    for path in paths:
        path.write_bytes(os.urandom(SMALL_BYTES))
    put, get = Usage(), Usage()
    with testbed.network() as network:
        empty = disk_usage(network.directory)
        node = network.nodes[0]
        files = [network.run(node.machine, put, "file", "put", "--encrypt", path, *node.entry)[-1] for path in paths]
        stored = network.wait_for_replicas(SMALL_FILES * SMALL_BYTES)
        on_disk = disk_usage(network.directory) - empty
        for path, file in zip(paths, files):
            network.get(node.machine, file["reference"], path, get, node.entry)
    table = Table(f"{SMALL_FILES:,} encrypted files of 1 kB on three nodes")
    table.cost("bytes of records per file and node", max(stored) // SMALL_FILES, at_most=MAX_RECORD_BYTES)
    table.cost("bytes on disk per file and node", on_disk // len(stored) // SMALL_FILES, at_most=MAX_DISK_BYTES)
    table.rate("put, files/s", SMALL_FILES / put.seconds)
    table.rate("get, files/s", SMALL_FILES / get.seconds)
    return table


def large_store(testbed: Testbed, options: Options) -> Table:
    """Fills one node with pinned files, leaves it idle, removes the pins, runs `file gc`, and waits for the space."""
    size, put, keys = options.store_size, Usage(), []
    with testbed.network(1) as network:
        (node,), empty = network.nodes, disk_usage(network.directory)
        with including([node.process]) as fill:
            for _ in range(LARGE_FILES):
                with testbed.random_file(size // LARGE_FILES) as original:
                    keys.append(network.run(node.machine, put, "file", "put", original, *node.entry)[-1]["key"])
                    network.get(testbed.client, keys[-1], original, Usage())
        stored, full = node.wait_for_records(size), disk_usage(network.directory)

        with including([node.process]) as idle:
            time.sleep(IDLE_SECONDS)

        removal = time.monotonic()
        network.run(node.machine, Usage(), "file", "pin", "rm", *keys, *node.entry)
        network.run(node.machine, Usage(), "file", "gc", *node.entry)

        def returned_percent() -> float:
            return max(0, 100 * (full - disk_usage(network.directory)) / (full - empty))

        while returned_percent() < RETURNED_PERCENT and time.monotonic() < removal + RETURN_SECONDS:
            time.sleep(1)
        returned, waited = returned_percent(), time.monotonic() - removal
        memory = peak_memory(node.process)

    read_percent = 100 * idle.read / IDLE_SECONDS * DAY_SECONDS / stored
    table = Table(f"{size / GB:g} GB in one node")
    table.rate("put, MB/s", size / MB / put.seconds)
    table.cost("bytes written per stored byte", fill.written / stored, at_most=1.3)
    table.cost("disk usage per stored byte", full / stored, at_most=1.15)
    table.cost(f"idle for {IDLE_SECONDS} s: % of the records read, scaled to a day", read_percent, at_most=4)
    table.cost(f"idle for {IDLE_SECONDS} s: kB written", idle.written / 1000)
    table.cost("pin rm: seconds of waiting for the space", waited)
    table.rate("pin rm: % of the space returned by then", returned, at_least=RETURNED_PERCENT)
    table.cost("peak memory, MiB", memory / MIB, at_most=200)
    return table
