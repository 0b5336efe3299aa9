//! The firewall test: reachability of a node without a NAT, in a network too small for a proof.
//!
//! A proof needs hosts that the node has never contacted, and a small network has none. So the node
//! sends DIAL_BACK for its own address directly to a peer, which probes it from a new port. A
//! stateful firewall admits only the port to which the node has sent packets. Some NATs admit all
//! ports of a contacted host (RFC 4787, section 5), so the test covers only addresses of the node's
//! interfaces, and those that its router forwards.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use super::client::{REQUEST_TIMEOUT, ask};
use crate::nat::dial_back::Probe;
use crate::nat::prefix::Family;
use crate::peer::PeerNetwork;
use crate::peer::sideband::{MAX_PACKET, Packet};
use crate::quic::pool::ConnectionGuard;
use crate::wire::Scope;
use crate::wire::nat::NatRequest;

/// Requests to peers in one test, as a peer may be busy or unable to send from another port.
const MAX_REQUESTS: usize = 4;

/// Timeout of the probes, of which the last is sent after 900 ms.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Remembered tests of peers, more than a node accepts per minute. Full: the oldest is dropped.
const MAX_TESTS: usize = 64;

/// Runs the test with connected peers. Returns the address at which a probe has arrived.
pub(crate) async fn test(network: &PeerNetwork) -> Option<SocketAddr> {
    let report = network.reachability.network_report().borrow().clone();
    let mut addresses = [report.lan, report.mapped].concat();
    addresses.retain(|address| Scope::Global.admits(*address));
    let mut peers = network.transport.pool.connections();
    peers.retain(|pooled| Scope::Global.admits_host(pooled.address.ip()));
    // A random order, so that a repeated test asks other peers about other addresses.
    let mut pairs = Vec::new();
    for pooled in &peers {
        let fits =
            |address: &&SocketAddr| Family::of(address.ip()) == Family::of(pooled.address.ip());
        pairs.extend(
            addresses
                .iter()
                .filter(fits)
                .map(|address| (pooled, *address)),
        );
    }
    let random = RandomState::new();
    pairs.sort_by_cached_key(|(pooled, address)| random.hash_one((pooled.peer, *address)));
    for (pooled, address) in pairs.into_iter().take(MAX_REQUESTS) {
        if is_probed_from_new_port(network, &pooled.guard(), address).await {
            return Some(address);
        }
    }
    None
}

async fn is_probed_from_new_port(
    network: &PeerNetwork,
    pooled: &ConnectionGuard,
    address: SocketAddr,
) -> bool {
    let random = RandomState::new();
    let nonce =
        (u128::from(random.hash_one(0)) << 64 | u128::from(random.hash_one(1))).to_be_bytes();
    let arrival = network.sideband.expect_probe(nonce);
    let request = NatRequest::DialBack { address, nonce };
    if ask(network, pooled, &request, REQUEST_TIMEOUT)
        .await
        .is_err()
    {
        return false;
    }
    // A peer that sees this node at another host probes from its usual port.
    let arrival = tokio::time::timeout(PROBE_TIMEOUT, arrival).await;
    matches!(arrival, Ok(Ok(from)) if from.port() != pooled.address.port())
}

/// Sends the probes of this node: those for firewall tests from a new port, and all others from the
/// node's port.
pub(super) struct FirewallProber {
    /// The local addresses of the UDP sockets; none with a custom socket.
    bound: Vec<SocketAddr>,
    /// The nonces of the latest tests.
    tests: VecDeque<[u8; 16]>,
}

impl FirewallProber {
    pub(super) fn new(network: &PeerNetwork, mut bound: Vec<SocketAddr>) -> Self {
        bound.retain(|_| network.transport.is_udp);
        let tests = VecDeque::new();
        Self { bound, tests }
    }

    /// Marks the probes with this nonce as those of a firewall test.
    pub(super) fn use_new_port(&mut self, nonce: [u8; 16]) {
        if self.tests.len() >= MAX_TESTS {
            self.tests.pop_front();
        }
        self.tests.push_back(nonce);
    }

    pub(super) fn send(&self, network: &PeerNetwork, Probe { to, nonce }: Probe) {
        let packet = Packet::Probe { nonce };
        let local = self
            .bound
            .iter()
            .find(|local| local.is_ipv4() == to.is_ipv4());
        let Some(local) = local.filter(|_| self.tests.contains(&nonce)) else {
            return network.sideband.send(to, packet);
        };
        let mut bytes = [0; MAX_PACKET];
        let size = packet.write(&mut bytes).expect("a probe has 17 bytes");
        // The buffer of a new socket is empty, so sending does not block.
        let sent =
            UdpSocket::bind((local.ip(), 0)).and_then(|socket| socket.send_to(&bytes[..size], to));
        if let Err(error) = sent {
            tracing::debug!(%to, %error, "a probe could not be sent from a new port");
        }
    }
}
