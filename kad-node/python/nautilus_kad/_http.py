"""HTTP/1.1 on asyncio streams.

Each request has its own connection. So a cancellation closes the connection, which ends the work in the node, and a
client can be used after `fork` and in any event loop.
"""

import asyncio
import json
import logging
import os
import socket
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeAlias
from urllib.parse import quote, urlencode

import h11

from ._endpoint import DataDirectory, Url
from ._errors import Deleted, KadError, NotRunning, Unavailable, from_problem, invalid

Body: TypeAlias = bytes | bytearray | memoryview | AsyncIterable[bytes]
Fields: TypeAlias = Mapping[str, object] | None

# The largest read or write, in bytes.
PIECE = 256 * 1024

# Calls in flight; further calls wait. A process on macOS may open 256 files.
MAX_CALLS = 128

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
    """A connection with one request and its response."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.headers: dict[str, str] = {}
        self._http = h11.Connection(h11.CLIENT)
        self._pid = os.getpid()

    def close(self) -> None:
        if os.getpid() == self._pid:
            # A fork may have a copy of the socket, so closing it would not end the connection.
            with suppress(OSError):
                self.writer.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
            self.writer.transport.abort()

    async def send(self, request: h11.Request, body: Body) -> None:
        """Returns with the headers of a successful response, which may refuse a body before its end."""
        head = self._http.send(request)
        if isinstance(body, bytes) and len(body) <= PIECE:
            self.writer.write(head + self._http.send(h11.Data(body)) + self._http.send(h11.EndOfMessage()))
            return await self._read_head()
        self.writer.write(head)
        sending, reading = asyncio.create_task(self._send_body(body)), asyncio.create_task(self._read_head())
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
                self.writer.write(self._http.send(h11.Data(bytes(view[start : start + PIECE]))))
                try:
                    await self.writer.drain()
                except OSError:
                    return  # The reader reports the cause.
        self.writer.write(self._http.send(h11.EndOfMessage()))

    async def _read_head(self) -> None:
        try:
            # Bytes after the headers stay in the reader, where a tunnel needs them.
            self._http.receive_data(await self.reader.readuntil(b"\r\n\r\n"))
            response = self._http.next_event()
        except (OSError, asyncio.IncompleteReadError):
            raise NotRunning("not_running", "the node has closed the connection without an answer") from None
        except (h11.RemoteProtocolError, asyncio.LimitOverrunError):
            response = None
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
                self._http.receive_data(await self.reader.read(PIECE))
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


class Client:
    """Sends requests to one node."""

    def __init__(self, endpoint: DataDirectory | Url) -> None:
        self.endpoint = endpoint
        self._limit: tuple[asyncio.AbstractEventLoop, asyncio.Semaphore] | None = None

    async def open(
        self,
        method: str,
        route: str,
        query: Fields = None,
        body: Body = b"",
        headers: Fields = None,
        reader: asyncio.StreamReader | None = None,
    ) -> Exchange:
        """Sends a request, outside of the limit on calls. The caller closes the result."""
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
        reader = reader or asyncio.StreamReader(PIECE)
        protocol = asyncio.StreamReaderProtocol(reader)
        transport = await self.endpoint.connect(protocol)
        exchange = Exchange(reader, asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop()))
        try:
            await exchange.send(request, body)
        except BaseException:
            exchange.close()
            raise
        return exchange

    @asynccontextmanager
    async def call(
        self, method: str, route: str, query: Fields = None, body: Body = b"", headers: Fields = None
    ) -> AsyncIterator[Exchange]:
        loop, limit = asyncio.get_running_loop(), self._limit
        if limit is None or limit[0] is not loop:
            limit = self._limit = loop, asyncio.Semaphore(MAX_CALLS)
        async with limit[1]:
            exchange = await self.open(method, route, query, body, headers)
            try:
                yield exchange
            finally:
                exchange.close()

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
        self, method: str, route: str, query: Fields = None, headers: Fields = None
    ) -> AsyncGenerator[Any, None]:
        """The data of server-sent events. The node retries after a `problem`, so such an event is only logged."""
        exchange, rest = await self.open(method, route, query, headers=headers), b""
        try:
            with suppress(Unavailable):
                while piece := await exchange.next_piece():
                    *events, rest = (rest + piece).split(b"\n\n")
                    for event in events:
                        fields = dict(line.partition(b": ")[::2] for line in event.split(b"\n"))
                        if fields.get(b"event") == b"problem":
                            log.warning("%s: %s", route, from_problem(json.loads(fields[b"data"])))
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
