//! Imports and batches among peers that are busy or dead.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kad_core::{Contact, ErrorChain};
use kad_net::memory::MemoryTransport;
use kad_net::{Answer, Inbound, Transport, TransportStats};
use kad_node::Node;
use kad_node::testing::{self, Network};
use parking_lot::Mutex;

use super::listing::{export, incomplete};
use super::permanence::cluster;
use crate::support::{HOUR, MINUTE, value_of};

const LATENCY: Duration = Duration::from_millis(10);

/// The requests that a node still accepts, and the requests that it has refused.
struct Load {
    permits: usize,
    refused: usize,
}

/// Refuses a request as busy unless it has a permit for it.
struct Busy(MemoryTransport, Arc<Mutex<Load>>);

impl Transport for Busy {
    type Address = SocketAddr;
    type Reply = <MemoryTransport as Transport>::Reply;
    type Error = <MemoryTransport as Transport>::Error;

    async fn accept(&self) -> Option<Inbound<SocketAddr, Self::Reply>> {
        loop {
            let inbound = self.0.accept().await?;
            let mut load = self.1.lock();
            if load.permits > 0 {
                load.permits -= 1;
                return Some(inbound);
            }
            load.refused += 1;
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

/// A cluster of three nodes that share one supply of permits.
async fn start(network: &Network) -> (Vec<Node>, Arc<Mutex<Load>>) {
    network.set_latency(LATENCY..=LATENCY);
    let load = Arc::new(Mutex::new(Load {
        permits: usize::MAX,
        refused: 0,
    }));
    let address = |host| SocketAddr::from(([10, 1, 0, host], 4000));

    let mut nodes = Vec::new();
    for host in 1..=3 {
        let builder = cluster().bootstrap(address(1));
        let wrap = |transport| Busy(transport, load.clone());
        let node = network.spawn_wrapped(address(host), builder, wrap).await;
        nodes.push(node.unwrap());
    }
    network.sleep(MINUTE).await;
    (nodes, load)
}

/// Lines with distinct keys. Every second pair has a TTL.
fn lines(network: &Network, prefix: &str, count: usize) -> Vec<String> {
    let expires = format!(",\"expires\":{}", (network.now() + HOUR).as_secs());
    let line = |number| {
        let end = if number % 2 == 0 { "" } else { &expires };
        format!("{{\"key\":\"{prefix}/{number}\",\"value\":\"v\"{end}}}\n")
    };
    (0..count).map(line).collect()
}

#[test]
fn concurrent_imports_wait_for_peers_that_accept_few_requests() {
    testing::run(1, async |network| {
        let (nodes, load) = start(&network).await;
        let files = ["a", "b", "c"].map(|prefix| lines(&network, prefix, 30));

        let import = async |(node, lines): (&Node, &Vec<String>)| {
            node.pairs().import(lines.concat().as_bytes()).await
        };
        let throttle = async {
            loop {
                load.lock().permits = 5;
                network.sleep(10 * LATENCY).await;
            }
        };
        let results = tokio::select! {
            biased;
            never = throttle => never,
            results = join_all(nodes.iter().zip(&files).map(import)) => results,
        };
        for imported in results {
            let imported = imported.unwrap();
            assert_eq!((imported.stored, imported.expiring), (30, 15));
        }
        assert!(load.lock().refused > 20);

        load.lock().permits = usize::MAX;
        let mut expected = files.concat();
        let mut exported = export(&nodes[0], "").await.unwrap();
        expected.sort_unstable();
        exported.sort_unstable();
        assert_eq!(exported, expected);
    });
}

#[test]
fn a_batch_waits_for_busy_peers_also_if_another_peer_is_dead() {
    // More than 512 records share their queries.
    for (count, has_dead_peer) in [(520, false), (3, true)] {
        testing::run(2, async |network| {
            let (nodes, load) = start(&network).await;
            if has_dead_peer {
                network.crash(&nodes[2]).await;
            }

            load.lock().permits = 0;
            let pairs = (0..count).map(|number| (number.to_string(), "v"));
            let put = tokio::spawn(nodes[0].put_many(pairs));
            network
                .sleep(Duration::from_secs(if has_dead_peer { 40 } else { 1 }))
                .await;
            assert!(!put.is_finished());
            load.lock().permits = usize::MAX;

            let report = put.await.unwrap().unwrap();
            assert_eq!((report.keys, report.failed), (count, 0));
            assert_eq!(value_of(&nodes[1], "2").await.unwrap(), "v");
        });
    }
}

#[test]
fn an_import_waits_for_peers_that_are_silent_for_some_seconds() {
    for count in [4, 600] {
        testing::run(4, async |network| {
            let (nodes, _) = start(&network).await;
            let input = lines(&network, "a", count).concat();
            network.disconnect(&nodes[0]);
            let (imported, ()) = tokio::join!(nodes[0].pairs().import(input.as_bytes()), async {
                network.sleep(MINUTE / 6).await;
                network.reconnect(&nodes[0]);
            });
            assert_eq!(imported.unwrap().stored, count as u64);
        });
    }
}

#[test]
fn an_import_fails_within_two_minutes_if_its_peers_stay_busy_or_are_dead() {
    for (is_dead, cause) in [(false, "overloaded"), (true, "unreachable")] {
        testing::run(3, async |network| {
            let (nodes, load) = start(&network).await;
            load.lock().permits = 0;
            if is_dead {
                network.crash(&nodes[1]).await;
                network.crash(&nodes[2]).await;
            }

            let began = network.elapsed();
            let imported = incomplete(&nodes[0], lines(&network, "a", 4).concat()).await;
            let waited = network.elapsed() - began;
            assert!(waited < 2 * MINUTE, "{waited:?}");
            assert_eq!(waited < MINUTE, is_dead, "{waited:?}");

            assert_eq!((imported.stored, imported.failures), (0, 4));
            let error = ErrorChain(&imported.failed[0].error).to_string();
            assert!(error.contains(cause), "{error}");
        });
    }
}
