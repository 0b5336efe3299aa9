"""Records that hostile peers store at nodes and read from them."""

from __future__ import annotations

import asyncio
import os
import time

from nkad import wire
from nkad.records import MAX_VALUE, Content, Identity, Immutable, Provider
from nkad.transport import Busy, NoAnswer
from nkad.wire import Entry, RecordKind

from .peers import NETWORK, Peer

DAY = 86400

# Attempts per request while a node is busy.
TRIES = 4


def provider(identity: Identity, key: bytes) -> Entry:
    """A provider record of this identity for a key."""
    now = int(time.time())
    record = Provider(identity.public_key, 1, now, now + DAY, key, b"").signed(identity, NETWORK)
    return Entry(record.on_wire())


def junk(near: bytes, count: int) -> list[Entry]:
    """Records whose keys are closer to a node's id than those of any honest record."""
    identity = Identity()
    return [provider(identity, near[:20] + os.urandom(12)) for _ in range(count)]


async def store(peer: Peer, entries: list[Entry]) -> int:
    """Stores records at a node. Returns how many it accepted."""
    taken = 0
    for at in range(0, len(entries), wire.MAX_RECORDS):
        answer = await _asked(peer, wire.Store(entries[at : at + wire.MAX_RECORDS]))
        if isinstance(answer, wire.Stored):
            taken += sum(verdict == wire.Verdict.STORED for verdict, _ in answer.verdicts)
    return taken


async def _asked(peer: Peer, request: wire.Request) -> wire.Answer | None:
    """Sends a request, retrying while the node is busy. Returns None after `TRIES` attempts."""
    for _ in range(TRIES):
        try:
            return await peer.request(request)
        except (Busy, NoAnswer):
            await asyncio.sleep(0.1)
    return None


async def store_values(peer: Peer, count: int) -> list[bytes]:
    """Stores values of a few bytes, and returns the keys of those that the node has acknowledged."""
    values = [Immutable(os.urandom(30)) for _ in range(count)]
    keys = []
    for at in range(0, count, wire.MAX_RECORDS):
        some = values[at : at + wire.MAX_RECORDS]
        answer = await _asked(peer, wire.Store([Entry(value.on_wire(DAY)) for value in some]))
        if isinstance(answer, wire.Stored):
            keys += [value.key for value, (verdict, _) in zip(some, answer.verdicts) if verdict == wire.Verdict.STORED]
    return keys


async def store_large(peer: Peer) -> bytes:
    """Stores a value of the maximum size, and returns its key."""
    value = Immutable(os.urandom(MAX_VALUE))
    await store(peer, [Entry(value.on_wire(DAY))])
    return value.key


async def held(peer: Peer, keys: list[bytes]) -> int:
    """How many of these values a node has."""

    async def has(key: bytes) -> bool:
        answer = await _asked(peer, wire.FindValue(key, RecordKind.IMMUTABLE))
        return isinstance(answer, wire.Values) and bool(answer.found)

    found = 0
    for at in range(0, len(keys), 32):
        found += sum(await asyncio.gather(*(has(key) for key in keys[at : at + 32])))
    return found


def endless_file(levels: int = 3) -> tuple[list[Immutable], int]:
    """Builds a file whose index nodes repeat one child. Returns its records, root last, and its claimed size."""
    chunk, fan_out = 262144, 8191
    records, total = [Immutable(bytes(chunk))], chunk
    for level in range(1, levels + 1):
        total *= fan_out
        header = bytes([3, level]) + total.to_bytes(8, "big") + bytes(4)
        records.append(Immutable(header + records[-1].key * fan_out, Content.INDEX))
    return records, total
