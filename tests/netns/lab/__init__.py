"""A laboratory for nodes behind NATs, made of network namespaces on one machine.

    nl-LAB-pub    the internet: one router that knows every public address, and the public nodes, each on its own
                  address 11.SITE.0.HOST, on the loopback device
        |  w1, w2, ...: one link for each home, with its own delay and loss
    nl-LAB-HOME-r1   the home's router: a public address 22.HOME.0.2, a NAT or a firewall, and the network behind
        |  (-r2      a second router, behind the first)
    nl-LAB-HOME-c1, -c2, ...   the clients, all in the home's one network

With IPv6 (`Lab(name, v6=True)`), the public nodes also have 2a00:SITE:0:HOST::1, and a home with IPv6 has
2a02:HOME:0:1::/64 behind its router, without a NAT: `firewall` accepts only answers (RFC 6092), `open` all packets. A
home of the kind `none` has no IPv4.

The private network is 192.168.1.0/24 in *every* home, as in real homes, so the private address of a peer may belong to
another machine here. The public addresses are from blocks that nodes and routers treat as public, unlike those for
documentation; no packet leaves the namespaces.

namespace.py     one namespace; also removes those of earlier runs
cable.py         a link with delay, jitter and loss, for kernels without netem
lines.py         access lines by name, with a rate and a queue in each direction
router.py        the kinds of NAT as rules of nftables; port mapping by miniupnpd; mappings that expire or are lost
topology.py      the internet, homes, and moves from one home to another
nodes.py         kad-node in the lab: the public network, daemons and commands, on top of tests/processes.py
pairs.py         a node that connects to another one, which echoes a megabyte
members.py       a network of members: a server, and machines in homes
requirements.py  the programs and privileges that the lab needs
results.py       statistics and tables of measurements
punch.py         hole punching without kad-node, to test the lab itself
datagrams.py     plain datagrams, also to test the lab
__main__.py      `python3 -m lab` in tests/netns builds a lab for manual tests

It needs root, iproute2, nftables and /dev/net/tun; for `upnp` miniupnpd. Several labs can run at the same time under
different names.
"""
