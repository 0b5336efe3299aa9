"""HTTP/1.1 on non-blocking sockets.

A call that has read its whole answer leaves its connection for the next call. Any other end closes the connection, so
a cancellation ends the work in the node. A plain socket belongs to no event loop, so a client can be used in any loop.
"""

import asyncio
import json
import logging
import os
import socket
import time
import weakref
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeAlias
from urllib.parse import quote, urlencode

import h11

from ._endpoint import DataDirectory, Url
from ._errors import Deleted, KadError, NotRunning, Unavailable, from_problem, invalid

Body: TypeAlias = bytes | bytearray | memoryview | AsyncIterable[bytes]
OnStatus: TypeAlias = Callable[[KadError | None], object]
Fields: TypeAlias = Mapping[str, object] | None

# The largest read or write, in bytes.
PIECE = 256 * 1024

# Calls in flight; further calls wait. A process on macOS may open 256 files.
MAX_CALLS = 128

# Seconds for which an idle connection is used again: half of the time after which the node closes it.
IDLE_SECONDS = 4

log = logging.getLogger("nautilus_kad")


def segment(text: str | bytes) -> str:
    """Escapes a name for the path of a route."""
    if not text:
        raise invalid("a key, a name or a topic cannot be empty")
    return quote(text, safe="@,")


def _texts(fields: Fields) -> dict[str, str]:
    """Omits None and False, which are the defaults of all parameters."""
    given = ((name, value) for name, value in (fields or {}).items() if value is not None and value is not False)
    return {name: "true" if value is True else str(value) for name, value in given}


class Exchange:
    """One request and its response."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.headers: dict[str, str] = {}
        self._http = h11.Connection(h11.CLIENT)
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()

    @property
    def is_reusable(self) -> bool:
        """Whether request and response are complete, and the node keeps the connection open."""
        return self._http.our_state is h11.DONE and self._http.their_state is h11.DONE and not self.unparsed

    @property
    def unparsed(self) -> bytes:
        """The bytes that have arrived after the response, such as the first bytes of a tunnel."""
        return self._http.trailing_data[0]

    def close(self) -> None:
        if os.getpid() == self._pid:
            # A fork may have a copy of the socket, so closing it would not end the connection.
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()

    async def send(self, request: h11.Request, body: Body) -> None:
        """Returns with the headers of a successful response, which may refuse a body before its end."""
        head = self._http.send(request)
        if isinstance(body, bytes) and len(body) <= PIECE:
            await self._write(head + self._http.send(h11.Data(body)) + self._http.send(h11.EndOfMessage()))
            return await self._read_head()
        if not await self._write(head):
            return await self._read_head()
        sending = asyncio.create_task(self._send_body(body))
        reading = asyncio.create_task(self._read_head())
        try:
            await asyncio.wait([sending, reading], return_when=asyncio.FIRST_COMPLETED)
            if sending.done():
                sending.result()
            await reading
        finally:
            sending.cancel()
            reading.cancel()
            await asyncio.gather(sending, reading, return_exceptions=True)

    async def _send_body(self, body: Body) -> None:
        async for piece in body if isinstance(body, AsyncIterable) else _once(body):
            view = memoryview(piece).cast("B")
            for start in range(0, len(view), PIECE):
                is_sent = await self._write(self._http.send(h11.Data(bytes(view[start : start + PIECE]))))
                if not is_sent:
                    return
                # A write to a fast node never waits, and would keep other tasks from running.
                await asyncio.sleep(0)
        await self._write(self._http.send(h11.EndOfMessage()))

    async def _write(self, data: bytes) -> bool:
        """Returns whether the data was sent. The reader reports the cause of a failure."""
        is_sent = False
        try:
            with suppress(OSError):
                await self._loop.sock_sendall(self.socket, data)
                is_sent = True
        finally:
            if not is_sent:
                self._http.send_failed()
        return is_sent

    async def _receive(self) -> bytes:
        """Passes the next bytes to the parser, and returns them; empty if the node has closed the connection."""
        data = await self._loop.sock_recv(self.socket, PIECE)
        self._http.receive_data(data)
        return data

    async def _read_head(self) -> None:
        try:
            while (response := self._http.next_event()) is h11.NEED_DATA:
                if not await self._receive():
                    raise ConnectionResetError
        except OSError:
            raise NotRunning("not_running", "the node has closed the connection without an answer") from None
        except h11.RemoteProtocolError:
            response = h11.ConnectionClosed()
        if not isinstance(response, h11.Response | h11.InformationalResponse):
            raise KadError("malformed", "the answer is not HTTP", "check the address of the node")
        self.headers = {name.decode(): value.decode("latin-1") for name, value in response.headers}
        if "kad-isolated" in self.headers:
            log.warning("this member reaches no other member: its lists may be outdated, and changes spread later")
        if response.status_code < 300:
            return
        if self.headers.get("content-type") != "application/problem+json":
            raise KadError("malformed", f"unexpected HTTP status {response.status_code}")
        error = from_problem(json.loads(await self.read()))
        if isinstance(error, Deleted):
            error.version = self.version
        raise error

    @property
    def version(self) -> int:
        return int(self.headers.get("etag", "0").strip('"'))

    async def next_piece(self) -> bytes:
        """The next part of the body; empty at its end."""
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                # A read from a fast node never waits, and would keep other tasks from running.
                await asyncio.sleep(0)
                await self._receive()
        except (OSError, h11.RemoteProtocolError):
            detail = "the answer has broken off: the node has stopped, or a chunk was not found"
            raise Unavailable("incomplete", detail) from None
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    async def read(self) -> bytes:
        pieces = []
        while piece := await self.next_piece():
            pieces.append(piece)
        return b"".join(pieces)


async def _once(body: bytes | bytearray | memoryview) -> AsyncIterator[memoryview]:
    yield memoryview(body)


class IdleConnections:
    """The connections that calls have left, at most `MAX_CALLS`. Threads may share them."""

    def __init__(self) -> None:
        # Each socket with the process that may use it, and the time of its last use. The latest is last.
        self._idle: deque[tuple[socket.socket, int, float]] = deque()

    def add(self, sock: socket.socket) -> None:
        with suppress(IndexError):
            while time.monotonic() - self._idle[0][2] >= IDLE_SECONDS:
                self._idle.popleft()[0].close()
        if len(self._idle) < MAX_CALLS:
            self._idle.append((sock, os.getpid(), time.monotonic()))
        else:
            sock.close()

    def take(self) -> socket.socket | None:
        """The latest connection that is still open. No request is repeated, so this checks it beforehand."""
        with suppress(IndexError):
            while True:
                sock, pid, used = self._idle.pop()
                if pid == os.getpid() and time.monotonic() - used < IDLE_SECONDS and _is_silent(sock):
                    return sock
                sock.close()
        return None

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop()[0].close()


def _is_silent(sock: socket.socket) -> bool:
    """Whether neither data nor the end of the connection has arrived."""
    try:
        sock.recv(1, socket.MSG_PEEK)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


class Client:
    """Sends requests to one node."""

    def __init__(self, endpoint: DataDirectory | Url) -> None:
        self.endpoint = endpoint
        self.idle = IdleConnections()
        weakref.finalize(self, self.idle.close)
        self._limit: tuple[asyncio.AbstractEventLoop, asyncio.Semaphore] | None = None

    async def open(
        self,
        method: str,
        route: str,
        query: Fields = None,
        body: Body = b"",
        headers: Fields = None,
        may_reuse: bool = False,
    ) -> Exchange:
        """Sends a request, outside of the limit on calls. The caller closes the result.

        Streams and tunnels get a new connection, as a fork may have a copy of an idle socket.
        """
        fields = self.endpoint.headers | _texts(headers)
        if isinstance(body, AsyncIterable):
            fields["Transfer-Encoding"] = "chunked"
        else:
            fields["Content-Length"] = str(memoryview(body).nbytes)
        target = f"{route}?{urlencode(_texts(query))}".removesuffix("?")
        try:
            request = h11.Request(method=method, target=target, headers=list(fields.items()))
        except (h11.LocalProtocolError, UnicodeError):
            raise invalid("the route, the secret or the token has an invalid character") from None
        idle = self.idle.take() if may_reuse else None
        exchange = Exchange(idle or await self.endpoint.connect())
        try:
            await exchange.send(request, body)
        except BaseException:
            # The node may have refused a body without reading it, and then closes the connection.
            if body:
                exchange.close()
            else:
                self._release(exchange)
            raise
        return exchange

    def _release(self, exchange: Exchange) -> None:
        if exchange.is_reusable:
            self.idle.add(exchange.socket)
        else:
            exchange.close()

    @asynccontextmanager
    async def call(
        self, method: str, route: str, query: Fields = None, body: Body = b"", headers: Fields = None
    ) -> AsyncIterator[Exchange]:
        loop, limit = asyncio.get_running_loop(), self._limit
        if limit is None or limit[0] is not loop:
            limit = self._limit = loop, asyncio.Semaphore(MAX_CALLS)
        async with limit[1]:
            exchange = await self.open(method, route, query, body, headers, may_reuse=True)
            try:
                yield exchange
            finally:
                self._release(exchange)

    async def json(
        self, method: str, route: str, query: Fields = None, body: Body = b"", headers: Fields = None
    ) -> Any:
        async with self.call(method, route, query, body, headers) as exchange:
            answer = await exchange.read()
        try:
            return json.loads(answer)
        except ValueError:
            raise KadError("malformed", f"the answer of {route} is not JSON") from None

    async def events(
        self, method: str, route: str, query: Fields = None, headers: Fields = None, on_status: OnStatus | None = None
    ) -> AsyncGenerator[Any, None]:
        """The data of server-sent events. The events `problem` and `recovered` go to the log and to `on_status`."""
        exchange, rest = await self.open(method, route, query, headers=headers), b""
        try:
            with suppress(Unavailable):
                while piece := await exchange.next_piece():
                    *events, rest = (rest + piece).split(b"\n\n")
                    for event in events:
                        fields = dict(line.partition(b": ")[::2] for line in event.split(b"\n"))
                        if fields.get(b"event") == b"problem":
                            error = from_problem(json.loads(fields[b"data"]))
                            log.warning("%s: %s", route, error)
                            if on_status:
                                on_status(error)
                        elif fields.get(b"event") == b"recovered":
                            log.warning("%s: the watch was interrupted, and has recovered", route)
                            if on_status:
                                on_status(None)
                        elif b"data" in fields:
                            yield json.loads(fields[b"data"])
        finally:
            exchange.close()
        raise NotRunning("not_running", "the node has stopped")

    def directory(self, purpose: str, hint: str) -> DataDirectory:
        """The data directory, for a call that works only on the machine of the node."""
        if isinstance(self.endpoint, Url):
            raise invalid(f"a node that is attached by URL cannot {purpose}", hint)
        return self.endpoint
