"""Automatic mode: three minutes after the start, exactly the publicly reachable nodes are in server mode. All nodes
start together, as after a power cut."""

import time

import pytest

from lab.nodes import CLIENT_MODE_LOG, Daemon, PublicNetwork
from lab.results import print_table
from lab.topology import Lab

pytestmark = pytest.mark.long

# More nodes than a new node contacts before its reachability check ends.
PUBLIC_NODES = 60

DELAY = 10

# The home's router comes first. Behind a double NAT, a port mapping at the inner router has no effect.
REACHABLE = {
    "full": True,
    "addr": False,
    "cone": False,
    "leaky": False,
    "sym": False,
    "fw": False,
    "open": True,
    "block": False,
    "upnp": True,
    "cone+cone": False,
    "full+full": True,
    "full+cone": False,
    "upnp+cone": False,
}

# The required time limit, in seconds.
AFTER = 180

# Time limit to discover a local peer, join through it, and detect that the network is public.
MEET_SECONDS = 60


def test_only_publicly_reachable_nodes_become_servers() -> None:
    with Lab("auto") as lab, PublicNetwork(lab, PUBLIC_NODES) as network:
        daemons = {}
        try:
            for number, kind in enumerate(REACHABLE):
                home = lab.home(f"h{number}", kind, DELAY)
                daemons[kind] = Daemon(home.client.namespace, network.bootstrap)
            time.sleep(AFTER)
            rows, wrong = [], []
            for kind, reachable in REACHABLE.items():
                modes = daemons[kind].modes()
                mode, served = modes[-1][1], [at for at, mode in modes if mode == "server"]
                rows.append([kind, mode, f"{served[0]:.0f} s" if served else ""])
                if mode != ("server" if reachable else "client"):
                    wrong.append(f"{kind} is a {mode}; {daemons[kind].said()}")
                if served and not reachable:
                    wrong.append(f"{kind} became a server after {served[0]:.0f} s")
        finally:
            for daemon in daemons.values():
                daemon.end()
    head = ["behind", "mode after three minutes", "server after"]
    print_table(head, rows)
    assert not wrong, "; ".join(wrong)


def test_a_node_behind_a_nat_becomes_a_client_after_joining_through_a_local_peer() -> None:
    with Lab("auto") as lab, PublicNetwork(lab, 24) as network:
        home = lab.home("home", "cone", DELAY, clients=2)
        known, alone = home.clients
        # The first node must be in server mode, or the second would not bootstrap from it.
        with (
            Daemon(known.namespace, network.bootstrap, "--mode", "server"),
            Daemon(alone.namespace, [], "--mdns") as daemon,
        ):
            assert daemon.mode == "server", f"without peers the node starts as a {daemon.mode}"
            found = daemon.errors.wait(lambda line: CLIENT_MODE_LOG in line, MEET_SECONDS)
            assert found, f"the node stays in server mode behind a NAT; {daemon.said()}"
            print(f"  client mode after {found[0] - daemon.began:.1f} s")
