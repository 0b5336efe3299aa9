"""Real nodes for the tests: starts `kad-node run` several times, and runs the other commands of `kad-node`.

Every wait has a time limit; its error names the awaited event.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import tempfile
from pathlib import Path

from nkad.wire import Contact, Socket
from processes import Daemon

COMMAND_SECONDS = 60


class Node(Daemon):
    """A daemon, with its address in the types of `nkad`."""

    @property
    def contact(self) -> Contact:
        return Contact(bytes.fromhex(self.id), (self.socket,))

    @property
    def socket(self) -> Socket:
        host, port = self.address.rsplit(":", 1)
        return Socket.of(host, int(port))

    @property
    def bootstrap(self) -> str:
        """Its bootstrap address: ID@HOST:PORT."""
        return f"{self.id}@{self.address}"


class Daemons:
    """A network of nodes on this machine, with the first one as bootstrap node. Call `stop` when done."""

    def __init__(self, program: str) -> None:
        self.program = program
        self._directory = tempfile.TemporaryDirectory(prefix="nkad-")
        self.directory = Path(self._directory.name)
        self.nodes: list[Node] = []

    def start(self, count: int, *options: str) -> None:
        for _ in range(count):
            bootstrap = [f"--bootstrap={first.bootstrap}" for first in self.nodes[:1]]
            self.nodes.append(Node(None, [self.program], "--listen", "127.0.0.1:0", *options, *bootstrap))

    def stop(self) -> None:
        for node in self.nodes:
            node.end()
        self._directory.cleanup()

    async def command(self, *arguments: str, status: int = 0, stdin: bytes = b"") -> dict:
        """Runs `kad-node` with --json, and returns its output. Raises AssertionError at another exit status."""
        process = await asyncio.create_subprocess_exec(
            self.program,
            *arguments,
            "--json",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        try:
            output, errors = await asyncio.wait_for(process.communicate(stdin), COMMAND_SECONDS)
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        text = output.decode()
        assert process.returncode == status, f"{arguments} ended with {process.returncode}: {text}{errors.decode()}"
        return json.loads(text.splitlines()[-1])

    async def ask(self, *arguments: str, status: int = 0, stdin: bytes = b"") -> dict:
        """Runs a client command with the first node as its bootstrap node."""
        return await self.command(*arguments, "--bootstrap", self.nodes[0].bootstrap, status=status, stdin=stdin)
