"""Malicious nodes of the Mainline DHT, and the victim hosts that they list as peers."""

from __future__ import annotations

import os
import random
import selectors
import socket
import threading

import libtorrent

from lab.namespace import Namespace
from lab.topology import Lab

from .swarm import PORT

# No packet may go to these.
PRIVATE = [("10.9.9.9", PORT), ("172.16.9.9", PORT), ("169.254.9.9", PORT)]

Address = tuple[str, int]


def bencode(message: dict) -> bytes:
    """Encodes a message whose strings may be text; libtorrent wants bytes."""

    def raw(value: object) -> object:
        if isinstance(value, dict):
            return {raw(key): raw(item) for key, item in value.items()}
        return value.encode() if isinstance(value, str) else value

    return libtorrent.bencode(raw(message))


def compact(address: Address) -> bytes:
    return socket.inet_aton(address[0]) + address[1].to_bytes(2, "big")


def bound(where: Namespace, addresses: list[Address]) -> list[socket.socket]:
    sockets: list[socket.socket] = []
    where.within(lambda: sockets.extend(socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in addresses))
    for one, address in zip(sockets, addresses):
        one.bind(address)
    return sockets


class Liars:
    """Hosts that claim peers for every info hash, list private addresses, and send a forged response before each real
    one. They also list the `honest` nodes, because clients stop querying a node that hides them. A context manager."""

    def __init__(self, lab: Lab, count: int, honest: list[str]) -> None:
        hosts = [(host, PORT) for host in lab.public(count, per_site=1, first_site=141)]
        self.victims = [(host, 4000) for host in lab.public(100, per_site=2, first_site=201)]
        self.entry = f"{hosts[0][0]}:{PORT}"
        # The sources of the datagrams that each victim has received.
        self.dialled: set[tuple[Address, Address]] = set()
        self._ids = {host: os.urandom(20) for host in hosts} | {(host, PORT): _id_of(lab, host) for host in honest}
        self._selector, self._ends = selectors.DefaultSelector(), False
        self._forgers = dict(zip(hosts, bound(lab.internet, [(host, PORT + 1) for host, _ in hosts])))
        for one in bound(lab.internet, hosts + self.victims):
            self._selector.register(one, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def __enter__(self) -> Liars:
        return self

    def __exit__(self, *_: object) -> None:
        self._ends = True
        self._thread.join()
        for one in [*self._forgers.values(), *(key.fileobj for key in self._selector.get_map().values())]:
            one.close()

    def _serve(self) -> None:
        while not self._ends:
            for key, _ in self._selector.select(0.2):
                datagram, source = key.fileobj.recvfrom(2048)
                own = key.fileobj.getsockname()
                if own in self.victims:
                    self.dialled.add((source, own))
                elif (query := libtorrent.bdecode(datagram)) and query.get(b"y") == b"q":
                    self._answer(key.fileobj, query, source)

    def _answer(self, one: socket.socket, query: dict, source: Address) -> None:
        own, arguments = one.getsockname(), query[b"a"]
        target = arguments.get(b"target") or arguments.get(b"info_hash") or arguments[b"id"]

        def distance(host: Address) -> int:
            return int.from_bytes(self._ids[host], "big") ^ int.from_bytes(target, "big")

        nodes = [self._ids[host] + compact(host) for host in sorted(self._ids, key=distance)[:8]]
        nodes += [target[:19] + bytes([index]) + compact(address) for index, address in enumerate(PRIVATE)]
        values = [compact(address) for address in PRIVATE + random.sample(self.victims, 50)]
        results = {"id": self._ids[own], "token": b"any", "nodes": b"".join(nodes), "values": values}
        answer = {"ip": compact(source), "t": query[b"t"], "y": "r", "r": results}
        self._forgers[own].sendto(bencode(answer | {"r": {"id": target, "nodes": b""}}), source)
        one.sendto(bencode(answer), source)


def _query(one: socket.socket, host: str, method: str, **arguments: object) -> dict:
    one.settimeout(5)
    query = {"t": b"aa", "y": "q", "q": method, "ro": 1, "a": {"id": b"x" * 20} | arguments}
    one.sendto(bencode(query), (host, PORT))
    while (answer := libtorrent.bdecode(one.recv(2048)))[b"y"] == b"q":
        pass
    return answer.get(b"r", {})


def _id_of(lab: Lab, host: str) -> bytes:
    with bound(lab.internet, [("0.0.0.0", 0)])[0] as one:
        return _query(one, host, "ping")[b"id"]


def flood(where: Namespace, holders: list[str], info_hash: bytes, ports: int) -> int:
    """Announces ports of one host at each holder. Returns the fewest peers in an answer afterwards."""
    with bound(where, [("0.0.0.0", 0)])[0] as one:
        for holder in holders:
            token = _query(one, holder, "get_peers", info_hash=info_hash)[b"token"]
            for port in range(20_000, 20_000 + ports):
                _query(one, holder, "announce_peer", info_hash=info_hash, port=port, token=token)
        return min(len(_query(one, holder, "get_peers", info_hash=info_hash)[b"values"]) for holder in holders)


def holders_of(lab: Lab, hosts: list[str], info_hash: bytes) -> list[str]:
    """The nodes that have peers for an info hash."""
    with bound(lab.internet, [("0.0.0.0", 0)])[0] as one:
        return [host for host in hosts if b"values" in _query(one, host, "get_peers", info_hash=info_hash)]
