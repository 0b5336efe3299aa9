"""Starting a node, and attaching to a running node."""

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable, Generator, Sequence
from pathlib import Path
from typing import Any

from ._bans import Bans
from ._endpoint import DataDirectory, Url
from ._errors import NotRunning, Unavailable, invalid
from ._files import Files
from ._http import Client, Fields
from ._pairs import Pairs
from ._process import Daemon, flags
from ._records import Records
from ._services import Services
from ._types import Member, Status, StrPath, parse

# Seconds that `attach` waits for a node that was started just before, as the CLI does.
ATTACH_TIMEOUT = 1

POLL_INTERVAL = 0.1


class Opening:
    """The result of `Node.start` and `Node.attach`. Use it with `async with`, or await it and call `close` later."""

    def __init__(self, open_node: Callable[[], Awaitable["Node"]]) -> None:
        self._open = open_node

    def __await__(self) -> Generator[Any, None, "Node"]:
        return self._open().__await__()

    async def __aenter__(self) -> "Node":
        self._node = await self
        return self._node

    async def __aexit__(self, *_: object) -> None:
        await self._node.close()


def _any_port(is_named: bool) -> list[str]:
    """A node stays on loopback unless its network has a name."""
    addresses = ["0.0.0.0:0", "[::]:0"] if is_named else ["127.0.0.1:0", "[::1]:0"]
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return addresses[:1]
    return addresses


class Node(Pairs, Records, Bans):
    """The client of a node, from `Node.start` or `Node.attach`.

    Calls raise subclasses of `KadError`, and `OSError` for local files. Any call may be cancelled, for example by
    `asyncio.wait_for`; a cancelled write may have taken effect. 128 calls run at a time, and further calls wait.

    Attributes:
        id: The id of the node.
        name: Its name, if it is a member.
        addresses: Its UDP addresses when it was started or attached, for `bootstrap` of other nodes.
        data: Its data directory, for `attach` and `kad-node --data`; None if it is attached by URL.
        pid: The id of its process; None if it is attached.
        files: The calls for files, directories, pins and names.
        services: The calls for services.
    """

    def __init__(self, client: Client, about: dict[str, Any], daemon: Daemon | None = None) -> None:
        self._client, self._daemon = client, daemon
        self.id: str = about["id"]
        self.name: str | None = about.get("member" if daemon else "name")
        self.addresses: tuple[str, ...] = tuple(about["addresses"])
        self.data: Path | None = client.endpoint.path if isinstance(client.endpoint, DataDirectory) else None
        self.pid: int | None = daemon.pid if daemon else None
        self.files = Files(client)
        self.services = Services(client, self.id)

    @staticmethod
    def start(
        data: StrPath | None = None,
        *,
        listen: str | Sequence[str] = (),
        bootstrap: str | Sequence[str] = (),
        network: str | None = None,
        join: StrPath | None = None,
        options: Sequence[str] = (),
    ) -> Opening:
        """Starts `kad-node run` as a child process, and returns once it answers. `joined` waits for its peers.

        The node stops with `close`, or when this process ends in any way. Its log goes to the logger
        `nautilus_kad.node`. Without `listen`, `bootstrap`, `network` and `join`, a new node has no peers.

        Args:
            data: The directory for its id, pins and replicas. By default a temporary directory, which `close` deletes.
                It saves the other arguments for later starts; the option `--reset=KEY` returns one to its default.
            listen: UDP addresses such as "0.0.0.0:4000". By default port 4000 with `data`, or else any free port.
            bootstrap: Nodes of the network, as `HOST:PORT`. Without `data`, the node joins as a client, unless
                `options` has `--mode=server`.
            network: The name of the network, which a node needs beyond loopback.
            join: The path of a join file from `kad-node member add`.
            options: Further flags of `kad-node run`, such as `["--max-storage", "5GB"]`.

        Raises:
            StartFailed: With the reason that the binary gives.
        """

        async def open_node() -> Node:
            if isinstance(options, str):
                raise invalid("options must be a list", 'write options=["--max-storage", "5GB"]')
            if data == "":
                raise invalid("data is an empty path", "give a directory, or None for a temporary node")
            is_named = bool(network or join or os.environ.get("KAD_NETWORK"))
            addresses = listen or (_any_port(is_named) if data is None and (bootstrap or network or join) else ())
            arguments = flags(listen=addresses, bootstrap=bootstrap, network=network, join=join and Path(join))
            daemon = Daemon(None if data is None else Path(data).expanduser().absolute(), [*arguments, *options])
            try:
                return Node(Client(DataDirectory(daemon.data)), await daemon.started(), daemon)
            except BaseException:
                await daemon.close()
                raise

        return Opening(open_node)

    @staticmethod
    def attach(node: StrPath | None = None, *, token: str | None = None) -> Opening:
        """Uses a running node, which `close` does not stop.

        Args:
            node: A data directory, or `http://HOST:PORT` of `kad-node run --api`. By default the node that the CLI
                uses: in `KAD_DATA`, or else the user's own node, or else the system service.
            token: The output of `kad-node admin token`, for a URL.

        Raises:
            NotRunning: If no node runs there.
            Forbidden: If the token is wrong, or the node belongs to another user.
        """

        async def open_node() -> Node:
            if token is not None or isinstance(node, str) and "://" in node:
                client = Client(Url(str(node), token))
            elif node is None:
                client = Client(DataDirectory.find())
            else:
                client = Client(DataDirectory(Path(node).expanduser().absolute()))
            deadline = time.monotonic() + ATTACH_TIMEOUT
            while True:
                try:
                    return Node(client, await client.json("GET", "/v1/alive"))
                except NotRunning:
                    if time.monotonic() >= deadline:
                        raise
                await asyncio.sleep(POLL_INTERVAL)

        return Opening(open_node)

    async def close(self) -> None:
        """Stops the node if this process has started it. The node has 8 s to save its state, and is then killed."""
        self._client.idle.close()
        if self._daemon:
            await self._daemon.close()

    async def joined(self, timeout: float = 30) -> None:
        """Waits until the node has a peer.

        Raises:
            Unavailable: After `timeout` seconds and the current attempt, with the error of each bootstrap node.
        """
        deadline = time.monotonic() + timeout
        # The node answers once its first attempt to join has ended.
        while not (status := await self.status()).contacts:
            if self.name and any(other.state == "online" and not other.this_node for other in await self.members()):
                return
            if time.monotonic() >= deadline:
                raise Unavailable("no_peers", "\n".join(status.problems) or "the node has no peers")
            await asyncio.sleep(POLL_INTERVAL)

    async def status(self) -> Status:
        """Compares the node with its peers, and reports whether its data is safe."""
        return parse(Status, await self._client.json("GET", "/v1/status"))

    async def members(self) -> list[Member]:
        """Lists the members of the network. Each member has 3 s to answer."""
        return [parse(Member, member) for member in (await self._client.json("GET", "/v1/members"))["members"]]

    async def request(
        self, method: str, route: str, *, query: Fields = None, body: bytes = b"", headers: Fields = None
    ) -> Any:
        """Calls any route of the HTTP API that answers with JSON, such as `request("GET", "/v1/peers")`."""
        return await self._client.json(method, route, query, body, headers)

    def __repr__(self) -> str:
        return f"<Node {self.name or self.id}>"
