//! Sends the probes with which other nodes check whether they are reachable.
//!
//! Each probe comes from a new port, as in AutoNAT v2. Some routers record an unsolicited packet as
//! a flow to themselves. If the node behind such a router then dials the sender's address and port,
//! the router gives that node another external port, also for all later destinations. The observed
//! address of the node is then wrong, and hole punching fails. No node dials the port of a probe.

use std::net::SocketAddr;

use crate::nat::dial_back::Probe;
use crate::peer::PeerNetwork;
use crate::peer::sideband::Packet;

/// The sender of probes.
pub(super) struct Prober {
    /// The local addresses of the UDP sockets; none with a custom socket.
    bound: Vec<SocketAddr>,
}

impl Prober {
    pub(super) fn new(network: &PeerNetwork, mut bound: Vec<SocketAddr>) -> Self {
        bound.retain(|_| network.transport.is_udp);
        Self { bound }
    }

    pub(super) fn send(&self, network: &PeerNetwork, Probe { to, nonce }: Probe) {
        let packet = Packet::Probe { nonce };
        let local = self
            .bound
            .iter()
            .find(|local| local.is_ipv4() == to.is_ipv4());
        match local {
            Some(local) => network.sideband.send_from_new_port(local.ip(), to, packet),
            // A custom socket has no other port.
            None => network.sideband.send(to, packet),
        }
    }
}
