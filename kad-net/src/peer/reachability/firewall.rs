//! The firewall test: reachability of a node without a NAT, in a network too small for a proof.
//!
//! A proof needs hosts that the node has never contacted, and a small network has none. So the node
//! sends DIAL_BACK for its own address directly to a peer, which probes it from a new port. A
//! stateful firewall admits only the port to which the node has sent packets. Some NATs admit all
//! ports of a contacted host (RFC 4787, section 5), so the test covers only addresses of the node's
//! interfaces, and those that its router forwards.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::time::Duration;

use super::client::{REQUEST_TIMEOUT, ask};
use crate::nat::prefix::Family;
use crate::peer::PeerNetwork;
use crate::quic::pool::ConnectionGuard;
use crate::wire::Scope;
use crate::wire::nat::NatRequest;

/// Requests to peers in one test, as a peer may be busy or unable to send from another port.
const MAX_REQUESTS: usize = 4;

/// Timeout of the probes, of which the last is sent after 900 ms.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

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
    // A peer with a custom socket probes from its usual port.
    let arrival = tokio::time::timeout(PROBE_TIMEOUT, arrival).await;
    matches!(arrival, Ok(Ok(from)) if from.port() != pooled.address.port())
}
