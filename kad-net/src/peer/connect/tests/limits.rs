//! Tests that dial limits are checked before anything is sent.

use std::net::SocketAddr;

use super::*;
use crate::peer::connect::{direct, hole_punch, relayed};
use crate::wire::Scope;

/// A node in the internet, as far as it knows; the addresses of these tests lead nowhere, and
/// nothing is sent to them.
fn in_the_internet(n: u8) -> Arc<QuicTransport> {
    let config = NatConfig {
        scope: Scope::Global,
        ..config(ModePolicy::Client)
    };
    node(n, config)
}

#[test]
fn dials_in_a_private_network_are_not_limited() {
    let connector = Connector::new(&NatConfig {
        scope: Scope::Any,
        ..NatConfig::default()
    });
    let now = kad_core::Instant::ZERO;
    assert!((0..1000).all(|_| connector.may_dial(now, [10, 0, 0, 1].into())));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn addresses_in_a_peer_record_are_dialled_within_the_rate_limits() {
    let one = in_the_internet(160);
    let victim = SocketAddr::from(([192, 0, 2, 1], 4001));
    let now = one.peers.now();
    while one
        .peers
        .connector
        .dials
        .lock()
        .take(now, victim.ip(), Scope::Global)
    {}
    let sent = one.quic_stats().socket.sent;
    let refused = soon(direct::attempt(&one.peers, victim, key(161).node_id())).await;
    let refused = refused.unwrap_err();
    assert!(
        refused.to_string().contains("dialled too often"),
        "{refused}"
    );
    assert_eq!(one.quic_stats().socket.sent, sent);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn relays_in_a_peer_record_are_dialled_within_the_rate_limits() {
    let one = in_the_internet(162);
    let relay = |n: u8| Contact::new(key(n).node_id(), "192.0.2.1:4001".parse().unwrap());
    let granted = (0..100).filter(|n| relayed::may_dial(&one.peers, &relay(*n)));
    assert_eq!(granted.count(), 12, "whatever their ids are");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn hole_punching_attempts_begin_within_the_rate_limits() {
    let one = in_the_internet(163);
    let begin = |targets: &[&str]| {
        let targets = targets
            .iter()
            .map(|target| target.parse().unwrap())
            .collect();
        let granted = hole_punch::within_rate_limits(&one.peers, targets)?;
        Some(granted.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    assert_eq!(begin(&[]), Some(Vec::new()), "no targets use no limit");
    let two_ports = ["192.0.2.1:4001", "192.0.2.1:4002"];
    for _ in 0..30 {
        assert_eq!(
            begin(&two_ports).unwrap(),
            two_ports,
            "an attempt is one, whatever ports it tries"
        );
    }
    assert_eq!(begin(&two_ports), None);
    let with_another = ["192.0.2.1:4001", "198.51.100.1:4001"];
    assert_eq!(begin(&with_another).unwrap(), ["198.51.100.1:4001"]);
    // Where no third party can be harmed, the limits do not apply.
    let private = node(164, config(ModePolicy::Client));
    for _ in 0..100 {
        let target = vec!["10.0.0.1:4001".parse().unwrap()];
        assert!(hole_punch::within_rate_limits(&private.peers, target).is_some());
    }
}
