"""Puts and gets per second among 5 nodes, beside `kademlia` and `opendht`. Rewrites the table in docs/python.md.

Each node belongs to a worker process. The second worker puts values, and the third worker gets them.
The table names the commit of the checkout, so the `kad-node` on PATH must be built from it.
"""

import argparse
import asyncio
import contextlib
import hashlib
import itertools
import multiprocessing
import os
import platform
import re
import subprocess
import sys
import time
from importlib.metadata import version
from pathlib import Path

import kademlia.network
import opendht.aio

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "kad-node/python"))
sys.path.insert(0, str(ROOT / "tests/peers"))

import checkout  # noqa: E402
from nautilus_kad import KadError, Node, program  # noqa: E402

NODES = 5
VALUE_BYTES = 1000
PARALLEL = (1, 32)
PHASE_SECONDS = 1.5
SETTLE_SECONDS = 1
WORKER_TIMEOUT = 30


def value_of(name):
    return hashlib.shake_128(name.encode()).digest(VALUE_BYTES)


@contextlib.asynccontextmanager
async def nautilus(first):
    async with Node.start(listen="127.0.0.1:0", bootstrap=first or (), options=["--mode=server"]) as node:
        if first:
            await node.joined()
        yield node


# Each of the next functions runs a node, and yields its address, `put` (which returns the key, or None) and `get`.


@contextlib.asynccontextmanager
async def pairs(first):
    async def put(name, value):
        await node.put(name, value, ttl="10m")
        return name

    async def get(name):
        return (await node.get(name)).value

    async with nautilus(first) as node:
        yield node.addresses, put, get


@contextlib.asynccontextmanager
async def files(first):
    async def put(name, value):
        return (await node.files.put(value, ttl="10m")).key

    async with nautilus(first) as node:
        yield node.addresses, put, node.files.get


@contextlib.asynccontextmanager
async def records(first):
    async def put(name, value):
        return (await node.put_record(name, value, ttl="10m")).key

    async def get(key):
        return (await node.get_record(key)).value

    async with nautilus(first) as node:
        yield node.addresses, put, get


@contextlib.asynccontextmanager
async def with_kademlia(first):
    async def put(name, value):
        return name if await server.set(name, value) else None

    server = kademlia.network.Server()
    await server.listen(0, "127.0.0.1")
    if first:
        await server.bootstrap([first])
    yield server.transport.get_extra_info("sockname"), put, server.get
    server.stop()


@contextlib.asynccontextmanager
async def with_opendht(first):
    async def put(name, value):
        return name if await runner.put(opendht.InfoHash.get(name), opendht.Value(value)) else None

    async def get(name):
        value = await runner.getFirst(opendht.InfoHash.get(name))
        return value and value.data

    config, core = opendht.DhtConfig(), opendht.DhtRunner()
    config.setRateLimit(-1, -1)
    runner = opendht.aio.DhtRunner(core=core)
    runner.run(ipv4="127.0.0.1", config=config)
    if first:
        runner.bootstrap("127.0.0.1", first)
    yield str(core.getBound().getPort()), put, get
    # The node has nothing to save, and its regular shutdown may wait for peers that have already ended.
    os._exit(0)


async def measure(operation, items, parallel):
    """Returns the successes per second, the failures, and the results. No item is used twice."""
    results, began = [], time.monotonic()

    async def repeat():
        for item in items:
            try:
                results.append(await operation(item))
            except (KadError, RuntimeError):
                results.append(None)
            if time.monotonic() - began > PHASE_SECONDS:
                return

    await asyncio.gather(*(repeat() for _ in range(parallel)))
    good = list(filter(None, results))
    return len(good) / (time.monotonic() - began), len(results) - len(good), good


async def obey(system, first, pipe):
    async def write(name):
        key = await put(name, value_of(name))
        return key and (name, key)

    async def read(stored):
        return await get(stored[1]) == value_of(stored[0])

    async with system(first) as (address, put, get):
        pipe.send(address)
        names = (f"value-{number}" for number in itertools.count())
        while order := await asyncio.to_thread(pipe.recv):
            parallel, stored = order
            operation, items = (write, names) if stored is None else (read, iter(stored))
            pipe.send(await measure(operation, items, parallel))


def work(*arguments):
    asyncio.run(obey(*arguments))


def receive(pipe):
    if not pipe.poll(WORKER_TIMEOUT):
        sys.exit(f"error: a worker has not answered within {WORKER_TIMEOUT} s")
    return pipe.recv()


def row(title, system):
    pipes, addresses = [], []
    for _ in range(NODES):
        ours, theirs = multiprocessing.Pipe()
        multiprocessing.Process(target=work, args=(system, next(iter(addresses), None), theirs), daemon=True).start()
        pipes.append(ours)
        addresses.append(receive(ours))
    time.sleep(SETTLE_SECONDS)
    puts, gets = [], []
    for parallel in PARALLEL:
        pipes[1].send((parallel, None))
        puts.append(receive(pipes[1]))
        pipes[2].send((parallel, puts[-1][2]))
        gets.append(receive(pipes[2]))
    for pipe in pipes:
        pipe.send(None)
    for worker in multiprocessing.active_children():
        worker.join(WORKER_TIMEOUT)
    rates, failures, _ = zip(*puts, *gets)
    line = f"| {title} | {' | '.join(f'{rate:,.0f}' for rate in rates)} | {sum(failures)} |"
    print(line, flush=True)
    return line


def main():
    argparse.ArgumentParser(description=__doc__).parse_args()
    commit = checkout.commit()
    print(f"Commit {commit}.\n")
    columns = ["package", *(f"{kind}, {parallel}" for kind in ("puts", "gets") for parallel in PARALLEL), "failed"]
    header = f"| {' | '.join(columns)} |\n|---|{'--:|' * (len(columns) - 1)}"
    print(header, flush=True)
    ours = subprocess.check_output([program(), "--version"], text=True).split()[1]
    lines = [
        header,
        row(f"`nautilus-kad` {ours}, pairs", pairs),
        row(f"`nautilus-kad` {ours}, signed records", records),
        row(f"`nautilus-kad` {ours}, files", files),
        row(f"`kademlia` {version('kademlia')}", with_kademlia),
        row(f"`opendht` {version('opendht')}", with_opendht),
        f"\nMeasured at commit `{commit}`, on {os.cpu_count()} cores with Python {platform.python_version()}, "
        f"in one run of up to {PHASE_SECONDS} s for each figure.\n",
    ]
    guide = ROOT / "docs/python.md"
    table = re.compile(r"(?<=<!-- benchmark -->\n).*(?=<!-- /benchmark -->)", re.DOTALL)
    guide.write_text(table.sub("\n".join(lines), guide.read_text()))


if __name__ == "__main__":
    main()
