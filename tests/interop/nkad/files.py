"""Files as trees of records (docs/apps/protocol.md, Files).

The reader checks the level, total and child count of each index node against its position in the tree. It reads
erasure-coded files if no data chunk is lost, but no encrypted files. The writer adds no parity.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from .records import CHUNKS, Content, Immutable, Network

MAX_CHUNK = 262144
MAX_LEVEL = 4
MAX_STRIPE = 128
INDEX_VERSION = 3
INDEX_HEADER = 14
FORMAT_AT = 10
KEY_BYTES = 32
PLAIN_FORMAT = bytes([0, 0, 0, CHUNKS.index(Content.CHUNK)])

Fetch = Callable[[bytes], Awaitable[Immutable | None]]


class BadFile(Exception):
    """A part of the file is missing, or does not match its position in the tree."""


class Shape:
    """The sizes that all trees of a network and a format have. The format is bytes 10 to 13 of each index node."""

    def __init__(self, network: Network, file_format: bytes = PLAIN_FORMAT) -> None:
        data, parity, encryption, replicas = file_format
        if encryption:
            raise BadFile("encrypted, or of an unknown kind")
        if replicas >= len(CHUNKS) or (data == 0) != (parity == 0) or max(data, parity) > MAX_STRIPE:
            raise BadFile("an unknown code or class of replicas")
        self.format = file_format
        self.content = CHUNKS[replicas]
        # A file without parity has stripes of one chunk.
        self.data, self.parity = max(data, 1), parity
        self.chunk = min(MAX_CHUNK, network.max_value) & ~1
        self.fan_out = (self.chunk - INDEX_HEADER) // KEY_BYTES
        self.stripes = self.fan_out // (self.data + self.parity)
        if self.fan_out < 2 or self.stripes < 1:
            raise BadFile("the values of this network are too small for its code")

    def capacity(self, level: int) -> int:
        """The most bytes of the file in or below a node of a level; level 0 is a chunk."""
        return self.chunk if level == 0 else self.chunk * self.data * self.stripes * self.fan_out ** (level - 1)

    def children(self, level: int, total: int) -> int:
        """The number of children, parity chunks included, of a node with `total` bytes below it."""
        below = -(-total // self.capacity(level - 1))
        return below if level > 1 else below + -(-below // self.data) * self.parity


def split(data: bytes, network: Network) -> list[Immutable]:
    """The records of a file. The last is its root: its key is the key of the file."""
    shape = Shape(network)
    cuts = range(0, max(len(data), 1), shape.chunk)
    content = shape.content if len(cuts) > 1 else Content.PLAIN
    level = [(Immutable(data[at : at + shape.chunk], content), len(data[at : at + shape.chunk])) for at in cuts]
    records = [record for record, _ in level]
    height = 0
    while len(level) > 1:
        height += 1
        if height > MAX_LEVEL:
            raise ValueError("the file is too large")
        groups = [level[at : at + shape.fan_out] for at in range(0, len(level), shape.fan_out)]
        level = [(_index(height, group), sum(total for _, total in group)) for group in groups]
        records += [record for record, _ in level]
    return records


def _index(height: int, children: list[tuple[Immutable, int]]) -> Immutable:
    total = sum(total for _, total in children)
    header = bytes([INDEX_VERSION, height]) + total.to_bytes(8, "big") + PLAIN_FORMAT
    return Immutable(header + b"".join(record.key for record, _ in children), Content.INDEX)


@dataclass(frozen=True)
class Index:
    """An index node whose fields are consistent."""

    shape: Shape
    level: int
    total: int
    keys: list[bytes]

    @staticmethod
    def open(record: Immutable, network: Network) -> Index:
        value = record.value
        if record.content != Content.INDEX or len(value) < INDEX_HEADER or value[0] != INDEX_VERSION:
            raise BadFile("not an index node")
        shape = Shape(network, value[FORMAT_AT:INDEX_HEADER])
        level, total, keys = value[1], int.from_bytes(value[2:FORMAT_AT], "big"), value[INDEX_HEADER:]
        if not 1 <= level <= MAX_LEVEL or not 1 <= total <= shape.capacity(level):
            raise BadFile("no index node has this level and total")
        if len(keys) != shape.children(level, total) * KEY_BYTES:
            raise BadFile("the number of children does not match the total")
        return Index(shape, level, total, [keys[at : at + KEY_BYTES] for at in range(0, len(keys), KEY_BYTES)])

    def without_parity(self) -> list[bytes]:
        """The keys of the children that the file consists of."""
        if self.level > 1 or not self.shape.parity:
            return self.keys
        data, parity = self.shape.data, self.shape.parity
        stripes = [self.keys[at : at + data + parity] for at in range(0, len(self.keys), data + parity)]
        return [key for stripe in stripes for key in stripe[:-parity]]


async def read(key: bytes, fetch: Fetch, network: Network) -> bytes:
    """The bytes of a file. `fetch` returns the verified record of a key."""
    record = await _fetched(key, fetch)
    if record.content in CHUNKS:
        return record.value
    root = Index.open(record, network)
    if root.total <= root.shape.capacity(root.level - 1):
        raise BadFile("a root with a single child")
    return await _below(root, fetch, network)


async def _below(node: Index, fetch: Fetch, network: Network) -> bytes:
    data = b""
    for key in node.without_parity():
        expected = min(node.shape.capacity(node.level - 1), node.total - len(data))
        record = await _fetched(key, fetch)
        if node.level == 1:
            if record.content != node.shape.content or len(record.value) != expected:
                raise BadFile("the chunk does not match its position")
            data += record.value
            continue
        child = Index.open(record, network)
        if (child.level, child.total, child.shape.format) != (node.level - 1, expected, node.shape.format):
            raise BadFile("the index node does not match its position")
        data += await _below(child, fetch, network)
    return data


async def _fetched(key: bytes, fetch: Fetch) -> Immutable:
    record = await fetch(key)
    if record is None:
        raise BadFile(f"{key.hex()} is missing")
    return record
