//! Peers that try to turn repair against honest nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use kad_core::protocol::{Rejection, Request, Response};
use kad_core::record::{Content, Record};
use kad_core::replication::summary::{Difference, Segment};
use kad_net::memory::MemoryTransport;
use kad_net::wire::{Codec, Scope};
use kad_net::{Reply as _, Transport as _};
use kad_node::Node;
use kad_node::testing::{self, Network};

use crate::support::{HOUR, MINUTE, contact, keypair, noise, replicas};

/// A peer without a node, in a subnet of its own.
struct Attacker {
    network: Network,
    transport: MemoryTransport,
    codec: Codec,
}

impl Attacker {
    fn new(network: &Network, number: u8, victim: &Node) -> Self {
        let address = SocketAddr::from(([66, number, 0, 1], 4000));
        Self {
            network: network.clone(),
            transport: network.add_transport(keypair(number.into()).node_id(), address),
            codec: Codec::new(victim.rules().clone(), Scope::Any),
        }
    }

    async fn send(&self, to: &Node, is_client: bool, request: &Request) {
        let frame = self
            .codec
            .encode_request(self.network.now(), is_client, request);
        self.transport
            .request(&contact(to), frame.unwrap())
            .await
            .unwrap();
    }

    fn record(&self, content: Content, value: &[u8]) -> Record {
        let now = self.network.now();
        Record::with_content(content, value, now + 48 * HOUR, self.codec.rules(), now).unwrap()
    }

    /// Lists two new records in each comparison, sends the first, and then fails.
    async fn tease(self, number: u8, fetches: Arc<AtomicUsize>) {
        let mut values = (0_u64..).map(|count| format!("{number} {count}"));
        let mut offered = None;
        while let Some(inbound) = self.transport.accept().await {
            let now = self.network.now();
            let response = match self
                .codec
                .decode_request(now, inbound.frame)
                .unwrap()
                .request
            {
                Request::Ping => Response::Pong {
                    unix: now,
                    observed: inbound.from.address,
                    version: None,
                    network_kind: kad_core::NetworkKind::Open,
                    is_kind_guessed: false,
                    stores: true,
                },
                Request::FindNode { .. } => Response::Nodes {
                    closer: Vec::new(),
                    peer_record: None,
                    stores: true,
                },
                Request::Compare { parts } => {
                    let mut differences = vec![Difference::Same; parts.len()];
                    let Segment {
                        prefix, replicas, ..
                    } = parts[0].0;
                    let content = Content::Plain(replicas);
                    if [Content::PLAIN, Content::CHUNK].contains(&content) {
                        let records = values
                            .by_ref()
                            .map(|value| self.record(content, value.as_bytes()));
                        let mut records = records.filter(|record| prefix.contains(record.key()));
                        let pair = [(); 2].map(|()| records.next().unwrap());
                        let mut marks = pair.each_ref().map(|record| record.as_raw().mark());
                        marks.sort_unstable();
                        differences[0] = Difference::Listed(marks.into());
                        offered = pair.into_iter().next();
                    }
                    Response::Compared {
                        differences,
                        responder: None,
                    }
                }
                Request::Fetch { .. } if let Some(record) = offered.take() => {
                    fetches.fetch_add(1, Relaxed);
                    Response::Fetched {
                        records: vec![record],
                    }
                }
                _ => Response::Rejected(Rejection::Busy),
            };
            let frame = self.codec.encode_response(now, &response).unwrap();
            inbound.reply.send(frame).await;
        }
    }
}

#[test]
fn junk_that_a_node_replicates_does_not_use_up_the_space_for_its_own_writes() {
    testing::run(1, async |network| {
        let builder = Node::builder().max_storage(20_000_000);
        let nodes = network.start_many(5, builder).await.unwrap();
        network.sleep(MINUTE).await;
        let attacker = Attacker::new(&network, 1, &nodes[0]);
        let junk = Vec::from_iter((0..80).map(|seed| {
            let length = if seed < 40 { 250_000 } else { 10_000 };
            attacker.record(Content::PLAIN, &noise(seed, length))
        }));
        for record in &junk {
            let entries = vec![record.clone().into()];
            let store = Request::Store {
                entries,
                is_passed_on: false,
                deployment: None,
            };
            attacker.send(&nodes[0], true, &store).await;
        }
        network.sleep(25 * HOUR).await;
        assert_eq!(
            replicas(&nodes, junk[0].key()).await,
            5,
            "repair spreads the junk"
        );

        for seed in 100..104 {
            let stored = nodes[0]
                .immutable()
                .put(noise(seed, 250_000))
                .wait_for_all()
                .await
                .unwrap();
            assert_eq!(stored.replicas.replicas, 5);
        }
    });
}

#[test]
fn peers_that_send_one_record_and_fail_cause_ever_longer_pauses_of_repair() {
    testing::run(2, async |network| {
        network.set_latency(Duration::from_millis(5)..=Duration::from_millis(10));
        let nodes = network.start_many(2, Node::builder()).await.unwrap();
        let fetches = Arc::new(AtomicUsize::new(0));
        for number in 1..=6 {
            let attacker = Attacker::new(&network, number, &nodes[0]);
            attacker.send(&nodes[0], false, &Request::Ping).await;
            tokio::spawn(attacker.tease(number, fetches.clone()));
        }
        network.sleep(2 * HOUR).await;
        let repairs = nodes[0].diagnostics().stats().await.unwrap().core.repairs;
        assert!(fetches.load(Relaxed) > 0, "the attack has no effect");
        assert!((5..=130).contains(&repairs), "{repairs}");
    });
}
