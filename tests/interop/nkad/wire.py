"""Frames and messages (docs/reference/protocol.md, sections 3 to 7): values to bytes and back.

This module treats records as opaque bytes, and never parses them. Every list is checked against its maximum before
its elements are read, and a frame must be filled exactly.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import IntEnum
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import ClassVar, TypeVar, get_args

T = TypeVar("T")

VERSION = 1
CLIENT_MODE = 0x01
PARTIAL = 0x02
COVERAGE = 0x0E
STORES_NOTHING = 0x08
NETWORK_KIND = 0x06
PASSED_ON = 0x02
MUST_UNDERSTAND = 0xF0

MAX_FRAME = 278528
MAX_CONTACTS = 32
MAX_SOCKETS = 4
MAX_RECORDS = 64
MAX_OFFER_HOLDERS = 4
MAX_RECORD_BYTES = 262147
MAX_COMPARED = 64
MAX_LISTED = 512
MAX_MARKS = 2048
MAX_PREFIX_BITS = 128
APPLICATION_TYPES = range(16, 240)
REPLICA_CLASSES = {0, 1, 2, 3, *APPLICATION_TYPES}
PARTS = 16
MAX_EXTENSIONS = 16
MAX_EXTENSION_BYTES = 4096
MAX_PEER_RECORD_BYTES = 2048
MAX_PROTOCOL = 64
MAX_CALL_BYTES = 262144
MAX_METADATA = 4096
MAX_PROOF = 512
MAX_ROSTER_BYTES = 192 * 1024
MAX_MACHINES = 255

EXTENSION_PEER_RECORD = 1
EXTENSION_TAGS = 1
MAX_TAG_BYTES = 4 * 32
EXTENSION_EXTERNAL_ADDRESS = 2
EXTENSION_SOFTWARE_VERSION = 3
EXTENSION_UNTIL = 6


class Malformed(Exception):
    """These bytes are not a valid message (REJECTED, reason malformed)."""


class Unsupported(Exception):
    """A version, flag or kind that this version does not know (REJECTED, reason unsupported)."""


# Section 5: numbers, options, lists.


class Writer:
    """Appends values to a frame, with numbers in their shortest form."""

    def __init__(self) -> None:
        self.bytes = bytearray()

    def u8(self, value: int) -> None:
        self.bytes.append(value)

    def number(self, value: int) -> None:
        """A u16, u32, u64 or u128: their shortest forms are the same."""
        if value < 0 or value >= 1 << 128:
            raise ValueError(f"{value} does not fit into a u128")
        if value <= 250:
            self.bytes.append(value)
            return
        for marker, size in ((251, 2), (252, 4), (253, 8), (254, 16)):
            if value < 1 << (8 * size):
                self.bytes.append(marker)
                self.bytes += value.to_bytes(size, "little")
                return

    def fixed(self, value: bytes) -> None:
        self.bytes += value

    def list_of_bytes(self, value: bytes) -> None:
        self.number(len(value))
        self.bytes += value

    def option(self, value: T | None, write: Callable[[T], None]) -> None:
        self.u8(0 if value is None else 1)
        if value is not None:
            write(value)

    def list(self, values: list[T], write: Callable[[T], None]) -> None:
        self.number(len(values))
        for value in values:
            write(value)


class Reader:
    """Reads values from a frame; raises Malformed if they are missing or invalid."""

    MARKERS = {251: 2, 252: 4, 253: 8, 254: 16}

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = 0

    @property
    def left(self) -> int:
        return len(self.data) - self.at

    def fixed(self, count: int) -> bytes:
        if count > self.left:
            raise Malformed("the frame ends too early")
        self.at += count
        return self.data[self.at - count : self.at]

    def rest(self) -> bytes:
        return self.fixed(self.left)

    def u8(self) -> int:
        return self.fixed(1)[0]

    def number(self, size: int) -> int:
        """An integer whose type has `size` bytes (2, 4, 8 or 16)."""
        marker = self.u8()
        if marker <= 250:
            return marker
        width = self.MARKERS.get(marker)
        if width is None or width > size:
            raise Malformed(f"{marker} begins no number of {size} bytes")
        return int.from_bytes(self.fixed(width), "little")

    def u16(self) -> int:
        return self.number(2)

    def u32(self) -> int:
        return self.number(4)

    def u64(self) -> int:
        return self.number(8)

    def list_of_bytes(self, maximum: int) -> bytes:
        count = self.u64()
        if count > maximum:
            raise Malformed(f"{count} bytes where {maximum} may be")
        return self.fixed(count)

    def option(self, read: Callable[[], T]) -> T | None:
        match self.u8():
            case 0:
                return None
            case 1:
                return read()
            case other:
                raise Malformed(f"{other} begins no option")

    def list(self, maximum: int, smallest: int, read: Callable[[], T]) -> list[T]:
        """A list whose elements take `smallest` bytes or more."""
        count = self.u64()
        if count > maximum or count * smallest > self.left:
            raise Malformed(f"a list of {count} elements")
        return [read() for _ in range(count)]


# Section 6: parts of messages.


@dataclass(frozen=True)
class Socket:
    ip: IPv4Address | IPv6Address
    port: int

    @staticmethod
    def of(ip: str, port: int) -> Socket:
        address = ip_address(ip)
        mapped = address.ipv4_mapped if address.version == 6 else None
        return Socket(mapped or address, port)

    def write(self, to: Writer) -> None:
        to.number(0 if self.ip.version == 4 else 1)
        to.fixed(self.ip.packed)
        to.number(self.port)

    @staticmethod
    def read(source: Reader) -> Socket | None:
        """Returns None for a locator, which only adapters dial, and for a socket of a later release."""
        match source.u32():
            case 0:
                ip = IPv4Address(source.fixed(4))
            case 1:
                ip = IPv6Address(source.fixed(16))
            case _:
                source.list_of_bytes(MAX_FRAME)
                return None
        return Socket(ip, source.u16())


Address = tuple[Socket, ...]
SMALLEST_SOCKET = 1 + 1
SMALLEST_CONTACT = 32 + 1
SMALLEST_FOUND = 1 + 1 + 1
SMALLEST_ENTRY = 1 + 1 + 1
SMALLEST_VERDICT = 1 + 1
HASH = 32
SMALLEST_PART = 1 + 1 + 1 + 1
SMALLEST_DIFFERENCE = 1
MARK = 12
SMALLEST_EXTENSION = 1 + 1


ANNOUNCED = b"kad-addr"


def announced(payload: bytes) -> tuple[Address, bytes]:
    """A provider's announced address, and its application payload (docs/reference/protocol.md, section 6)."""
    if payload.startswith(ANNOUNCED):
        source = Reader(payload[len(ANNOUNCED) :])
        try:
            return read_address(source), source.rest()
        except Malformed:
            pass
    return (), payload


def write_address(to: Writer, address: Address) -> None:
    to.list(list(address), lambda socket: socket.write(to))


def read_address(source: Reader) -> Address:
    return tuple(filter(None, source.list(MAX_SOCKETS, SMALLEST_SOCKET, lambda: Socket.read(source))))


@dataclass(frozen=True)
class Contact:
    id: bytes
    address: Address

    def write(self, to: Writer) -> None:
        to.fixed(self.id)
        write_address(to, self.address)

    @staticmethod
    def read(source: Reader) -> Contact:
        return Contact(source.fixed(32), read_address(source))


def write_contacts(to: Writer, contacts: list[Contact]) -> None:
    to.list(contacts, lambda contact: contact.write(to))


def read_contacts(source: Reader, maximum: int = MAX_CONTACTS) -> list[Contact]:
    return source.list(maximum, SMALLEST_CONTACT, lambda: Contact.read(source))


@dataclass(frozen=True)
class WireRecord:
    """A record as messages carry it: the seconds until its replica expires (section 6), and its bytes."""

    remaining: int
    bytes: bytes

    def write(self, to: Writer) -> None:
        to.number(self.remaining)
        to.list_of_bytes(self.bytes)

    @staticmethod
    def read(source: Reader) -> WireRecord:
        return WireRecord(source.u64(), source.list_of_bytes(MAX_RECORD_BYTES))


def check_record_bytes(records: list[WireRecord]) -> None:
    if sum(len(record.bytes) for record in records) > MAX_RECORD_BYTES:
        raise Malformed("too many bytes of records")


@dataclass(frozen=True)
class Segment:
    """The records with this class of replicas (section 8) whose positions begin with the first `length` of the 128
    `bits`; the other bits are 0."""

    bits: int
    length: int
    replicas: int = 0

    def write(self, to: Writer) -> None:
        to.number(self.bits >> MAX_PREFIX_BITS - self.length)
        to.u8(self.length)
        to.u8(self.replicas)

    @staticmethod
    def read(source: Reader) -> Segment:
        number, length, replicas = source.number(16), source.u8(), source.u8()
        if length > MAX_PREFIX_BITS or number >> length:
            raise Malformed(f"{number} has more than {length} bits")
        if replicas not in REPLICA_CLASSES:
            raise Malformed(f"{replicas} is no class of replicas")
        return Segment(number << MAX_PREFIX_BITS - length, length, replicas)


@dataclass(frozen=True)
class Fingerprint:
    """The number of records that a node holds in a segment, and the root of their Merkle tree (section 7)."""

    count: int = 0
    hash: bytes = bytes(HASH)

    def write(self, to: Writer) -> None:
        to.number(self.count)
        to.fixed(self.hash[: (0, MARK, HASH)[min(self.count, 2)]])

    @staticmethod
    def read(source: Reader) -> Fingerprint:
        count = source.u32()
        return Fingerprint(count, source.fixed((0, MARK, HASH)[min(count, 2)]).ljust(HASH, b"\0"))


@dataclass(frozen=True)
class Same:
    """Both nodes hold the same records in a segment."""


@dataclass(frozen=True)
class InParts:
    """The fingerprints of the 16 segments whose prefixes are four bits longer."""

    fingerprints: list[Fingerprint]


@dataclass(frozen=True)
class Listed:
    """The marks of all records that a node holds in a segment."""

    marks: list[bytes]


@dataclass(frozen=True)
class UnknownKind:
    """The node does not know the kind of record that the class of a segment stands for."""


Difference = Same | InParts | Listed | UnknownKind


@dataclass(frozen=True)
class Digest:
    """The version and hash of a record, returned if the request wants only a digest."""

    version: int
    digest: bytes


class Want(IntEnum):
    RECORD = 0
    DIGEST = 1
    REPLICA = 2


class RecordKind(IntEnum):
    IMMUTABLE = 0
    SIGNED = 1
    PROVIDER = 2
    KEY_VALUE = 3


class Verdict(IntEnum):
    STORED = 0
    UNCHANGED = 1
    STALE = 2
    CONFLICT = 3
    FULL = 4
    REFUSED = 5
    FAILED = 6
    NOT_NEAR = 7
    TOO_OFTEN = 8
    STORES_NOTHING = 9
    WANTED = 10
    KEY_FULL = 11
    OUTLIVED = 12
    UNCHECKED = 13


class Reason(IntEnum):
    """Why a request as a whole was REJECTED."""

    UNSUPPORTED = 0
    BUSY = 1
    MALFORMED = 2
    CLIENT_MODE = 3
    STORES_NOTHING = 4
    OTHER_CLUSTER = 5


# Section 7: messages. Each class reads and writes its body.


@dataclass(frozen=True)
class Ping:
    KIND: ClassVar[int] = 0x01

    def write(self, to: Writer) -> None:
        pass

    @staticmethod
    def read(source: Reader) -> Ping:
        return Ping()


class NetworkKind(IntEnum):
    """The kind of network for which the sender of a PONG is set up."""

    OPEN = 0x00
    PRIVATE = 0x02
    CLUSTER = 0x04

    @classmethod
    def _missing_(cls, value: object) -> NetworkKind:
        return cls.OPEN


@dataclass(frozen=True)
class Pong:
    KIND: ClassVar[int] = 0x81
    unix: int
    observed: Address
    version: str | None = None
    network_kind: NetworkKind = NetworkKind.OPEN
    stores: bool = True

    def write(self, to: Writer) -> None:
        to.number(self.unix)
        write_address(to, self.observed)

    @staticmethod
    def read(source: Reader) -> Pong:
        pong = Pong(source.u64(), read_address(source))
        if not pong.observed:
            raise Malformed("a PONG without an address")
        return pong

    @property
    def extensions(self) -> dict[int, bytes]:
        return {} if self.version is None else {EXTENSION_SOFTWARE_VERSION: self.version.encode()}

    def with_extensions(self, known: dict[int, bytes]) -> Pong:
        version = known.get(EXTENSION_SOFTWARE_VERSION, b"")
        return replace(self, version=version.decode() if re.fullmatch(rb"[!-~]{1,32}", version) else None)


@dataclass(frozen=True)
class FindNode:
    KIND: ClassVar[int] = 0x02
    target: bytes
    wants_peer_record: bool = False

    def write(self, to: Writer) -> None:
        to.fixed(self.target)

    @staticmethod
    def read(source: Reader) -> FindNode:
        return FindNode(source.fixed(32))

    @property
    def extensions(self) -> dict[int, bytes]:
        return {EXTENSION_PEER_RECORD: b""} if self.wants_peer_record else {}

    def with_extensions(self, known: dict[int, bytes]) -> FindNode:
        return replace(self, wants_peer_record=EXTENSION_PEER_RECORD in known)


@dataclass(frozen=True)
class Nodes:
    KIND: ClassVar[int] = 0x82
    contacts: list[Contact]
    peer_record: bytes | None = None
    stores: bool = True

    def write(self, to: Writer) -> None:
        write_contacts(to, self.contacts)

    @staticmethod
    def read(source: Reader) -> Nodes:
        return Nodes(read_contacts(source))

    @property
    def extensions(self) -> dict[int, bytes]:
        return {} if self.peer_record is None else {EXTENSION_PEER_RECORD: self.peer_record}

    def with_extensions(self, known: dict[int, bytes]) -> Nodes:
        peer_record = known.get(EXTENSION_PEER_RECORD)
        if peer_record is not None and len(peer_record) > MAX_PEER_RECORD_BYTES:
            raise Malformed("a peer record that is too large")
        return replace(self, peer_record=peer_record)


@dataclass(frozen=True)
class FindValue:
    KIND: ClassVar[int] = 0x03
    key: bytes
    record_kind: int
    want: int = Want.RECORD
    min_version: int = 0
    after: bytes | None = None
    until: bytes | None = None

    @property
    def extensions(self) -> dict[int, bytes]:
        return {} if self.until is None else {EXTENSION_UNTIL: self.until}

    def with_extensions(self, known: dict[int, bytes]) -> FindValue:
        until = known.get(EXTENSION_UNTIL, b"")
        return replace(self, until=until if len(until) == 32 else None)

    @property
    def has_subkeys(self) -> bool:
        return self.record_kind == RecordKind.PROVIDER or self.record_kind in APPLICATION_TYPES

    def page_position(self, subkey: bytes) -> tuple[bool, bytes]:
        """The sort key of a subkey in a page: those above `after` come first, then the order wraps around."""
        return (self.after is not None and subkey <= self.after, subkey)

    def write(self, to: Writer) -> None:
        to.fixed(self.key)
        to.u8(self.record_kind)
        to.u8(self.want)
        to.number(self.min_version)
        to.option(self.after, to.fixed)

    @staticmethod
    def read(source: Reader) -> FindValue:
        return FindValue(
            source.fixed(32), source.u8(), source.u8(), source.u64(), source.option(lambda: source.fixed(32))
        )


class Coverage(IntEnum):
    """What VALUES proves about the records that it lacks."""

    FULL = 0x00
    PARTIAL = 0x02
    JOINING = 0x04
    UNKNOWN_KIND = 0x06
    STORES_NOTHING = 0x08
    CLOCK_AHEAD = 0x0A
    DAMAGED = 0x0C

    @classmethod
    def _missing_(cls, value: object) -> Coverage:
        return cls.PARTIAL


@dataclass(frozen=True)
class Values:
    KIND: ClassVar[int] = 0x83
    found: list[WireRecord | Digest]
    next: bytes | None = None
    contacts: list[Contact] = field(default_factory=list)
    coverage: Coverage = Coverage.FULL

    def write(self, to: Writer) -> None:
        def element(found: WireRecord | Digest) -> None:
            if isinstance(found, WireRecord):
                to.u8(Want.RECORD)
                found.write(to)
            else:
                to.u8(Want.DIGEST)
                to.number(found.version)
                to.fixed(found.digest)

        to.list(self.found, element)
        to.option(self.next, to.fixed)
        write_contacts(to, self.contacts)

    @staticmethod
    def read(source: Reader) -> Values:
        def element() -> WireRecord | Digest:
            match source.u8():
                case Want.RECORD:
                    return WireRecord.read(source)
                case Want.DIGEST:
                    return Digest(source.u64(), source.fixed(32))
                case other:
                    raise Malformed(f"{other} begins nothing that can be found")

        found = source.list(MAX_RECORDS, SMALLEST_FOUND, element)
        check_record_bytes([item for item in found if isinstance(item, WireRecord)])
        return Values(found, source.option(lambda: source.fixed(32)), read_contacts(source))


@dataclass(frozen=True)
class Entry:
    """A record to store, and for compare-and-swap the latest version that may be held (0: none)."""

    record: WireRecord
    expected: int | None = None

    def write(self, to: Writer) -> None:
        self.record.write(to)
        to.option(self.expected, to.number)

    @staticmethod
    def read(source: Reader) -> Entry:
        return Entry(WireRecord.read(source), source.option(source.u64))


@dataclass(frozen=True)
class Store:
    KIND: ClassVar[int] = 0x04
    entries: list[Entry]
    is_passed_on: bool = False

    def write(self, to: Writer) -> None:
        to.list(self.entries, lambda entry: entry.write(to))

    @staticmethod
    def read(source: Reader) -> Store:
        store = Store(source.list(MAX_RECORDS, SMALLEST_ENTRY, lambda: Entry.read(source)))
        check_record_bytes([entry.record for entry in store.entries])
        return store


@dataclass(frozen=True)
class Stored:
    KIND: ClassVar[int] = 0x84
    verdicts: list[tuple[int, int]]
    contacts: list[Contact] = field(default_factory=list)

    def write(self, to: Writer) -> None:
        def verdict(pair: tuple[int, int]) -> None:
            to.u8(pair[0])
            to.number(pair[1])

        to.list(self.verdicts, verdict)
        write_contacts(to, self.contacts)

    @staticmethod
    def read(source: Reader) -> Stored:
        verdicts = source.list(MAX_RECORDS, SMALLEST_VERDICT, lambda: (source.u8(), source.u64()))
        return Stored(verdicts, read_contacts(source))


@dataclass(frozen=True)
class Offered:
    """A value that the receiver should hold, its TTL in seconds, and ids of nodes that have it."""

    key: bytes
    remaining: int
    holders: list[bytes] = field(default_factory=list)

    def write(self, to: Writer) -> None:
        to.fixed(self.key)
        to.number(self.remaining)
        to.list(self.holders, to.fixed)

    @staticmethod
    def read(source: Reader) -> Offered:
        return Offered(source.fixed(32), source.u64(), source.list(MAX_OFFER_HOLDERS, 32, lambda: source.fixed(32)))


@dataclass(frozen=True)
class Offer:
    KIND: ClassVar[int] = 0x07
    values: list[Offered]

    def write(self, to: Writer) -> None:
        to.list(self.values, lambda offered: offered.write(to))

    @staticmethod
    def read(source: Reader) -> Offer:
        return Offer(source.list(MAX_RECORDS, 32 + 2, lambda: Offered.read(source)))


@dataclass(frozen=True)
class Compare:
    KIND: ClassVar[int] = 0x05
    parts: list[tuple[Segment, Fingerprint]]

    def write(self, to: Writer) -> None:
        def part(pair: tuple[Segment, Fingerprint]) -> None:
            pair[0].write(to)
            pair[1].write(to)

        to.list(self.parts, part)

    @staticmethod
    def read(source: Reader) -> Compare:
        return Compare(
            source.list(MAX_COMPARED, SMALLEST_PART, lambda: (Segment.read(source), Fingerprint.read(source)))
        )


@dataclass(frozen=True)
class Compared:
    KIND: ClassVar[int] = 0x85
    differences: list[Difference]

    def write(self, to: Writer) -> None:
        def element(difference: Difference) -> None:
            match difference:
                case Same():
                    to.u8(0)
                case InParts(fingerprints):
                    to.u8(1)
                    for fingerprint in fingerprints:
                        fingerprint.write(to)
                case Listed(marks):
                    to.u8(2)
                    to.list(marks, to.fixed)
                case UnknownKind():
                    to.u8(3)

        to.list(self.differences, element)

    @staticmethod
    def read(source: Reader) -> Compared:
        told = 0

        def element() -> Difference:
            nonlocal told
            match source.u8():
                case 0:
                    return Same()
                case 1:
                    return InParts([Fingerprint.read(source) for _ in range(PARTS)])
                case 2:
                    marks = source.list(min(MAX_LISTED, MAX_MARKS - told), MARK, lambda: source.fixed(MARK))
                    told += len(marks)
                    return Listed(marks)
                case 3:
                    return UnknownKind()
                case other:
                    raise Malformed(f"{other} begins no difference")

        return Compared(source.list(MAX_COMPARED, SMALLEST_DIFFERENCE, element))


@dataclass(frozen=True)
class Fetch:
    KIND: ClassVar[int] = 0x06
    segment: Segment
    marks: list[bytes]

    def write(self, to: Writer) -> None:
        self.segment.write(to)
        to.list(self.marks, to.fixed)

    @staticmethod
    def read(source: Reader) -> Fetch:
        return Fetch(Segment.read(source), source.list(MAX_RECORDS, MARK, lambda: source.fixed(MARK)))


@dataclass(frozen=True)
class Fetched:
    KIND: ClassVar[int] = 0x86
    records: list[WireRecord]

    def write(self, to: Writer) -> None:
        to.list(self.records, lambda record: record.write(to))

    @staticmethod
    def read(source: Reader) -> Fetched:
        fetched = Fetched(source.list(MAX_RECORDS, 1 + 1, lambda: WireRecord.read(source)))
        check_record_bytes(fetched.records)
        return fetched


@dataclass(frozen=True)
class Space:
    KIND: ClassVar[int] = 0x08

    def write(self, to: Writer) -> None:
        pass

    @staticmethod
    def read(source: Reader) -> Space:
        return Space()


@dataclass(frozen=True)
class Forget:
    KIND: ClassVar[int] = 0x09
    id: bytes

    def write(self, to: Writer) -> None:
        to.fixed(self.id)

    @staticmethod
    def read(source: Reader) -> Forget:
        return Forget(source.fixed(32))


@dataclass(frozen=True)
class FreeSpace:
    KIND: ClassVar[int] = 0x88
    free: int
    storing_nodes: int

    def write(self, to: Writer) -> None:
        to.number(self.free)
        to.u8(self.storing_nodes)

    @staticmethod
    def read(source: Reader) -> FreeSpace:
        return FreeSpace(source.u64(), source.u8())


@dataclass(frozen=True)
class RosterRequest:
    KIND: ClassVar[int] = 0x0B
    message: bytes

    def write(self, to: Writer) -> None:
        to.list_of_bytes(self.message)

    @staticmethod
    def read(source: Reader) -> RosterRequest:
        return RosterRequest(source.list_of_bytes(MAX_ROSTER_BYTES))


@dataclass(frozen=True)
class RosterAnswer:
    KIND: ClassVar[int] = 0x8B
    message: bytes
    machines: list[Contact]

    def write(self, to: Writer) -> None:
        to.list_of_bytes(self.message)
        write_contacts(to, self.machines)

    @staticmethod
    def read(source: Reader) -> RosterAnswer:
        return RosterAnswer(source.list_of_bytes(MAX_ROSTER_BYTES), read_contacts(source, MAX_MACHINES))


@dataclass(frozen=True)
class Watch:
    KIND: ClassVar[int] = 0x10
    cursor: int | None
    filters: list[tuple[int, bytes]]

    def write(self, to: Writer) -> None:
        to.option(self.cursor, to.number)
        to.list([bytes([kind]) + prefix for kind, prefix in self.filters], to.fixed)

    @staticmethod
    def read(source: Reader) -> Watch:
        return Watch(source.option(source.u64), source.list(4096, 9, lambda: (source.u8(), source.fixed(8))))


@dataclass(frozen=True)
class Changes:
    KIND: ClassVar[int] = 0x90
    cursor: int
    depth: int
    records: list[bytes]
    kinds: bytes = b""
    is_partial: bool = False

    def write(self, to: Writer) -> None:
        to.number(self.cursor)
        to.u8(self.depth)
        to.list(self.records, to.list_of_bytes)
        to.list_of_bytes(self.kinds)

    @staticmethod
    def read(source: Reader) -> Changes:
        cursor, depth = source.u64(), source.u8()
        records = source.list(MAX_RECORDS, 1, lambda: source.list_of_bytes(MAX_FRAME))
        return Changes(cursor, depth, records, source.list_of_bytes(256))


@dataclass(frozen=True)
class Call:
    KIND: ClassVar[int] = 0x0A
    key: bytes | None
    protocol: str
    payload: bytes

    def write(self, to: Writer) -> None:
        to.option(self.key, to.fixed)
        to.list_of_bytes(self.protocol.encode())
        to.list_of_bytes(self.payload)

    @staticmethod
    def read(source: Reader) -> Call:
        key = source.option(lambda: source.fixed(32))
        try:
            protocol = source.list_of_bytes(MAX_PROTOCOL).decode()
        except UnicodeDecodeError as error:
            raise Malformed("a protocol name that is not UTF-8") from error
        return Call(key, protocol, source.list_of_bytes(MAX_CALL_BYTES))


class CallStatus(IntEnum):
    PAYLOAD = 0
    NOTHING = 1
    NO_HANDLER = 2
    BUSY = 3
    FAILED = 4


@dataclass(frozen=True)
class Called:
    KIND: ClassVar[int] = 0x8A
    status: int
    payload: bytes = b""
    contacts: list[Contact] = field(default_factory=list)

    def write(self, to: Writer) -> None:
        to.u8(self.status)
        to.list_of_bytes(self.payload)
        write_contacts(to, self.contacts)

    @staticmethod
    def read(source: Reader) -> Called:
        return Called(source.u8(), source.list_of_bytes(MAX_CALL_BYTES), read_contacts(source))


@dataclass(frozen=True)
class Tagged:
    """A message whose sender may prove the secret of its network."""

    tags: bytes = field(default=b"", kw_only=True)

    @property
    def extensions(self) -> dict[int, bytes]:
        return {EXTENSION_TAGS: self.tags} if self.tags else {}

    def with_extensions(self, known: dict[int, bytes]) -> Tagged:
        return replace(self, tags=known.get(EXTENSION_TAGS, b"")[:MAX_TAG_BYTES])


@dataclass(frozen=True)
class Introduce(Tagged):
    """The metadata of a caller, or a proof in its place."""

    KIND: ClassVar[int] = 0x11
    content: bytes
    is_proof: bool = False

    def write(self, to: Writer) -> None:
        to.u8(self.is_proof)
        to.list_of_bytes(self.content)

    @staticmethod
    def read(source: Reader) -> Introduce:
        match source.u8():
            case 0:
                return Introduce(source.list_of_bytes(MAX_METADATA))
            case 1:
                return Introduce(source.list_of_bytes(MAX_PROOF), is_proof=True)
            case other:
                raise Malformed(f"{other} is not a form of introduction")


@dataclass(frozen=True)
class Introduction(Tagged):
    KIND: ClassVar[int] = 0x91
    metadata: bytes

    def write(self, to: Writer) -> None:
        to.list_of_bytes(self.metadata)

    @staticmethod
    def read(source: Reader) -> Introduction:
        return Introduction(source.list_of_bytes(MAX_METADATA))


@dataclass(frozen=True)
class NotAdmitted:
    KIND: ClassVar[int] = 0x92
    notice: bytes = b""

    def write(self, to: Writer) -> None:
        to.list_of_bytes(self.notice)

    @staticmethod
    def read(source: Reader) -> NotAdmitted:
        return NotAdmitted(source.list_of_bytes(MAX_PROOF))


@dataclass(frozen=True)
class Rejected:
    KIND: ClassVar[int] = 0xFF
    reason: int

    def write(self, to: Writer) -> None:
        to.u8(self.reason)

    @staticmethod
    def read(source: Reader) -> Rejected:
        return Rejected(source.u8())


DhtRequest = (
    Ping | FindNode | FindValue | Store | Offer | Compare | Fetch | Space | Forget | RosterRequest | Watch | Call
)
Request = DhtRequest | Introduce
DhtAnswer = Pong | Nodes | Values | Stored | Compared | Fetched | FreeSpace | RosterAnswer | Changes | Called
Answer = DhtAnswer | Introduction | NotAdmitted | Rejected
REQUESTS = {kind.KIND: kind for kind in get_args(Request)}
ANSWERS = {kind.KIND: kind for kind in get_args(Answer)}


# Sections 3 and 4: frames.


def encode(message: Request | Answer, client_mode: bool = False, external_address: Socket | None = None) -> bytes:
    """The frame of a message, with its extensions. A request may name the external address of its sender."""
    to = Writer()
    flags = CLIENT_MODE * client_mode | PARTIAL * getattr(message, "is_partial", False)
    flags |= PASSED_ON * getattr(message, "is_passed_on", False) | getattr(message, "coverage", 0)
    flags |= getattr(message, "network_kind", 0) | STORES_NOTHING * (not getattr(message, "stores", True))
    to.fixed(bytes([VERSION, message.KIND, flags]))
    message.write(to)
    extensions = getattr(message, "extensions", {})
    if external_address is not None:
        part = Writer()
        external_address.write(part)
        extensions = extensions | {EXTENSION_EXTERNAL_ADDRESS: bytes(part.bytes)}
    to.number(len(extensions))
    for number, payload in extensions.items():
        to.number(number)
        to.list_of_bytes(payload)
    if len(to.bytes) > MAX_FRAME:
        raise ValueError("the message does not fit into a frame")
    return bytes(to.bytes)


def decode_request(frame: bytes) -> tuple[Request, bool]:
    """The request in a frame, and whether its sender is in client mode."""
    message, flags = _decode(frame, REQUESTS)
    return message, bool(flags & CLIENT_MODE)


def decode_answer(frame: bytes) -> Answer:
    return _decode(frame, ANSWERS)[0]


def _decode(frame: bytes, kinds: dict[int, type]) -> tuple[Request | Answer, int]:
    if len(frame) > MAX_FRAME:
        raise Malformed("the frame is too long")
    source = Reader(frame)
    version, kind, flags = source.fixed(3)
    if version != VERSION or flags & MUST_UNDERSTAND or kind not in kinds:
        raise Unsupported(f"version {version}, kind {kind:#04x}, flags {flags:#04x}")
    message = kinds[kind].read(source)
    extensions = read_extensions(source)
    if hasattr(message, "with_extensions"):
        message = message.with_extensions(extensions)
    if isinstance(message, Pong):
        message = replace(message, network_kind=NetworkKind(flags & NETWORK_KIND))
    if isinstance(message, Pong | Nodes):
        message = replace(message, stores=not flags & STORES_NOTHING)
    if isinstance(message, Values):
        message = replace(message, coverage=Coverage(flags & COVERAGE))
    if isinstance(message, Changes):
        message = replace(message, is_partial=bool(flags & PARTIAL))
    if isinstance(message, Store):
        message = replace(message, is_passed_on=bool(flags & PASSED_ON))
    if source.left:
        raise Malformed(f"{source.left} bytes are left over")
    return message, flags


def read_extensions(source: Reader) -> dict[int, bytes]:
    """Reads the known extensions, keyed by number, and skips the others."""
    payload = 0
    known: dict[int, bytes] = {}

    def extension() -> None:
        nonlocal payload
        number = source.u16()
        content = source.list_of_bytes(MAX_EXTENSION_BYTES - payload)
        payload += len(content)
        if number in (EXTENSION_PEER_RECORD, EXTENSION_SOFTWARE_VERSION, EXTENSION_UNTIL):
            if number in known:
                raise Malformed("an extension is there twice")
            known[number] = content

    source.list(MAX_EXTENSIONS, SMALLEST_EXTENSION, extension)
    return known
