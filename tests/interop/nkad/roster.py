"""The messages inside ROSTER and ROSTER_ANSWER, as far as a client needs them: it asks for the status."""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from .wire import Malformed, Reader

T = TypeVar("T")

ROLE_CLIENT = 0
FOUNDING_REFUSED = 0
FOUNDING_LISTED = 2
STATUS = 0


@dataclass(frozen=True)
class Machine:
    id: bytes
    incarnation: int


@dataclass(frozen=True)
class Roster:
    deployment: int
    version: tuple[int, int, int]
    machines: list[Machine]
    voters: list[Machine]
    incoming: list[Machine] | None


def status_request(client: bytes, now: int) -> bytes:
    """The request of a client that knows no roster."""
    report = struct.pack(">B4?4QBB", ROLE_CLIENT, False, False, False, True, 0, now, 0, 0, FOUNDING_REFUSED, 0)
    sender = client + struct.pack(">Q", 0)
    no_stamp = no_roster = b"\0"
    return report + sender + no_stamp + no_roster + struct.pack(">BQ?", STATUS, 0, False)


def roster_in(response: bytes) -> Roster | None:
    """The roster in a response; None if its sender has none yet."""
    source = Reader(response)
    _skip_report(source)
    _machine(source)
    source.option(lambda: _stamp(source))
    roster = source.option(lambda: _roster(source))
    if source.u8() != STATUS:
        raise Malformed("the answer is no status")
    source.fixed(struct.calcsize(">Q?"))
    if source.left:
        raise Malformed(f"{source.left} bytes are left over")
    return roster


def _number(source: Reader) -> int:
    return int.from_bytes(source.fixed(8), "big")


def _list(source: Reader, read: Callable[[Reader], T]) -> list[T]:
    return [read(source) for _ in range(source.u8())]


def _skip_report(source: Reader) -> None:
    source.fixed(struct.calcsize(">B4?4Q"))
    if source.u8() == FOUNDING_LISTED:
        source.fixed(8)
    _list(source, Reader.u8)


def _machine(source: Reader) -> Machine:
    return Machine(source.fixed(32), _number(source))


def _voter(source: Reader) -> Machine:
    machine = _machine(source)
    _list(source, Reader.u8)
    return machine


def _stamp(source: Reader) -> tuple[int, tuple[int, int, int]]:
    return _number(source), (_number(source), _number(source), _number(source))


def _roster(source: Reader) -> Roster:
    deployment, version = _stamp(source)
    _voters_since = _number(source)
    machines = _list(source, _machine)
    _former_voters = _list(source, _machine)
    voters = _list(source, _voter)
    incoming = source.option(lambda: _list(source, _voter))
    _is_recovering = source.u8()
    return Roster(deployment, version, machines, voters, incoming)
