//! Dual-stack nodes, and which addresses of each other they pass on.

use super::*;
use crate::nat::prefix::Family;
use crate::quic::dual_stack;

/// A server on host `n` and on the loopback of IPv6.
fn of_both(n: u8) -> Arc<QuicTransport> {
    let config = QuicConfig {
        nat: config(ModePolicy::Server),
        ..QuicConfig::new(key(n), network(), vec![host(n), "[::1]:0".parse().unwrap()])
    };
    Arc::new(QuicTransport::bind(config).unwrap())
}

fn socket(node: &QuicTransport, family: Family) -> SocketAddr {
    let address = node.local().address;
    let mut sockets = address.sockets().iter();
    *sockets
        .find(|socket| Family::of(socket.ip()) == family)
        .unwrap()
}

/// The contact of a node in one family.
fn contact_in(node: &QuicTransport, family: Family) -> Contact<NodeAddress> {
    Contact::new(node.local().id, socket(node, family).into())
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_server_dials_the_claimed_address_of_a_peer_in_the_other_family() {
    let subject = of_both(201);
    let other = of_both(202);
    let known = contact_in(&other, Family::V4);
    connect(&subject, &known).await;
    // It learns the other address and dials it before passing it on.
    let v6 = socket(&other, Family::V6);
    let reached = || {
        let now = subject.peers.now();
        subject.state.address_book.get(now, &known.id, Family::V6) == Some(v6)
    };
    wait_until("the other address was dialled", reached).await;
    let met = subject
        .state
        .with_other_family(&known.id, known.address.clone());
    assert_eq!(met, other.local().address);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_false_claim_about_a_peer_is_not_passed_on() {
    let subject = of_both(203);
    let other = server(204);
    let third = of_both(205);
    let known = contact_in(&other, Family::V4);
    connect(&subject, &known).await;
    let now = subject.peers.now();
    // Another node has that address.
    subject
        .state
        .address_book
        .claim(now, known.id, socket(&third, Family::V6));
    wait_until("it is processed", || subject.stats().wrong_identity > 0).await;
    let reached = subject.state.address_book.get(now, &known.id, Family::V6);
    assert_eq!(reached, None);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_connection_in_the_wanted_family_replaces_another() {
    let subject = of_both(206);
    let relay = of_both(207);
    for family in [Family::V4, Family::V6] {
        let met = soon(dial::get_or_dial_in_family(
            &subject.state,
            &contact_in(&relay, family),
        ))
        .await;
        let address = met.unwrap().connection.remote_address();
        assert_eq!(address, socket(&relay, family));
    }
    // One that fits is used again.
    let before = subject.stats().dialled;
    let both = relay.local();
    soon(dial::get_or_dial_in_family(&subject.state, &both))
        .await
        .unwrap();
    soon(dial::get_or_dial_in_family(
        &subject.state,
        &contact_in(&relay, Family::V6),
    ))
    .await
    .unwrap();
    assert_eq!(subject.stats().dialled, before);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn dual_stack_peers_are_dialled_in_both_families() {
    let subject = of_both(208);
    let mut met = Vec::new();
    for n in 209..217 {
        let peer = of_both(n);
        let address = connect(&subject, &peer.local())
            .await
            .connection
            .remote_address();
        let first = dual_stack::preferred_family(subject.local().id, peer.local().id);
        assert_eq!(Family::of(address.ip()), first);
        met.push(first);
    }
    assert!(
        met.contains(&Family::V4) && met.contains(&Family::V6),
        "{met:?}"
    );
}
