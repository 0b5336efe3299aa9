"""Processes of kad-node in the laboratory, and their output.

Every wait has a time limit; its error has the last output of the process.
"""

from __future__ import annotations

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .namespace import Namespace
from .requirements import program
from .topology import Lab

NETWORK = "natlab"
PORT = 4000

# The log messages of a daemon when its mode changes.
SERVER_MODE_LOG, CLIENT_MODE_LOG = "switched to server mode", "switched to client mode"

# A debug build with a hundred nodes starts slowly.
START_SECONDS = 120
END_SECONDS = 5

# Limit on the lines of each output; later ones are dropped.
MAX_LINES = 50_000

# Lines of output in an error message.
SHOWN_LINES = 12


class Lines:
    """The lines of a stream, each with the time when it arrived."""

    def __init__(self, stream) -> None:
        self.stream, self.ended = stream, False
        self._lines: list[tuple[float, str]] = []
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        for line in self.stream:
            with self._changed:
                if len(self._lines) < MAX_LINES:
                    self._lines.append((time.monotonic(), line.decode(errors="replace").rstrip("\n")))
                self._changed.notify_all()
        with self._changed:
            self.ended = True
            self._changed.notify_all()

    def all(self) -> list[tuple[float, str]]:
        with self._changed:
            return list(self._lines)

    def wait(self, fits: Callable[[str], bool], seconds: float, begin: int = 0) -> tuple[float, str] | None:
        """The first matching line from number `begin` on, or None if the time or the stream ends."""
        until, looked = time.monotonic() + seconds, begin
        with self._changed:
            while True:
                for found in self._lines[looked:]:
                    if fits(found[1]):
                        return found
                looked = len(self._lines)
                left = until - time.monotonic()
                if self.ended or left <= 0:
                    return None
                self._changed.wait(left)

    def last(self) -> str:
        return "\n".join(text for _, text in self.all()[-SHOWN_LINES:])


class Process:
    """A process in a namespace. A context manager: the process ends with it. Standard output is read in lines, unless
    the caller reads it (`raw`) or passes a file."""

    def __init__(
        self,
        where: Namespace,
        *command: str,
        log: str = "",
        raw: bool = False,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) -> None:
        self.where, self.command = where, command
        # The settings of the user do not apply to tests.
        foreign = ("KAD_", "XDG_", "RUST_")
        environment = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
        # Nodes without --data would share the default data directory.
        environment["KAD_DATA"] = ""
        if log:
            environment["RUST_LOG"] = log
        pipes = {"stdin": stdin, "stdout": stdout, "stderr": subprocess.PIPE}
        self.process = where.start(*command, **pipes, env=environment, bufsize=0)
        self.began = time.monotonic()
        self.out = None if raw or self.process.stdout is None else Lines(self.process.stdout)
        self.errors = Lines(self.process.stderr)

    def __enter__(self):
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def wait(self, seconds: float) -> int:
        """The exit status. All output has been read when this returns."""
        try:
            status = self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.called()} did not end within {seconds} s; {self.said()}") from None
        self._read_to_end()
        return status

    def _read_to_end(self) -> None:
        for lines in filter(None, (self.out, self.errors)):
            lines._thread.join(END_SECONDS)

    def said(self) -> str:
        if self.process.poll() is not None:
            self._read_to_end()
        return f"its output: {self.out.last() if self.out else ''}\n{self.errors.last()}"

    def called(self) -> str:
        return " ".join([Path(self.command[0]).name, *self.command[1:3]])

    def first_line(self, seconds: float = START_SECONDS) -> dict:
        found = self.out.wait(lambda _: True, seconds)
        if found is None:
            raise AssertionError(f"{self.called()} did not start; {self.said()}")
        return json.loads(found[1])

    def kill(self) -> None:
        """Kills the process with SIGKILL."""
        self.process.kill()
        self.process.wait()

    def end(self) -> None:
        if self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(END_SECONDS)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        for stream in (self.process.stdin, self.process.stdout, self.process.stderr):
            # Readers close their streams themselves.
            if stream and not (stream is not self.process.stdin and _is_read(self, stream)):
                try:
                    stream.close()
                except OSError:
                    pass


def _is_read(process: Process, stream) -> bool:
    readers = [lines for lines in (process.out, process.errors) if lines and lines.stream is stream]
    return any(not lines.ended for lines in readers)


class PublicNetwork(Process):
    """Public nodes in one process, which know each other, each on its own address. In a lab with IPv6, all except
    `v4_only` of them are dual-stack."""

    # Networks start one after another, or their handshakes would time out for lack of processor time.
    _starting = threading.Lock()

    def __init__(self, lab: Lab, count: int, *options: str, v4_only: int = 0) -> None:
        public = lab.public(count)
        addresses = [f"{address}:{PORT}" for address in public]
        if lab.v6:
            # The IPv4-only nodes are spread over the address groups. The first node, which bootstraps, is dual-stack.
            step = count // v4_only if v4_only else count + 1
            both = [index for index in range(count) if index % step != step - 1]
            for index, beside in zip(both, lab.public_v6([public[index] for index in both])):
                addresses[index] += f",[{beside}]:{PORT}"
        with self._starting:
            super().__init__(lab.internet, program("public_network"), "--network", NETWORK, *options, *addresses)
            self.bootstrap: list[str] = self.first_line()["bootstrap"]


class Daemon(Process):
    """`kad-node run`."""

    def __init__(self, where: Namespace, bootstrap: list[str], *options: str, listen: str = "0.0.0.0:0") -> None:
        known = [word for peer in bootstrap for word in ("--bootstrap", peer)]
        command = ["run", "--network", NETWORK, "--listen", listen, "--json", *known, *options]
        super().__init__(where, program("kad-node"), *command, log="info")
        started = self.first_line()
        self.id: str = started["id"]
        self.address: str = started["addresses"][0]
        # With public addresses, nodes start in client mode.
        self.mode: str = started.get("mode", "client")

    def modes(self) -> list[tuple[float, str]]:
        """Its modes so far, with the seconds after its start."""
        modes = [(0.0, self.mode)]
        for at, line in self.errors.all():
            for mode, words in (("server", SERVER_MODE_LOG), ("client", CLIENT_MODE_LOG)):
                if words in line:
                    modes.append((at - self.began, mode))
        return modes

    def metric(self, name: str) -> float:
        """A metric of a daemon that was started with --metrics."""
        lines = self.where.output("curl", "-fsS", f"http://{self.first_line()['metrics']}/metrics").splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


@contextmanager
def public_daemons(lab: Lab, count: int = 8) -> Iterator[list[str]]:
    """A small public network for the gate, dual-stack in a lab with IPv6. Yields its bootstrap addresses. The gate has
    only a debug build of `PublicNetwork`, whose nodes time out on a busy machine."""
    public = lab.public(count, per_site=1)
    public_v6 = lab.public_v6(public) if lab.v6 else []
    bootstrap: list[str] = []
    with ExitStack() as stack:
        for index, host in enumerate(public):
            addresses = [f"{host}:{PORT}"]
            options = ["--mode", "server", "--no-mdns", "--no-port-mapping"]
            if lab.v6:
                addresses.append(f"[{public_v6[index]}]:{PORT}")
                options += ["--listen", addresses[1]]
            daemon = stack.enter_context(Daemon(lab.internet, bootstrap, *options, listen=addresses[0]))
            if bootstrap:
                assert daemon.errors.wait(lambda line: "joined the network" in line, START_SECONDS), daemon.said()
            bootstrap += [f"{daemon.id}@{address}" for address in addresses]
        yield bootstrap


def ask(where: Namespace, bootstrap: list[str], *arguments: str, stdin: bytes = b"", seconds: float = 60) -> dict:
    """Runs a client command. Returns its JSON, with the exit status as `status`."""
    known = [word for peer in bootstrap for word in ("--bootstrap", peer)]
    with Process(where, program("kad-node"), *arguments, "--network", NETWORK, "--json", *known) as process:
        try:
            process.process.stdin.write(stdin)
        except BrokenPipeError:  # it has ended, and has printed the reason
            pass
        process.process.stdin.close()
        status = process.wait(seconds)
        lines = process.out.all()
        if not lines:
            raise AssertionError(f"{process.called()} ended with {status}; {process.said()}")
        return json.loads(lines[-1][1]) | {"status": status}
