"""The row about key-value pairs over HTTP, in clusters of daemons whose largest minority has just died."""

import asyncio
import time
from argparse import Namespace as Options
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from statistics import median

from lab.namespace import LabError
from nautilus_kad import Node, NotFound
from processes import Daemon, until
from results import GET_MISSING, GET_NEWEST, PUT, Table
from testbed import FIRST_NODE_PORT, Machine, Testbed
from usage import Usage

SIZES = (3, 5, 20)
RTT_MS = 100
VALUE = bytes(100)

# By default, only three machines of a new cluster vote, and the others are learners for ten minutes.
CONFIG = 'intervals.promotion = "1s"\n'

# Time limit until all machines vote.
PROMOTION_SECONDS = 120

# Nodes that have joined at the same moment find each other within this time.
SETTLE_SECONDS = 10


def dead_minority(testbed: Testbed, options: Options) -> Table:
    table = Table(f"Median round trips of {RTT_MS} ms over HTTP, directly after a minority of a cluster has died")
    for size in SIZES:
        directories = [testbed.directory / f"node{number}of{size}" for number in range(size)]
        dead = (size - 1) // 2
        with ExitStack() as stack:
            command = [*testbed.with_delays(send_ms=RTT_MS // 2), testbed.program]
            daemons = start_cluster(testbed, stack, testbed.add_machine(), directories, command)
            samples = asyncio.run(_kill_and_measure(daemons[:dead], directories[dead:]))

        for kind, round_trips in sorted(samples.items()):
            table.cost(f"{kind}, {dead} of {size} dead", median(round_trips), at_most=3)
    return table


def start_cluster(
    testbed: Testbed,
    stack: ExitStack,
    machine: Machine,
    directories: list[Path],
    command: list[str],
    first_flags: Sequence[str] = (),
) -> list[Daemon]:
    """Starts a daemon on loopback for each directory, and waits until all of them vote."""
    config = testbed.directory / "cluster.toml"
    config.write_text(CONFIG)
    daemons = []
    for number, directory in enumerate(directories):
        flags = ["--data", directory, "--network-kind", "cluster", "--listen", f"127.0.0.1:{FIRST_NODE_PORT + number}"]
        flags += ["--bootstrap", f"127.0.0.1:{FIRST_NODE_PORT}"] if number > 0 else first_flags
        daemons.append(stack.enter_context(Daemon(machine.namespace, command, "--config", config, *flags)))

    time.sleep(SETTLE_SECONDS)
    until(
        "all machines vote",
        lambda: all(_voters(testbed, machine, path) == len(directories) for path in directories),
        PROMOTION_SECONDS,
    )
    Usage().wait(*(machine.start(testbed.program, "status", "--wait", "--data", path) for path in directories))
    return daemons


def _voters(testbed: Testbed, machine: Machine, directory: Path) -> int:
    """The number of voters that the daemon of this directory knows."""
    with machine.start(testbed.program, "status", "--json", "--data", directory) as status:
        roster = status.first_line()["roster"]
    return sum(listed["role"] == "voter" for listed in roster["machines"]) if roster else 0


async def _kill_and_measure(victims: list[Daemon], survivors: list[Path]) -> dict[str, list[float]]:
    """Each survivor runs all operations concurrently, so that no operation has revealed the deaths before."""
    samples = defaultdict(list)

    async def put(node: Node, key: str) -> None:
        began = time.monotonic()
        await node.put(key, VALUE)
        samples[PUT].append(_round_trips_since(began))

    async def get(node: Node, key: str, expected: bytes | None) -> None:
        began = time.monotonic()
        try:
            value = (await node.get(key)).value
        except NotFound:
            value = None
        samples[GET_NEWEST if expected else GET_MISSING].append(_round_trips_since(began))
        if value != expected:
            raise LabError(f"wrong result for the key {key}: {value}")

    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node.attach(directory)) for directory in survivors]
        await nodes[0].put("stored", VALUE, wait_for_all=True)
        for victim in victims:
            victim.process.kill()

        operations = []
        for number, node in enumerate(nodes):
            operations += [put(node, f"new{number}"), get(node, "stored", VALUE), get(node, "missing", None)]
        await asyncio.gather(*operations)
    return samples


def _round_trips_since(began: float) -> float:
    return (time.monotonic() - began) * 1000 / RTT_MS
