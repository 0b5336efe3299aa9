"""Uploads and downloads with curl: whole, in ranges, and interrupted."""

import json
import os
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from statistics import median

import pytest

from network import CHUNK, CLIENT, MB, Network, host_and_port, random_file, request, run, sizes, timed
from processes import until

# The exit status of curl for a body that is shorter than announced.
PARTIAL_FILE = 18

# The index nodes above two chunks, and the messages of their lookups.
INDEX_PATH_BYTES = CHUNK * 3 // 4


@sizes("size", 12 * MB, 1000 * MB)
def test_curl_stores_a_file_or_a_pipe_and_resumes_a_download(network: Network, work: Path, size: int) -> None:
    (writer, _), reader = network.servers(2), network.start(*CLIENT)
    original, copy = random_file(work / "original", size), work / "copy"
    stored = json.loads(run(*writer.curl("/v1/files", "-T", original)).stdout)
    assert (stored["bytes"], stored["replicas"], stored["pinned"], stored["expires"]) == (size, 2, True, None)
    with subprocess.Popen(["cat", original], stdout=subprocess.PIPE) as cat:
        piped = json.loads(run(*writer.curl("/v1/files", "-T", "-"), stdin=cat.stdout).stdout)
    assert stored["key"] == piped["key"] == writer.command("file", "put", original)["key"]

    path = f"/v1/files/{stored['key']}"
    with subprocess.Popen(reader.curl(path), stdout=subprocess.PIPE) as curl:
        copy.write_bytes(curl.stdout.read(size // 7))
        curl.kill()
    resumed = run(*reader.curl(path, "-C", "-", "-o", copy, "-w", "%{http_code} %{size_download}"))
    assert resumed.stdout.decode() == f"206 {size - size // 7}"
    run("cmp", original, copy)
    peaks = [node.peak_mib() for node in network.nodes]
    print(f"{size // MB} MB; peak MiB of the writer, the holder and the reader: {peaks}")
    assert max(peaks) < 200


def with_curl(network: Network, path: str, *options: object) -> float:
    """The seconds of a transfer through a new client."""
    return timed(run, *network.start(*CLIENT).curl(path, "-o", os.devnull, *options))[1]


def with_library(network: Network, *transfer: object) -> float:
    return float(run("file_transfers", network.nodes[0].address, network.directory / "library", *transfer).stdout)


def relative_speed(rounds: list[tuple[float, float]]) -> float:
    """Each round has the seconds of curl and of the library for 1 GB."""
    share = median(library / curl for curl, library in rounds)
    print(f"MB/s of curl and the library: {[(round(1000 / a), round(1000 / b)) for a, b in rounds]}: {share:.0%}")
    return share


@pytest.mark.long
def test_an_upload_has_85_percent_of_the_speed_of_the_library(kad_node: str, work: Path) -> None:
    original = random_file(work / "original", 1000 * MB)

    def put(transfer: Callable, *arguments: str) -> float:
        with Network(kad_node) as network:
            network.servers(2)
            os.sync()
            return transfer(network, *arguments, original)

    assert relative_speed([(put(with_curl, "/v1/files", "-T"), put(with_library, "put")) for _ in range(3)]) >= 0.85


@pytest.mark.long
def test_a_download_has_85_percent_of_the_speed_of_the_library(network: Network, work: Path) -> None:
    key = network.servers(2)[0].command("file", "put", random_file(work / "original", 1000 * MB))["key"]
    os.sync()
    # Single rounds differ by 25 points, and the median of 7 rounds by 8.
    rounds = [(with_curl(network, f"/v1/files/{key}"), with_library(network, "get", key)) for _ in range(21)]
    assert relative_speed(rounds) >= 0.85


@sizes("size", 12 * MB, 1000 * MB)
@pytest.mark.parametrize("encrypt", ["false", "true"])
def test_a_range_fetches_only_its_chunks(network: Network, work: Path, size: int, encrypt: str) -> None:
    holder, reader = network.start(), network.start(*CLIENT)
    original, start = random_file(work / "original", size), size // 2
    stored = json.loads(run(*holder.curl(f"/v1/files?encrypt={encrypt}", "-T", original)).stdout)
    path, secret = f"/v1/files/{stored['key']}", ["-H", f"Kad-Secret: {stored['secret']}"] * (encrypt == "true")
    before = reader.metric("kad_received_bytes_total")
    part = run(*reader.curl(path, "-r", f"{start}-{start + 999}", *secret)).stdout
    received = reader.metric("kad_received_bytes_total") - before
    with original.open("rb") as file:
        assert part == os.pread(file.fileno(), 1000, start)
    print(f"1 kB of {size // MB} MB, encrypt={encrypt}: {received:.0f} bytes received, {received / CHUNK:.2f} chunks")
    # The last chunk of an encrypted file has its size.
    assert CHUNK <= received <= (2 if secret else 1) * CHUNK + INDEX_PATH_BYTES
    assert reader.request("GET", path, headers={"Kad-Secret": "0" * 64}).problem() == (403, "wrong_secret")


def test_ranges_and_conditions_follow_rfc_9110(network: Network) -> None:
    node, content = network.start(), os.urandom(2 * CHUNK + 10)
    key, size = node.put(content), len(content)
    for headers, status, body in [
        ({"Range": f"bytes={CHUNK - 1}-{CHUNK}"}, 206, content[CHUNK - 1 : CHUNK + 1]),
        ({"Range": "bytes=-20"}, 206, content[-20:]),
        ({"Range": f"bytes=-{size + 1}"}, 206, content),
        ({"Range": f"bytes=5-{2**64 - 1}"}, 206, content[5:]),
        ({"Range": "lines=1-2"}, 200, content),
        ({"Range": "bytes=0-0", "If-Range": f'"{key}"'}, 206, content[:1]),
        ({"Range": "bytes=0-0", "If-Range": '"other"'}, 200, content),
        ({"If-None-Match": f'"other", W/"{key}"'}, 304, b""),
    ]:
        response = node.request("GET", f"/v1/files/{key}", headers=headers)
        assert (response.status, response.body == body) == (status, True), headers
    for file, length in ((key, size), (node.put(b""), 0)):
        beyond = node.request("GET", f"/v1/files/{file}", headers={"Range": f"bytes={length}-"})
        assert beyond.problem() == (416, "range_not_satisfiable")
        assert beyond.headers["Content-Range"] == f"bytes */{length}"
        assert node.request("HEAD", f"/v1/files/{file}").headers["Content-Length"] == str(length)


def test_curl_fails_if_the_holders_disappear_and_the_isolated_node_never_says_404(network: Network) -> None:
    # The file is larger than the read-ahead and the buffers of the sockets.
    holder, reader, content = network.start(), network.start(*CLIENT), os.urandom(60 * MB)
    key, unknown, pinned = holder.put(content), "1" * 64, reader.put(content[: 3 * CHUNK])
    assert reader.request("GET", f"/v1/files/{unknown}").problem() == (404, "not_found")
    with subprocess.Popen(reader.curl(f"/v1/files/{key}"), stdout=subprocess.PIPE) as curl:
        received = curl.stdout.read(MB)
        holder.kill()
        rest, seconds = timed(curl.stdout.read)
    print(f"curl exited with {curl.returncode} after {seconds:.1f} s and {len(received + rest)} bytes")
    assert curl.returncode == PARTIAL_FILE and content.startswith(received + rest)
    assert reader.request("GET", f"/v1/files/{unknown}").problem() in [(503, "no_peers"), (504, "no_answer")]
    assert reader.request("GET", f"/v1/files/{pinned}").body == content[: 3 * CHUNK]


def test_a_node_that_is_cut_off_never_says_that_something_does_not_exist(network: Network) -> None:
    node, peer = network.servers(2)
    peer.kill()
    key = "1" * 64
    paths = [f"files/{key}", f"files/{key}/a", f"files/a@{key}/", f"records/{key}", f"names/a@{key}", "providers/a"]
    responses = {path: node.request("GET", f"/v1/{path}") for path in paths}
    responses |= {f"PUT {path}": node.request("PUT", f"/v1/{path}") for path in (f"pins/{key}", f"names/a@{key}")}
    responses["gateway"] = request(node.gateway, "GET", f"/files/{key}")
    for path, response in responses.items():
        assert response.problem() == (502, "quorum_not_met"), path


@pytest.mark.parametrize("is_chunked", [False, True])
def test_an_upload_that_breaks_off_leaves_no_pin_and_changes_no_name(network: Network, is_chunked: bool) -> None:
    node, part = network.start(), os.urandom(12 * MB)
    first = node.put(b"first", "name=docs")
    pins, pinned = node.get("/v1/pins"), node.get("/v1/alive")["storage_leased_bytes"]
    framing = "Transfer-Encoding: chunked" if is_chunked else f"Content-Length: {2 * len(part)}"
    with socket.create_connection(host_and_port(node.api)) as client:
        client.sendall(node.head_of("PUT", "/v1/files?name=docs", framing))
        client.sendall(b"%x\r\n%b\r\n" % (len(part), part) if is_chunked else part)
        until("chunks are pinned", lambda: node.get("/v1/alive")["storage_leased_bytes"] > MB)
    until("the space is free", lambda: node.get("/v1/alive")["storage_leased_bytes"] < pinned + CHUNK)
    assert node.get("/v1/pins") == pins and node.get("/v1/names/docs")["key"] == first


def test_curl_shows_why_a_file_does_not_fit(network: Network, work: Path) -> None:
    node, file = network.start("--max-storage", "3MB"), random_file(work / "file", 30 * MB)
    for source in (file, "-"):
        refused = run(*node.curl("/v1/files", "-T", source), input=file.read_bytes(), status=22)
        assert json.loads(refused.stdout)["code"] == "no_space"
        # A known size fails before any chunk is stored.
        assert (b"could not be stored" in refused.stdout) == (source == "-")
    assert node.get("/v1/pins")["pins"] == []
