"""Two nodes behind routers: one connects to the other, which echoes all data."""

from __future__ import annotations

import json
import os
import re
import select
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from processes import END_SECONDS, Process

from .namespace import Namespace
from .nodes import NETWORK
from .requirements import program
from .topology import Client

# Size of the first part, and of all data.
FIRST_BYTES = 1024
MEGABYTE = 1 << 20

# Limit on the time until a listener has published its addresses, even over slow links.
READY_SECONDS = 30

# The deadline for an outcome in the tests of the gate. It covers a busy machine and several rounds of hole punching,
# which are 30 s apart.
GENEROUS_SECONDS = 120

# `kad-node service connect` prints this to standard error when the path becomes direct, unless it prints JSON.
DIRECT = "direct now"
# A direct path, which may also be the first path: its remote address, and the description of its kind.
DIRECT_PATH = re.compile(r"(?:direct now|connected): (?P<remote>\S+), (?P<kind>[^,]+)")

# The log filter of listeners, and the message when they have published addresses at which they can be reached.
LOG = os.environ.get("NATLAB_LOG", "info,kad_dht::connectivity::peer_record=debug")
# The log filter of connectors: no log, so that standard error has only their own output.
CONNECTOR_LOG = os.environ.get("NATLAB_CONNECTOR_LOG", "")
PEER_RECORD = re.compile(r"published the peer record of this node.*(relays=.?[0-9;m[]*[1-9]|candidates=.*serves)")

# The kind of a relayed path in the report of `kad-node service connect --json`. All others are direct.
RELAYED = "relayed"


class Keys:
    """Key files for the nodes of a test, so that ids are known before the start. A context manager."""

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="natlab-")
        self._made = 0
        self._lock = threading.Lock()

    def __enter__(self) -> Keys:
        return self

    def __exit__(self, *_: object) -> None:
        self._directory.cleanup()

    def new(self, where: Namespace) -> tuple[str, str]:
        """A key file and its id."""
        with self._lock:
            self._made += 1
            path = str(Path(self._directory.name) / f"{self._made}.key")
        said = json.loads(where.output(program("kad-node"), "admin", "key", "new", "--out", path, "--json"))
        return path, said["id"]


class Listener(Process):
    """`kad-node service listen`, which sends all data back until `hang_up`."""

    def __init__(self, client: Client, bootstrap: list[str], keys: Keys, *options: str, network: str = NETWORK) -> None:
        key, self.id = keys.new(client.namespace)
        super().__init__(
            client.namespace,
            *(
                program("kad-node"),
                "service",
                "listen",
                *_network(network, bootstrap),
                "--identity",
                key,
                "--from",
                "anyone",
                *options,
            ),
            log=LOG,
            raw=True,
        )
        threading.Thread(target=self._send_back, daemon=True).start()

    def ready(self, seconds: float = READY_SECONDS) -> Listener:
        """Waits until it has published addresses at which it can be reached."""
        if not self.errors.wait(PEER_RECORD.search, seconds):
            raise AssertionError(f"the listener cannot be reached: {self.said()}")
        return self

    def hang_up(self) -> None:
        """Ends its input."""
        self.process.stdin.close()

    def _send_back(self) -> None:
        try:
            while data := os.read(self.process.stdout.fileno(), 1 << 16):
                _write(self.process.stdin.fileno(), data)
        except (OSError, ValueError):  # it has ended
            pass


@dataclass
class Outcome:
    """The result of a connection."""

    # Number of bytes that came back.
    bytes: int
    status: int
    # The report of `kad-node service connect --json`. Times are in milliseconds since its start.
    report: dict

    @property
    def path(self) -> str:
        """The kind of path that was in use in the end."""
        paths = self.report.get("paths") or [{}]
        return paths[-1].get("kind") or "none"

    @property
    def is_direct(self) -> bool:
        return self.path not in (RELAYED, "none")

    @property
    def reason(self) -> str:
        """Why it failed."""
        return self.report.get("detail") or f"no reason was given; the report is {self.report}"


class Connector(Process):
    """`kad-node service connect` to an id. It prints each path, or with `json` a report at the end."""

    def __init__(
        self, client: Client, bootstrap: list[str], to: str, *options: str, json: bool = True, network: str = NETWORK
    ) -> None:
        how = ["--json"] if json else []
        command = [program("kad-node"), "service", "connect", to, *_network(network, bootstrap), *how, *options]
        super().__init__(client.namespace, *command, log=CONNECTOR_LOG, raw=True)
        os.set_blocking(self.process.stdin.fileno(), False)

    def exchange(self, data: bytes, seconds: float) -> int:
        """Sends data, and compares the echo. Returns the number of bytes that came back, which is less if the process
        or the time has ended."""
        sent, back, until = 0, 0, time.monotonic() + seconds
        out, into = self.process.stdin.fileno(), self.process.stdout.fileno()
        while back < len(data) and (left := until - time.monotonic()) > 0:
            readable, writable, _ = select.select([into], [out] if sent < len(data) else [], [], left)
            try:
                if writable:
                    sent += os.write(out, data[sent : sent + (1 << 16)])
                if readable:
                    got = os.read(into, 1 << 16)
                    if not got:
                        break
                    assert got == data[back : back + len(got)], f"the echo differs after byte {back}"
                    back += len(got)
            except BlockingIOError:
                pass
            except BrokenPipeError:
                break
        return back

    def direct_path(self, seconds: float) -> re.Match | None:
        """Waits for a direct path, and returns the match of `DIRECT_PATH`. Needs `json=False`."""
        found = self.errors.wait(DIRECT_PATH.search, seconds)
        return found and DIRECT_PATH.search(found[1])

    def finish(self, listener: Listener | None, seconds: float = END_SECONDS) -> tuple[int, dict]:
        """Ends the connection at both ends. Returns the exit status and the report."""
        self.process.stdin.close()
        if listener:
            listener.hang_up()
        rest, until = b"", time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0 and select.select([self.process.stdout], [], [], left)[0]:
            data = os.read(self.process.stdout.fileno(), 1 << 16)
            if not data:
                break
            rest += data
        status = self.wait(seconds)
        lines = rest.decode(errors="replace").splitlines() + [text for _, text in self.errors.all()]
        reports = [line for line in lines if line.startswith("{")]
        return status, json.loads(reports[-1]) if reports else {}


def converse(
    connector: Connector, listener: Listener, direct_seconds: float, size: int = MEGABYTE, seconds: float = 60
) -> Outcome:
    """Sends a kilobyte immediately, and the rest after the time for the path to become direct."""
    data = os.urandom(size)
    back = connector.exchange(data[:FIRST_BYTES], seconds)
    if back == FIRST_BYTES:
        time.sleep(direct_seconds)
        back += connector.exchange(data[FIRST_BYTES:], seconds)
    status, report = connector.finish(listener, END_SECONDS if back else seconds)
    return Outcome(back, status, report)


def _network(name: str, bootstrap: list[str]) -> list[str]:
    return ["--network", name, *(word for peer in bootstrap for word in ("--bootstrap", peer))]


def _write(fd: int, data: bytes) -> None:
    while data:
        data = data[os.write(fd, data) :]
