//! Metadata, and the rule of the application for peers.

#![allow(clippy::print_stdout)] // The example prints.

#[path = "../../../kad-node/examples/stakes.rs"]
mod stakes;

use std::future::{pending, ready};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use kad_net::wire::admission::{Introduce, Introduction};
use kad_node::net::{ConnectionError, Transport as _};
use kad_node::peers::{Access, Applicant, MAX_METADATA, PeerRule};
use kad_node::testing::{self, Network};
use kad_node::{Builder, Bytes, CallError, Key, ModePolicy, Node, NodeId, Protocol};
use tokio::time::{sleep, timeout};

use self::stakes::{FULL_STAKE, Stakes};
use crate::support::{
    MINUTE, Messages, contact, eventually, has_contact, join, keypair, on_loopback, replicas,
    socket,
};

const INTRODUCE: u8 = 0x11;

fn echo() -> Protocol {
    Protocol::new("echo/1").unwrap()
}

/// A node that presents a role, and grants each peer the access that its role names.
fn with_role(builder: Builder, role: &'static str) -> Builder {
    let rule = |peer: Applicant| {
        ready(match &peer.metadata[..] {
            b"full" => Access::Full,
            b"client" => Access::Client,
            _ => Access::Refused,
        })
    };
    let builder = builder.metadata(role).admit_peers(rule);
    builder.handler(echo(), |call| ready(Some(call.payload)))
}

async fn staker(network: &Network, stakes: &Stakes, number: u16) -> Node {
    stakes.set(keypair(number).node_id(), FULL_STAKE);
    let builder = stakes::builder(stakes, keypair(number));
    let node = network.start(builder).await.unwrap();
    tokio::spawn(stakes::follow(node.clone(), stakes.clone()));
    node
}

#[test]
fn a_peer_that_loses_its_stake_is_evicted_and_a_new_staker_is_admitted() {
    testing::run(1, async |network| {
        network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
        let stakes = Stakes::default();
        let mut nodes = Vec::new();
        for number in 0..40 {
            nodes.push(staker(&network, &stakes, number).await);
        }
        network.sleep(5 * MINUTE).await;
        let mut keys = Vec::new();
        for (number, node) in nodes.iter().enumerate() {
            keys.push(
                node.immutable()
                    .put(number.to_string())
                    .wait_for_all()
                    .await
                    .unwrap()
                    .key,
            );
        }
        network.sleep(5 * MINUTE).await;

        // One peer loses all of its stake, and one peer keeps enough for a client.
        let losers = nodes.split_off(38);
        let mut held = 0;
        for &key in &keys {
            held += replicas(&losers, key).await;
        }
        assert!(held > 20, "{held}");
        stakes.set(losers[0].id(), 0);
        stakes.set(losers[1].id(), 1);
        network.sleep(MINUTE).await;
        for (node, &key) in nodes.iter().zip(&keys) {
            let closest = node.closest(key).await.unwrap().contacts;
            for loser in &losers {
                assert!(!has_contact(node, loser.id()).await);
                assert!(closest.iter().all(|contact| contact.id != loser.id()));
            }
        }
        for &key in &keys {
            let replicas = replicas(&nodes, key).await;
            assert!(replicas >= 20, "{replicas}");
        }
        assert!(losers[0].ping(nodes[0].local().clone()).await.is_err());
        let written = losers[1].immutable().put("by a client").await;
        assert!(
            nodes[0]
                .immutable()
                .get(written.unwrap().key)
                .await
                .unwrap()
                .is_some()
        );

        let newcomer = staker(&network, &stakes, 40).await;
        assert!(newcomer.immutable().get(keys[0]).await.unwrap().is_some());
        network.sleep(MINUTE).await;
        let closest = nodes[7].closest(newcomer.id().to_key()).await.unwrap();
        assert_eq!(closest.contacts[0].id, newcomer.id());
        assert_eq!(closest.metadata[&newcomer.id()], "stakes/1.0");
    });
}

#[test]
fn the_example_of_stakes_runs_over_quic() {
    stakes::main().unwrap();
}

#[test]
fn a_network_without_a_rule_needs_no_extra_round_trip() {
    let join_and_ping = |builder: Builder| {
        testing::run(2, async |network| {
            network.set_latency(Duration::from_millis(50)..=Duration::from_millis(50));
            let messages = Messages::of(&network);
            let first = network.start(builder.clone()).await.unwrap();
            let address = ([203, 0, 113, 1], 4000).into();
            let second = network.spawn_at(address, builder).await.unwrap();
            let began = network.elapsed();
            second.ping(first.local().clone()).await.unwrap();
            let requests = messages.take_requests(&second);
            let introductions = requests.get(&INTRODUCE).copied();
            (
                network.elapsed() - began,
                introductions,
                second.peers().metadata(first.id()),
            )
        })
    };
    let (round_trip, introductions, metadata) = join_and_ping(Node::builder());
    assert_eq!((introductions, metadata), (None, None));
    assert_eq!(
        join_and_ping(Node::builder().metadata("v1")),
        (round_trip, Some(1), Some("v1".into()))
    );
}

#[test]
fn too_much_metadata_fails_the_start() {
    testing::run(3, async |network| {
        let start = |bytes| network.start(Node::builder().metadata(vec![0; bytes]));
        start(MAX_METADATA).await.unwrap();
        let error = start(MAX_METADATA + 1).await.unwrap_err().to_string();
        assert!(error.contains("4097 bytes; shorten it to 4096"), "{error}");
    });
}

/// Shows its metadata to callers with the password, and admits peers that have the metadata.
struct Club;

impl PeerRule for Club {
    async fn judge(&self, peer: Applicant) -> Access {
        if peer.metadata == "secret" {
            Access::Full
        } else {
            Access::Refused
        }
    }

    async fn accepts_proof(&self, _: NodeId, proof: Bytes) -> bool {
        proof == "password"
    }
}

#[test]
fn a_refused_peer_cannot_see_the_metadata_of_a_node_that_requires_a_proof() {
    testing::run(4, async |network| {
        let club = Node::builder()
            .metadata("secret")
            .proof("password")
            .admit_peers(Club);
        let nodes = network.start_many(2, club).await.unwrap();
        assert_eq!(nodes[0].peers().metadata(nodes[1].id()).unwrap(), "secret");

        let is_leaked = Arc::new(AtomicBool::new(false));
        let address = SocketAddr::from(([203, 0, 113, 1], 4000));
        network.observe({
            let is_leaked = is_leaked.clone();
            move |_, delivery| {
                let has_secret = delivery.frame.windows(6).any(|bytes| bytes == b"secret");
                is_leaked.fetch_or(has_secret && delivery.to == address, Relaxed);
            }
        });
        let stranger = Node::builder().metadata("curious").proof("guess");
        let stranger = network.spawn_at(address, stranger).await.unwrap();
        assert!(stranger.ping(nodes[0].local().clone()).await.is_err());
        assert!(nodes[0].ping(stranger.local().clone()).await.is_err());
        assert!(!is_leaked.load(Relaxed));
    });
}

/// Counts the decisions that are running, and their peak.
#[derive(Default)]
struct Decisions {
    running: AtomicUsize,
    peak: AtomicUsize,
}

struct Running(Arc<Decisions>);

impl Running {
    fn new(decisions: Arc<Decisions>) -> Self {
        let running = decisions.running.fetch_add(1, Relaxed) + 1;
        decisions.peak.fetch_max(running, Relaxed);
        Self(decisions)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Relaxed);
    }
}

#[test]
fn admitted_peers_are_served_while_1000_peers_are_refused_or_make_the_rule_hang_or_panic() {
    testing::run(5, async |network| {
        network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
        let decisions = Arc::new(Decisions::default());
        let rule = {
            let decisions = decisions.clone();
            move |peer: Applicant| {
                let running = Running::new(decisions.clone());
                async move {
                    let _running = running;
                    match peer.metadata[0] {
                        b'f' => Access::Full,
                        b'h' => pending().await,
                        b'p' => std::panic::resume_unwind(Box::new("a fault of the rule")),
                        _ => Access::Refused,
                    }
                }
            }
        };
        let builder = Node::builder().metadata("friend").admit_peers(rule);
        let nodes = network.start_many(3, builder.clone()).await.unwrap();

        let refusals = Arc::new(AtomicUsize::new(0));
        for number in 0..1000 {
            // Each of 250 subnets has four strangers.
            let host = Ipv4Addr::new(66, (number / 4) as u8, 0, 1);
            let stranger =
                network.add_transport(keypair(number).node_id(), (host, 4000 + number).into());
            let metadata = vec![b"rrhp"[usize::from(number % 4)]; MAX_METADATA];
            let frame = Introduce::Metadata(metadata.into()).encode().unwrap();
            let victim = contact(&nodes[0]);
            let refusals = refusals.clone();
            tokio::spawn(async move {
                loop {
                    if let Ok(answer) = stranger.request(&victim, frame.clone()).await {
                        assert!(Introduction::is_refusal(&answer.frame));
                        refusals.fetch_add(1, Relaxed);
                    }
                    sleep(Duration::from_secs(2)).await;
                }
            });
        }
        for round in 0..20 {
            network.sleep(Duration::from_secs(1)).await;
            let began = network.elapsed();
            let stored = nodes[1]
                .immutable()
                .put(round.to_string())
                .wait_for_all()
                .await
                .unwrap();
            assert_eq!(stored.replicas.replicas, 3);
            assert!(network.elapsed() - began < Duration::from_secs(1));
        }
        let newcomer = network.start(builder).await.unwrap();
        eventually("a new friend gets in", async || {
            has_contact(&nodes[0], newcomer.id()).await
        })
        .await;

        assert!(refusals.load(Relaxed) > 1000);
        assert!((100..=260).contains(&decisions.peak.load(Relaxed)));
        assert_eq!(nodes[0].peers().list().await.unwrap().len(), 3);
        for number in 0..1000 {
            assert_eq!(nodes[0].peers().metadata(keypair(number).node_id()), None);
        }
    });
}

#[test]
fn a_rule_that_does_not_decide_changes_no_verdict() {
    testing::run(6, async |network| {
        let is_hanging = Arc::new(AtomicBool::new(false));
        let rule = {
            let is_hanging = is_hanging.clone();
            move |_| {
                let is_hanging = is_hanging.load(Relaxed);
                async move {
                    if is_hanging {
                        pending::<()>().await;
                    }
                    Access::Full
                }
            }
        };
        let builder = Node::builder().admit_peers(rule);
        let nodes = network.start_many(3, builder).await.unwrap();
        is_hanging.store(true, Relaxed);
        assert_eq!(nodes[0].peers().recheck().await.unwrap().undecided, 2);
        let stored = nodes[0].immutable().put("value").wait_for_all().await;
        assert_eq!(stored.unwrap().replicas.replicas, 3);
    });
}

#[test]
fn a_restarted_node_and_its_peers_admit_each_other_again() {
    testing::run(7, async |network| {
        let builder = with_role(Node::builder(), "full");
        let nodes = network.start_many(3, builder).await.unwrap();
        network.crash(&nodes[2]).await;
        let address = socket(&nodes[2]);
        let builder = with_role(Node::builder(), "full").keypair(nodes[2].keypair().clone());
        let restarted = network.spawn_at(address, builder).await.unwrap();
        // The peer still has its verdict, and the new process has none.
        nodes[0].ping(restarted.local().clone()).await.unwrap();
        restarted.ping(nodes[1].local().clone()).await.unwrap();
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_verdict_covers_requests_calls_and_streams_over_quic() {
    let server = with_role(on_loopback(), "full").spawn().await.unwrap();
    let _listener = server.listen(echo()).unwrap();
    let contact = server.local().clone();
    let full = join(with_role(on_loopback(), "full"), &server).await;
    let client = join(with_role(on_loopback(), "client"), &server).await;
    // It has no rule of its own, and learns from a refusal that it has to introduce itself.
    let plain = join(on_loopback().metadata("full"), &server).await;
    for node in [&full, &client, &plain] {
        node.connect(&contact, echo()).await.unwrap();
        assert_eq!(node.call(&contact, &echo(), "hi").await.unwrap(), "hi");
    }
    eventually("the server knows its peers", async || {
        has_contact(&server, full.id()).await && has_contact(&server, plain.id()).await
    })
    .await;
    let stored = client.immutable().put("value").await.unwrap();
    assert!(full.immutable().get(stored.key).await.unwrap().is_some());
    assert!(!has_contact(&server, client.id()).await);
    let closest = full.closest(client.id().to_key()).await.unwrap();
    assert!(
        closest
            .contacts
            .iter()
            .all(|contact| contact.id != client.id())
    );
    assert_eq!(
        server.call(client.local(), &echo(), "hi").await.unwrap(),
        "hi"
    );

    for builder in [on_loopback(), with_role(on_loopback(), "other")] {
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 9));
        let stranger = builder.bootstrap(nowhere).spawn().await.unwrap();
        assert!(
            stranger
                .diagnostics()
                .ask_closest(contact.clone(), Key::default())
                .await
                .is_err()
        );
        assert!(stranger.connect(&contact, echo()).await.is_err());
        let called = stranger.call(&contact, &echo(), "hi").await;
        assert!(matches!(called, Err(CallError::NotAdmitted)), "{called:?}");
        let called = server.call(stranger.local(), &echo(), "hi").await;
        assert!(matches!(called, Err(CallError::Excluded)), "{called:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recheck_closes_the_connections_of_a_refused_peer() {
    let stakes = Stakes::default();
    let staker = |number| {
        stakes.set(keypair(number).node_id(), FULL_STAKE);
        stakes::builder(&stakes, keypair(number)).listen(([127, 0, 0, 1], 0).into())
    };
    let server = staker(0).spawn().await.unwrap();
    let listener = server.listen(echo()).unwrap();
    let peer = join(staker(1).mode(ModePolicy::Client), &server).await;
    let connection = peer.connect(server.id(), echo()).await.unwrap();
    let accepted = listener.accept().await.unwrap();

    stakes.set(peer.id(), 0);
    assert_eq!(server.peers().recheck().await.unwrap().changed, 1);
    for end in [accepted, connection] {
        assert_eq!(
            timeout(MINUTE, end.closed()).await,
            Ok(ConnectionError::NotAdmitted)
        );
    }
    assert!(peer.ping(server.local().clone()).await.is_err());
}

#[test]
fn a_peer_that_moves_to_another_host_is_judged_again() {
    testing::run(8, async |network| {
        let rule = |peer: Applicant| {
            let is_trusted = peer.address.ip() == Ipv4Addr::new(203, 0, 113, 1);
            ready(if is_trusted {
                Access::Full
            } else {
                Access::Refused
            })
        };
        let server = network
            .start(Node::builder().admit_peers(rule))
            .await
            .unwrap();
        for (host, is_served) in [([203, 0, 113, 1], true), ([198, 51, 100, 1], false)] {
            let builder = Node::builder().keypair(keypair(1));
            let peer = network
                .spawn_at((host, 4000).into(), builder)
                .await
                .unwrap();
            assert_eq!(peer.ping(server.local().clone()).await.is_ok(), is_served);
            network.crash(&peer).await;
        }
    });
}

#[test]
fn a_peer_that_keeps_changing_its_role_causes_at_most_one_repair_a_minute() {
    testing::run(9, async |network| {
        let nodes = network
            .start_many(2, with_role(Node::builder(), "full"))
            .await
            .unwrap();
        let victim = &nodes[0];
        let address = ([203, 0, 113, 1], 4000).into();
        let repairs = async || victim.diagnostics().stats().await.unwrap().core.repairs;
        network.sleep(MINUTE).await;
        let before = repairs().await;
        for role in ["full", "client"].repeat(60) {
            let builder = with_role(Node::builder(), role).keypair(keypair(1));
            let peer = network.spawn_at(address, builder).await.unwrap();
            peer.ping(victim.local().clone()).await.unwrap();
            network.sleep(Duration::from_secs(5)).await;
        }
        let repairs = repairs().await - before;
        assert!((5..=12).contains(&repairs), "{repairs}");
    });
}

#[test]
fn slow_admission_rules_do_not_reduce_the_replicas_of_a_new_writer() {
    testing::run(9, async |network| {
        network.set_latency(Duration::from_millis(50)..=Duration::from_millis(50));
        let builder = Node::builder().admit_peers(async |_: Applicant| {
            sleep(Duration::from_millis(1800)).await;
            Access::Full
        });
        let nodes = network.start_many(30, builder.clone()).await.unwrap();
        network.sleep(2 * MINUTE).await;
        let client = builder.mode(ModePolicy::Client);
        let client = network.start(client).await.unwrap();
        let stored = client
            .immutable()
            .put("value")
            .wait_for_all()
            .await
            .unwrap();
        assert!(replicas(&nodes, stored.key).await >= 20);
    });
}
