"""The rows about files and tunnels, beside scp and `ssh -L`."""

import time
from argparse import Namespace as Options
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from lab.lines import Line
from lab.namespace import LabError
from lab.results import median
from results import GB, MB, MIB, Table
from testbed import PEER_RECORD_BYTES, SERVERS, Machine, Network, OpenSsh, Testbed
from usage import Usage, disk_usage, including, peak_memory, received, sent

# Candidates for the fastest link in Mbit/s, and the share of its rate that TCP must reach in both directions.
FAST_RATES, CARRIED_SHARE = (800, 400, 200, 100), 0.85

SLOW_LINK = Line(down=128_000 * 8, up=128_000 * 8, round_trip=30, loss=2)

SMALL_BYTES = 1000

# A median has MAX_SAMPLES samples. Slow commands stop after SAMPLING_SECONDS, but not before MIN_SAMPLES.
MIN_SAMPLES, MAX_SAMPLES, SAMPLING_SECONDS = 5, 21, 8


def members(testbed: Testbed, options: Options) -> Table:
    return _members(testbed, testbed.client, options.size, "over an unlimited link")


def members_30ms(testbed: Testbed, options: Options) -> Table:
    client = testbed.add_machine(_symmetric(megabits=100, round_trip=30))
    return _members(testbed, client, options.link_size, "over a link of 100 Mbit/s and 30 ms")


def _members(testbed: Testbed, client: Machine, size: int, path: str) -> Table:
    ssh, (put, get, upload, download) = OpenSsh(testbed), (Usage() for _ in range(4))
    with testbed.random_file(size) as original, testbed.members(client) as network:
        ssh.upload(client, original, upload, SERVERS)
        ssh.download(client, original, download)
        network.get(client, network.put(client, original, put, "--quorum", SERVERS), original, get)
        forward = _tunnels(testbed, network, ssh, client, original)
    table = Table(f"{size / MB:,g} MB on three members, {path}", "scp, ssh -L")
    for label, (ours, theirs) in {"put": (put, upload), "get": (get, download), "forward": forward}.items():
        table.rate(f"{label}, MB/s", size / MB / ours.seconds, size / MB / theirs.seconds)
    return table


def files(testbed: Testbed, options: Options) -> Table:
    size, ssh, client = options.size, OpenSsh(testbed), testbed.client
    with testbed.random_file(size) as original, testbed.network() as network:
        with including(ssh.daemons) as upload:
            ssh.upload(client, original, upload, SERVERS)
        before = received(client.namespace)
        with including(ssh.daemons) as download:
            ssh.download(client, original, download)
        download_received = received(client.namespace) - before

        with including(network.processes) as put:
            key = network.put(client, original, put)
            stored = sum(network.wait_for_replicas(size))
        on_disk = disk_usage(network.directory)
        before = received(client.namespace)
        with including(network.processes) as get:
            network.get(client, key, original, get)
        get_received = received(client.namespace) - before

        holder, local_get = network.nodes[1], Usage()
        before = received(holder.machine.namespace)
        network.get(holder.machine, key, original, local_get, holder.entry)
        holder_received = received(holder.machine.namespace) - before
        memory = max(map(peak_memory, network.processes))

    copied = SERVERS * size
    table = Table(f"A file of {size / MB:,g} MB on three nodes, over an unlimited link", "scp")
    table.rate("put, MB/s", size / MB / put.seconds, size / MB / upload.seconds)
    table.cost("put, CPU-s per stored GB", put.cpu_seconds / stored * GB, upload.cpu_seconds / copied * GB, at_most=2)
    table.cost("put, bytes written per stored byte", put.written / stored, upload.written / copied)
    table.rate("get, MB/s", size / MB / get.seconds, size / MB / download.seconds)
    table.cost("get, CPU-s per GB", get.cpu_seconds / size * GB, download.cpu_seconds / size * GB, at_most=2)
    table.cost("get, bytes received per byte", get_received / size, download_received / size, at_most=1.1)
    table.rate("get at a node with a replica, MB/s", size / MB / local_get.seconds)
    table.cost("get at a node with a replica, bytes received per byte", holder_received / size, at_most=0.01)
    table.cost("stored bytes per byte of the file", stored / size)
    table.cost("disk usage per stored byte", on_disk / stored)
    table.cost("peak memory of a node, MiB", memory / MIB)
    return table


def tunnel(testbed: Testbed, options: Options) -> Table:
    size = options.size
    with testbed.random_file(size) as original, testbed.network() as network:
        ours, theirs = _tunnels(testbed, network, OpenSsh(testbed), testbed.client, original)
    table = Table(f"A stream of {size / MB:,g} MB through a tunnel, over an unlimited link", "ssh -L")
    table.rate("forward, MB/s", size / MB / ours.seconds, size / MB / theirs.seconds)
    table.cost("forward, CPU-s per GB", ours.cpu_seconds / size * GB, theirs.cpu_seconds / size * GB)
    return table


def link_30ms(testbed: Testbed, options: Options) -> Table:
    return _link(testbed, options.link_size, megabits=100, round_trip=30)


def link_100ms(testbed: Testbed, options: Options) -> Table:
    """As `link_30ms`, at the highest of FAST_RATES that the emulated link carries."""
    return _link(testbed, options.link_size, options.fast_rate or _fastest_rate(testbed, 100), round_trip=100)


def slow_link(testbed: Testbed, options: Options) -> Table:
    """Five transfers at the same time, each on its own link.

    The repair is the time until an empty third node holds a file. That node must then supply the file alone.
    """
    size, ssh = options.slow_size, OpenSsh(testbed)
    put, get, repair, upload, download = (Usage() for _ in range(5))
    writer, reader, newcomer, uploader, downloader = (testbed.add_machine(SLOW_LINK) for _ in range(5))
    with ExitStack() as stack:
        written, read, repaired, copied = (stack.enter_context(testbed.random_file(size)) for _ in range(4))
        to_write, to_read, to_repair = (stack.enter_context(testbed.network(nodes)) for nodes in (3, 3, 2))
        read_key = to_read.put(testbed.client, read, Usage())
        repaired_key = to_repair.put(testbed.client, repaired, Usage())
        complete = min(to_repair.wait_for_replicas(size))

        def fill_newcomer() -> None:
            began = time.monotonic()
            to_repair.add_node(newcomer).wait_for_records(complete - PEER_RECORD_BYTES)
            repair.seconds = time.monotonic() - began

        # After an error, the end of the lab stops the remaining transfers.
        pool = ThreadPoolExecutor(5)
        putting = pool.submit(to_write.put, writer, written, put)
        others = [
            pool.submit(to_read.get, reader, read_key, read, get),
            pool.submit(fill_newcomer),
            pool.submit(ssh.upload, uploader, copied, upload, replicas=1),
            pool.submit(ssh.download, downloader, copied, download),
        ]
        pool.shutdown(wait=False)
        for transfer in others:
            transfer.result()
        to_write.get(testbed.client, putting.result(), written, Usage())
        # Only the repaired node is left to supply the file.
        *first_holders, last_holder = to_repair.nodes
        for node in first_holders:
            node.process.kill()
        to_repair.get(newcomer, repaired_key, repaired, Usage(), last_holder.entry)

    table = Table(f"{size / MB:,g} MB over a link of 128 kB/s and 30 ms that loses 2 % of all packets", "scp")
    for label, ours, theirs in (("put", put, upload), ("get", get, download), ("repair", repair, download)):
        table.rate(f"{label}, kB/s", size / 1000 / ours.seconds, size / 1000 / theirs.seconds)
    return table


def dead_node(testbed: Testbed, _: Options) -> Table:
    """Commands with `--bootstrap` start a new client each time; commands with `--data` use a running node."""
    with testbed.network() as network:
        first = network.nodes[0]
        entries = {"--bootstrap": (testbed.client, network.entry), "--data": (first.machine, first.entry)}

        def medians() -> dict[str, float]:
            return {
                f"{command} with `{option}`, ms": seconds * 1000
                for option, (machine, entry) in entries.items()
                for command, seconds in _small_values(testbed, network, machine, entry).items()
            }

        alive = medians()
        network.nodes[-1].process.kill()
        degraded = medians()
    table = Table("Median time for 1 kB, right after one of three nodes was killed", "before the kill")
    for label in alive:
        table.cost(label, degraded[label], alive[label], at_most=2)
    return table


def _link(testbed: Testbed, size: int, megabits: int, round_trip: int) -> Table:
    client, ssh = testbed.add_machine(_symmetric(megabits, round_trip)), OpenSsh(testbed)
    put, get, upload, download = Usage(), Usage(), Usage(), Usage()
    with testbed.random_file(size) as original, testbed.network() as network:
        key = network.put(client, original, put)
        put_sent, with_parity = sent(client.namespace), max(network.wait_for_replicas(size))
        network.get(client, key, original, get)
        ssh.upload(client, original, upload, replicas=1)
        ssh.download(client, original, download)
        forward, ssh_tunnel = _tunnels(testbed, network, ssh, client, original)
    title = f"{size / MB:,g} MB over a link of {megabits} Mbit/s ({megabits / 8:g} MB/s) and {round_trip} ms"
    table = Table(title, "scp, ssh -L")
    # OpenSSH is never faster than the link, so its rate is the lower of the two.
    table.rate("put, MB/s with parity", with_parity / MB / put.seconds, size / MB / upload.seconds, at_least=0.85)
    table.rate("get, MB/s", size / MB / get.seconds, size / MB / download.seconds, at_least=0.85)
    table.rate("forward, MB/s", size / MB / forward.seconds, size / MB / ssh_tunnel.seconds, at_least=0.85)
    table.cost("put, bytes sent per byte of the file", put_sent / size)
    return table


def _symmetric(megabits: int, round_trip: int) -> Line:
    return Line(megabits * 10**6, megabits * 10**6, round_trip)


def _fastest_rate(testbed: Testbed, round_trip: int) -> int:
    """The delay of a link is emulated in user space, so the processor limits its rate."""
    for megabits in FAST_RATES:
        client = testbed.add_machine(_symmetric(megabits, round_trip))
        if all(testbed.capacity(client, *way) >= CARRIED_SHARE * megabits * 10**6 for way in ([], ["--reverse"])):
            return megabits
    raise LabError(f"the emulated link does not carry {FAST_RATES[-1]} Mbit/s; use an idle machine, or --fast-rate")


def _tunnels(testbed: Testbed, network: Network, ssh: OpenSsh, client: Machine, original: Path) -> tuple[Usage, Usage]:
    """The cost of one stream through `service forward`, and through `ssh -L`."""
    with network.tunnel(client) as process, including([process, *network.processes]) as ours:
        testbed.stream(client, original, ours)
    with ssh.tunnel(client) as process, including([process, *ssh.daemons]) as theirs:
        testbed.stream(client, original, theirs)
    return ours, theirs


def _small_values(testbed: Testbed, network: Network, machine: Machine, entry: list) -> dict[str, float]:
    """The median seconds of put and of get."""
    puts, gets, deadline = [], [], time.monotonic() + SAMPLING_SECONDS
    while len(puts) < MIN_SAMPLES or (len(puts) < MAX_SAMPLES and time.monotonic() < deadline):
        put, get = Usage(), Usage()
        with testbed.random_file(SMALL_BYTES) as original:
            key = network.run(machine, put, "file", "put", original, *entry)[-1]["key"]
            network.get(machine, key, original, get, entry)
        puts.append(put.seconds)
        gets.append(get.seconds)
    return {"put": median(puts), "get": median(gets)}
