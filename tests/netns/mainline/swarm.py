"""Nodes of libtorrent at public addresses, each in a network of its own."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

import libtorrent

from lab.namespace import Namespace
from lab.topology import Lab

PORT = 6881

# The key pair of the test vectors of BEP 44. libtorrent takes the expanded private key.
PUBLIC_KEY = bytes.fromhex("77ff84905a91936367c01360803104f92432fcd904a43511876df5cdf3e7e548")
PRIVATE_KEY = bytes.fromhex(
    "e06d3183d14159228433ed599221b80bd0a5ce8352e4bdf0262f76786ef1c74d"
    "b7e7a9fea2c0eb269d61e3b38e450a22e754941ac78479d6c54e1faf6037881d"
)

# Nodes fill their tables by lookups.
WARM_UP_ROUNDS = 8

# A lookup of libtorrent waits 15 s for a node that has left.
OPERATION_SECONDS = 40

# Queries per second above which a node blocks a host for five minutes: libtorrent's default, and in effect no limit.
USUAL_RATE, ANY_RATE = 5, 100_000


class Swarm:
    """Nodes that know each other, in both address families. A context manager."""

    def __init__(self, lab: Lab, count: int) -> None:
        self.addresses = [f"11.{101 + number}.0.1" for number in range(count)]
        self.addresses_v6 = [f"2a00:{101 + number}::1" for number in range(count)]
        # libtorrent binds a socket to the device of its address, so the loopback device of the internet will not do.
        self.namespace = Namespace(f"nl-{lab.name}-swarm")
        self.namespace.with_v6()
        lab.link(lab.internet, "swarm", self.namespace, "eth0")
        lab.internet.ip("addr add 11.100.0.1/24 dev swarm", "addr add 2a00:100::1/64 dev swarm nodad")
        self.namespace.ip("addr add 11.100.0.2/24 dev eth0", "addr add 2a00:100::2/64 dev eth0 nodad")
        self.namespace.ip("route add default via 11.100.0.1", "route add ::/0 via 2a00:100::1")
        for addresses, gateway, flags in (
            (self.addresses, "11.100.0.2", ""),
            (self.addresses_v6, "2a00:100::2", "nodad"),
        ):
            self.namespace.ip(*(f"addr add {address} dev eth0 {flags}" for address in addresses))
            lab.internet.ip(*(f"route add {address} via {gateway}" for address in addresses))
        self.entry, self.entry_v6 = f"{self.addresses[0]}:{PORT}", f"[{self.addresses_v6[0]}]:{PORT}"
        self.sessions: list[libtorrent.session] = []
        # The threads of a session stay in the namespace in which it was created.
        self.namespace.within(lambda: self.sessions.extend(map(_session, self.addresses, self.addresses_v6)))
        for number in range(WARM_UP_ROUNDS):
            for index, session in enumerate(self.sessions):
                for addresses in (self.addresses, self.addresses_v6):
                    session.add_dht_node((addresses[0], PORT))
                    session.add_dht_node((addresses[(index + 1 + 3 * number) % count], PORT))
                session.dht_get_peers(libtorrent.sha1_hash(os.urandom(20)))
            time.sleep(1)

    def __enter__(self) -> Swarm:
        return self

    def __exit__(self, *_: object) -> None:
        # Ends the threads of libtorrent.
        self.sessions.clear()

    def limit_rate(self, rate: int) -> None:
        for session in self.sessions:
            session.apply_settings({"dht_block_ratelimit": rate})

    def announce(self, info_hash: bytes, port: int) -> str:
        """Announces the host of a node, and returns the address."""
        self.sessions[1].dht_announce(libtorrent.sha1_hash(info_hash), port)
        return f"{self.addresses[1]}:{port}"

    def peers(self, info_hash: bytes) -> list[str]:
        """The peers in the first answer that has any."""
        wanted = libtorrent.sha1_hash(info_hash)
        reply = self._ask(
            lambda session: session.dht_get_peers(wanted),
            libtorrent.dht_get_peers_reply_alert,
            lambda alert: alert.info_hash == wanted and alert.peers(),
        )
        return [f"{host}:{port}" for host, port in reply.peers()]

    def put(self, salt: bytes, value: bytes) -> str:
        """Stores a signed item, and returns its public key."""
        self._ask(
            lambda session: session.dht_put_mutable_item(PRIVATE_KEY, PUBLIC_KEY, value, salt), libtorrent.dht_put_alert
        )
        return PUBLIC_KEY.hex()

    def get(self, key: str, salt: bytes) -> str:
        """The description of a signed item, which has its value."""
        return self._ask(
            lambda session: session.dht_get_mutable_item(bytes.fromhex(key), salt),
            libtorrent.dht_mutable_item_alert,
            lambda alert: alert.seq > 0,
        ).message()

    def _ask(self, start: Callable, kind: type, fits: Callable = lambda _: True):
        session, until = self.sessions[2], time.monotonic() + OPERATION_SECONDS
        session.pop_alerts()
        start(session)
        while time.monotonic() < until:
            session.wait_for_alert(500)
            for alert in session.pop_alerts():
                if isinstance(alert, kind) and fits(alert):
                    return alert
        raise AssertionError(f"libtorrent has no {kind.__name__} after {OPERATION_SECONDS} s")


def _session(address: str, address_v6: str) -> libtorrent.session:
    categories = libtorrent.alert.category_t
    return libtorrent.session(
        {
            "listen_interfaces": f"{address}:{PORT},[{address_v6}]:{PORT}",
            "alert_mask": categories.dht_notification | categories.dht_operation_notification,
            "dht_bootstrap_nodes": "",
            # 11.0.0.0/8 and 22.0.0.0/8 are on its list of networks that are not in use.
            "dht_ignore_dark_internet": False,
            "dht_block_ratelimit": ANY_RATE,
            "dht_upload_rate_limit": 10_000_000,
            "enable_lsd": False,
            "enable_upnp": False,
            "enable_natpmp": False,
        }
    )
