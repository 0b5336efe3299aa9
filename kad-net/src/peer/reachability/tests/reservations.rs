//! Reservations at relays: requested, refreshed, lost and replaced.

use super::*;
use crate::wire::nat::{CircuitLimits, NatRefusal};

/// A client of all these servers.
async fn client_of(n: u8, servers: &[Arc<QuicTransport>]) -> Arc<QuicTransport> {
    let client = node(n, config(ModePolicy::Client));
    for server in servers {
        dial(&client, server).await;
    }
    client
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_relay_that_leaves_is_replaced_by_another() {
    let servers: Vec<_> = (61..66).map(server).collect();
    let client = client_of(66, &servers).await;
    let before = wait_for_report(&client, "has three reservations", |network_report| {
        network_report.relays.len() == 3
    })
    .await;
    let lost = relays(&before)[0];
    let index = servers
        .iter()
        .position(|server| server.local().id == lost)
        .unwrap();
    soon(servers[index].close()).await;
    let after = wait_for_report(&client, "has another", |network_report| {
        network_report.relays.len() == 3 && !relays(network_report).contains(&lost)
    })
    .await;
    let kept = relays(&before)[1..]
        .iter()
        .all(|relay| relays(&after).contains(relay));
    assert!(kept, "the others stay");
}

#[tokio::test]
#[ignore = "slow: .ci/run"]
async fn a_relay_that_falls_silent_is_replaced_by_another() {
    let servers: Vec<_> = (67..72).map(server).collect();
    let client = client_of(72, &servers).await;
    let before = wait_for_report(&client, "has three reservations", |network_report| {
        network_report.relays.len() == 3
    })
    .await;
    let lost = relays(&before)[2];
    let silent = servers
        .iter()
        .find(|server| server.local().id == lost)
        .unwrap();
    silent.blackhole();
    wait_for_report(&client, "has another", |network_report| {
        network_report.relays.len() == 3 && !relays(network_report).contains(&lost)
    })
    .await;
}

/// A relay that grants a reservation and gives this response to keep-alives.
fn scripted_relay(n: u8, to_keep: impl Fn() -> NatResponse + Send + Sync + 'static) -> Scripted {
    let script: Script = Arc::new(move |request, from, _| {
        Some(match request {
            NatRequest::Hello => NatResponse::Hello {
                observed: from,
                is_server: true,
                relays: true,
                other_address: None,
            },
            NatRequest::Reserve => NatResponse::Reserved {
                lifetime: Duration::from_secs(3600),
                limits: CircuitLimits::of(&RelayConfig::default()),
            },
            _ => to_keep(),
        })
    });
    Scripted::new(n, script)
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_client_drops_a_relay_that_has_lost_its_reservation() {
    let relay = scripted_relay(73, || NatResponse::Refused(NatRefusal::NoReservation));
    let client = node(74, config(ModePolicy::Client));
    connect(&client, &relay.contact).await;
    wait_for_report(&client, "has a reservation", |network_report| {
        network_report.relays.len() == 1
    })
    .await;
    wait_for_report(&client, "has none", |network_report| {
        network_report.relays.is_empty()
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_temporarily_busy_relay_is_kept() {
    let refreshes = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let counting = refreshes.clone();
    let relay = scripted_relay(80, move || {
        counting.fetch_add(1, Relaxed);
        NatResponse::Refused(NatRefusal::Busy)
    });
    let client = node(81, config(ModePolicy::Client));
    connect(&client, &relay.contact).await;
    let network_report = wait_for_report(&client, "has a reservation", |network_report| {
        network_report.relays.len() == 1
    })
    .await;
    wait_until("four refreshes have arrived", || {
        refreshes.load(Relaxed) >= 4
    })
    .await;
    assert_eq!(
        client.reachability().network_report().borrow().relays,
        network_report.relays
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_client_that_leaves_loses_its_reservation() {
    let relay = server(75);
    let client = client_of(76, std::slice::from_ref(&relay)).await;
    wait_for_report(&client, "has a reservation", |network_report| {
        network_report.relays.len() == 1
    })
    .await;
    assert_eq!(relay.quic_stats().relay.reservations, 1);
    soon(client.close()).await;
    wait_until("the reservation is removed", || {
        relay.quic_stats().relay.reservations == 0
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn clients_and_nodes_that_do_not_relay_refuse_to_help() {
    let none = node(
        77,
        NatConfig {
            relay: None,
            ..config(ModePolicy::Server)
        },
    );
    let non_server = node(78, config(ModePolicy::Client));
    let client = node(79, config(ModePolicy::Client));
    for relay in [&none, &non_server] {
        let refused = request_once(&client, &relay.local(), &NatRequest::Reserve).await;
        assert_eq!(refused, Err(NoAnswer::Refused(NatRefusal::Unsupported)));
        let hello = request_once(&client, &relay.local(), &NatRequest::Hello).await;
        assert!(
            matches!(hello, Ok(NatResponse::Hello { relays: false, .. })),
            "{hello:?}"
        );
    }
    // A node in client mode does not arrange probes for others either.
    let check = NatRequest::Check {
        address: socket_of(&client),
        nonce: [1; 16],
    };
    let refused = request_once(&client, &non_server.local(), &check).await;
    assert_eq!(refused, Err(NoAnswer::Refused(NatRefusal::Unsupported)));
    let kept = request_once(&client, &none.local(), &NatRequest::Refresh).await;
    assert_eq!(kept, Err(NoAnswer::Refused(NatRefusal::NoReservation)));
}
