"""The rows about the work of daemons: the syncs that a put waits for, and the wake-ups of idle members."""

import asyncio
import os
import time
from argparse import Namespace as Options
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from nautilus_kad import Node
from processes import Daemon
from results import Table
from testbed import FIRST_NODE_PORT, SERVERS, Testbed

DAEMONS = 5
VALUE_BYTES = 1000
PUTS = 20
GETS = 1000

# Each sync takes this much longer, so that the time of a put shows how many syncs are in series.
SYNC_MS = 50

# Time for the writes that follow a put, in seconds.
PAUSE = 8 * SYNC_MS / 1000

MEMBERS = 16

# Seconds in which members find all their paths, and seconds in which their wake-ups are counted.
SETTLE_SECONDS, IDLE_SECONDS = 40, 60


def syncs(testbed: Testbed, options: Options) -> Table:
    """Counts the syncs in series from the median time of a put. A commit of the embedded store has one sync."""
    command = [*testbed.with_delays(sync_ms=SYNC_MS), testbed.program]
    directories = [testbed.directory / f"node{number}" for number in range(DAEMONS)]
    with ExitStack() as stack:
        for number, directory in enumerate(directories):
            listen = ["--listen", f"127.0.0.1:{FIRST_NODE_PORT + number}"]
            bootstrap = ["--bootstrap", f"127.0.0.1:{FIRST_NODE_PORT}"] if number else ["--network-kind", "private"]
            stack.enter_context(Daemon(testbed.client.namespace, command, "--data", directory, *listen, *bootstrap))
        return asyncio.run(_measure_calls(directories[-1]))


async def _measure_calls(directory: Path) -> Table:
    table = Table(f"A put of 1 kB through one of {DAEMONS} daemons, from Python")
    async with Node.attach(directory) as node:
        await node.joined()
        for label, put, target in (
            ("file", lambda value: node.files.put(value, ttl="10m"), 2),
            ("pinned file", node.files.put, 3),
            ("pair", lambda value: node.put(value[:8], value, ttl="10m"), 2),
            ("pinned pair", lambda value: node.put(value[:8], value), 3),
        ):
            table.cost(f"{label}, syncs in series", await _syncs_in_series(put, PAUSE), at_most=target)
            table.cost(f"{label}, without a pause between puts", await _syncs_in_series(put, 0))
        key = (await node.files.put(os.urandom(VALUE_BYTES), ttl="10m")).key
        before = time.process_time()
        for _ in range(GETS):
            await node.files.get(key)
        table.cost("get, CPU-ms in Python", (time.process_time() - before) * 1000 / GETS, at_most=0.25)
    return table


async def _syncs_in_series(put: Callable[[bytes], Awaitable[object]], pause: float) -> int:
    seconds = []
    for _ in range(PUTS):
        await asyncio.sleep(pause)
        began = time.monotonic()
        await put(os.urandom(VALUE_BYTES))
        seconds.append(time.monotonic() - began)
    return round(median(seconds) * 1000 / SYNC_MS)


def idle_members(testbed: Testbed, options: Options) -> Table:
    """Counts how often the threads of a member without work get a processor."""
    with testbed.members(testbed.client, further=MEMBERS - SERVERS - 1) as network:
        time.sleep(SETTLE_SECONDS)
        pids = [daemon.process.pid for daemon in network.processes]
        before = _wakeups(pids)
        time.sleep(IDLE_SECONDS)
        count = sum(now - before.get(thread, 0) for thread, now in _wakeups(pids).items())
    table = Table(f"An idle member with {MEMBERS - 1} peers")
    table.cost("wake-ups of threads a second", count / MEMBERS / IDLE_SECONDS, at_most=15)
    return table


def _wakeups(pids: list[int]) -> dict[Path, int]:
    """How often each thread of these processes has got a processor: the third field of `schedstat` (proc(5))."""
    counts = {}
    for path in (path for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/schedstat")):
        try:
            counts[path] = int(path.read_text().split()[2])
        except OSError:  # the thread has ended
            pass
    return counts
