"""Networks, identities and records (docs/reference/protocol.md, sections 1 and 8).

Every received record passes through `verify`, regardless of its sender.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import ClassVar, NamedTuple

from blake3 import blake3
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from .wire import APPLICATION_TYPES, HASH, MARK, MAX_PREFIX_BITS, Fingerprint, RecordKind, Segment, WireRecord

RECORD_VERSION = 1
TOMBSTONE = 0x01
HORIZON = 0x02
CONDITIONAL = 0x04
CONDITION_BYTES = 8
MAX_VALUE = 262144
MAX_SIGNED_VALUE = 65536
MAX_PAYLOAD = 1024
MAX_TYPED_VALUE = 131072
MAX_SALT = 64
MAX_INSTANCE = 64
MAX_KEY = 1024
MAX_OVERHEAD = 188
MAX_CLOCK_AHEAD = 600
MAX_HORIZON = 315_576_000
NEVER = 2**64 - 1

# An immutable value with at most this many seconds left is listed as expiring.
EXPIRING_TTL = 4200
SIGNATURE_BYTES = 64
IMMUTABLE_HEADER = 3
LEAF = 32


def derive(purpose: str, data: bytes) -> bytes:
    """H(purpose, data) of section 1."""
    return blake3(data, derive_key_context=f"nautilus-kad 2026-11 {purpose}").digest()


def node_id(public_key: bytes) -> bytes:
    return derive("node id", public_key)


def distance(left: bytes, right: bytes) -> int:
    return int.from_bytes(left, "big") ^ int.from_bytes(right, "big")


def subkey_of(data: bytes) -> bytes:
    return blake3(data, derive_key_context="nautilus-kad 2026-12 subkey").digest()


class Checked(NamedTuple):
    """What the check of a record type returns for a valid record."""

    subkey: bytes
    version: int
    valid_until: int
    is_deletion: bool = False


@dataclass(frozen=True)
class RecordType:
    """The rules that an application defines for a kind of record."""

    check: Callable[[bytes, bytes, int], Checked | None]
    """Takes the key, the value and the time. Returns None for an invalid record."""
    has_horizons: bool = False


@dataclass(frozen=True)
class Network:
    """The name and the three parameters that all nodes of a network share, and the replicas of a chunk."""

    name: str = "nautilus"
    k: int = 20
    max_ttl: int = 604800
    max_value: int = MAX_VALUE
    replication_factor: int | None = None
    types: dict[int, RecordType] = field(default_factory=dict, compare=False)
    """The record types of the application that this node knows, by their numbers."""

    @property
    def digest(self) -> bytes:
        return derive(
            "network",
            self.k.to_bytes(2, "big")
            + self.max_ttl.to_bytes(8, "big")
            + self.max_value.to_bytes(4, "big")
            + self.name.encode(),
        )

    @property
    def alpn(self) -> str:
        return "nkad/18/" + self.digest[:8].hex()


class Identity:
    """An Ed25519 key pair."""

    def __init__(self, secret: bytes | None = None) -> None:
        self.private_key = Ed25519PrivateKey.from_private_bytes(secret) if secret else Ed25519PrivateKey.generate()
        self.public_key = self.private_key.public_key().public_bytes_raw()
        self.id = node_id(self.public_key)


# The y coordinates of the eight points whose order divides 8 (the sign of x does not matter).
FIELD = 2**255 - 19
SMALL_ORDER = {0, 1, FIELD - 1} | {
    int.from_bytes(bytes.fromhex(y), "little")
    for y in (
        "26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05",
        "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a",
    )
}


def has_small_order(point: bytes) -> bool:
    y = int.from_bytes(point, "little") & ((1 << 255) - 1)
    return y % FIELD in SMALL_ORDER


def signature_holds(public_key: bytes, message: bytes, signature: bytes) -> bool:
    """Strict Ed25519: OpenSSL refuses scalars that are not canonical; points of small order are refused here."""
    if has_small_order(public_key) or has_small_order(signature[:32]):
        return False
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, message)
    except (InvalidSignature, ValueError):
        return False
    return True


class Refusal(IntEnum):
    MALFORMED = 0
    UNKNOWN_VERSION = 1
    UNKNOWN_KIND = 2
    TOO_LARGE = 3
    WRONG_KEY = 4
    BAD_SIGNATURE = 5
    EXPIRED = 6
    BAD_TTL = 7
    FROM_THE_FUTURE = 8
    DENIED = 9
    POSTPONED = 10
    INVALID = 11
    NOT_A_CLUSTER = 12


class Refused(Exception):
    """A record failed verification; `reason` gives the cause."""

    def __init__(self, reason: Refusal) -> None:
        super().__init__(reason.name)
        self.reason = reason


class Content(IntEnum):
    """The content type of an immutable record, and its class of replicas. Both affect the key."""

    PLAIN = 0
    INDEX = 1
    CHUNK = 2
    SHARED = 3


# The content types of file chunks, indexed by the class of replicas on the wire: 0 all, 1 chunk.
CHUNKS = (Content.PLAIN, Content.CHUNK)


@dataclass(frozen=True)
class Immutable:
    KIND: ClassVar[RecordKind] = RecordKind.IMMUTABLE
    value: bytes
    content: Content = Content.PLAIN

    @property
    def key(self) -> bytes:
        return derive("immutable value", bytes([self.content]) + self.value)

    def encode(self) -> bytes:
        return bytes([RECORD_VERSION, self.KIND, self.content]) + self.value

    def on_wire(self, remaining: int) -> WireRecord:
        return WireRecord(remaining, self.encode())


class Dated:
    """A record whose bytes say until when it is valid: any kind but an immutable value."""

    def on_wire(self, remaining: int = 0) -> WireRecord:
        return WireRecord(remaining, self.encode())

    def is_live(self, now: int) -> bool:
        """Whether readers get its value. A tombstone or a marker only hides older versions."""
        return not self.tombstone and now < getattr(self, "end", self.valid_until)

    @property
    def flags(self) -> int:
        return TOMBSTONE * self.tombstone | HORIZON * self.has_horizon | CONDITIONAL * (self.condition is not None)

    @property
    def version_rank(self) -> tuple:
        """The order of versions, in which a record is equal to its republications."""
        return (self.version, self.tombstone, self.content, self.signer)

    @property
    def rank(self) -> tuple:
        """Among records of one slot, the greater rank wins."""
        return (*self.version_rank, self.valid_until, getattr(self, "end", 0), self.has_horizon)

    @property
    def has_horizon(self) -> bool:
        return False

    @property
    def condition(self) -> int | None:
        return None


class Signed(Dated):
    """The common fields of signed records, provider records and key-value pairs: dates, an owner and a signature."""

    def signed_bytes(self) -> bytes:
        raise NotImplementedError

    def encode(self) -> bytes:
        return self.signed_bytes() + self.signature

    def signature_hash(self, network: Network) -> bytes:
        return derive("record signature", network.digest + self.key + self.signed_bytes())

    def signed(self, identity: Identity, network: Network):
        return replace(self, signature=identity.private_key.sign(self.signature_hash(network)))

    def header(self) -> bytes:
        numbers = _numbers(self.version, self.issued, self.valid_until)
        return bytes([RECORD_VERSION, self.KIND, self.flags]) + self.signer + numbers


@dataclass(frozen=True)
class SignedRecord(Signed):
    KIND: ClassVar[RecordKind] = RecordKind.SIGNED
    owner: bytes
    version: int
    issued: int
    valid_until: int
    salt: bytes
    value: bytes
    tombstone: bool = False
    signature: bytes = bytes(SIGNATURE_BYTES)
    has_horizon: bool = False
    condition: int | None = None
    """The version that a compare-and-swap expects."""

    @property
    def signer(self) -> bytes:
        return self.owner

    @property
    def content(self) -> bytes:
        return self.value

    @property
    def key(self) -> bytes:
        return signed_key(self.owner, self.salt)

    def signed_bytes(self) -> bytes:
        condition = b"" if self.condition is None else _numbers(self.condition)
        return self.header() + bytes([len(self.salt)]) + self.salt + self.value + condition


@dataclass(frozen=True)
class Provider(Signed):
    KIND: ClassVar[RecordKind] = RecordKind.PROVIDER
    provider: bytes
    version: int
    issued: int
    valid_until: int
    key: bytes
    payload: bytes
    tombstone: bool = False
    signature: bytes = bytes(SIGNATURE_BYTES)
    instance: bytes = b""

    @property
    def subkey(self) -> bytes:
        return signed_key(self.provider, self.instance)

    @property
    def signer(self) -> bytes:
        return self.provider

    @property
    def content(self) -> bytes:
        return self.payload

    def signed_bytes(self) -> bytes:
        name = self.key + self.instance
        return self.header() + bytes([len(name)]) + name + self.payload


@dataclass(frozen=True)
class Pair(Signed):
    """A key-value pair. `name` is the key that its writer has chosen."""

    KIND: ClassVar[RecordKind] = RecordKind.KEY_VALUE
    writer: bytes
    version: int
    issued: int
    valid_until: int
    end: int
    name: bytes
    value: bytes
    tombstone: bool = False
    signature: bytes = bytes(SIGNATURE_BYTES)

    @property
    def signer(self) -> bytes:
        return self.writer

    @property
    def content(self) -> bytes:
        return self.value

    @property
    def key(self) -> bytes:
        return chosen_key(self.name)

    def signed_bytes(self) -> bytes:
        return self.header() + _numbers(self.end) + len(self.name).to_bytes(2, "big") + self.name + self.value


@dataclass(frozen=True)
class Typed(Dated):
    """A record of an application's type, whose number is its kind."""

    KIND: int
    subkey: bytes
    version: int
    valid_until: int
    name: bytes
    value: bytes
    tombstone: bool = False
    has_horizon: bool = False

    @property
    def key(self) -> bytes:
        return chosen_key(self.name)

    @property
    def signer(self) -> bytes:
        return b""

    @property
    def content(self) -> bytes:
        return self.value

    def encode(self) -> bytes:
        header = bytes([RECORD_VERSION, self.KIND, self.flags]) + self.subkey + _numbers(self.version, self.valid_until)
        return header + len(self.name).to_bytes(2, "big") + self.name + self.value


Record = Immutable | SignedRecord | Provider | Pair | Typed


def _numbers(*numbers: int) -> bytes:
    return b"".join(number.to_bytes(8, "big") for number in numbers)


def chosen_key(name: bytes) -> bytes:
    return Immutable(name).key


def signed_key(owner: bytes, salt: bytes) -> bytes:
    return derive("mutable key", node_id(owner) + salt) if salt else node_id(owner)


def record_digest(record: Record) -> bytes:
    return derive("record digest", record.encode())


def mark(record: Record) -> bytes:
    return record_digest(record)[:MARK]


def segment_of(record: Record, length: int, replicas: int = 0) -> Segment:
    """The segment with the first `length` bits of the record's position (section 7)."""
    unused = MAX_PREFIX_BITS - length
    bits = int.from_bytes(record.key[:8] + mark(record)[:8], "big")
    return Segment(bits >> unused << unused, length, replicas)


def breaks_condition(rival: SignedRecord, swap: SignedRecord) -> bool:
    """Whether `rival` is a version that the condition of `swap` rules out (section 8)."""
    if swap.condition is None or rival.version_rank >= swap.version_rank:
        return False
    had_ended = swap.condition == 0 and rival.valid_until <= swap.issued
    return rival.version > swap.condition and not had_ended


def listed_mark(record: Record, remaining: int) -> bytes:
    """The mark in lists and fingerprints: its last bit says whether an immutable value is expiring (section 7)."""
    is_expiring = isinstance(record, Immutable) and remaining <= EXPIRING_TTL
    plain = mark(record)
    return plain[:-1] + bytes([plain[-1] & 0xFE | is_expiring])


def fingerprint(records: list[Record], remaining: int | None = None) -> Fingerprint:
    """The fingerprint of records with this remaining TTL, as COMPARE sends it (section 7).

    Without a TTL the marks keep the last bit of their digests, as in the test vectors.
    """
    marks = [mark(record) if remaining is None else listed_mark(record, remaining) for record in records]
    positions = sorted({record.key[:8] + its_mark for record, its_mark in zip(records, marks)})
    return Fingerprint(len(positions), merkle_root(positions))


def merkle_root(positions: list[bytes]) -> bytes:
    if len(positions) < 2:
        return b"".join(position[8:] for position in positions).ljust(HASH, b"\0")
    if len(positions) <= LEAF:
        content = b"".join(position[8:] for position in positions)
    else:
        numbers = [int.from_bytes(position, "big") for position in positions]
        bit = (numbers[0] ^ numbers[-1]).bit_length() - 1
        zeros = sum(not number >> bit & 1 for number in numbers)
        content = merkle_root(positions[:zeros]) + merkle_root(positions[zeros:])
    return derive("fingerprint", len(positions).to_bytes(4, "big") + content)


def parse(data: bytes) -> Record:
    """Parses the layout of section 8, without verifying the record."""
    if len(data) < 2:
        raise Refused(Refusal.MALFORMED)
    if data[0] != RECORD_VERSION:
        raise Refused(Refusal.UNKNOWN_VERSION)
    match data[1]:
        case RecordKind.IMMUTABLE:
            return _parse_immutable(data)
        case RecordKind.SIGNED:
            return _parse_signed_record(data)
        case RecordKind.PROVIDER:
            return _parse_provider(data)
        case RecordKind.KEY_VALUE:
            return _parse_pair(data)
        case kind if kind in APPLICATION_TYPES:
            return _parse_typed(data)
        case _:
            raise Refused(Refusal.UNKNOWN_KIND)


def _parse_immutable(data: bytes) -> Immutable:
    if len(data) < IMMUTABLE_HEADER:
        raise Refused(Refusal.MALFORMED)
    if data[2] not in iter(Content):
        raise Refused(Refusal.UNKNOWN_KIND)
    return Immutable(data[IMMUTABLE_HEADER:], Content(data[2]))


def _big_endian(data: bytes, at: int) -> int:
    return int.from_bytes(data[at : at + 8], "big")


def _name_and_value(body: bytes, length_at: int, length_bytes: int, lengths: range) -> tuple[bytes, bytes]:
    """Splits the bytes of a record before its signature, if any."""
    name_at = length_at + length_bytes
    length = int.from_bytes(body[length_at:name_at], "big")
    if length not in lengths or len(body) < name_at + length:
        raise Refused(Refusal.MALFORMED)
    return body[name_at : name_at + length], body[name_at + length :]


def _parse_signed_record(data: bytes) -> SignedRecord:
    salt, value = _name_and_value(data[:-SIGNATURE_BYTES], 59, 1, range(MAX_SALT + 1))
    flags = _flags(data, TOMBSTONE | HORIZON | CONDITIONAL)
    version, issued, valid_until = (_big_endian(data, at) for at in (35, 43, 51))

    condition = None
    if flags & CONDITIONAL:
        condition = int.from_bytes(value[-CONDITION_BYTES:], "big")
        if len(value) < CONDITION_BYTES or condition >= version:
            raise Refused(Refusal.MALFORMED)
        value = value[:-CONDITION_BYTES]

    record = SignedRecord(data[3:35], version, issued, valid_until, salt, value, _tombstone(flags, value))
    return replace(record, signature=data[-SIGNATURE_BYTES:], has_horizon=bool(flags & HORIZON), condition=condition)


def _parse_provider(data: bytes) -> Provider:
    name, payload = _name_and_value(data[:-SIGNATURE_BYTES], 59, 1, range(HASH, HASH + MAX_INSTANCE + 1))
    tombstone = _tombstone(_flags(data, TOMBSTONE), payload)
    numbers = (_big_endian(data, at) for at in (35, 43, 51))
    return Provider(data[3:35], *numbers, name[:HASH], payload, tombstone, data[-SIGNATURE_BYTES:], name[HASH:])


def _parse_pair(data: bytes) -> Pair:
    name, value = _name_and_value(data[:-SIGNATURE_BYTES], 67, 2, range(1, MAX_KEY + 1))
    tombstone = _tombstone(_flags(data, TOMBSTONE), value)
    numbers = (_big_endian(data, at) for at in (35, 43, 51, 59))
    return Pair(data[3:35], *numbers, name, value, tombstone, data[-SIGNATURE_BYTES:])


def _parse_typed(data: bytes) -> Typed:
    name, value = _name_and_value(data, 51, 2, range(1, MAX_KEY + 1))
    flags = _flags(data, TOMBSTONE | HORIZON)
    numbers = (_big_endian(data, at) for at in (35, 43))
    return Typed(data[1], data[3:35], *numbers, name, value, bool(flags & TOMBSTONE), bool(flags & HORIZON))


def _flags(data: bytes, allowed: int) -> int:
    if data[2] & ~allowed:
        raise Refused(Refusal.MALFORMED)
    return data[2]


def _tombstone(flags: int, content: bytes) -> bool:
    if flags & TOMBSTONE and content:
        raise Refused(Refusal.MALFORMED)
    return bool(flags & TOMBSTONE)


def newest_signed(found: list[SignedRecord]) -> SignedRecord | None:
    """The version with precedence. A version that had ended before another was issued does not count."""
    issued = max((record.issued for record in found), default=0)
    current = [record for record in found if record.valid_until > issued or record.issued == issued]
    return max(current, key=lambda record: record.rank, default=None)


def replica_expiry(record: Dated, remaining: int, network: Network, now: int) -> int:
    """The time at which the sender of a record drops its replica, or wants it dropped (section 8)."""
    if remaining == 0:
        return record.valid_until
    expiry = min(now + remaining, NEVER)
    if not record.has_horizon:
        expiry = max(expiry, record.valid_until)
    if isinstance(record, Typed) and record.version == 0:
        expiry = min(expiry, record.valid_until)

    record_type = network.types.get(record.KIND)
    if isinstance(record, SignedRecord) or (record_type and record_type.has_horizons):
        return expiry
    return min(expiry, record.valid_until + network.max_ttl + 2 * MAX_CLOCK_AHEAD)


def verify(received: WireRecord, network: Network, now: int) -> Record:
    """Parses and verifies a record. Raises Refused with the first reason that applies, in the order of section 8.

    The result may be a marker: see `is_live`.
    """
    record = parse(received.bytes)
    exempt = CONDITION_BYTES if isinstance(record, Dated) and record.condition is not None else 0
    if len(received.bytes) - exempt > network.max_value + MAX_OVERHEAD:
        raise Refused(Refusal.TOO_LARGE)
    if isinstance(record, Immutable):
        _verify_immutable(record, received.remaining, network)
        return record

    expiry = replica_expiry(record, received.remaining, network, now)
    if isinstance(record, Typed):
        _verify_typed(record, expiry, network, now)
    else:
        _verify_signed(record, expiry, network, now)
    return record


def _verify_immutable(record: Immutable, remaining: int, network: Network) -> None:
    if len(record.value) > network.max_value:
        raise Refused(Refusal.TOO_LARGE)
    if remaining == 0:
        raise Refused(Refusal.EXPIRED)
    if remaining > network.max_ttl:
        raise Refused(Refusal.BAD_TTL)


def _verify_typed(record: Typed, expiry: int, network: Network, now: int) -> None:
    if not (record_type := network.types.get(record.KIND)):
        raise Refused(Refusal.UNKNOWN_KIND)
    if len(record.value) > min(network.max_value, MAX_TYPED_VALUE):
        raise Refused(Refusal.TOO_LARGE)
    if expiry <= now:
        raise Refused(Refusal.EXPIRED)
    if record.has_horizon and not record_type.has_horizons:
        raise Refused(Refusal.BAD_TTL)
    if not record.has_horizon and record.valid_until > now + MAX_CLOCK_AHEAD + network.max_ttl:
        raise Refused(Refusal.BAD_TTL)

    # A marker is checked in the last second in which it was valid.
    time = min(now, max(record.valid_until - 1, 0))
    if not (checked := record_type.check(record.name, record.value, time)):
        raise Refused(Refusal.INVALID)
    if (checked.subkey, checked.version, checked.is_deletion) != (record.subkey, record.version, record.tombstone):
        raise Refused(Refusal.MALFORMED)
    if record.valid_until > checked.valid_until:
        if not (ahead := record_type.check(record.name, record.value, time + MAX_CLOCK_AHEAD)):
            raise Refused(Refusal.INVALID)
        if record.valid_until > ahead.valid_until:
            raise Refused(Refusal.BAD_TTL)


def _verify_signed(record: SignedRecord | Provider | Pair, expiry: int, network: Network, now: int) -> None:
    is_pair = isinstance(record, Pair)
    limit = min(network.max_value, MAX_PAYLOAD if isinstance(record, Provider) else MAX_SIGNED_VALUE)
    if len(record.content) > limit:
        raise Refused(Refusal.TOO_LARGE)
    if expiry <= now:
        raise Refused(Refusal.EXPIRED)

    end = record.end if is_pair else record.valid_until
    version_date = record.version // 10**6 if is_pair and record.valid_until != NEVER else 0
    is_permanent = end == NEVER and not isinstance(record, Provider)
    if not is_permanent and max(record.issued, version_date) > now + MAX_CLOCK_AHEAD:
        raise Refused(Refusal.FROM_THE_FUTURE)

    longest = record.issued + network.max_ttl
    if is_pair:
        is_valid = (
            end <= record.valid_until
            and (end <= longest or end == NEVER)
            and (record.valid_until <= now + MAX_CLOCK_AHEAD + network.max_ttl or record.valid_until == NEVER)
        )
    elif record.has_horizon:
        earliest = longest if record.tombstone else record.issued
        is_valid = end != NEVER and earliest <= end <= record.issued + MAX_HORIZON
    elif is_permanent:
        is_valid = True
    elif record.tombstone:
        is_valid = end == longest
    else:
        is_valid = record.issued <= end <= longest
    if not is_valid:
        raise Refused(Refusal.BAD_TTL)
    if not signature_holds(record.signer, record.signature_hash(network), record.signature):
        raise Refused(Refusal.BAD_SIGNATURE)
