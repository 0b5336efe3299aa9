//! Peers that exceed their limits, or direct traffic at third parties.

use std::sync::Mutex;

use super::*;
use crate::nat::observation::NatMapping;
use crate::nat::reachability::Mode;
use crate::peer::sideband::Packet;
use crate::quic::rpc;
use crate::quic::rpc::STREAM_NAT;
use crate::wire::nat::{CircuitLimits, NatRefusal};

const fn refused(reason: NatRefusal) -> Result<NatResponse, NoAnswer> {
    Err(NoAnswer::Refused(reason))
}

fn check(address: SocketAddr) -> NatRequest {
    NatRequest::Check {
        address,
        nonce: [7; 16],
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_peer_can_have_only_its_own_address_probed() {
    let helper = server(111);
    let client = node(112, config(ModePolicy::Client));
    let victim: SocketAddr = "127.0.250.1:4000".parse().unwrap();
    for address in [victim, "224.0.0.1:4000".parse().unwrap()] {
        let answer = request_once(&client, &helper.local(), &check(address)).await;
        assert_eq!(answer, refused(NatRefusal::BadAddress));
    }
    // Its own address is allowed, but no node is available to probe it.
    let answer = request_once(&client, &helper.local(), &check(socket_of(&client))).await;
    assert_eq!(answer, refused(NatRefusal::NoTarget));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_node_that_moves_from_a_private_network_to_the_internet_limits_its_dials() {
    let node = node(134, config(ModePolicy::Client));
    let now = node.peers.now();
    let connector = &node.peers.connector;
    let dialled = || {
        (0..100)
            .filter(|_| connector.may_dial(now, [8, 8, 8, 8].into()))
            .count()
    };
    assert_eq!(dialled(), 100, "private networks have no limit");
    connector.enter_global_scope();
    assert!((1..100).contains(&dialled()));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_check_request_without_padding_is_refused() {
    let helper = server(113);
    let client = node(114, config(ModePolicy::Client));
    let pooled = connect(&client, &helper.local()).await;
    let request = check(socket_of(&client));
    let whole = request.encode().unwrap();
    // The request without its padding: the list of bytes is empty, and only the extensions follow.
    let used = whole.len()
        - 1
        - whole
            .iter()
            .rev()
            .skip(1)
            .take_while(|byte| **byte == 0)
            .count();
    let mut small = whole[..used - 1].to_vec();
    small.extend([0, 0]);
    let small = Bytes::from(small);
    assert!(NatRequest::decode(&small, Scope::Any).is_ok(), "{small:?}");
    let answer = soon(rpc::request(&client.state, &pooled, STREAM_NAT, small)).await;
    let Ok((frame, _)) = answer else {
        panic!("no answer");
    };
    assert_eq!(
        NatResponse::decode(&frame, &request, Scope::Any),
        Ok(NatResponse::Refused(NatRefusal::TooSmall))
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_peer_can_request_twelve_probes_a_minute() {
    let target = server(115);
    let client = node(116, config(ModePolicy::Client));
    let victim = host(117);
    let victim = SocketAddr::new(victim.ip(), 4000);
    let mut granted = 0;
    for nonce in 0..20 {
        let request = NatRequest::DialBack {
            address: victim,
            nonce: [nonce; 16],
        };
        match request_once(&client, &target.local(), &request).await {
            Ok(NatResponse::Done) => granted += 1,
            other => assert_eq!(other, refused(NatRefusal::Busy)),
        }
    }
    assert_eq!(granted, 12);
}

/// `prober.rs` says why a probe from the usual port would make hole punching fail.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_probe_does_not_come_from_the_port_of_its_sender() {
    let target = server(251);
    let helper = node(252, config(ModePolicy::Client));
    let checked = tokio::net::UdpSocket::bind(host(253)).await.unwrap();
    let request = NatRequest::DialBack {
        address: checked.local_addr().unwrap(),
        nonce: [7; 16],
    };
    let answer = request_once(&helper, &target.local(), &request).await;
    assert_eq!(answer, Ok(NatResponse::Done));
    let (_, from) = soon(checked.recv_from(&mut [0; 64])).await.unwrap();
    assert_eq!(from.ip(), socket_of(&target).ip());
    assert_ne!(from.port(), socket_of(&target).port());
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn each_peer_is_limited_to_eight_concurrent_requests() {
    // A target that never says whether it probes.
    let mute = Scripted::new(
        118,
        Arc::new(|request, from, _| matches!(request, NatRequest::Hello).then(|| honest(from))),
    );
    let helper = server(119);
    connect(&helper, &mute.contact).await;
    let hog = node(120, config(ModePolicy::Client));
    let other = node(121, config(ModePolicy::Client));
    let to = helper.local();
    // Until the helper knows the target, it has none.
    let request = check(socket_of(&other));
    loop {
        let pooled = connect(&other, &to).await;
        let answer = ask(&other.peers, &pooled, &request, Duration::from_millis(100)).await;
        if answer == Err(NoAnswer::NoResponse) {
            break;
        }
        assert_eq!(answer, refused(NatRefusal::NoTarget));
    }
    let request = check(socket_of(&hog));
    let pooled = connect(&hog, &to).await;
    let asked =
        futures::future::join_all((0..12).map(|_| ask(&hog.peers, &pooled, &request, TIMEOUT)));
    let answers = soon(asked).await;
    let busy = answers
        .iter()
        .filter(|answer| **answer == refused(NatRefusal::Busy))
        .count();
    assert_eq!(busy, 4, "{answers:?}");
    let hello = request_once(&other, &to, &NatRequest::Hello).await;
    assert!(hello.is_ok(), "{hello:?}");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn nonces_that_are_seen_again_prove_nothing() {
    // A helper that knows a way in, as it sends the probes itself, and does it again and again from
    // other hosts.
    let accomplices: Arc<Vec<Scripted>> = Arc::new(
        (122..125)
            .map(|n| Scripted::new(n, Arc::new(|_, _, _| None)))
            .collect(),
    );
    let seen: Arc<Mutex<Vec<[u8; 16]>>> = Arc::default();
    let script = |accomplices: Arc<Vec<Scripted>>, seen: Arc<Mutex<Vec<[u8; 16]>>>| -> Script {
        Arc::new(move |request, from, _| match request {
            NatRequest::Hello => Some(honest(from)),
            NatRequest::Check { address, nonce } => {
                let mut seen = seen.lock().unwrap();
                seen.push(*nonce);
                for nonce in seen.iter() {
                    for accomplice in accomplices.iter() {
                        accomplice
                            .sideband
                            .send(*address, Packet::Probe { nonce: *nonce });
                    }
                }
                Some(NatResponse::Done)
            }
            _ => None,
        })
    };
    let helper = Scripted::new(125, script(accomplices, seen.clone()));
    let subject = node(126, config(ModePolicy::Auto));
    connect(&subject, &helper.contact).await;
    wait_until("four checks", || seen.lock().unwrap().len() >= 4).await;
    // Probes came from three hosts, many with old nonces, but a single helper is no proof.
    let network_report = subject.reachability().network_report().borrow().clone();
    assert_eq!(
        (network_report.mode, network_report.reachable),
        (Mode::Client, Vec::new())
    );
    let nonces = seen.lock().unwrap().clone();
    assert!(
        nonces
            .iter()
            .enumerate()
            .all(|(n, nonce)| !nonces[..n].contains(nonce))
    );
    assert_eq!(network_report.mapping, NatMapping::Unknown);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn only_the_relays_of_a_node_can_announce_circuits_to_it() {
    let subject = node(127, config(ModePolicy::Client));
    let outsider = node(128, config(ModePolicy::Client));
    let host = host(129).ip();
    let incoming = NatRequest::Incoming {
        circuit: crate::nat::relay::CircuitId(5),
        from: key(130).node_id(),
        from_host: host,
        observed: std::net::SocketAddr::new(host, 4001),
        limits: CircuitLimits::of(&RelayConfig::default()),
    };
    let answer = request_once(&outsider, &subject.local(), &incoming).await;
    assert_eq!(answer, refused(NatRefusal::NoReservation));
    let sync = NatRequest::Sync {
        circuit: crate::nat::relay::CircuitId(5),
        wait: Duration::ZERO,
    };
    let answer = request_once(&outsider, &subject.local(), &sync).await;
    assert_eq!(answer, refused(NatRefusal::NoCircuit));
    let sync_request = NatRequest::SyncRequest {
        circuit: crate::nat::relay::CircuitId(5),
    };
    let answer = request_once(&outsider, &subject.local(), &sync_request).await;
    assert_eq!(answer, refused(NatRefusal::NoCircuit));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn inbound_circuits_from_one_relay_are_limited() {
    let script: Script = Arc::new(|request, from, _| match request {
        NatRequest::Hello => Some(NatResponse::Hello {
            observed: from,
            is_server: true,
            relays: true,
            other_address: None,
        }),
        NatRequest::Reserve => Some(NatResponse::Reserved {
            lifetime: Duration::from_secs(3600),
            limits: CircuitLimits::of(&RelayConfig::default()),
        }),
        NatRequest::Refresh => Some(NatResponse::Refreshed { observed: from }),
        _ => Some(NatResponse::Done),
    });
    let relay = Scripted::new(131, script);
    let subject = node(132, config(ModePolicy::Client));
    // Over a connection that this end can speak on as well.
    let pooled = connect(&subject, &relay.contact).await;
    wait_for_report(&subject, "has a reservation", |network_report| {
        network_report.relays.len() == 1
    })
    .await;
    drop(pooled);
    let offer = |circuit| CircuitInfo {
        id: crate::nat::relay::CircuitId(circuit),
        peer: key(133).node_id(),
        side: crate::peer::sideband::Side::Responder,
        peer_host: host(133).ip(),
        observed: host(132),
        limits: CircuitLimits::of(&RelayConfig::default()),
    };
    let pooled = subject.state.pool.get(&relay.contact.id).unwrap();
    let mut opened: Vec<_> = (0..20)
        .filter_map(|circuit| Circuit::register(&subject.peers, &pooled, offer(circuit)))
        .collect();
    assert_eq!(opened.len(), 8);
    opened.pop();
    assert!(Circuit::register(&subject.peers, &pooled, offer(30)).is_some());
}
