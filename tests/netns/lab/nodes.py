"""Public networks, daemons and commands of kad-node in the laboratory."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import processes
from processes import START_SECONDS, Process

from .namespace import Namespace
from .requirements import program
from .topology import Lab

NETWORK = "natlab"
PORT = 4000

# The log messages of a daemon when its mode changes.
SERVER_MODE_LOG, CLIENT_MODE_LOG = "switched to server mode", "switched to client mode"


class PublicNetwork(Process):
    """Public nodes in one process, which know each other, each on its own address. In a lab with IPv6, all except
    `v4_only` of them are dual-stack."""

    # Networks start one after another, or their handshakes would time out for lack of processor time.
    _starting = threading.Lock()

    def __init__(self, lab: Lab, count: int, *options: str, v4_only: int = 0) -> None:
        public = lab.public(count)
        addresses = [f"{address}:{PORT}" for address in public]
        if lab.v6:
            # The IPv4-only nodes are spread over the subnets. The first node, which bootstraps, is dual-stack.
            step = count // v4_only if v4_only else count + 1
            both = [index for index in range(count) if index % step != step - 1]
            for index, beside in zip(both, lab.public_v6([public[index] for index in both])):
                addresses[index] += f",[{beside}]:{PORT}"
        with self._starting:
            super().__init__(lab.internet, program("public_network"), "--network", NETWORK, *options, *addresses)
            self.bootstrap: list[str] = self.first_line()["bootstrap"]


class Daemon(processes.Daemon):
    """A daemon in the network of the laboratory. A first node in its internet founds an open network by default."""

    def __init__(self, where: Namespace, bootstrap: list[str], *options: str, listen: str = "0.0.0.0:0") -> None:
        known = [word for peer in bootstrap for word in ("--bootstrap", peer)]
        if not bootstrap and where.name.endswith("-pub") and "--network-kind" not in options:
            options += ("--network-kind", "open")
        options = ("--network", NETWORK, "--listen", listen, "--reset=bootstrap", *known, *options)
        super().__init__(where, [program("kad-node")], *options, log="info")
        # With public addresses, nodes start in client mode.
        self.mode: str = self.started.get("mode", "client")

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
        lines = self.where.output("curl", "-fsS", f"http://{self.started['metrics']}/metrics").splitlines()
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
