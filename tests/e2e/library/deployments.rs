//! Deployments that grow, shrink, move, and share addresses or subnets.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::join_all;
use kad_core::Contact;
use kad_net::memory::MemoryTransport;
use kad_net::{Answer, Inbound, Transport, TransportStats};
use kad_node::cluster::LeaveError;
use kad_node::diagnostics::{HealthState, NotReady};
use kad_node::pairs::PairsError;
use kad_node::testing::{self, Network};
use kad_node::{Builder, ModePolicy, NetworkKind, Node, NodeError};
use kad_store::MemoryBackend;
use parking_lot::Mutex;
use tokio::sync::RwLock;

use super::permanence::cluster;
use super::quorums::start;
use crate::support::{
    DAY, MINUTE, eventually, has_contact, join, keypair, on_loopback, pass, replicas, value_of,
    with_k,
};

const KINDS: [NetworkKind; 3] = [
    NetworkKind::Cluster,
    NetworkKind::Private,
    NetworkKind::Open,
];

const LATENCY: Duration = Duration::from_millis(50);

fn address(host: u8) -> SocketAddr {
    ([10, 1, 0, host], 4000).into()
}

/// A node with a key and a store that outlast a change of its address.
fn machine(number: u8, kind: NetworkKind) -> Builder {
    Node::builder()
        .network_kind(kind)
        .keypair(keypair(number.into()))
        .store(Arc::new(MemoryBackend::default()))
}

async fn spawn_at(network: &Network, host: u8, builder: Builder) -> Node {
    network.spawn_at(address(host), builder).await.unwrap()
}

/// Three nodes at consecutive addresses. The first node is the bootstrap node.
async fn three(network: &Network, first: u8, kind: NetworkKind) -> Vec<(Node, Builder)> {
    let mut nodes = Vec::new();
    for host in first..first + 3 {
        let builder = machine(host, kind);
        let node = spawn_at(network, host, builder.clone().bootstrap(address(first))).await;
        nodes.push((node, builder));
    }
    network.sleep(MINUTE).await;
    nodes
}

async fn is_ready(node: &Node) -> bool {
    node.diagnostics().ready().await.is_ok()
}

#[test]
fn sixty_temporary_servers_that_stop_together_hand_all_pairs_over() {
    for kind in KINDS {
        testing::run(1, async |network| {
            let builder = Node::builder().network_kind(kind);
            let lasting = start(&network, 3, builder.clone()).await;
            let workers = start(&network, 60, builder.temporary(true)).await;
            for (number, worker) in workers.iter().enumerate() {
                worker.put(number.to_string(), "v").ttl(DAY).await.unwrap();
            }

            // The signals arrive within a second, so some workers first pass records to each other.
            let stop = async |(worker, number): (&Node, u32)| {
                network.sleep(number * Duration::from_millis(15)).await;
                worker.shutdown().await.unwrap().handover.unwrap()
            };
            for handover in join_all(workers.iter().zip(0..).map(stop)).await {
                assert_eq!(handover.lost, Some(0), "{kind}");
            }
            for number in 0..60 {
                let value = value_of(&lasting[number % 3], &number.to_string()).await;
                assert_eq!(value.as_deref(), Some("v"), "{kind}: {number}");
            }
            for node in &lasting {
                node.put("later", "v").await.unwrap();
            }
        });
    }
}

/// Holds requests back while the lock is taken, as a stalled machine does.
struct Stalling(MemoryTransport, Arc<RwLock<()>>);

impl Transport for Stalling {
    type Address = SocketAddr;
    type Reply = <MemoryTransport as Transport>::Reply;
    type Error = <MemoryTransport as Transport>::Error;

    async fn accept(&self) -> Option<Inbound<SocketAddr, Self::Reply>> {
        let inbound = self.0.accept().await;
        let _running = self.1.read().await;
        inbound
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

/// Starts servers at a round trip of 1 ms, which stall while the returned lock is taken.
async fn stalling_servers(network: &Network, count: u8, builder: &Builder) -> Arc<RwLock<()>> {
    let latency = Duration::from_micros(500);
    network.set_latency(latency..=latency);

    let lock = Arc::new(RwLock::new(()));
    for host in 1..=count {
        let wrap = |transport| Stalling(transport, lock.clone());
        let server = network.spawn_wrapped(address(host), builder.clone(), wrap);
        server.await.unwrap();
    }
    network.sleep(MINUTE).await;
    lock
}

/// Stalls the servers for the first 1.5 s of an operation.
async fn during_stall<T>(lock: &RwLock<()>, operation: impl IntoFuture<Output = T>) -> T {
    let stalled = lock.write().await;
    let stalling = async {
        tokio::time::sleep(Duration::from_millis(1500)).await;
        drop(stalled);
    };
    tokio::join!(stalling, operation.into_future()).1
}

#[test]
fn a_read_waits_for_the_stalled_holders_that_its_quorum_needs() {
    for kind in KINDS {
        for servers in [1, 3, 7] {
            testing::run(1, async |network| {
                let builder = Node::builder().network_kind(kind).bootstrap(address(1));
                let lock = stalling_servers(&network, servers, &builder).await;

                // The client learns that responses take a millisecond.
                let client = network.start(builder.mode(ModePolicy::Client));
                let client = client.await.unwrap();
                client.put("city", "Paris").await.unwrap();
                for _ in 0..50 {
                    client.get("city").await.unwrap();
                }

                let pair = during_stall(&lock, client.get("city")).await;
                let is_confirmed = matches!(&pair, Ok(Some(pair)) if pair.is_confirmed);
                assert!(is_confirmed, "{kind}, {servers} servers: {pair:?}");
            });
        }
    }
}

#[test]
fn the_empty_answers_of_a_full_majority_do_not_outrun_the_holders() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(1, async |network| {
            let builder = Node::builder().network_kind(kind).bootstrap(address(1));
            let lock = stalling_servers(&network, 2, &builder).await;
            let writer = network.start(builder.clone().mode(ModePolicy::Client));
            let writer = writer.await.unwrap();
            let keys = Vec::from_iter((0..100).map(|number| number.to_string()));
            for key in &keys {
                writer.put(key, "v").ttl(DAY).await.unwrap();
            }

            // Each of the new nodes has space for only a few pairs.
            let small = builder.max_storage(10_000);
            let full = network.start_many(3, small).await.unwrap();
            network.sleep(5 * MINUTE).await;
            for _ in 0..50 {
                full[0].get("missing").await.unwrap();
            }

            let reads = keys.iter().map(|key| full[0].get(key).into_future());
            for pair in during_stall(&lock, join_all(reads)).await {
                assert!(matches!(pair, Ok(Some(_))), "{kind}: {pair:?}");
            }
        });
    }
}

#[test]
fn full_nodes_that_were_added_do_not_deny_the_pairs_of_absent_holders() {
    testing::run(1, async |network| {
        let holders = start(&network, 2, cluster()).await;
        let keys = Vec::from_iter((0..60).map(|number| number.to_string()));
        for key in &keys {
            holders[0].put(key, "v").await.unwrap();
        }

        // Each of the new nodes has space for only a few pairs.
        holders[0].put("large", [0; 30_000]).await.unwrap();
        let full = start(&network, 3, cluster().max_storage(25_000)).await;
        network.crash(&holders[0]).await;
        assert_eq!(full[0].get("missing").await.unwrap(), None);
        let listed = full[0].pairs().list("").await.unwrap();
        assert_eq!(listed.try_collect::<Vec<_>>().await.unwrap().len(), 61);

        network.crash(&holders[1]).await;
        let pairs = join_all(keys.iter().map(|key| full[0].get(key).into_future())).await;
        assert!(!pairs.iter().any(|pair| matches!(pair, Ok(None))));
        assert!(pairs.iter().any(Result::is_err), "the nodes are not full");
        full[0].get("large").await.unwrap_err();

        let error = full[0].pairs().list("").await.err();
        assert!(
            matches!(error, Some(PairsError::Unanswered { .. })),
            "{error:?}"
        );
    });
}

#[test]
fn a_full_cluster_is_read_and_listed_while_one_node_is_down() {
    testing::run(1, async |network| {
        let nodes = start(&network, 3, cluster().max_storage(25_000)).await;
        nodes[0].put("city", "Paris").await.unwrap();
        network.crash(&nodes[2]).await;

        assert_eq!(nodes[0].get("missing").await.unwrap(), None);
        let listed = nodes[0].pairs().list("").await.unwrap();
        assert_eq!(listed.try_collect::<Vec<_>>().await.unwrap().len(), 1);
    });
}

#[test]
fn a_wiped_node_and_a_stale_node_confirm_no_old_value() {
    testing::run(1, async |network| {
        let lock = stalling_servers(&network, 1, &cluster()).await;
        let builder = |host| machine(host, NetworkKind::Cluster).bootstrap(address(1));
        let stale_builder = builder(3);
        let wiped = spawn_at(&network, 2, builder(2)).await;
        let stale = spawn_at(&network, 3, stale_builder.clone()).await;
        network.sleep(MINUTE).await;

        let pairs = |value| (0..300).map(move |number| (number.to_string(), value));
        wiped.put_many(pairs("old")).await.unwrap();
        stale.shutdown().await.unwrap();
        wiped.put_many(pairs("new")).await.unwrap();
        wiped.shutdown().await.unwrap();

        // The only holder of the new values answers slowly, so the old values spread first.
        tokio::spawn(async move {
            loop {
                let stalled = lock.write().await;
                tokio::time::sleep(Duration::from_millis(300)).await;
                drop(stalled);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let stale = spawn_at(&network, 3, stale_builder).await;
        let _wiped = spawn_at(&network, 2, builder(2)).await;

        let mut reads = Vec::new();
        for (key, _) in pairs("") {
            reads.push(tokio::spawn(stale.get(key)));
            network.sleep(Duration::from_millis(20)).await;
        }
        for read in reads {
            assert_eq!(read.await.unwrap().unwrap().unwrap().value, "new");
        }
    });
}

#[tokio::test]
async fn a_first_node_counts_its_cluster_after_the_loss_of_its_list_of_storing_nodes() {
    let directory = tempfile::tempdir().unwrap();
    let builder = on_loopback().network_kind(NetworkKind::Cluster);
    let builder = builder.network("lost list");
    let first = builder.clone().data(directory.path());

    let node = first.clone().spawn().await.unwrap();
    let peer_directory = tempfile::tempdir().unwrap();
    let peer = join(builder.data(peer_directory.path()), &node).await;
    eventually("the peer counts", async || {
        node.cluster().storing_nodes().await.unwrap().len() == 1
    })
    .await;
    node.shutdown().await.unwrap();
    peer.shutdown().await.unwrap();

    let list = directory.path().join("storing-nodes.json");
    let damages: [fn(&Path) -> io::Result<()>; 2] =
        [|list| fs::remove_file(list), |list| fs::write(list, "")];
    for damage in damages {
        damage(&list).unwrap();
        let node = first.clone().spawn().await.unwrap();
        assert_eq!(node.cluster().storing_nodes().await.unwrap().len(), 1);
        node.shutdown().await.unwrap();
    }
}

/// Stops six temporary servers while two of the three lasting servers stall.
async fn hand_over_during_stall(network: Network, kind: NetworkKind, stall: Duration) {
    let builder = with_k(4).network_kind(kind);
    let mut lasting = start(&network, 1, builder.clone()).await;
    let lock = Arc::new(RwLock::new(()));
    for subnet in 1..=2 {
        let builder = builder.clone().bootstrap(network.address(&lasting[0]));
        let address = ([99, subnet, 0, 1], 4000).into();
        let wrap = |transport| Stalling(transport, lock.clone());
        lasting.push(network.spawn_wrapped(address, builder, wrap).await.unwrap());
    }
    let workers = start(&network, 6, builder.temporary(true)).await;
    let mut keys = Vec::new();
    for number in 0..30 {
        let put = workers[0].put(number.to_string(), "v").ttl(DAY);
        keys.push(put.await.unwrap().key);
    }

    let stalling = async {
        let _stalled = lock.write().await;
        network.sleep(stall).await;
    };
    let ((), reports) = tokio::join!(stalling, join_all(workers.iter().map(Node::shutdown)));
    for report in reports {
        assert_eq!(report.unwrap().handover.unwrap().lost, Some(0));
    }
    for key in keys {
        assert!(replicas(&lasting, key).await >= 2, "{kind}, {stall:?}");
    }
}

#[test]
fn a_handover_reaches_a_majority_that_stalls() {
    for kind in KINDS {
        // With seed 33, the answering node already has some pairs that the stalled nodes lack.
        for (seed, seconds) in [(3, 3), (33, 2), (33, 4)] {
            testing::run(seed, async |network| {
                hand_over_during_stall(network, kind, Duration::from_secs(seconds)).await;
            });
        }
    }
}

#[tokio::test]
async fn a_server_whose_backend_is_not_durable_hands_its_records_over() {
    let builder = with_k(1).listen(([127, 0, 0, 1], 0).into());
    let builder = builder.mode(ModePolicy::Server);
    let volatile = builder.clone().store(MemoryBackend::default());
    let volatile = volatile.spawn().await.unwrap();
    for number in 0..20 {
        let put = volatile.put(number.to_string(), "kept").ttl(DAY);
        put.await.unwrap();
    }
    let staying = join(builder, &volatile).await;
    eventually("the nodes know each other", async || {
        has_contact(&volatile, staying.id()).await
    })
    .await;

    let handover = volatile.shutdown().await.unwrap().handover;
    assert_eq!(handover.unwrap().lost, Some(0));
    for number in 0..20 {
        let pair = staying.get(number.to_string()).await.unwrap();
        assert_eq!(pair.unwrap().value, "kept");
    }
    staying.shutdown().await.unwrap();
}

#[test]
fn a_temporary_server_reports_the_records_that_it_cannot_hand_over() {
    testing::run(1, async |network| {
        let nodes = start(&network, 2, cluster().temporary(true)).await;
        nodes[0].put("key", "value").await.unwrap();
        network.crash(&nodes[1]).await;

        let began = network.elapsed();
        let result = nodes[0].shutdown().await;
        let Err(NodeError::HandoverIncomplete(report)) = result else {
            panic!("{result:?}");
        };
        let handover = report.handover.unwrap();
        assert_eq!((handover.sent, handover.lost), (0, Some(1)));
        assert!(network.elapsed() < began + Duration::from_secs(8));
        nodes[0].stopped().await;
    });
}

#[test]
fn the_last_temporary_server_of_a_network_stops_without_a_failure() {
    for kind in KINDS {
        for is_concurrent in [false, true] {
            testing::run(1, async |network| {
                let builder = Node::builder().network_kind(kind).temporary(true);
                let nodes = start(&network, 5, builder).await;
                nodes[0].put("key", "value").await.unwrap();
                if is_concurrent {
                    for result in join_all(nodes.iter().map(Node::shutdown)).await {
                        result.unwrap();
                    }
                    return;
                }
                for (node, number) in nodes.iter().zip(1..) {
                    let handover = node.shutdown().await.unwrap().handover.unwrap();
                    assert_eq!(handover.was_last_node, number == 5, "{kind}");
                    assert_eq!(handover.lost, Some((number == 5).into()), "{kind}");
                }
            });
        }
    }
}

#[test]
fn servers_that_store_nothing_take_no_place_in_a_replica_set() {
    for kind in KINDS {
        testing::run(2, async |network| {
            let builder = Node::builder().network_kind(kind);
            let mut storing = start(&network, 2, builder.clone()).await;
            let routers = start(&network, 70, builder.clone().stores(false)).await;
            storing.extend(start(&network, 1, builder).await);

            for (number, writer) in routers.iter().step_by(5).chain(&storing).enumerate() {
                let key = number.to_string();
                let stored = writer
                    .put(key.as_str(), "v")
                    .ttl(DAY)
                    .wait_for_all()
                    .await
                    .unwrap();
                assert_eq!(stored.replicas.replication_factor, 3, "{kind}");
                assert_eq!(replicas(&storing, stored.key).await, 3, "{kind}");

                let reader = &routers[69 - number];
                assert_eq!(value_of(reader, &key).await.unwrap(), "v");
                assert_eq!(value_of(reader, "missing").await, None);
                assert!(storing[0].find_node(reader.id()).await.unwrap().is_some());
            }
            let health = storing[2].diagnostics().health().await.unwrap();
            assert_eq!(health.problems, [], "{kind}");
        });
    }
}

#[test]
fn a_reused_address_does_not_merge_two_deployments() {
    // A cluster also keeps away from another cluster at the address of its bootstrap node.
    let cases = KINDS
        .map(|kind| (kind, 3))
        .into_iter()
        .chain([(NetworkKind::Cluster, 1)]);
    for (kind, reused) in cases {
        testing::run(3, async |network| {
            let production = three(&network, 1, kind).await;
            let staging = three(&network, 11, kind).await;
            let reader = &production[1].0;
            reader.put("database", "production").await.unwrap();
            network.sleep(MINUTE).await;
            staging[0].0.put("database", "testing").await.unwrap();

            network.crash(&staging[2].0).await;
            let moved = spawn_at(&network, reused, staging[2].1.clone()).await;
            for _ in 0..3 {
                network.sleep(10 * MINUTE).await;
                assert_eq!(value_of(reader, "database").await.unwrap(), "production");
                assert_eq!(value_of(&moved, "database").await.unwrap(), "testing");
            }
            assert!(!has_contact(reader, moved.id()).await);

            let health = reader.diagnostics().health().await.unwrap().state();
            assert_eq!(
                health == HealthState::Degraded,
                kind == NetworkKind::Cluster
            );
        });
    }
}

#[test]
fn known_nodes_that_swap_their_addresses_reunite_without_bootstrap_nodes() {
    for kind in KINDS {
        testing::run(4, async |network| {
            let nodes = three(&network, 1, kind).await;
            join_all(nodes.iter().map(|(node, _)| network.crash(node))).await;
            let mut moved = Vec::new();
            for (host, (_, builder)) in [2, 3, 1].into_iter().zip(nodes) {
                moved.push(spawn_at(&network, host, builder).await);
            }

            network.sleep(MINUTE).await;
            for node in &moved {
                let stored = node.put("key", "value").wait_for_all().await.unwrap();
                assert_eq!(stored.replicas.replicas, 3, "{kind}");
            }
        });
    }
}

#[test]
fn a_bootstrap_node_that_returns_with_a_new_key_replaces_its_predecessor() {
    testing::run(5, async |network| {
        let nodes = three(&network, 1, NetworkKind::Cluster).await;
        nodes[1].0.put("key", "value").await.unwrap();
        let successor = spawn_at(&network, 1, cluster()).await;

        network.sleep(MINUTE / 2).await;
        assert_eq!(value_of(&successor, "key").await.unwrap(), "value");
        assert_eq!(
            nodes[2].0.diagnostics().health().await.unwrap().problems,
            []
        );
    });
}

#[test]
fn each_of_120_servers_in_few_subnets_is_found_by_its_id() {
    for subnets in [1, 3] {
        testing::run(6, async |network| {
            network.set_latency(LATENCY..=LATENCY);
            let address = |n: u8| SocketAddr::from(([11, n % subnets, 0, n], 4000));
            let mut nodes = Vec::new();
            for n in 1..=120 {
                let builder = Node::builder().bootstrap(address(1));
                nodes.push(network.spawn_at(address(n), builder).await.unwrap());
            }

            network.sleep(2 * MINUTE).await;
            for (number, target) in nodes.iter().enumerate() {
                let found = nodes[(number + 47) % 120].find_node(target.id()).await;
                assert!(found.unwrap().is_some(), "{subnets} subnets: {number}");
            }
        });
    }
}

#[test]
fn the_first_node_is_ready_and_so_is_each_node_of_a_majority() {
    testing::run(7, async |network| {
        let first = start(&network, 1, cluster()).await.remove(0);
        assert!(is_ready(&first).await);
        let others = start(&network, 2, cluster()).await;
        network.crash(&others[0]).await;
        network.sleep(MINUTE).await;
        assert!(is_ready(&first).await && is_ready(&others[1]).await);

        network.crash(&others[1]).await;
        network.sleep(MINUTE).await;
        assert!(!is_ready(&first).await);
        assert!(!is_ready(&network.restart(&first).await.unwrap()).await);

        let lost = spawn_at(&network, 1, cluster().bootstrap(address(2))).await;
        network.sleep(MINUTE).await;
        assert!(matches!(
            lost.diagnostics().ready().await,
            Err(NotReady::NotJoined(_))
        ));
    });
}

/// The nodes behind a load balancer, and the settings with which they restart.
struct Pods {
    network: Network,
    running: Mutex<Vec<(Node, Builder)>>,
}

impl Pods {
    fn node(&self, number: usize) -> Node {
        let running = self.running.lock();
        running[number % running.len()].0.clone()
    }

    async fn add(&self, host: u8, builder: Builder) {
        let joining = builder
            .clone()
            .bootstrap(self.network.address(&self.node(0)));
        let node = spawn_at(&self.network, host, joining).await;
        self.running.lock().push((node.clone(), builder));
        eventually("the node is ready", async || is_ready(&node).await).await;
    }

    /// Takes the oldest node out of the load balancer, and waits for its running requests.
    async fn drain(&self) -> (Node, Builder) {
        let pod = self.running.lock().remove(0);
        self.network.sleep(Duration::from_secs(5)).await;
        pod
    }

    async fn scale_and_restart(&self) {
        join_all((4..=7).map(|host| self.add(host, machine(host, NetworkKind::Cluster)))).await;
        let leave = async |_| {
            let (node, _) = self.drain().await;
            node.cluster().leave(|_| ()).await.unwrap();
            node.shutdown().await.unwrap();
        };
        join_all((0..4).map(leave)).await;

        // Each node gets the address that the previous node has had.
        for host in [20, 5, 6] {
            let (node, builder) = self.drain().await;
            node.shutdown().await.unwrap();
            self.network.sleep(Duration::from_secs(15)).await;
            self.add(host, builder).await;
        }
    }
}

#[test]
fn no_operation_at_a_ready_node_fails_while_a_cluster_scales_and_restarts() {
    for seed in 0..5 {
        testing::run(seed, async |network| {
            network.set_latency(LATENCY / 2..=LATENCY);
            let running = three(&network, 1, NetworkKind::Cluster).await.into();
            let pods = Pods { network, running };

            let mut written = 0_usize;
            let client = async {
                for turn in 0.. {
                    let node = pods.node(turn);
                    if is_ready(&node).await {
                        node.put(written.to_string(), "v").await.unwrap();
                        written += 1;
                        for earlier in [written / 2, written.max(2) - 2] {
                            assert!(value_of(&node, &earlier.to_string()).await.is_some());
                        }
                    }
                    pods.network.sleep(LATENCY).await;
                }
            };
            tokio::select! {
                () = pods.scale_and_restart() => {}
                () = client => {}
            }

            assert!(written > 100, "{written}");
            for key in 0..written {
                assert!(value_of(&pods.node(key), &key.to_string()).await.is_some());
            }
        });
    }
}

/// The nodes leave together, and stop.
async fn leave_together(nodes: &[Node]) {
    join_all(nodes.iter().map(async |node| {
        node.cluster().leave(|_| ()).await.unwrap();
        node.shutdown().await.unwrap();
    }))
    .await;
}

#[test]
fn a_node_that_was_down_while_its_cluster_shrank_learns_of_the_departures() {
    for absence in [MINUTE / 10, DAY] {
        testing::run(3, async |network| {
            let nodes = start(&network, 7, cluster()).await;
            nodes[0].put("key", "old").await.unwrap();
            nodes[2].shutdown().await.unwrap();
            leave_together(&nodes[3..]).await;
            pass(&network, absence).await;

            let returned = network.restart(&nodes[2]).await.unwrap();
            for key in 0..30 {
                nodes[0].put(key.to_string(), "new").await.unwrap();
            }
            network.sleep(MINUTE / 2).await;
            for _ in 0..4 {
                for node in [&nodes[0], &nodes[1], &returned] {
                    assert!(is_ready(node).await);
                    let stored = node.put("key", "new").await.unwrap();
                    assert_eq!(stored.replicas.replication_factor, 3);
                }
                network.sleep(MINUTE).await;
            }
        });
    }
}

#[test]
fn a_client_that_has_missed_the_departure_of_most_nodes_writes_and_reads() {
    testing::run(4, async |network| {
        let nodes = start(&network, 7, cluster()).await;
        let clients = start(&network, 2, cluster().mode(ModePolicy::Client)).await;
        for client in &clients {
            client.put("key", "value").wait_for_all().await.unwrap();
        }
        leave_together(&nodes[3..]).await;

        let (stored, read) = tokio::join!(
            clients[0].put("later", "v"),
            value_of(&clients[1], "missing")
        );
        assert_eq!(stored.unwrap().replicas.replication_factor, 3);
        assert_eq!(read, None);
    });
}

#[test]
fn no_put_of_a_client_fails_while_most_nodes_leave() {
    // The client asks for the size of the cluster every 10 s, in some runs during the departures.
    for delay in (0..10).map(Duration::from_secs) {
        testing::run(5, async |network| {
            let nodes = start(&network, 7, cluster()).await;
            let client = &start(&network, 1, cluster().mode(ModePolicy::Client)).await[0];
            network.sleep(delay).await;

            let writing = async {
                for key in 0..20 {
                    client.put(key.to_string(), "v").await.unwrap();
                }
            };
            let leaving = async {
                network.sleep(4 * LATENCY).await;
                leave_together(&nodes[3..]).await;
            };
            tokio::join!(writing, leaving);
        });
    }
}

#[test]
fn a_client_counts_the_nodes_that_join_right_after_other_nodes_have_left() {
    testing::run(6, async |network| {
        let nodes = start(&network, 7, cluster()).await;
        let client = &start(&network, 1, cluster().mode(ModePolicy::Client)).await[0];
        client.put("key", "old").wait_for_all().await.unwrap();
        for node in &nodes[3..] {
            node.cluster().leave(|_| ()).await.unwrap();
            client.put("key", "old").wait_for_all().await.unwrap();
            node.shutdown().await.unwrap();
        }

        let joined = network.start_many(4, cluster()).await.unwrap();
        network.sleep(MINUTE / 4).await;
        network.partition(&joined);
        let result = client.put("key", "new").await;
        assert!(result.is_err(), "3 of 7 nodes are not a quorum: {result:?}");
    });
}

#[test]
fn no_node_leaves_if_the_absent_nodes_would_become_a_quorum() {
    testing::run(7, async |network| {
        let nodes = start(&network, 5, cluster()).await;
        nodes[0].put("key", "old").wait_for_all().await.unwrap();
        for node in &nodes[1..3] {
            node.shutdown().await.unwrap();
        }
        nodes[0].delete("key").await.unwrap();

        let result = nodes[4].cluster().leave(|_| ()).await;
        assert!(
            matches!(
                result,
                Err(LeaveError::MajorityAbsent {
                    absent: 2,
                    remaining: 4
                })
            ),
            "{result:?}"
        );

        let returned = network.restart(&nodes[1]).await.unwrap();
        network.sleep(MINUTE / 4).await;
        leave_together(&nodes[3..]).await;
        assert_eq!(value_of(&returned, "key").await, None);
    });
}

#[test]
fn a_client_returns_to_servers_that_have_restarted() {
    // An operation finds the servers immediately. An idle client asks its bootstrap node each minute.
    for (kind, is_idle) in KINDS
        .into_iter()
        .flat_map(|kind| [(kind, false), (kind, true)])
    {
        testing::run(8, async |network| {
            let builder = Node::builder().network_kind(kind);
            start(&network, 1, builder.clone().stores(false)).await;
            let servers = start(&network, 2, builder.clone()).await;
            let client = &start(&network, 1, builder.mode(ModePolicy::Client)).await[0];
            client.put("key", "old").await.unwrap();

            join_all(servers.iter().map(|server| network.crash(server))).await;
            for _ in 0..2 {
                client.get("missing").await.unwrap_err();
                network.sleep(MINUTE / 4).await;
            }
            let health = client.diagnostics().health().await.unwrap();
            assert_ne!(health.state(), HealthState::Healthy, "{kind}");

            for server in &servers {
                network.restart(server).await.unwrap();
            }
            network.sleep(MINUTE / 4).await;
            if is_idle {
                network.sleep(MINUTE).await;
                assert!(is_ready(client).await, "{kind}");
            }
            let stored = client.put("key", "new").await.unwrap();
            assert_eq!(stored.replicas.replicas, 2, "{kind}");
        });
    }
}
