//! Circuits: opened at a relay, used, and closed at both ends.

use super::*;
use crate::nat::relay::RelayConfig;
use crate::peer::reachability::circuits::RelayError;
use crate::peer::sideband::Side;
use crate::wire::nat::NatRefusal;

/// A relay, and two clients that have a reservation there.
async fn relay_and_clients(first: u8, relay: RelayConfig) -> [Arc<QuicTransport>; 3] {
    let relay = node(
        first,
        NatConfig {
            relay: Some(relay),
            ..config(ModePolicy::Server)
        },
    );
    let [one, other] = [first + 1, first + 2].map(|n| node(n, config(ModePolicy::Client)));
    for client in [&one, &other] {
        dial(client, &relay).await;
        wait_for_report(client, "has a reservation", |network_report| {
            network_report.relays.len() == 1
        })
        .await;
    }
    [relay, one, other]
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn two_clients_share_a_circuit_at_a_relay() {
    let [relay, one, other] = relay_and_clients(91, RelayConfig::default()).await;
    let mut arrivals = other.peers.circuits.intercept();
    let opened = soon(Circuit::open(&one.peers, &relay.local(), other.local().id))
        .await
        .unwrap();
    let arrived = arrival(&mut arrivals).await;
    assert_eq!(opened.info.id, arrived.info.id);
    assert_eq!(
        (opened.info.peer, arrived.info.peer),
        (other.local().id, one.local().id)
    );
    assert_eq!(
        (opened.info.side, arrived.info.side),
        (Side::Initiator, Side::Responder)
    );
    assert_eq!(
        (opened.relay, arrived.relay),
        (relay.local().id, relay.local().id)
    );
    let one_at = socket_of(&one);
    let other_at = socket_of(&other);
    assert_eq!(
        (opened.info.observed, opened.info.peer_host),
        (one_at, other_at.ip())
    );
    assert_eq!(
        (arrived.info.observed, arrived.info.peer_host),
        (other_at, one_at.ip())
    );
    assert_eq!(opened.info.limits, arrived.info.limits);
    assert_eq!(
        opened.info.limits.bytes,
        RelayConfig::default().circuit_bytes
    );

    // What one sends to the virtual address comes to the other.
    one.peers
        .sideband
        .send_relayed(opened.route.virtual_address(), b"\x40 a datagram");
    wait_until("it came through", || other.quic_stats().socket.relayed == 1).await;
    other
        .peers
        .sideband
        .send_relayed(arrived.route.virtual_address(), b"\x40 and back");
    wait_until("so did the answer", || one.quic_stats().socket.relayed == 1).await;
    assert_eq!(relay.quic_stats().relay.forwarded, 2);

    // A third client cannot control the circuit, even with a reservation there.
    let outsider = node(159, config(ModePolicy::Client));
    dial(&outsider, &relay).await;
    wait_for_report(&outsider, "has a reservation", |network_report| {
        network_report.relays.len() == 1
    })
    .await;
    let circuit = opened.info.id;
    for request in [
        NatRequest::SyncRequest { circuit },
        NatRequest::Close { circuit },
    ] {
        let answer = request_once(&outsider, &relay.local(), &request).await;
        match request {
            NatRequest::Close { .. } => assert_eq!(answer, Ok(NatResponse::Done)),
            _ => assert_eq!(answer, Err(NoAnswer::Refused(NatRefusal::NoCircuit))),
        }
    }
    assert_eq!(relay.quic_stats().relay.circuits, 1);

    // Both are notified once of when to start hole punching.
    let wait = soon(opened.request_round()).await.unwrap();
    let signalled = other.peers.circuits.find(relay.local().id, opened.info.id);
    assert!(signalled.is_some_and(|circuit| Arc::ptr_eq(&circuit, &arrived)));
    let others = soon(arrived.take_start_signals().unwrap().recv())
        .await
        .expect("a SYNC");
    assert!(wait < Duration::from_millis(500) && others < Duration::from_millis(500));
    assert_eq!(
        soon(opened.request_round()).await,
        Err(RelayError::Refused(NatRefusal::Busy))
    );

    // Closing it at one end closes it for both.
    drop(opened);
    soon(arrived.closed()).await;
    wait_until("it is gone", || relay.quic_stats().relay.circuits == 0).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn an_expired_circuit_is_closed_at_both_ends() {
    let limits = RelayConfig {
        circuit_duration: Duration::from_millis(100),
        ..RelayConfig::default()
    };
    let [relay, one, other] = relay_and_clients(94, limits).await;
    let mut arrivals = other.peers.circuits.intercept();
    let opened = soon(Circuit::open(&one.peers, &relay.local(), other.local().id))
        .await
        .unwrap();
    let arrived = arrival(&mut arrivals).await;
    soon(opened.closed()).await;
    soon(arrived.closed()).await;
    assert_eq!(relay.quic_stats().relay.circuits, 0);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_circuit_beyond_its_byte_limit_is_closed_at_both_ends() {
    let limits = RelayConfig {
        circuit_bytes: 100,
        ..RelayConfig::default()
    };
    let [relay, one, other] = relay_and_clients(97, limits).await;
    let mut arrivals = other.peers.circuits.intercept();
    let opened = soon(Circuit::open(&one.peers, &relay.local(), other.local().id))
        .await
        .unwrap();
    let arrived = arrival(&mut arrivals).await;
    for _ in 0..2 {
        one.peers
            .sideband
            .send_relayed(opened.route.virtual_address(), &[0x40; 60]);
    }
    soon(opened.closed()).await;
    soon(arrived.closed()).await;
    assert_eq!(relay.quic_stats().relay.forwarded, 1);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_circuit_closes_when_an_end_or_the_relay_shuts_down() {
    let [relay, one, other] = relay_and_clients(100, RelayConfig::default()).await;
    let mut arrivals = other.peers.circuits.intercept();
    let opened = soon(Circuit::open(&one.peers, &relay.local(), other.local().id))
        .await
        .unwrap();
    let arrived = arrival(&mut arrivals).await;
    soon(one.close()).await;
    soon(arrived.closed()).await;
    drop(opened);

    let third = node(103, config(ModePolicy::Client));
    let opened = soon(Circuit::open(
        &third.peers,
        &relay.local(),
        other.local().id,
    ))
    .await
    .unwrap();
    let arrived = arrival(&mut arrivals).await;
    soon(relay.close()).await;
    soon(opened.closed()).await;
    soon(arrived.closed()).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn no_circuit_opens_to_a_peer_that_has_no_reservation_or_accepts_no_circuits() {
    let [relay, one, other] = relay_and_clients(104, RelayConfig::default()).await;
    let absent = key(200).node_id();
    assert_eq!(
        soon(Circuit::open(&one.peers, &relay.local(), absent))
            .await
            .unwrap_err(),
        RelayError::Refused(NatRefusal::NoReservation)
    );
    assert_eq!(
        soon(Circuit::open(&one.peers, &relay.local(), one.local().id))
            .await
            .unwrap_err(),
        RelayError::Refused(NatRefusal::Same)
    );
    // A peer has two with one other at a time, and others when those are over.
    let _waiting = other.peers.circuits.intercept();
    let outsider = node(107, config(ModePolicy::Client));
    let mut opened = Vec::new();
    for _ in 0..2 {
        opened.push(
            soon(Circuit::open(
                &outsider.peers,
                &relay.local(),
                other.local().id,
            ))
            .await
            .unwrap(),
        );
    }
    assert_eq!(
        soon(Circuit::open(
            &outsider.peers,
            &relay.local(),
            other.local().id
        ))
        .await
        .unwrap_err(),
        RelayError::Refused(NatRefusal::Full)
    );
    drop(opened);
    wait_until("they are gone", || relay.quic_stats().relay.circuits == 0).await;
    drop(
        soon(Circuit::open(
            &outsider.peers,
            &relay.local(),
            other.local().id,
        ))
        .await
        .unwrap(),
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn an_abandoned_circuit_is_closed_as_soon_as_it_opens() {
    let [relay, one, other] = relay_and_clients(108, RelayConfig::default()).await;
    let mut arrivals = other.peers.circuits.intercept();
    let relayed = relay.local();
    let to = other.local().id;
    let mut opening = Box::pin(Circuit::open(&one.peers, &relayed, to));
    assert!(futures::poll!(&mut opening).is_pending());
    drop(opening);
    let arrived = arrival(&mut arrivals).await;
    soon(arrived.closed()).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn declining_a_circuit_ends_it_for_the_initiator() {
    let many = RelayConfig {
        circuits_per_pair: 16,
        circuits_per_opener: 16,
        circuits_per_target: 16,
        ..RelayConfig::default()
    };
    let [relay, one, other] = relay_and_clients(160, many).await;
    // The most circuits that one relay may announce; none is accepted.
    let _waiting = other.peers.circuits.intercept();
    let mut opened = Vec::new();
    for _ in 0..8 {
        opened.push(
            soon(Circuit::open(&one.peers, &relay.local(), other.local().id))
                .await
                .unwrap(),
        );
    }
    let ninth = soon(Circuit::open(&one.peers, &relay.local(), other.local().id))
        .await
        .unwrap();
    soon(ninth.closed()).await;
    wait_until("only accepted circuits are left", || {
        relay.quic_stats().relay.circuits == 8
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_client_that_releases_its_reservation_keeps_its_circuits() {
    let [relay, one, other] = relay_and_clients(181, RelayConfig::default()).await;
    let mut arrivals = other.peers.circuits.intercept();
    let opened = soon(Circuit::open(&one.peers, &relay.local(), other.local().id))
        .await
        .unwrap();
    let arrived = arrival(&mut arrivals).await;
    let released = request_once(&other, &relay.local(), &NatRequest::Release).await;
    assert_eq!(released, Ok(NatResponse::Done));
    one.peers
        .sideband
        .send_relayed(opened.route.virtual_address(), b"\x40 still");
    wait_until("it came through", || other.quic_stats().socket.relayed == 1).await;
    assert_eq!(relay.quic_stats().relay.circuits, 1);
    drop(opened);
    soon(arrived.closed()).await;
}
