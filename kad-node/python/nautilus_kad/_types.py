"""The results of calls. Keys and ids are 64 hexadecimal digits, sizes are bytes, and times are in UTC."""

import base64
import os
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, TypeAlias, TypeVar

StrPath: TypeAlias = str | os.PathLike[str]
Ttl: TypeAlias = int | str
"""Seconds, or a text such as "10m", "24h", "7d" or "1y"."""

T = TypeVar("T")


@dataclass(frozen=True)
class StoredFile:
    """A file or directory that has its replicas. `repr` omits the secret, so that it does not end up in logs."""

    key: str
    reference: str = field(repr=False)
    """What `files.get` needs: `KEY`, or `KEY#SECRET` for an encrypted file."""
    secret: str | None = field(repr=False)
    size: int
    replicas: int
    """The replicas of the chunk with the fewest."""
    replication_factor: int
    warning: str | None
    """Why there are fewer replicas than the replication factor."""
    pinned: bool
    expires: datetime | None
    name: str | None
    """The name that now points to the file, as other nodes write it."""
    version: int | None


@dataclass(frozen=True)
class Entry:
    """An entry of a directory; `kind` is "file", "directory" or "link"."""

    name: str
    kind: str
    size: int
    mode: int
    modified_unix: int


@dataclass(frozen=True)
class Pin:
    """A file that the node keeps until it is removed."""

    key: str
    kind: str
    """Either "file", or "version" for a version of a name."""
    label: str
    owner: str | None
    """The member that owns the pin, or the id of the node that publishes a name."""
    version: int | None
    since: datetime
    state: str
    """One of "queued", "pinning", "pinned" and "failed"."""
    size: int | None
    error: str | None


@dataclass(frozen=True)
class NameVersion:
    """A version of a name, and the key of its file."""

    name: str
    version: int
    key: str


@dataclass(frozen=True)
class Written:
    """A key-value pair, a signed record, an announcement or a deletion that has its replicas."""

    key: str
    name: str | None
    """The key of a pair, or the name of a record as other nodes write it."""
    version: int
    previous: int | None
    """The version that a signed record or a deleted pair had before. The put of a pair always has None."""
    superseded: bool
    """Whether a concurrent write of the pair has replaced this version already."""
    replicas: int
    replication_factor: int
    warning: str | None
    permanent: bool
    """Whether the holders keep the pair or its deletion for good, as in a cluster. `expires` is then None."""
    republished: bool
    outlasts_writer_s: int | None
    """The least time in seconds for which a republished record outlasts its node."""
    expires: datetime | None
    horizon: datetime | None = None
    """Until when any node can keep a signed record alive. If it is after `expires`, the record needs a keeper."""
    kept: bool = False
    """Whether this node keeps the signed record alive."""


@dataclass(frozen=True)
class Record:
    """A version of a pair or a signed record. Only a watch yields deletions and expiries, whose value is empty."""

    key: str
    version: int
    value: bytes
    deleted: bool
    expired: bool
    confirmed: bool
    """Whether a read quorum has answered. Only `allow_stale` returns a version without that."""
    writer: str | None
    """The id of the node that has written the value of a pair."""
    expires: datetime | None
    horizon: datetime | None = None
    """The horizon of a signed record. In an open network, the record lasts that long only if a node keeps it."""


@dataclass(frozen=True)
class KeptRecord:
    """A signed record that the node keeps alive, with the newest version that the node has seen."""

    key: str
    name: str | None
    """`NAME@OWNER`; None if the record can only be named by its key."""
    owner: str
    version: int
    deleted: bool
    expired: bool
    """Whether this version has ended. Like a deletion, it is kept to hide older versions."""
    expires: datetime | None
    horizon: datetime | None
    until: datetime | None
    """When the keeping ends unless a later version follows; None for a permanent record."""
    for_page: bool
    """Whether a web page has asked the gateway of the node to keep it."""
    warning: str | None
    """Why keeping cannot prolong this version."""


@dataclass(frozen=True)
class Provider:
    """A node that has announced a topic, with the `value` of its announcement. Only members have a `name`."""

    id: str
    name: str | None
    addresses: tuple[str, ...]
    value: bytes
    expires: datetime
    instance: str | None = None
    """Distinguishes several announcements of one node."""


class Providers(list[Provider]):
    """The providers of a topic.

    `complete` is False if there may be more providers, and `confirmed` is False if no read quorum has answered.
    """

    def __init__(self, body: dict[str, Any]) -> None:
        super().__init__(parse(Provider, provider) for provider in body["providers"])
        self.complete: bool = body["complete"]
        self.confirmed: bool = body["confirmed"]


@dataclass(frozen=True)
class Service:
    """A service of one node; `state` is "up", "down", "full", "not_admitted" or "unreachable"."""

    name: str
    provider: str
    state: str


@dataclass(frozen=True)
class Ban:
    """The ban of a node id or of a subnet."""

    target: str
    expires: datetime


@dataclass(frozen=True)
class Member:
    """A member of the network; `state` is "online", "offline" or "revoked"."""

    name: str
    id: str
    state: str
    this_node: bool
    stores: bool
    path: str | None
    round_trip_ms: float | None


@dataclass(frozen=True)
class Status:
    """The state of a node; `health` is "healthy" (any one machine may be lost), "degraded" or "unhealthy"."""

    health: str
    problems: tuple[str, ...]
    warnings: tuple[str, ...]
    mode: str
    contacts: int
    storage_used_bytes: int
    storage_free_bytes: int
    version: str


def parse_time(text: str) -> datetime:
    # Python 3.10 does not accept the suffix Z.
    return datetime.fromisoformat(text.replace("Z", "+00:00"))


def read_record(headers: dict[str, str], version: int, value: bytes) -> Record:
    """Builds a record from the response to a read."""
    writer = headers.get("kad-writer")
    expires = parse_time(headers["kad-expires"]) if "kad-expires" in headers else None
    horizon = parse_time(headers["kad-horizon"]) if "kad-horizon" in headers else None
    return Record(
        headers["kad-key"],
        version,
        value,
        deleted=False,
        expired=False,
        confirmed=headers["kad-confirmed"] == "true",
        writer=writer,
        expires=expires,
        horizon=horizon,
    )


def parse(kind: type[T], body: dict[str, Any]) -> T:
    """Builds a result from a JSON body, and skips fields that the result lacks."""
    return kind(**{name: _parse_field(name, body) for name in kind.__annotations__})


def _parse_field(name: str, body: dict[str, Any]) -> object:
    match name, body.get(name):
        case "size", _:
            return body["bytes"]
        case "value", _:
            return base64.b64decode(body["value_base64"])
        case "expires" | "horizon" | "since" | "until", str(text):
            return parse_time(text)
        case _, list(items):
            return tuple(items)
    return body.get(name)
