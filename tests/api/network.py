"""Daemons on loopback with an API, a gateway and metrics, and a small HTTP client for them."""

import http.client
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from processes import SECONDS, Daemon, until

MB, MIB, CHUNK = 10**6, 1 << 20, 256 << 10

LISTENERS = ("api", "gateway", "metrics")

# A client stores only its pins, so it fetches all other files from its peers.
CLIENT = ("--mode", "client")


def sizes(name: str, quick: object, full: object) -> pytest.MarkDecorator:
    """Runs a test with one value in the gate, and with another value in `.ci/long api`."""
    long = [pytest.mark.long, pytest.mark.timeout(1800)]
    return pytest.mark.parametrize(name, [pytest.param(quick, id="quick"), pytest.param(full, id="full", marks=long)])


def run(*command: object, status: int = 0, **options) -> subprocess.CompletedProcess:
    """Runs a program, which must exit with `status`."""
    done = subprocess.run(list(map(str, command)), capture_output=True, check=False, **options)
    assert done.returncode == status, f"{command} exited with {done.returncode}: {end_of_output(done)}"
    return done


def end_of_output(done: subprocess.CompletedProcess) -> str:
    """Long lines are cut first, so that a quoted request does not displace the message before it."""
    stdout = b"\n".join(line[:1000] for line in done.stdout.splitlines())
    return (stdout[-20_000:] + done.stderr[-5000:]).decode(errors="replace")


def timed(action: Callable, *arguments: object) -> tuple:
    """The result of a call, and its seconds."""
    began = time.monotonic()
    return action(*arguments), time.monotonic() - began


def random_file(path: Path, size: int) -> Path:
    with path.open("wb") as file:
        for offset in range(0, size, MIB):
            file.write(os.urandom(min(MIB, size - offset)))
    return path


def write_tree(root: Path, files: dict[str, bytes | str]) -> Path:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return root


@dataclass
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    def json(self) -> dict:
        assert self.status < 300, self.body
        return json.loads(self.body)

    def problem(self) -> tuple[int, str]:
        """The status and the code of an error."""
        assert self.headers["Content-Type"] == "application/problem+json", (self.status, self.body[:200])
        return self.status, json.loads(self.body)["code"]


def request(address: str, method: str, path: str, body: bytes | None = None, headers: dict | None = None) -> Response:
    with closing(http.client.HTTPConnection(address, timeout=SECONDS)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read())


def host_and_port(address: str) -> tuple[str, int]:
    host, port = address.split(":")
    return host, int(port)


class Node:
    """A running daemon. `address`, `api`, `gateway` and `metrics` are HOST:PORT."""

    def __init__(self, daemon: Daemon, data: Path) -> None:
        self.process, self.data, self.id, self.address = daemon.process, data, daemon.id, daemon.address
        started = daemon.started
        self.api, self.gateway, self.metrics = started["api"], started["gateway"], started["metrics"]
        self.token = (data / "token").read_text().strip() if self.api else None
        self.authorization = {"Authorization": f"Bearer {self.token}"}

    def request(self, method: str, path: str, body: bytes | None = None, headers: dict | None = None) -> Response:
        return request(self.api, method, path, body, self.authorization | (headers or {}))

    def get(self, path: str) -> dict:
        return self.request("GET", path).json()

    def put(self, content: bytes, query: str = "") -> str:
        """Stores a file, and returns its key."""
        return self.request("PUT", f"/v1/files?{query}", content).json()["key"]

    def curl(self, path: str, *options: object) -> list[str]:
        """The command line of a request."""
        curl = ["curl", "-sS", "--fail-with-body", "--oauth2-bearer", self.token]
        return [*curl, *map(str, options), f"http://{self.api}{path}"]

    def head_of(self, method: str, path: str, *headers: str) -> bytes:
        """The bytes of a request before its body."""
        lines = [f"{method} {path} HTTP/1.1", f"Host: {self.api}", f"Authorization: Bearer {self.token}", *headers]
        return "\r\n".join([*lines, "", ""]).encode()

    def command(self, *arguments: object, status: int = 0) -> dict:
        """Runs `kad-node` as a client of this node, and returns its last line of JSON."""
        done = run(self.process.args[0], *arguments, "--data", self.data, "--json", status=status)
        return json.loads(done.stdout.splitlines()[-1])

    def metric(self, name: str) -> float:
        lines = request(self.metrics, "GET", "/metrics").body.decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))

    def peak_mib(self) -> int:
        return self._process_figure("status", "VmHWM") // 1024

    def bytes_read(self) -> int:
        """Bytes read from files, also from the page cache."""
        return self._process_figure("io", "rchar")

    def _process_figure(self, file: str, name: str) -> int:
        words = Path(f"/proc/{self.process.pid}/{file}").read_text().split()
        return int(words[words.index(f"{name}:") + 1])

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(SECONDS) == 0

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Network(ExitStack):
    """Nodes that join through the first node. A context manager, which fails if a node has panicked."""

    def __init__(self, program: str) -> None:
        super().__init__()
        self.program, self.nodes = program, []
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="kad-")))
        self.callback(self._check_logs)

    def next_directory(self) -> Path:
        """The data directory of the next node."""
        return self.directory / str(len(self.nodes))

    def start(self, *options: str, joins: bool = True, listeners: tuple = LISTENERS) -> Node:
        """Starts a node, and waits until it has a peer, unless it is the first node or does not join."""
        bootstrap = [f"--bootstrap={first.address}" for first in self.nodes[:1] if joins]
        node = self.launch(
            self.program, self.next_directory(), "--listen=127.0.0.1:0", *options, *bootstrap, listeners=listeners
        )
        if bootstrap:
            until("the node has a peer", lambda: node.get("/v1/peers")["peers"])
        self.nodes.append(node)
        return node

    def launch(self, program: str, data: Path, *options: str, listeners: tuple = LISTENERS) -> Node:
        """Starts a daemon in a new or an existing data directory."""
        flags = ["--no-mdns", "--no-port-mapping", "--data", data, *options]
        flags += [f"--{listener}=127.0.0.1:0" for listener in listeners]
        daemon = self.enter_context(Daemon(None, [program], *flags, log_file=data.with_suffix(".log")))
        self.callback(daemon.kill)
        return Node(daemon, data)

    def servers(self, count: int, *options: str) -> list[Node]:
        """Starts the first nodes, and waits until each knows all others."""
        nodes = [self.start(*options) for _ in range(count)]
        until("all have met", lambda: all(len(node.get("/v1/peers")["peers"]) == count - 1 for node in nodes))

        def has_all_voters(node: Node) -> bool:
            roster = node.get("/v1/status")["roster"]
            return not roster or [machine["role"] for machine in roster["machines"]].count("voter") >= min(count, 3)

        until("the first machines of a cluster vote", lambda: all(map(has_all_voters, nodes)))
        return nodes

    def _check_logs(self) -> None:
        for log in self.directory.glob("*.log"):
            assert "panicked" not in log.read_text(), log.read_text()
