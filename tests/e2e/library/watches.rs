//! Watches: holders that die or lie, networks that grow, providers, and limits.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, ready};
use futures::{Stream, StreamExt as _};
use kad_core::{Announcement, Contact, Key, Keypair, NodeId, Record};
use kad_net::memory::MemoryTransport;
use kad_net::quic::QuicLimits;
use kad_net::wire::watch::{Changes, MAX_WAIT, Watch};
use kad_net::{Answer, Inbound, Reply as _, Transport, TransportStats, WireAddress};
use kad_node::net::Mdns;
use kad_node::{Builder, Change, ModePolicy, Node, NodeError, signed_key, testing, topic_key};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::support::{MINUTE, contact, socket, with_k};

/// Shorter than the wait of a holder, so that a change cannot arrive through a timeout.
const PATIENCE: Duration = Duration::from_secs(15);

fn keypair(number: u8) -> Keypair {
    Keypair::from_secret(&[number; 32])
}

fn server() -> Builder {
    with_k(8)
}

fn client() -> Builder {
    server().mode(ModePolicy::Client)
}

fn key(salt: u16) -> Key {
    signed_key(keypair(200).node_id(), &salt.to_be_bytes())
}

async fn write(node: &Node, salt: u16) -> u64 {
    node.signed()
        .put(salt.to_be_bytes(), "value")
        .owner(&keypair(200))
        .quorum(1)
        .await
        .unwrap()
        .version
}

async fn next<T>(watch: &mut (impl Stream<Item = Result<T, NodeError>> + Unpin)) -> T {
    timeout(PATIENCE, watch.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap()
}

#[test]
fn a_node_alone_watches_a_record_that_does_not_exist_yet() {
    testing::run(1, async |network| {
        let node = network.start(server()).await.unwrap();
        let mut watch = node.signed().watch_by_key(key(0));
        assert!(timeout(PATIENCE, watch.next()).await.is_err());
        let version = write(&node, 0).await;
        assert_eq!(next(&mut watch).await.version().unwrap(), version);
    });
}

#[test]
fn a_change_arrives_without_a_read_and_while_two_of_three_holders_are_dead() {
    testing::run(1, async |network| {
        let nodes = network.start_many(3, server()).await.unwrap();
        let version = write(&nodes[2], 0).await;
        let watcher = network.start(client()).await.unwrap();
        let mut watch = watcher.signed().watch_by_key(key(0));
        assert_eq!(next(&mut watch).await.version().unwrap(), version);

        // The first value arrives before the watch has subscribed, and has read from all holders.
        network.sleep(Duration::from_secs(1)).await;
        let (reads, counted) = watch::channel(0);
        watcher
            .diagnostics()
            .observe_queries(move |_, _| reads.send_modify(|reads| *reads += 1));
        let version = write(&nodes[2], 0).await;
        assert_eq!(
            (next(&mut watch).await.version().unwrap(), *counted.borrow()),
            (version, 0)
        );
        network.crash(&nodes[0]).await;
        network.crash(&nodes[1]).await;
        let version = write(&nodes[2], 0).await;
        assert_eq!(next(&mut watch).await.version().unwrap(), version);
    });
}

/// The next item that is not an error.
async fn next_success<T>(watch: &mut kad_node::Watch<T>) -> T {
    let mut successes = watch.filter_map(|item| ready(item.ok()));
    timeout(2 * MINUTE, successes.next())
        .await
        .unwrap()
        .unwrap()
}

#[test]
fn a_watch_that_was_cut_off_reports_the_missed_change_and_then_its_recovery() {
    testing::run(1, async |network| {
        let nodes = network.start_many(3, server()).await.unwrap();
        let watcher = network.start(client()).await.unwrap();
        write(&nodes[0], 0).await;
        let mut watch = watcher.signed().watch_by_key(key(0));
        next(&mut watch).await;

        for misses_a_change in [true, false] {
            network.disconnect(&watcher);
            let item = timeout(MAX_WAIT + PATIENCE, watch.next()).await;
            assert!(matches!(item, Ok(Some(Err(_)))), "{item:?}");

            if misses_a_change {
                let version = write(&nodes[0], 0).await;
                network.reconnect(&watcher);
                assert_eq!(next_success(&mut watch).await.version(), Some(version));
            } else {
                network.reconnect(&watcher);
            }
            assert_eq!(next_success(&mut watch).await, Change::Recovered);
            assert!(timeout(5 * MINUTE, watch.next()).await.is_err());
        }
    });
}

#[test]
fn a_watch_of_a_list_fails_once_its_node_is_isolated_and_repeats_the_list_when_it_recovers() {
    testing::run(1, async |network| {
        let holder = network.start(server()).await.unwrap();
        let watcher = network.start(client()).await.unwrap();
        let topic = topic_key("topic");
        holder.providers().announce(topic).await.unwrap();
        let mut lists = watcher.providers().watch(topic);
        let before = next(&mut lists).await;

        // A ban empties the routing table long before the waiting request times out.
        network.disconnect(&watcher);
        watcher.peers().ban(holder.id(), MINUTE).await.unwrap();
        let item = timeout(Duration::from_secs(1), lists.next()).await;
        assert!(matches!(item, Ok(Some(Err(_)))), "{item:?}");

        network.reconnect(&watcher);
        watcher.peers().unban(holder.id()).await.unwrap();
        assert_eq!(next_success(&mut lists).await, before);
        assert!(timeout(5 * MINUTE, lists.next()).await.is_err());
    });
}

#[test]
fn providers_are_reported_when_they_appear_withdraw_and_expire() {
    testing::run(1, async |network| {
        let topic = topic_key("printers");
        let node = network.start(server()).await.unwrap();
        let watcher = network.start(client()).await.unwrap();
        let mut lists = watcher.providers().watch(topic);
        let mut ids = async || -> Vec<NodeId> {
            next(&mut lists)
                .await
                .iter()
                .map(|provider| provider.id)
                .collect()
        };
        assert_eq!(ids().await, []);
        node.providers()
            .announce(topic)
            .owner(&keypair(7))
            .await
            .unwrap();
        assert_eq!(ids().await, [keypair(7).node_id()]);
        node.providers()
            .withdraw(topic)
            .owner(&keypair(7))
            .await
            .unwrap();
        assert_eq!(ids().await, []);
        node.providers()
            .announce(topic)
            .owner(&keypair(8))
            .ttl(Duration::from_secs(3))
            .await
            .unwrap();
        assert_eq!(ids().await, [keypair(8).node_id()]);
        assert_eq!(ids().await, []);
    });
}

/// Answers each WATCH immediately with the same records, and counts the sessions.
struct Liar(MemoryTransport, Vec<Bytes>, watch::Sender<usize>);

impl Transport for Liar {
    type Address = SocketAddr;
    type Reply = <MemoryTransport as Transport>::Reply;
    type Error = <MemoryTransport as Transport>::Error;

    async fn accept(&self) -> Option<Inbound<SocketAddr, Self::Reply>> {
        loop {
            let inbound = self.0.accept().await?;
            let Ok(request) = Watch::decode(&inbound.frame) else {
                return Some(inbound);
            };
            self.2
                .send_modify(|sessions| *sessions += usize::from(request.cursor.is_none()));
            let lie = Changes {
                kinds: Vec::new(),
                is_partial: false,
                cursor: u64::MAX,
                depth: 0,
                records: self.1.clone(),
            };
            inbound.reply.send(lie.encode().unwrap()).await;
        }
    }

    fn local(&self) -> Contact<SocketAddr> {
        self.0.local()
    }

    async fn identify(&self, address: &SocketAddr) -> Result<Contact<SocketAddr>, Self::Error> {
        self.0.identify(address).await
    }

    async fn request(&self, to: &Contact<SocketAddr>, frame: Bytes) -> Result<Answer, Self::Error> {
        self.0.request(to, frame).await
    }

    async fn close(&self) {
        self.0.close().await;
    }

    fn stats(&self) -> TransportStats {
        self.0.stats()
    }
}

#[test]
fn a_holder_that_replays_and_forges_announcements_changes_nothing_and_is_dropped() {
    testing::run(1, async |network| {
        let topic = topic_key("printers");
        let node = network.start(server()).await.unwrap();
        let now = network.now();
        let signed = |number, key| {
            let announcement = Announcement {
                version: now.as_secs(),
                key,
                issued: now,
                expiry: now + 100 * PATIENCE,
                payload: Some(b""),
            };
            Record::provider(&keypair(number), &announcement, node.rules(), now)
                .unwrap()
                .as_bytes()
                .to_vec()
        };
        let mut forged = signed(6, topic);
        let same_prefix = Key::from_limbs([topic.to_limbs()[0], 0, 0, 0]);
        *forged.last_mut().unwrap() ^= 1;
        let lies = [signed(7, topic), signed(5, same_prefix), forged, Vec::new()].map(Bytes::from);
        node.providers()
            .withdraw(topic)
            .owner(&keypair(7))
            .await
            .unwrap();
        let (counter, mut sessions) = watch::channel(0);
        let address = SocketAddr::from(([8, 8, 8, 8], 4000));
        let builder = server().bootstrap(socket(&node));
        let lie = |transport| Liar(transport, lies.into(), counter);
        let liar = network.spawn_wrapped(address, builder, lie).await.unwrap();
        liar.joined().await.unwrap();

        let watcher = network.start(client()).await.unwrap();
        let mut lists = watcher.providers().watch(topic);
        assert_eq!(next(&mut lists).await.items, []);
        timeout(PATIENCE, sessions.wait_for(|sessions| *sessions > 1))
            .await
            .unwrap()
            .unwrap();
        node.providers()
            .announce(topic)
            .owner(&keypair(8))
            .await
            .unwrap();
        assert!(matches!(&next(&mut lists).await[..], [only] if only.id == keypair(8).node_id()));
    });
}

#[test]
fn one_subnet_cannot_take_all_waiting_requests_and_a_refused_watch_still_gets_its_changes() {
    testing::run(1, async |network| {
        let node = network
            .start(server().quic_limits(QuicLimits::default()))
            .await
            .unwrap();
        let wait_from = async |number: u8, subnet: u8| {
            let peer = network.add_transport(
                keypair(number).node_id(),
                ([99, subnet, 0, number], 4000).into(),
            );
            let to = contact(&node);
            let first = peer
                .request(&to, Watch::default().encode().unwrap())
                .await
                .ok()?;
            let waiting = Watch {
                cursor: Some(Changes::decode(&first.frame).unwrap().cursor),
                filters: Vec::new(),
            };
            tokio::spawn(async move { peer.request(&to, waiting.encode().unwrap()).await });
            network.sleep(Duration::from_millis(5)).await;
            Some(())
        };
        let mut admitted = [0, 0];
        for number in 10..90 {
            let is_alone = number >= 50;
            admitted[usize::from(is_alone)] += wait_from(number, if is_alone { number } else { 0 })
                .await
                .iter()
                .count();
        }
        assert_eq!(admitted, [16, 16], "a quarter of 128 connections");

        let watcher = network.start(client()).await.unwrap();
        let mut watch = watcher.signed().watch_by_key(key(0));
        for _ in 0..2 {
            let version = write(&node, 0).await;
            assert_eq!(next(&mut watch).await.version().unwrap(), version);
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hundreds_of_watches_share_one_connection_with_ordinary_requests() {
    let on_loopback = |builder: Builder| {
        builder
            .listen(([127, 0, 0, 1], 0).into())
            .mdns(Mdns::Off)
            .spawn()
    };
    let node = on_loopback(server()).await.unwrap();
    // On a busy machine, a burst of writes keeps the unoptimised node from answering for seconds.
    // A request that waited behind a watch would still time out.
    let patient = client().tune(|config| {
        let timeouts = &mut config.tuning.timeouts;
        timeouts.floor = PATIENCE / 2;
        timeouts.initial = PATIENCE / 2;
        timeouts.cap = PATIENCE / 2;
    });
    let watcher = on_loopback(patient.bootstrap(node.local().address.sockets()[0]))
        .await
        .unwrap();
    let mut watches: Vec<_> = (0..300)
        .map(|salt| watcher.signed().watch_by_key(key(salt)))
        .collect();
    // The second burst has more changes than fit into one answer.
    for (writer, parallel) in [(&node, 16), (&node, 128), (&watcher, 16)] {
        let writes = futures::stream::iter(0..300).map(|salt| write(writer, salt));
        let written: Vec<u64> = writes.buffered(parallel).collect().await;
        let changes = join_all(watches.iter_mut().map(next)).await;
        assert_eq!(
            Vec::from_iter(changes.iter().map(|change| change.version().unwrap())),
            written
        );
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn watches_move_to_the_new_holders_when_the_network_grows() {
    testing::run(1, async |network| {
        let nodes = network.start_many(4, server()).await.unwrap();
        let watcher = network.start(client()).await.unwrap();
        let mut watches: Vec<_> = (0..20)
            .map(|salt| watcher.signed().watch_by_key(key(salt)))
            .collect();
        join_all((0..20).map(|salt| write(&nodes[0], salt))).await;
        join_all(watches.iter_mut().map(next)).await;
        network.start_many(96, server()).await.unwrap();
        network.sleep(MAX_WAIT).await;
        for _ in 0..2 {
            let written = join_all((0..20).map(|salt| write(&nodes[0], salt))).await;
            let changes = join_all(watches.iter_mut().map(next)).await;
            assert_eq!(
                Vec::from_iter(changes.iter().map(|change| change.version().unwrap())),
                written
            );
        }
    });
}

#[test]
fn one_address_with_the_ids_closest_to_a_key_does_not_silence_its_watch() {
    testing::run(1, async |network| {
        let nodes = network.start_many(16, server()).await.unwrap();
        let mut sybils =
            Vec::from_iter((0..2000_u32).map(|number| {
                Keypair::from_secret(blake3::hash(&number.to_be_bytes()).as_bytes())
            }));
        sybils.sort_by_cached_key(|sybil| sybil.node_id().distance(key(0)));
        // They acknowledge each record, and store nothing.
        let discarding: kad_store::store::PutRule =
            std::sync::Arc::new(|_, _, _| kad_core::Verdict::Unchanged);
        for (sybil, port) in sybils.into_iter().zip(4000..4016) {
            let builder = server()
                .keypair(sybil)
                .put_rule(discarding.clone())
                .bootstrap(socket(&nodes[0]));
            let sybil = network
                .spawn_at(([99, 1, 1, 1], port).into(), builder)
                .await
                .unwrap();
            sybil.joined().await.unwrap();
        }
        let watcher = network.start(client()).await.unwrap();
        let mut watch = watcher.signed().watch_by_key(key(0));
        assert!(timeout(PATIENCE, watch.next()).await.is_err());
        for writer in &nodes[..5] {
            let version = write(writer, 0).await;
            let change = timeout(Duration::from_secs(1), watch.next()).await;
            assert_eq!(
                change.unwrap().unwrap().unwrap().version().unwrap(),
                version
            );
        }
    });
}
