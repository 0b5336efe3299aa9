//! Tests of which nodes detect that they are reachable.

use super::*;
use crate::nat::reachability::Mode;
use crate::wire::nat::NatRefusal;

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn in_a_private_network_every_node_is_a_server_immediately_without_checks() {
    let all: Vec<_> = (1..5).map(|n| node(n, NatConfig::default())).collect();
    for (index, one) in all.iter().enumerate() {
        for other in &all[index + 1..] {
            dial(one, other).await;
        }
    }
    // One that came later and asks has had its answers, so the others had their time, too.
    let asking = node(5, config(ModePolicy::Client));
    dial(&asking, &all[0]).await;
    wait_for_report(&asking, "has a reservation", |network_report| {
        network_report.relays.len() == 1
    })
    .await;
    for one in &all {
        let network_report = one.reachability().network_report().borrow().clone();
        assert_eq!(network_report.mode, Mode::Server);
        assert!(network_report.relays.is_empty());
        assert!(network_report.peer_record().is_server);
    }
    for silent in &all[1..] {
        assert_eq!(silent.quic_stats().nat_requests, 0);
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn only_peers_that_a_node_has_dialled_are_asked() {
    let subject = node(6, config(ModePolicy::Client));
    let dialler = server(7);
    dial(&dialler, &subject).await;
    let dialled = server(8);
    dial(&subject, &dialled).await;
    wait_for_report(&subject, "has a reservation", |network_report| {
        network_report.relays.len() == 1
    })
    .await;
    assert_eq!(dialler.quic_stats().nat_requests, 0);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_passive_node_asks_no_peer_even_if_it_cannot_be_reached() {
    let passive = node(
        9,
        NatConfig {
            is_passive: true,
            ..config(ModePolicy::Client)
        },
    );
    let unasked = server(155);
    dial(&passive, &unasked).await;
    // One that came later and asks has had its answers.
    let asked = server(156);
    let asking = node(157, config(ModePolicy::Client));
    dial(&asking, &asked).await;
    wait_for_report(&asking, "has a reservation", |network_report| {
        network_report.relays.len() == 1
    })
    .await;
    assert_eq!(unasked.quic_stats().nat_requests, 0);
    assert!(
        passive
            .reachability()
            .network_report()
            .borrow()
            .relays
            .is_empty()
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn unsolicited_connections_put_a_node_into_server_mode() {
    let subject = node(10, config(ModePolicy::Auto));
    assert_eq!(
        subject.reachability().network_report().borrow().mode,
        Mode::Client
    );
    let diallers: Vec<_> = (11..14).map(|n| node(n, NatConfig::default())).collect();
    for dialler in &diallers[..2] {
        dial(dialler, &subject).await;
    }
    // Twice from one host is once.
    let again =
        Arc::new(QuicTransport::bind(QuicConfig::new(key(14), network(), vec![host(11)])).unwrap());
    dial(&again, &subject).await;
    assert_eq!(
        subject.reachability().network_report().borrow().reachable,
        []
    );
    dial(&diallers[2], &subject).await;
    let network_report = wait_for_report(&subject, "enters server mode", |network_report| {
        network_report.mode == Mode::Server
    })
    .await;
    assert_eq!(network_report.reachable, [socket_of(&subject)]);
    // From now on it reports server mode to others.
    let hello = request_once(&again, &subject.local(), &NatRequest::Hello).await;
    let observed = socket_of(&again);
    assert_eq!(
        hello,
        Ok(NatResponse::Hello {
            observed,
            is_server: true,
            relays: true,
            other_address: None
        })
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn connections_from_contacted_hosts_prove_no_reachability() {
    let subject = node(15, config(ModePolicy::Auto));
    let diallers: Vec<_> = (16..20).map(|n| node(n, NatConfig::default())).collect();
    for dialler in &diallers {
        dial(&subject, dialler).await;
        // Another node on the same host.
        let host = node(
            socket_of(dialler)
                .ip()
                .to_string()
                .split('.')
                .nth(2)
                .unwrap()
                .parse()
                .unwrap(),
            NatConfig::default(),
        );
        dial(&host, &subject).await;
    }
    // One unsolicited connection is no proof, but it is processed after the others.
    let last = node(20, NatConfig::default());
    dial(&last, &subject).await;
    let hello = request_once(&last, &subject.local(), &NatRequest::Hello).await;
    assert!(
        matches!(
            hello,
            Ok(NatResponse::Hello {
                is_server: false,
                ..
            })
        ),
        "{hello:?}"
    );
    assert_eq!(
        subject.reachability().network_report().borrow().reachable,
        []
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn unsolicited_probes_put_a_node_into_server_mode() {
    let helpers = servers(21..29).await;
    let subject = node(30, config(ModePolicy::Auto));
    dial(&subject, &helpers[0]).await;
    dial(&subject, &helpers[4]).await;
    let network_report = wait_for_report(&subject, "enters server mode", |network_report| {
        network_report.mode == Mode::Server
    })
    .await;
    assert_eq!(network_report.reachable, [socket_of(&subject)]);
    assert!(subject.quic_stats().socket.probes >= 3);
    // It needs no relay any more.
    wait_for_report(&subject, "releases its reservations", |network_report| {
        network_report.relays.is_empty()
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_node_behind_a_firewall_is_a_client_with_three_reservations() {
    // The node knows none of the targets of the three.
    let helpers = servers(141..153).await;
    let subject = node(40, config(ModePolicy::Auto));
    enable_filtering(&subject);
    for helper in helpers.iter().step_by(4) {
        dial(&subject, helper).await;
    }
    let network_report = wait_for_report(&subject, "has three reservations", |network_report| {
        network_report.relays.len() == 3
    })
    .await;
    assert_eq!(network_report.mode, Mode::Client);
    // The firewall has dropped the probes of two checks; it is still no server.
    wait_until("probes were sent", || {
        subject.quic_stats().socket.strays >= 6
    })
    .await;
    let network_report = subject.reachability().network_report().borrow().clone();
    assert_eq!(
        (network_report.mode, network_report.reachable.len()),
        (Mode::Client, 0)
    );
    let peer_record = network_report.peer_record();
    assert_eq!(
        (peer_record.is_server, peer_record.relays.len()),
        (false, 3)
    );
    for relay in &peer_record.relays {
        let contact = helpers
            .iter()
            .map(|helper| helper.local())
            .find(|contact| contact.id == relay.id);
        assert_eq!(contact.unwrap().address, relay.address);
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn liars_among_the_observers_are_outvoted() {
    let lie: SocketAddr = "127.9.9.9:9".parse().unwrap();
    let liars: Vec<_> = (41..43)
        .map(|n| Scripted::new(n, Arc::new(move |_, _, _| Some(honest(lie)))))
        .collect();
    let fair: Vec<_> = (43..49)
        .map(|n| Scripted::new(n, Arc::new(|_, from, _| Some(honest(from)))))
        .collect();
    let subject = node(49, config(ModePolicy::Client));
    for peer in liars.iter().chain(&fair) {
        connect(&subject, &peer.contact).await;
    }
    let network_report = wait_for_report(&subject, "has an observed address", |network_report| {
        network_report.mapping == crate::nat::observation::NatMapping::EndpointIndependent
    })
    .await;
    assert_eq!(network_report.observed, [socket_of(&subject)]);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_network_change_invalidates_proven_addresses() {
    let subject = node(50, config(ModePolicy::Auto));
    let diallers: Vec<_> = (51..54).map(|n| node(n, NatConfig::default())).collect();
    // The first report to a node does not count as a change.
    subject.reachability().network_changed(vec![host(50).ip()]);
    for dialler in &diallers {
        dial(dialler, &subject).await;
    }
    wait_for_report(&subject, "enters server mode", |network_report| {
        network_report.mode == Mode::Server
    })
    .await;
    subject.reachability().network_changed(vec![host(51).ip()]);
    let network_report = wait_for_report(&subject, "enters client mode", |network_report| {
        network_report.mode == Mode::Client
    })
    .await;
    assert_eq!(network_report.reachable, []);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_port_mapping_is_reported_as_such() {
    let subject = node(55, NatConfig::default());
    let mapped: Vec<SocketAddr> = (1..=40)
        .map(|port| ([8, 8, 8, 8], 4000 + port).into())
        .collect();
    subject.reachability().set_mapped(mapped.clone());
    let network_report = wait_for_report(&subject, "is mapped", |network_report| {
        !network_report.mapped.is_empty()
    })
    .await;
    assert_eq!(network_report.mapped, mapped[..16]);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_server_behind_a_nat_keeps_its_mapping_alive() {
    // All see the node at an address of a router, and have it probed there by others; a router
    // brings the probes in.
    let outside: SocketAddr = "127.0.170.9:4444".parse().unwrap();
    let inside: Arc<std::sync::OnceLock<SocketAddr>> = Arc::default();
    let hellos = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let probers: Arc<Vec<Scripted>> = Arc::new(
        (163..167)
            .map(|n| Scripted::new(n, Arc::new(|_, _, _| None)))
            .collect(),
    );
    let script = || -> Script {
        let inside = inside.clone();
        let hellos = hellos.clone();
        let probers = probers.clone();
        Arc::new(move |request, _, _| match request {
            NatRequest::Hello => {
                hellos.fetch_add(1, Relaxed);
                Some(honest(outside))
            }
            NatRequest::Check { address, nonce } => {
                // The first byte of the nonce selects the prober.
                let prober = &probers[usize::from(nonce[0]) % probers.len()];
                if *address == outside {
                    let packet = crate::peer::sideband::Packet::Probe { nonce: *nonce };
                    prober.sideband.send(*inside.get()?, packet);
                }
                Some(NatResponse::Done)
            }
            _ => None,
        })
    };
    let helpers: Vec<_> = (167..171).map(|n| Scripted::new(n, script())).collect();
    let subject = node(171, config(ModePolicy::Auto));
    inside.set(socket_of(&subject)).unwrap();
    for helper in &helpers {
        connect(&subject, &helper.contact).await;
    }
    let network_report = wait_for_report(&subject, "enters server mode", |network_report| {
        network_report.mode == Mode::Server
    })
    .await;
    assert_eq!(network_report.reachable, [outside]);
    // Every peer has exchanged HELLO by then, and is not asked again for minutes.
    let before = hellos.load(Relaxed);
    wait_until("the NAT is reminded", || hellos.load(Relaxed) >= before + 3).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_relay_that_becomes_a_client_drops_its_reservations() {
    let relay = node(183, config(ModePolicy::Auto));
    relay.reachability().network_changed(vec![host(183).ip()]);
    let diallers: Vec<_> = (184..187).map(|n| node(n, NatConfig::default())).collect();
    for dialler in &diallers {
        dial(dialler, &relay).await;
    }
    wait_for_report(&relay, "enters server mode", |network_report| {
        network_report.mode == Mode::Server
    })
    .await;
    let reserved = request_once(&diallers[0], &relay.local(), &NatRequest::Reserve).await;
    assert!(
        matches!(reserved, Ok(NatResponse::Reserved { .. })),
        "{reserved:?}"
    );
    let kept = request_once(&diallers[0], &relay.local(), &NatRequest::Refresh).await;
    assert!(
        matches!(kept, Ok(NatResponse::Refreshed { .. })),
        "{kept:?}"
    );
    relay.reachability().network_changed(vec![host(184).ip()]);
    wait_for_report(&relay, "enters client mode", |network_report| {
        network_report.mode == Mode::Client
    })
    .await;
    let none = Err(NoAnswer::Refused(NatRefusal::NoReservation));
    let to = diallers[0].local().id;
    let opened = request_once(&diallers[1], &relay.local(), &NatRequest::Open { to }).await;
    assert_eq!(opened, none);
    let kept = request_once(&diallers[0], &relay.local(), &NatRequest::Refresh).await;
    assert_eq!(kept, none);
    assert_eq!(relay.quic_stats().relay.reservations, 0);
}
