//! Links between trusted peers.

use super::*;
use crate::admission::{Applicant, Gate, GateConfig};
use crate::peer::connect::links::get_or_open;
use crate::peer::reachability::tests::{host, network};
use crate::quic::QuicConfig;

/// The node on host `n`, which admits the nodes of the same group.
fn linking_node(n: u8, group: u8) -> QuicTransport {
    let rule = move |peer: Applicant| async move {
        if peer.metadata[..] == [group] {
            kad_core::Access::Full
        } else {
            kad_core::Access::Refused
        }
    };
    let mut config = QuicConfig::new(key(n), network(), vec![host(n)]);
    let gate = GateConfig::default().metadata(vec![group]).rule(rule);
    config.gate = Gate::new(key(n).node_id(), gate).unwrap();
    config.nat.links_peers = true;
    QuicTransport::bind(config).unwrap()
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn at_the_address_of_a_lost_peer_a_trusted_peer_gets_a_link_and_a_stranger_does_not() {
    let home = linking_node(241, 1);
    let successor = linking_node(242, 1);
    let stranger = linking_node(243, 2);
    let has_link = |peer: &QuicTransport| {
        home.peers
            .links
            .as_ref()
            .unwrap()
            .session(&peer.local().id)
            .is_some()
    };
    let dial_lost_peer_at = |peer| {
        get_or_open(
            &home.peers,
            key(244).node_id(),
            &[socket_of(peer)],
            Duration::ZERO,
        )
    };

    dial_lost_peer_at(&stranger);
    wait_until("the stranger was dialled twice", || {
        home.stats().wrong_identity >= 2
    })
    .await;
    dial_lost_peer_at(&successor);
    wait_until("the successor has a link", || has_link(&successor)).await;
    assert!(!has_link(&stranger));
}
