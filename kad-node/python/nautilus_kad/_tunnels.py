"""Both ends of a connection to a service. A failure is passed on as a reset, never as the end of the data."""

import asyncio
import errno
import random
import select
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any, TypeAlias

from ._errors import KadError, Unavailable
from ._http import Client, log, segment

Handler: TypeAlias = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

# A node remembers the service of a killed program. Linux assigns ports up to 60999 by default, so such a service does
# not lead to the next program that asks for any free port.
PORTS = range(61000, 65536)
BIND_ATTEMPTS = 32

BACKLOG = 1024


class TunnelReader(asyncio.StreamReader):
    """Asks the node at the end of the data whether that end is regular, as the socket cannot tell."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client
        # The id and the writer of the tunnel, until its end was checked.
        self._unchecked: tuple[str, asyncio.StreamWriter] | None = None

    async def connect(self, service: str) -> asyncio.StreamWriter:
        route, headers = f"/v1/services/{segment(service)}/tunnel", {"Connection": "Upgrade", "Upgrade": "kad-tunnel"}
        exchange = await self._client.open("POST", route, headers=headers)
        self.feed_data(exchange.unparsed)
        loop = asyncio.get_running_loop()
        try:
            transport, protocol = await loop.create_connection(
                lambda: asyncio.StreamReaderProtocol(self), sock=exchange.socket
            )
        except BaseException:
            exchange.close()
            raise
        writer = asyncio.StreamWriter(transport, protocol, self, loop)
        self._unchecked = exchange.headers["kad-tunnel"], writer
        return writer

    def at_eof(self) -> bool:
        return super().at_eof() and self._unchecked is None

    async def read(self, n: int = -1) -> bytes:
        data = await super().read(n)
        if n and not data:
            await self._check_end()
        return data

    async def readuntil(self, separator: Any = b"\n") -> bytes:
        try:
            return await super().readuntil(separator)
        except asyncio.IncompleteReadError:
            await self._check_end()
            raise

    async def _check_end(self) -> None:
        if self._unchecked is None:
            return
        tunnel, writer = self._unchecked
        if not writer.is_closing():
            # While this direction is open, the service may only have closed its own direction.
            hangup = select.poll()
            hangup.register(writer.get_extra_info("socket"), select.POLLHUP)
            is_closed = bool(hangup.poll(0))
            try:
                async with aclosing(self._client.events("GET", f"/v1/tunnels/{tunnel}")) as states:
                    state = await anext(states)
                    while is_closed and not state["ended"]:
                        state = await anext(states)
                failure = state["error"]
            except KadError as error:
                failure = error.detail
            if failure:
                raise ConnectionResetError(errno.ECONNRESET, f"the connection to the service has failed: {failure}")
        self._unchecked = None


@asynccontextmanager
async def listen(handler: Handler) -> AsyncIterator[int]:
    """Runs `handler` for each connection to a loopback port, and yields the port.

    A Unix socket could not be reset.
    """
    tasks: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(_handle(handler, reader, writer))
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    listener = _bind()
    server = await asyncio.start_server(accept, sock=listener, backlog=BACKLOG)
    try:
        yield listener.getsockname()[1]
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _bind() -> socket.socket:
    for port in random.SystemRandom().sample(PORTS, BIND_ATTEMPTS):
        try:
            return socket.create_server(("127.0.0.1", port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise Unavailable("unavailable", f"no free TCP port was found from {PORTS[0]} to {PORTS[-1]}")


async def _handle(handler: Handler, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        await handler(reader, writer)
        # A worker that was forked meanwhile has a copy of the socket, so closing it would not end the data.
        with suppress(OSError):
            writer.write_eof()
        writer.close()
    except (ConnectionResetError, BrokenPipeError, asyncio.IncompleteReadError) as error:
        log.info("a connection to a service has failed: %s", error)
    except Exception:
        log.exception("the handler of a service has failed")
    finally:
        if not writer.is_closing():
            with suppress(OSError):
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()
