"""The rows about disk space and the store."""

import math
import os
import time
from argparse import Namespace as Options

from lab.namespace import LabError
from results import GB, MB, MIB, Table
from testbed import Testbed, verify
from usage import Usage, disk_usage, including, peak_memory

SMALL_FILES, SMALL_BYTES = 1000, 1000

# Space of one small file at one node in version 0.3 with chunks of 60 KiB: in records, and on disk.
FORMER_RECORD_BYTES, FORMER_DISK_BYTES = 61_524, 68_639

# The large store is filled with this number of files.
LARGE_FILES = 10

# All large files expire together. Their lifetime allows this time for each GB, and then the minimum of idle time.
FILL_SECONDS_PER_GB, MIN_IDLE_SECONDS = 40, 30

# After the expiry, this share of the space must return within this time.
RETURNED_PERCENT, RETURN_SECONDS = 90, 300

DAY_SECONDS = 86_400


def small_files(testbed: Testbed, _: Options) -> Table:
    originals, copies, listing = (testbed.directory / name for name in ("originals", "copies", "list"))
    originals.mkdir()
    paths = [originals / str(number) for number in range(SMALL_FILES)]
    for path in paths:
        path.write_bytes(os.urandom(SMALL_BYTES))
    put, get = Usage(), Usage()
    with testbed.network() as network:
        empty = disk_usage(network.directory)
        listing.write_text("".join(f"{path}\n" for path in paths))
        lines = network.run(testbed.client, put, "put", "--encrypt", "--list", listing, *network.entry)
        stored = network.wait_for_copies(SMALL_FILES * SMALL_BYTES)
        on_disk = disk_usage(network.directory) - empty
        entries = [f"{line['reference']}  {os.path.basename(line['file'])}\n" for line in lines if "file" in line]
        listing.write_text("".join(entries))
        network.run(testbed.client, get, "get", "--list", listing, "--output", copies, *network.entry)
    for path in paths:
        verify(path, copies / path.name)
    table = Table(f"{SMALL_FILES:,} encrypted files of 1 kB on three nodes")
    table.cost("bytes of records per file and node", max(stored) // SMALL_FILES, at_most=FORMER_RECORD_BYTES)
    table.cost("bytes on disk per file and node", on_disk // len(stored) // SMALL_FILES, at_most=FORMER_DISK_BYTES)
    table.rate("put, files/s", SMALL_FILES / put.seconds)
    table.rate("get, files/s", SMALL_FILES / get.seconds)
    return table


def large_store(testbed: Testbed, options: Options) -> Table:
    """Fills one node, leaves it idle until all files expire, and waits for the space."""
    size, put = options.store_size, Usage()
    with testbed.network(1) as network:
        (node,), empty = network.nodes, disk_usage(network.directory)
        expiry = time.time() + size / GB * FILL_SECONDS_PER_GB + 2 * MIN_IDLE_SECONDS
        with including([node.process]) as fill:
            for _ in range(LARGE_FILES):
                with testbed.random_file(size // LARGE_FILES) as original:
                    key = network.put(testbed.client, original, put, "--ttl", f"{math.ceil(expiry - time.time())}s")
                    network.get(testbed.client, key, original, Usage())
                if time.time() > expiry - MIN_IDLE_SECONDS:
                    raise LabError(f"puts and gets took over {FILL_SECONDS_PER_GB} s per GB; use an idle machine")
        stored, full = node.wait_for_records(size), disk_usage(network.directory)

        idle_seconds = expiry - time.time() - MIN_IDLE_SECONDS / 2
        with including([node.process]) as idle:
            time.sleep(idle_seconds)

        def returned_percent() -> float:
            return max(0, 100 * (full - disk_usage(network.directory)) / (full - empty))

        while returned_percent() < RETURNED_PERCENT and time.time() < expiry + RETURN_SECONDS:
            time.sleep(1)
        returned, waited = returned_percent(), max(0, time.time() - expiry)
        memory = peak_memory(node.process)

    read_percent = 100 * idle.read / idle_seconds * DAY_SECONDS / stored
    table = Table(f"{size / GB:g} GB in one node")
    table.rate("put, MB/s", size / MB / put.seconds)
    table.cost("bytes written per stored byte", fill.written / stored, at_most=1.3)
    table.cost("disk usage per stored byte", full / stored, at_most=1.15)
    table.cost(f"idle for {idle_seconds:.0f} s: % of the records read, scaled to a day", read_percent, at_most=4)
    table.cost(f"idle for {idle_seconds:.0f} s: kB written", idle.written / 1000)
    table.cost("expired: seconds of waiting for the space", waited)
    table.rate("expired: % of the space returned by then", returned, at_least=RETURNED_PERCENT)
    table.cost("peak memory, MiB", memory / MIB, at_most=200)
    return table
