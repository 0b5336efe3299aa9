"""The order of holders: where a record belongs (docs/reference/protocol.md, section 9)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_network
from itertools import count

from .records import Content, Immutable, Network, Record, distance
from .wire import Contact, Socket

# Loopback, private, link-local and unspecified addresses belong to no subnet.
LOCAL = [
    ip_network(prefix)
    for prefix in "0.0.0.0/32 10.0.0.0/8 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.168.0.0/16".split()
    + "::/127 fc00::/7 fe80::/10".split()
]

# Prefix lengths by IP version.
NARROW = {4: 24, 6: 48}
WIDE = {4: 16, 6: 32}


def subnet(socket: Socket, lengths: dict[int, int] = NARROW) -> IPv4Network | IPv6Network | None:
    """The subnet of a socket: by default its IPv4 /24 or IPv6 /48."""
    if any(socket.ip in prefix for prefix in LOCAL):
        return None
    return ip_network((socket.ip, lengths[socket.ip.version]), strict=False)


def take_turn(contact: Contact, lengths: dict[int, int], taken: set) -> int:
    """Takes the lowest turn that is free in all subnets of a contact."""
    subnets = {subnet(socket, lengths) for socket in contact.address} - {None}
    turn = next(turn for turn in count() if all((each, turn) not in taken for each in subnets))
    taken.update((each, turn) for each in subnets)
    return turn


def in_order(contacts: Iterable[Contact], key: bytes, is_open: bool) -> list[Contact]:
    """Sorts contacts by distance from the key. In an open network, replicas are spread across subnets."""
    by_distance = sorted(contacts, key=lambda contact: distance(contact.id, key))
    if not is_open:
        return by_distance

    narrow = set()
    wide = defaultdict(set)
    turns = {}
    for contact in by_distance:
        turn = take_turn(contact, NARROW, narrow)
        turns[contact.id] = (turn, take_turn(contact, WIDE, wide[turn]))
    return sorted(by_distance, key=lambda contact: turns[contact.id])


def replicas(record: Record, network: Network) -> int:
    """The number of replicas of a record's class (section 8)."""
    if not (isinstance(record, Immutable) and record.content == Content.CHUNK):
        return network.k
    return network.replication_factor or -(-network.k // 4)
