"""Many clients and many pins. Only the full sizes assert times."""

import asyncio
import http.client
import os
import resource
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from statistics import median

import pytest

from network import CHUNK, CLIENT, MB, Network, Node, host_and_port, request, sizes, timed
from processes import SECONDS

FULL_CLIENTS, FULL_PINS = 1000, 100_000


@pytest.fixture(autouse=True)
def many_descriptors() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


async def stall(address: str, first: bytes, trickle: bytes = b"", reads: bool = True) -> float:
    """Sends `first`, and then `trickle` each second. Returns the seconds until the server closes the connection."""
    reader, writer = await asyncio.open_connection(*host_and_port(address))
    began = time.monotonic()
    with closing(writer), suppress(ConnectionError):
        writer.write(first)
        while not reader.at_eof():
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await (reader.read() if reads else asyncio.Future())
            writer.write(trickle)
    return time.monotonic() - began


@sizes("clients", 32, FULL_CLIENTS)
async def test_silent_and_slow_clients_stop_no_transfer(network: Network, clients: int) -> None:
    holder, node = network.start(), network.start(*CLIENT)
    large, content, transfers = holder.put(os.urandom(20 * MB)), os.urandom(6 * MB), clients // 5
    key, upload = holder.put(content), node.head_of("PUT", "/v1/files", f"Content-Length: {100 * MB}")

    def start(*kinds: tuple) -> list[asyncio.Task]:
        return [asyncio.create_task(stall(*kind)) for _ in range(clients // 8) for kind in kinds]

    def transfer(number: int) -> None:
        if number % 2:
            assert node.request("GET", f"/v1/files/{key}").body == content
        else:
            assert node.request("PUT", "/v1/files", os.urandom(len(content))).json()["bytes"] == len(content)

    silent = start(
        (node.api, b""), (node.gateway, b""), (node.metrics, b""), (node.api, b"GET / HTTP/1.1\r\nX: ", b"x")
    )
    slow = start(
        (node.api, upload, b"x"),
        (node.api, upload + content[:CHUNK], b"x"),
        (node.api, node.head_of("GET", f"/v1/files/{large}"), b"", False),
        (node.gateway, node.head_of("GET", f"/files/{large}"), b"", False),
    )
    await asyncio.sleep(1)
    began, delays = time.monotonic(), []
    with ThreadPoolExecutor(transfers) as pool:
        running = [pool.submit(transfer, number) for number in range(transfers)]
        while not delays or not all(future.done() for future in running):
            delays.append((await asyncio.to_thread(timed, node.command, "status", "--alive"))[1])
            await asyncio.sleep(0.5)
    took, closed = time.monotonic() - began, max(await asyncio.wait_for(asyncio.gather(*silent), SECONDS))
    for task in slow:
        task.cancel()
    print(
        f"{clients} silent and slow clients; {transfers} transfers of 6 MB took {took:.0f} s; silent clients were "
        f"closed within {closed:.1f} s; status --alive took at most {max(delays):.2f} s; peak {node.peak_mib()} MiB"
    )
    for future in running:
        future.result()
    assert node.peak_mib() < 400
    assert clients < FULL_CLIENTS or (closed <= 10 and max(delays) <= 1)


def test_idle_connections_do_not_block_the_metrics(network: Network) -> None:
    node = network.start()
    with ExitStack() as stack:
        # More connections than a listener keeps.
        for _ in range(2200):
            newest = stack.enter_context(socket.create_connection(host_and_port(node.metrics)))
        node.get("/v1/alive")
        assert b"kad_http_request_duration_seconds_bucket" in request(node.metrics, "GET", "/metrics").body
        # The answer did not wait for the end of the idle connections.
        with pytest.raises(BlockingIOError):
            newest.recv(1, socket.MSG_DONTWAIT)


def add_pins(node: Node, numbers: range, clients: int = 50) -> None:
    def add(client: int) -> None:
        with closing(http.client.HTTPConnection(node.api, timeout=SECONDS)) as connection:
            for number in numbers[client::clients]:
                connection.request("PUT", f"/v1/files?label={number}", b"%010d" % number, node.authorization)
                response = connection.getresponse()
                body = response.read()
                assert response.status == 201, body

    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(add, range(clients)))


def pin_times(node: Node) -> tuple[float, float, float]:
    """The seconds to add a pin, to list the first page, and to remove a pin."""
    key, add = timed(node.put, os.urandom(10))
    page, listing = timed(node.get, "/v1/pins")
    removed, remove = timed(node.request, "DELETE", f"/v1/pins/{key}")
    assert len(page["pins"]) == 100 and removed.json()["pins"] == 1
    return add, listing, remove


@sizes("count", 1100, FULL_PINS)
def test_the_number_of_pins_does_not_slow_down_a_pin(network: Network, count: int) -> None:
    node = network.start()
    _, seconds = timed(add_pins, node, range(count))
    with Network(network.program) as other:
        add_pins(small := other.start(), range(100))
        # The nodes take turns, so that both meet the same load of the machine.
        rounds = [(pin_times(small), pin_times(node)) for _ in range(101)]
    few, many = ([round(1000 * median(times), 1) for times in zip(*samples)] for samples in zip(*rounds))
    disk = sum(file.stat().st_blocks * 512 for file in node.data.rglob("*"))
    print(f"ms to add, list and remove: {few} with 100 pins, {many} with {count}")
    print(f"all pins took {seconds:.0f} s, {disk // MB} MB of disk and {node.peak_mib()} MiB of memory")

    labels, query = [], ""
    while query is not None:
        page = node.get(f"/v1/pins?limit=1000{query}")
        labels += [pin["label"] for pin in page["pins"]]
        query = page["next"] and f"&after={page['next']}"
    assert labels == sorted(map(str, range(count)))
    assert count < FULL_PINS or all(after <= 2 * before + 2 for before, after in zip(few, many))


def test_listing_and_removing_pins_reads_no_file(network: Network) -> None:
    node = network.start()
    kept, removed = node.put(os.urandom(8 * MB)), node.put(os.urandom(2 * CHUNK))
    before = node.bytes_read()
    node.put(b"small")
    assert len(node.get("/v1/pins")["pins"]) == 3
    node.request("DELETE", f"/v1/pins/{removed}").json()
    assert node.bytes_read() - before < CHUNK
    # The counter does see the reads of chunks.
    assert len(node.request("GET", f"/v1/files/{kept}").body) <= node.bytes_read() - before
