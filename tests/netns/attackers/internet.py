"""Honest daemons at public addresses. This process shares their namespace, and acts as the hostile peers."""

from __future__ import annotations

import asyncio
import functools
import json
import tempfile
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab.cable import enter, enter_namespace
from lab.nodes import NETWORK as NAME
from lab.nodes import PORT, Daemon, ask
from lab.pairs import GENEROUS_SECONDS
from lab.requirements import program
from lab.topology import Home, Lab
from nkad.wire import Socket
from processes import Process

JOINED = "joined the network"

# Time limit for a command.
COMMAND_SECONDS = 15

# Time limit for a scenario.
LIMIT_SECONDS = 300

SERVER = ("--mode", "server")


class Internet(Lab):
    """Dual-stack daemons at public addresses, each in its own subnet. This process runs in their namespace, and
    attacks from 66.0.0.0/8 and 2a06::/32. Honest clients are behind home routers."""

    def __init__(self, count: int, config: str = "", later: int = 0) -> None:
        super().__init__("attacks", v6=True)
        self.daemons: list[Daemon] = []
        self._files = tempfile.TemporaryDirectory(prefix="natlab-")
        self._original_namespace = open("/proc/thread-self/ns/net", "rb")
        try:
            self._build(count, config, later)
        except BaseException:
            self.remove()
            raise

    def _build(self, count: int, config: str, later: int) -> None:
        self.directory = Path(self._files.name)
        self.config = ["--config", self.file("config.toml", config.encode())]
        public = self.public(count + later, per_site=1)
        self.addresses = list(zip(public, self.public_v6(public)))
        self.internet.ip("route add local 66.0.0.0/8 dev lo", "route add local 2a06::/32 dev lo")
        self.internet.settings({"ipv6/ip_nonlocal_bind": 1})
        enter_namespace(self.internet.name)
        if count:
            self.start()
        with ThreadPoolExecutor(4) as starting:
            list(starting.map(lambda _: self.start(), range(1, count)))
        for daemon in self.daemons[1:]:
            found = daemon.errors.wait(lambda line: JOINED in line, GENEROUS_SECONDS)
            assert found, f"a daemon has not joined: {daemon.said()}"

    def start(self, *mode: str) -> Daemon:
        """Starts a daemon at the next address, bootstrapping from the first daemons. The default mode is server."""
        v4, v6 = self.addresses.pop(0)
        options = ["--listen", f"[{v6}]:{PORT}", "--no-mdns", "--no-port-mapping", *(mode or SERVER), *self.config]
        daemon = Daemon(self.internet, self.bootstrap, *options, listen=f"{v4}:{PORT}")
        daemon.v4, daemon.v6 = Socket.of(v4, PORT), Socket.of(v6, PORT)
        self.daemons.append(daemon)
        return daemon

    @property
    def bootstrap(self) -> list[str]:
        return [f"{daemon.id}@{daemon.address}" for daemon in self.daemons[:4]]

    def file(self, name: str, content: bytes) -> str:
        path = self.directory / name
        path.write_bytes(content)
        return str(path)

    async def command(
        self,
        home: Home,
        *arguments: str,
        known: list[str] | None = None,
        stdin: bytes = b"",
        seconds: float = COMMAND_SECONDS,
    ) -> dict:
        """Runs a command in a home without blocking the hostile peers, and returns its JSON. `status` is None if the
        command times out."""

        def run() -> dict:
            try:
                options = [*arguments, *self.config]
                peers = self.bootstrap if known is None else known
                return ask(home.client.namespace, peers, *options, stdin=stdin, seconds=seconds)
            except AssertionError as error:
                return {"status": None, "detail": str(error)}

        return await asyncio.to_thread(run)

    async def shown(self, home: Home, *arguments: str) -> str:
        """Runs a command, and returns its standard output and standard error."""

        def run() -> str:
            with Process(
                home.client.namespace, program("kad-node"), *arguments, "--network", NAME, *self.config
            ) as process:
                process.process.stdin.close()
                process.wait(GENEROUS_SECONDS)
                return "\n".join(text for lines in (process.out, process.errors) for _, text in lines.all())

        return await asyncio.to_thread(run)

    async def delays(self, home: Home, to: Daemon, seconds: int) -> dict:
        """Measures a daemon's response times from a home, in milliseconds, over an established connection."""

        def run() -> dict:
            command = [program("response_times"), "--network", NAME, "--count", str(25 * seconds), "--every", "40"]
            with Process(home.client.namespace, *command, f"{to.id}@{to.address}") as process:
                assert process.wait(3 * seconds) == 0, f"nothing was measured: {process.said()}"
                return json.loads(process.out.wait(lambda _: True, COMMAND_SECONDS)[1])

        return await asyncio.to_thread(run)

    def remove(self) -> None:
        with self._original_namespace as namespace:
            enter(namespace)
        super().remove()
        self._files.cleanup()


def memory(daemon: Daemon) -> float:
    """The peak resident memory of a daemon, in MiB."""
    status = Path(f"/proc/{daemon.process.pid}/status").read_text()
    return next(int(line.split()[1]) for line in status.splitlines() if line.startswith("VmHWM")) / 1024


def scenario(test: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
    """Wraps a test that runs hostile peers in this process. The time limit of pytest is not enough: it raises its
    exception in the running task, which may be an attacker's."""

    def failed(loop: asyncio.AbstractEventLoop, context: dict) -> None:
        # aioquic leaves these behind when a handshake has taken too long.
        if not isinstance(context.get("exception"), ConnectionError):
            loop.default_exception_handler(context)

    @functools.wraps(test)
    async def run(**arguments: object) -> None:
        asyncio.get_running_loop().set_exception_handler(failed)
        await asyncio.wait_for(test(**arguments), LIMIT_SECONDS)

    return run
