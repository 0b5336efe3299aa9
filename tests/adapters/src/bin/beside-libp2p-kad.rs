//! Puts and gets of the adapter and of libp2p-kad, in the same swarms over QUIC.
//!
//! Both get the quorums of Nautilus KAD: 11 of 20 holders. Each round measures both systems with new keys,
//! and the table has the medians. A failed or wrong operation fails the program.
//!
//! ```text
//! beside-libp2p-kad rates|latencies NODES OPERATIONS
//! ```

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_adapter_tests::on_libp2p::listen;
use kad_node::{NetworkKind, Node};
use libp2p::identity::Keypair;
use libp2p::kad::store::{MemoryStore, MemoryStoreConfig};
use libp2p::kad::{self, GetRecordOk, QueryId, QueryResult, Quorum, Record, RecordKey};
use libp2p::swarm::{NetworkBehaviour, SwarmEvent};
use libp2p::{Multiaddr, PeerId, StreamProtocol, Swarm, SwarmBuilder, identify};
use tokio::sync::{mpsc, oneshot};

const QUORUM: NonZeroUsize = NonZeroUsize::new(11).unwrap();
const ROUNDS: usize = 5;
const VALUE_BYTES: usize = 1024;

/// Operations in flight while rates are measured, and while latencies are measured.
const CONCURRENCY: usize = 32;
const LATENCY_CONCURRENCY: usize = 4;

/// Joins in flight.
const JOIN_CONCURRENCY: usize = 4;

/// With the default of 10 s, libp2p-kad would pay for new handshakes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Time for the work that follows the joins and the puts in the background.
const SETTLE_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
enum System {
    Adapter,
    Libp2pKad,
}

#[derive(Clone, Copy, PartialEq)]
enum Operation {
    Put,
    /// For rates, so that no work is left for the background.
    PutAtAllHolders,
    Get,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [scenario, nodes, operations] = &arguments[..] else {
        bail!("usage: beside-libp2p-kad rates|latencies NODES OPERATIONS");
    };
    let operations: usize = operations.parse()?;
    let (put, concurrency, labels) = match scenario.as_str() {
        "rates" => (
            Operation::PutAtAllHolders,
            CONCURRENCY,
            ["puts/s", "gets/s"],
        ),
        "latencies" => (
            Operation::Put,
            LATENCY_CONCURRENCY,
            ["put, median ms", "get, median ms"],
        ),
        _ => bail!("the scenario is rates or latencies"),
    };
    let peers = start_network(nodes.parse()?).await?;

    // The figures by operation and by system. The first round only opens connections.
    let mut figures: [[Vec<f64>; 2]; 2] = Default::default();
    for round in 0..=ROUNDS {
        for (column, system) in [System::Adapter, System::Libp2pKad].into_iter().enumerate() {
            for (row, operation) in [put, Operation::Get].into_iter().enumerate() {
                tokio::time::sleep(SETTLE_TIME).await;
                let numbers = round * operations..(round + 1) * operations;
                let runs =
                    stream::iter(numbers).map(|number| timed(&peers, system, operation, number));

                let started = Instant::now();
                let milliseconds: Vec<f64> =
                    runs.buffer_unordered(concurrency).try_collect().await?;
                let rate = operations as f64 / started.elapsed().as_secs_f64();
                let figure = if scenario == "rates" {
                    rate
                } else {
                    median(milliseconds)
                };
                figures[row][column].extend((round > 0).then_some(figure));
            }
        }
    }

    println!("|  | Nautilus KAD | libp2p-kad | ratio |\n| --- | ---: | ---: | ---: |");
    for (label, row) in labels.into_iter().zip(figures) {
        let [ours, theirs] = row.map(median);
        println!(
            "| {label} | {ours:.0} | {theirs:.0} | {:.2} |",
            ours / theirs
        );
    }
    Ok(())
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Runs one operation, and returns its milliseconds. The reader of a key is not its writer.
async fn timed(peers: &[Peer], system: System, operation: Operation, number: usize) -> Result<f64> {
    let offset = if operation == Operation::Get {
        peers.len() / 2
    } else {
        0
    };
    let peer = &peers[(number + offset) % peers.len()];
    let key = format!("key {number}");
    let value = format!("{number:VALUE_BYTES$}").into_bytes();

    let started = Instant::now();
    let result = match system {
        System::Adapter => peer.on_adapter(operation, key, value).await,
        System::Libp2pKad => peer.on_libp2p_kad(operation, key, value).await,
    };
    result.with_context(|| format!("{system:?}, key {number}"))?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}

async fn start_network(count: usize) -> Result<Vec<Peer>> {
    let first = Peer::start(None).await?;
    let joins = stream::iter(1..count).map(|_| Peer::start(Some(&first)));
    let mut peers: Vec<_> = joins
        .buffer_unordered(JOIN_CONCURRENCY)
        .try_collect()
        .await?;
    peers.push(first);
    Ok(peers)
}

/// libp2p-kad learns the addresses of inbound peers only through identify.
#[derive(NetworkBehaviour)]
struct Both {
    adapter: kad_libp2p::Behaviour,
    kad: kad::Behaviour<MemoryStore>,
    identify: identify::Behaviour,
}

/// A swarm with both systems.
struct Peer {
    id: PeerId,
    address: Multiaddr,
    node: Node,
    queries: mpsc::Sender<(Query, Results)>,
}

enum Query {
    Bootstrap(PeerId, Multiaddr),
    Put(Record, Quorum),
    Get(RecordKey),
}

/// The results of a running query, and their receiver.
struct Results {
    all: Vec<QueryResult>,
    sender: oneshot::Sender<Vec<QueryResult>>,
}

impl Peer {
    async fn start(first: Option<&Self>) -> Result<Self> {
        let key = Keypair::generate_ed25519();
        let id = key.public().to_peer_id();
        let builder = Node::builder().network("bench");
        let builder = match first {
            Some(first) => builder.bootstrap(kad_libp2p::peer(&first.address)?),
            None => builder.network_kind(NetworkKind::Open),
        };
        let (node, adapter) = kad_libp2p::spawn(&key, builder).await?;

        let limits = MemoryStoreConfig {
            max_records: usize::MAX,
            ..MemoryStoreConfig::default()
        };
        let config = kad::Config::new(StreamProtocol::new("/bench/kad/1.0.0"));
        let mut kad = kad::Behaviour::with_config(id, MemoryStore::with_config(id, limits), config);
        kad.set_mode(Some(kad::Mode::Server));
        let identify =
            identify::Behaviour::new(identify::Config::new("/bench/1".into(), key.public()));
        let mut swarm = SwarmBuilder::with_existing_identity(key)
            .with_tokio()
            .with_quic()
            .with_behaviour(|_| Both {
                adapter,
                kad,
                identify,
            })?
            .with_swarm_config(|config| config.with_idle_connection_timeout(IDLE_TIMEOUT))
            .build();
        let address = listen(&mut swarm, "/ip4/127.0.0.1/udp/0/quic-v1".parse()?).await;

        let (queries, inbox) = mpsc::channel(CONCURRENCY);
        tokio::spawn(drive(swarm, inbox));
        let peer = Self {
            id,
            address,
            node,
            queries,
        };
        if let Some(first) = first {
            peer.node.joined().await?;
            peer.query(Query::Bootstrap(first.id, first.address.clone()))
                .await?;
        }
        Ok(peer)
    }

    async fn on_adapter(&self, operation: Operation, key: String, value: Vec<u8>) -> Result<()> {
        match operation {
            Operation::Put => drop(self.node.put(key, value).await?),
            Operation::PutAtAllHolders => drop(self.node.put(key, value).wait_for_all().await?),
            Operation::Get => ensure!(
                self.node
                    .get(key)
                    .await?
                    .is_some_and(|pair| pair.value == value)
            ),
        }
        Ok(())
    }

    async fn on_libp2p_kad(&self, operation: Operation, key: String, value: Vec<u8>) -> Result<()> {
        let key = RecordKey::new(&key);
        if operation == Operation::Get {
            let is_right = |result: &&QueryResult| matches!(result, QueryResult::GetRecord(Ok(GetRecordOk::FoundRecord(found))) if found.record.value == value);
            let results = self.query(Query::Get(key)).await?;
            ensure!(results.iter().filter(is_right).count() == QUORUM.get());
            return Ok(());
        }

        let quorum = if operation == Operation::Put {
            Quorum::N(QUORUM)
        } else {
            Quorum::All
        };
        let results = self
            .query(Query::Put(Record::new(key, value), quorum))
            .await?;
        ensure!(
            matches!(results[..], [QueryResult::PutRecord(Ok(_))]),
            "{results:?}"
        );
        Ok(())
    }

    async fn query(&self, query: Query) -> Result<Vec<QueryResult>> {
        let (sender, results) = oneshot::channel();
        let sent = self
            .queries
            .send((
                query,
                Results {
                    all: Vec::new(),
                    sender,
                },
            ))
            .await;
        sent.ok().context("the swarm has ended")?;
        Ok(results.await?)
    }
}

async fn drive(mut swarm: Swarm<Both>, mut inbox: mpsc::Receiver<(Query, Results)>) {
    let mut running = HashMap::new();
    loop {
        tokio::select! {
            event = swarm.select_next_some() => {
                if let SwarmEvent::Behaviour(event) = event {
                    on_event(&mut swarm.behaviour_mut().kad, event, &mut running);
                }
            }
            Some((query, results)) = inbox.recv() => {
                // The dropped sender fails a query that has not started.
                running.extend(start(&mut swarm.behaviour_mut().kad, query).map(|id| (id, results)));
            }
        }
    }
}

fn start(kad: &mut kad::Behaviour<MemoryStore>, query: Query) -> Option<QueryId> {
    match query {
        Query::Bootstrap(id, address) => {
            kad.add_address(&id, address);
            kad.bootstrap().ok()
        }
        Query::Put(record, quorum) => kad.put_record(record, quorum).ok(),
        Query::Get(key) => Some(kad.get_record(key)),
    }
}

fn on_event(
    kad: &mut kad::Behaviour<MemoryStore>,
    event: BothEvent,
    running: &mut HashMap<QueryId, Results>,
) {
    match event {
        BothEvent::Identify(identify::Event::Received { peer_id, info, .. }) => {
            for address in info.listen_addrs {
                kad.add_address(&peer_id, address);
            }
        }
        BothEvent::Kad(kad::Event::OutboundQueryProgressed {
            id, result, step, ..
        }) => {
            let Some(mut results) = running.remove(&id) else {
                return;
            };
            let is_get = matches!(result, QueryResult::GetRecord(_));
            results.all.push(result);
            let has_quorum = is_get && results.all.len() == QUORUM.get();
            if !step.last && !has_quorum {
                running.insert(id, results);
                return;
            }

            // A get would continue until it has asked all of the closest nodes.
            if let Some(mut query) = kad.query_mut(&id) {
                query.finish();
            }
            let _ = results.sender.send(results.all);
        }
        _ => {}
    }
}
