"""Many ids in one subnet that name only each other, and store nothing."""

from __future__ import annotations

import contextlib
import heapq
import itertools
import random
from collections.abc import Iterable

from nkad import records, wire
from nkad.records import Identity, distance
from nkad.transport import NoAnswer
from nkad.wire import Contact, Socket, Verdict

from .peers import Node, Peer, node

FIRST_PORT = 10_000


class Swarm:
    """Nodes with a UDP port each, which answer every record with the same verdict and claim to have space."""

    def __init__(self, verdict: Verdict) -> None:
        self.verdict = verdict
        self.nodes: list[Node] = []
        # The keys of the records that were sent or offered to the swarm.
        self.received: set[bytes] = set()

    async def start(self, identities: Iterable[Identity], hosts: list[str]) -> None:
        for port, identity, host in zip(itertools.count(FIRST_PORT), identities, itertools.cycle(hosts)):
            member = Node(self._answer)
            member.identity = identity
            self.nodes.append(await member.listen(host, port))

    async def introduce(self, daemon_id: bytes, at: Socket) -> None:
        """Enters the routing table of a daemon with its closest ids and some others."""
        for member in {*self._closest(daemon_id, 2), *random.sample(self.nodes, 4)}:
            # Hundreds of handshakes of the daemons can keep this process busy for longer than the timeout of a
            # handshake or a PING. The other ids are enough, and the tests assert that the attack has reached its keys.
            with contextlib.suppress(TimeoutError, NoAnswer):
                await member.introduce(at)

    def close(self) -> None:
        for member in self.nodes:
            member.close()

    def _closest(self, key: bytes, count: int) -> list[Node]:
        return heapq.nsmallest(count, self.nodes, key=lambda member: distance(member.contact.id, key))

    def _contacts(self, key: bytes) -> list[Contact]:
        return [member.contact for member in self._closest(key, 25)]

    def _answer(self, request: wire.Request, peer: Peer) -> wire.Answer:
        match request:
            case wire.Store(entries):
                keys = [records.parse(entry.record.bytes).key for entry in entries]
            case wire.Offer(values):
                keys = [offered.key for offered in values]
            case wire.Space():
                return wire.FreeSpace(1 << 40, 1)
            case _:
                return node(self._contacts)(request, peer)
        self.received.update(keys)
        return wire.Stored([(self.verdict, 0)] * len(keys), self._contacts(keys[0]))


def ids_next_to(key: bytes, others: list[bytes], count: int) -> list[Identity]:
    """Generates identities that are closer to a key than all of these node ids."""
    closest = min(distance(other, key) for other in others)
    closer = (identity for identity in iter(Identity, None) if distance(identity.id, key) < closest)
    return list(itertools.islice(closer, count))
