"""Services: byte streams between nodes, by name."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any

from ._errors import NotFound, NotRunning, Unavailable, from_problem, invalid
from ._http import Client, log, segment
from ._tunnels import Handler, TunnelReader, listen
from ._types import Provider, Providers, Service, Ttl, parse

# Seconds after which `serve` no longer waits for the first announcement, and between its lookups.
ANNOUNCE_TIMEOUT = 5
ANNOUNCE_POLL = 0.1


class Services:
    """The calls of `Node.services`."""

    def __init__(self, client: Client, node_id: str) -> None:
        self._client = client
        self._node_id = node_id

    async def add(
        self,
        name: str,
        target: int | str,
        *,
        allow: str | Sequence[str] | None = None,
        shared: bool = False,
        max_connections: int | None = None,
        half_close_timeout: Ttl | None = None,
    ) -> str:
        """Adds or replaces a service, which the node remembers. Returns its address for callers, `NAME@PROVIDER`.

        Args:
            target: A port, `HOST:PORT` or the absolute path of a Unix socket, as the node sees it.
            allow: Names of members, node ids, or "anyone". By default all members; required in other networks.
            shared: Lets other members provide this name too.
            max_connections: The limit on open connections, up to 10,000; by default 1,024.
            half_close_timeout: The silence that ends a connection of which one direction is closed; by default 60 s.

        Raises:
            Forbidden: If another member owns the name.
        """
        if allow is not None and not allow:
            raise invalid("allow is empty", "name at least one peer, or leave it out to admit all members")
        query = dict(
            target=target,
            allow=allow if allow is None or isinstance(allow, str) else ",".join(allow),
            shared=shared,
            max_connections=max_connections,
            half_close_timeout=half_close_timeout,
        )
        added = await self._client.json("PUT", f"/v1/services/{segment(name)}", query)
        for warning in added["warnings"]:
            log.warning("%s", warning)
        return str(added["address"])

    async def remove(self, name: str) -> None:
        """Removes a service of this node, and ends its connections. Raises `NotFound` if there is none."""
        await self._client.json("DELETE", f"/v1/services/{segment(name)}")

    async def ls(self) -> list[Service]:
        """Lists the services of this node and of all members. Each provider has 3 s to report its state."""
        return [parse(Service, service) for service in (await self._client.json("GET", "/v1/services"))["services"]]

    @asynccontextmanager
    async def serve(
        self,
        name: str,
        handler: Handler,
        *,
        allow: str | Sequence[str] | None = None,
        shared: bool = False,
        max_connections: int | None = None,
        half_close_timeout: Ttl | None = None,
    ) -> AsyncIterator[str]:
        """Provides a service during an `async with` block, and yields its address. `add` has the options.

        The block begins once `Node.providers(name)` lists this node, or else with a warning. Each connection runs
        `await handler(reader, writer)`; it is closed when the handler returns, and reset if the handler raises. The
        end of the block cancels the handlers.

        The handler listens on a loopback port, which other users of this machine can reach too.
        """
        self._client.directory("serve a handler", "listen on the machine of the node, and call services.add()")
        async with listen(handler) as port:
            is_refused = False
            try:
                try:
                    address = await self.add(
                        name,
                        port,
                        allow=allow,
                        shared=shared,
                        max_connections=max_connections,
                        half_close_timeout=half_close_timeout,
                    )
                except Exception:
                    # An earlier service of this name stays. A cancelled request, in contrast, may have taken effect.
                    is_refused = True
                    raise
                await self._announced(name.partition("@")[0])
                yield address
            finally:
                if not is_refused:
                    with suppress(NotFound, NotRunning):
                        await self.remove(name)

    async def _announced(self, name: str) -> None:
        deadline = time.monotonic() + ANNOUNCE_TIMEOUT
        with suppress(Unavailable):
            while time.monotonic() < deadline:
                found = await self._client.json("GET", f"/v1/providers/{segment(name)}", {"limit": 1000})
                if any(provider.id == self._node_id for provider in Providers(found)):
                    return
                await asyncio.sleep(ANNOUNCE_POLL)
        log.warning("the service %s is not announced yet; the node keeps trying", name)

    async def connect(
        self, service: str, provider: Provider | None = None
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connects to `NAME` (among members), `NAME@MEMBER` or `NAME@ID`, or to `NAME` at one of its `providers`.

        `writer.write_eof()` ends this direction, and the caller must call `writer.close()`. If the connection breaks,
        reading raises `ConnectionResetError`.

        Raises:
            NotFound: If there is no such service.
            Forbidden: If the service does not admit this node.
            Unavailable: If the provider or its program does not answer.
        """
        reader = TunnelReader(self._client)
        return reader, await reader.connect(f"{service}@{provider.id}" if provider else service)

    @asynccontextmanager
    async def forward(self, service: str, port: int = 0) -> AsyncIterator[int]:
        """Leads a port at 127.0.0.1 of the node's machine to a service during a block, and yields the port.

        This is for libraries that open their own sockets. Port 0 is any free port. Failed connections are logged.
        """
        route = f"/v1/services/{segment(service)}/forward"
        async with aclosing(self._client.events("POST", route, {"listen": f"127.0.0.1:{port}"})) as events:
            first = await anext(events)
            if first["warning"]:
                log.warning("%s: %s", service, from_problem(first["warning"]))
            reporting = asyncio.create_task(_log_failures(service, events))
            try:
                yield int(first["listen"].rpartition(":")[2])
            finally:
                reporting.cancel()
                await asyncio.wait([reporting])


async def _log_failures(service: str, connections: AsyncIterator[Any]) -> None:
    try:
        async for connection in connections:
            if connection["problem"]:
                log.warning("%s: %s", service, from_problem(connection["problem"]))
    except NotRunning as error:
        log.warning("%s is no longer forwarded: %s", service, error)
