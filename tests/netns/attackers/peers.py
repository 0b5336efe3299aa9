"""Connections from arbitrary source addresses, and nodes whose responses the test defines."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from aioquic.asyncio.server import QuicServer
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import QuicEvent, StreamDataReceived

from nkad import wire
from nkad.records import Identity, Network
from nkad.transport import (
    HANDSHAKE_SECONDS,
    REQUEST_STREAM,
    Connection,
    configuration,
    new_quic_connection,
    socket_address,
)
from nkad.wire import Contact, Socket

# The network of all daemons in the laboratories.
NETWORK = Network("natlab")

# The first byte of streams for NAT traversal requests (docs/reference/protocol.md, section 11).
REACH_STREAM = b"\x02"

# Concurrent short-lived connections in `from_each`.
AT_ONCE = 8

T = TypeVar("T")
Answer = Callable[[wire.Request, "Peer"], "wire.Answer | Late"]
Contacts = Callable[[bytes], list[Contact]]


@dataclass(frozen=True)
class Late:
    """An answer that is sent after a delay in seconds."""

    answer: wire.Answer
    seconds: float


def node(contacts: Contacts = lambda target: []) -> Answer:
    """The answers of an ordinary node without records, which names these contacts for a target."""

    def answer(request: wire.Request, peer: Peer) -> wire.Answer:
        match request:
            case wire.Ping():
                return wire.Pong(int(time.time()), (peer.remote,))
            case wire.FindNode(target=target):
                return wire.Nodes(contacts(target))
            case wire.FindValue(key=key):
                return wire.Values([], None, contacts(key))
            case wire.Store(entries=entries):
                return wire.Stored([(wire.Verdict.STORED, 0)] * len(entries))
            case wire.Compare(parts=parts):
                return wire.Compared([wire.Same() for _ in parts])
        return wire.Rejected(wire.Reason.UNSUPPORTED)

    return answer


class Peer(Connection):
    """A connection on which both sides send requests. It grants every NAT traversal request."""

    answer: Answer = staticmethod(node())

    def __init__(self, quic: QuicConnection, stream_handler: object = None) -> None:
        super().__init__(quic)
        self._requests: dict[int, bytearray] = {}
        self._opens_odd_streams = not quic.configuration.is_client

    @classmethod
    async def dial(
        cls,
        to: Socket,
        source: str,
        identity: Identity | None = None,
        network: Network = NETWORK,
        takes_answers: bool = True,
    ) -> Peer:
        """Connects from `source`, by default with a new identity. If `takes_answers` is false, flow control blocks all
        responses. Raises Unreachable."""
        config = configuration(identity or Identity(), network)
        if not takes_answers:
            config.max_stream_data = 0
        return await cls.open_with(config, to, source)

    def send(self, data: bytes, whole: bool = True) -> None:
        """Sends a request on a stream of its own, and waits for no answer."""
        self._quic.send_stream_data(self._quic.get_next_available_stream_id(), data, end_stream=whole)
        self.transmit()

    async def reach(self, kind: int, body: bytes = b"") -> tuple[bool, bytes]:
        """Sends a NAT traversal request. Returns whether it was granted, and the response body or the reason."""
        answer = await self.exchange(REACH_STREAM + bytes([wire.VERSION, kind, 0]) + body + b"\0")
        return answer[1] == kind | 0x80, answer[3:]

    def _data_received(self, event: StreamDataReceived) -> None:
        if event.stream_id in self._answers or event.stream_id & 1 == self._opens_odd_streams:
            if event.stream_id in self._answers:
                super()._data_received(event)
            return
        request = self._requests.setdefault(event.stream_id, bytearray())
        request += event.data
        if event.end_stream:
            self._reply(event.stream_id, bytes(self._requests.pop(event.stream_id)))

    def _reply(self, stream: int, data: bytes) -> None:
        if data[:1] != REQUEST_STREAM:
            return self._send_answer(stream, bytes([wire.VERSION, data[2] | 0x80, 0, 0]))
        request, _ = wire.decode_request(data[1:])
        answer, seconds = self.answer(request, self), 0.0
        if isinstance(answer, Late):
            answer, seconds = answer.answer, answer.seconds
        asyncio.get_running_loop().call_later(seconds, self._send_answer, stream, wire.encode(answer))

    def _send_answer(self, stream: int, frame: bytes) -> None:
        if not self.is_open:
            return
        try:
            self._quic.send_stream_data(stream, frame, end_stream=True)
            self.transmit()
        except (RuntimeError, ValueError):  # the peer has abandoned the stream
            pass


class Node:
    """A node that accepts connections. `on_event` gets each QUIC event before it is handled."""

    def __init__(
        self,
        answer: Answer,
        network: Network = NETWORK,
        on_event: Callable[[QuicEvent, Peer], None] | None = None,
    ) -> None:
        self.identity, self.network = Identity(), network

        class Accepted(Peer):
            def quic_event_received(self, event: QuicEvent) -> None:
                if on_event:
                    on_event(event, self)
                super().quic_event_received(event)

        Accepted.answer = staticmethod(answer)
        self._connection = Accepted

    async def listen(self, ip: str, port: int = 4000) -> Node:
        self.contact = Contact(self.identity.id, (Socket.of(ip, port),))
        accepts = configuration(self.identity, self.network, is_client=False)
        self._transport, self._server = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: QuicServer(configuration=accepts, create_protocol=self._connection), local_addr=(ip, port)
        )
        return self

    @property
    def bootstrap(self) -> str:
        """Its bootstrap address: ID@HOST:PORT."""
        (socket,) = self.contact.address
        return f"{self.contact.id.hex()}@{socket.ip}:{socket.port}"

    def delay_packets(self, seconds: float) -> None:
        """Handles all further packets this much later, and so acknowledges them late."""
        receive, loop = self._server.datagram_received, asyncio.get_running_loop()
        self._server.datagram_received = lambda data, source: loop.call_later(seconds, receive, data, source)

    async def introduce(self, to: Socket) -> Peer:
        """Connects from this node's listening address, so that the peer adds it as a contact."""
        peer = self._connection(new_quic_connection(configuration(self.identity, self.network)))
        peer.connection_made(self._transport)

        def issued(connection_id: bytes) -> None:
            self._server._protocols[connection_id] = peer

        peer._connection_id_issued_handler = issued
        issued(peer._quic.host_cid)
        peer.connect(socket_address(to))
        await asyncio.wait_for(peer.wait_connected(), HANDSHAKE_SECONDS)
        await peer.request(wire.Ping(), client_mode=False)
        return peer

    def close(self) -> None:
        self._server.close()


async def from_each(sources: list[str], to: Socket, act: Callable[[Peer], Awaitable[T]]) -> list[T]:
    """Runs `act` on a connection from each source address, `AT_ONCE` at a time."""
    some = asyncio.Semaphore(AT_ONCE)

    async def one(source: str) -> T:
        async with some:
            peer = await Peer.dial(to, source)
            try:
                return await act(peer)
            finally:
                await peer.end()

    return await asyncio.gather(*(one(source) for source in sources))
