//! Lookups, puts and gets among nodes of rust-libp2p in one process, over QUIC. Prints one JSON
//! object.
//!
//! The work equals the scenarios `rates` and `latencies --own-subnets` of
//! `tests/benches/benches/network`. A failed or wrong operation fails the program, unless nodes
//! were killed before: then it is counted.
//!
//! ```text
//! libp2p-network rates|latencies NODES OPERATIONS
//! ```

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use libp2p::kad::store::{MemoryStore, MemoryStoreConfig};
use libp2p::kad::{self, GetRecordOk, K_VALUE, KBucketKey, QueryId, QueryResult, Quorum, Record};
use libp2p::swarm::{NetworkBehaviour, SwarmEvent};
use libp2p::{Multiaddr, PeerId, StreamProtocol, Swarm, SwarmBuilder, identify};
use tokio::sync::{mpsc, oneshot};

const PROTOCOL: StreamProtocol = StreamProtocol::new("/bench/kad/1.0.0");

/// Operations in flight while rates are measured, and while latencies are measured.
const CONCURRENCY: usize = 32;
const LATENCY_CONCURRENCY: usize = 8;

/// Joins in flight before latencies are measured.
const JOIN_CONCURRENCY: usize = 16;

const KILLED_PERCENT: usize = 15;

const VALUE_BYTES: usize = 1024;

/// Lookups that open connections before the measurement.
const WARM_UP_LOOKUPS: usize = 200;

/// A lookup may miss this many of the k closest nodes: rust-libp2p does not promise exact results.
const MAX_MISSED: usize = 2;

/// With the default of 10 s, the measurement would include new handshakes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Time for the automatic bootstraps that follow the joins.
const SETTLE_TIME: Duration = Duration::from_secs(3);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [scenario, count, operations] = &arguments[..] else {
        bail!("usage: libp2p-network rates|latencies NODES OPERATIONS");
    };
    let count: usize = count.parse()?;
    ensure!(
        count > K_VALUE.get() + 1,
        "gets need a node that holds no replica"
    );
    match scenario.as_str() {
        "rates" => rates(count, operations.parse()?).await,
        "latencies" => latencies(count, operations.parse()?).await,
        _ => bail!("unknown scenario: {scenario}"),
    }
}

async fn rates(count: usize, operations: usize) -> Result<()> {
    let mut nodes = vec![Node::spawn(Ipv4Addr::LOCALHOST, operations).await?];
    while nodes.len() < count {
        let node = Node::spawn(Ipv4Addr::LOCALHOST, operations).await?;
        node.join(&nodes[0]).await?;
        nodes.push(node);
    }
    tokio::time::sleep(SETTLE_TIME).await;

    // The expected results are computed outside the measured time.
    let plans: Vec<_> = (0..operations + WARM_UP_LOOKUPS)
        .map(|number| Plan::new(&nodes, number))
        .collect();
    let (warm_up, plans) = plans.split_at(WARM_UP_LOOKUPS);
    rate(warm_up, async |plan| plan.find_closest().await.map(drop)).await?;
    let lookups = rate(plans, Plan::lookup).await?;
    let puts = rate(plans, Plan::put).await?;
    let gets = rate(plans, Plan::get).await?;
    println!(
        r#"{{"lookups_per_second": {lookups}, "puts_per_second": {puts}, "gets_per_second": {gets}}}"#
    );
    Ok(())
}

async fn latencies(count: usize, operations: usize) -> Result<()> {
    let mut nodes = Vec::new();
    for number in 0..count {
        nodes.push(Node::spawn(own_subnet(number), 2 * operations).await?);
    }
    let joins = nodes[1..].iter().map(|node| node.join(&nodes[0]));
    let mut results = vec![("join", "", measure(joins, JOIN_CONCURRENCY).await)];
    tokio::time::sleep(SETTLE_TIME).await;

    // Each kind of operation has keys of its own, so that it finds no connections to their holders.
    let plans = |nodes, kind: usize| -> Vec<_> {
        let numbers = kind * operations..(kind + 1) * operations;
        numbers.map(|number| Plan::new(nodes, number)).collect()
    };
    let values = plans(&nodes, 1);
    results.extend([
        ("lookup", "", latency(&plans(&nodes, 0), Plan::lookup).await),
        ("put", "", latency(&values, Plan::put_with_quorum).await),
        ("get", "", latency(&values, Plan::get).await),
    ]);
    for (name, _, latencies) in &results {
        ensure!(latencies.failed == 0, "{} {name}s failed", latencies.failed);
    }

    let living = &nodes[..count - count * KILLED_PERCENT / 100];
    for number in living.len()..count {
        disconnect(own_subnet(number))?;
    }
    let dead = "_with_dead";
    results.extend([
        ("get", dead, latency(&plans(living, 1), Plan::get).await),
        (
            "lookup",
            dead,
            latency(&plans(living, 3), Plan::lookup).await,
        ),
        (
            "put",
            dead,
            latency(&plans(living, 4), Plan::put_with_quorum).await,
        ),
    ]);
    let figures = results.iter().map(|(name, suffix, latencies)| {
        let Latencies { p50, p99, failed } = latencies;
        format!(r#""{name}_ms{suffix}": {p50}, "{name}_p99_ms{suffix}": {p99}, "failed_{name}s{suffix}": {failed}"#)
    });
    println!("{{{}}}", figures.collect::<Vec<_>>().join(", "));
    Ok(())
}

/// The address of a node in its own /24.
fn own_subnet(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 128 + (number / 256) as u8, number as u8, 1)
}

/// Drops all packets of an address in this network namespace. A swarm that is dropped would notify
/// its peers.
fn disconnect(host: Ipv4Addr) -> Result<()> {
    let arguments = [
        "route",
        "add",
        "blackhole",
        &host.to_string(),
        "table",
        "local",
    ];
    let status = Command::new("ip").args(arguments).status()?;
    ensure!(status.success(), "{host} could not be disconnected");
    Ok(())
}

/// The median and the 99th percentile of some operations in milliseconds, failed ones included.
struct Latencies {
    p50: f64,
    p99: f64,
    failed: usize,
}

async fn latency<'a>(
    plans: &[Plan<'a>],
    operation: impl AsyncFn(&Plan<'a>) -> Result<()>,
) -> Latencies {
    measure(
        plans.iter().map(|plan| operation(plan)),
        LATENCY_CONCURRENCY,
    )
    .await
}

async fn measure(
    operations: impl Iterator<Item = impl Future<Output = Result<()>>>,
    concurrency: usize,
) -> Latencies {
    let timed = stream::iter(operations).map(async |operation| {
        let started_at = Instant::now();
        let has_failed = operation.await.is_err();
        (started_at.elapsed(), has_failed)
    });
    let mut outcomes: Vec<_> = timed.buffer_unordered(concurrency).collect().await;
    outcomes.sort_unstable();
    let percentile = |percent: usize| {
        let (elapsed, _) = outcomes[(outcomes.len() * percent).div_ceil(100) - 1];
        elapsed.as_secs_f64() * 1e3
    };
    Latencies {
        p50: percentile(50),
        p99: percentile(99),
        failed: outcomes
            .iter()
            .filter(|(_, has_failed)| *has_failed)
            .count(),
    }
}

/// Runs an operation for each plan, and returns the operations per second.
async fn rate<'a>(
    plans: &[Plan<'a>],
    operation: impl AsyncFn(&Plan<'a>) -> Result<()>,
) -> Result<f64> {
    let started_at = Instant::now();
    let operations = stream::iter(plans).map(|plan| operation(plan));
    operations
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await?;
    Ok(plans.len() as f64 / started_at.elapsed().as_secs_f64())
}

/// One key, and the nodes that look it up, store it and read it.
struct Plan<'a> {
    record: Record,
    writer: &'a Node,
    /// The k closest nodes other than the writer.
    holders: Vec<PeerId>,
    /// A node without a replica.
    reader: &'a Node,
}

impl<'a> Plan<'a> {
    fn new(nodes: &'a [Node], number: usize) -> Self {
        let record = Record::new(
            number.to_be_bytes().to_vec(),
            format!("{number:VALUE_BYTES$}").into_bytes(),
        );
        let writer = &nodes[number % nodes.len()];
        let target = KBucketKey::new(record.key.clone());
        let mut others: Vec<_> = nodes.iter().filter(|node| node.id != writer.id).collect();
        others.sort_by_cached_key(|node| KBucketKey::from(node.id).distance(&target));
        let (holders, rest) = others.split_at(K_VALUE.get());
        Self {
            record,
            writer,
            holders: holders.iter().map(|node| node.id).collect(),
            reader: rest[number % rest.len()],
        }
    }

    async fn find_closest(&self) -> Result<Vec<PeerId>> {
        let key = self.record.key.to_vec();
        match self
            .writer
            .query(|kad| Ok(kad.get_closest_peers(key)))
            .await?
        {
            QueryResult::GetClosestPeers(Ok(found)) => {
                Ok(found.peers.iter().map(|peer| peer.peer_id).collect())
            }
            other => bail!("a lookup failed: {other:?}"),
        }
    }

    async fn lookup(&self) -> Result<()> {
        let found = self.find_closest().await?;
        let missed = self.holders.iter().filter(|id| !found.contains(id)).count();
        ensure!(
            missed <= MAX_MISSED,
            "a lookup missed {missed} of the closest nodes"
        );
        Ok(())
    }

    async fn put(&self) -> Result<()> {
        self.put_with(Quorum::All).await
    }

    /// A put that waits for as many replicas as a default put of Nautilus KAD.
    async fn put_with_quorum(&self) -> Result<()> {
        let replicas = (K_VALUE.get() * 3 / 4).try_into()?;
        self.put_with(Quorum::N(replicas)).await
    }

    async fn put_with(&self, quorum: Quorum) -> Result<()> {
        let record = self.record.clone();
        match self
            .writer
            .query(move |kad| Ok(kad.put_record(record, quorum)?))
            .await?
        {
            QueryResult::PutRecord(Ok(_)) => Ok(()),
            other => bail!("a put failed: {other:?}"),
        }
    }

    async fn get(&self) -> Result<()> {
        let key = self.record.key.clone();
        match self.reader.query(|kad| Ok(kad.get_record(key))).await? {
            QueryResult::GetRecord(Ok(GetRecordOk::FoundRecord(found)))
                if found.record.value == self.record.value =>
            {
                Ok(())
            }
            other => bail!("a get failed: {other:?}"),
        }
    }
}

type Kademlia = kad::Behaviour<MemoryStore>;

/// Kademlia learns the addresses of inbound peers only through identify.
#[derive(NetworkBehaviour)]
struct Behaviour {
    kad: Kademlia,
    identify: identify::Behaviour,
}

struct Query {
    start: Box<dyn FnOnce(&mut Kademlia) -> Result<QueryId> + Send>,
    reply: oneshot::Sender<Result<QueryResult>>,
}

/// A handle to the task that drives one swarm.
struct Node {
    id: PeerId,
    address: Multiaddr,
    queries: mpsc::Sender<Query>,
}

impl Node {
    async fn spawn(host: Ipv4Addr, max_records: usize) -> Result<Self> {
        let mut swarm = SwarmBuilder::with_new_identity()
            .with_tokio()
            .with_quic()
            .with_behaviour(|key| {
                let id = key.public().to_peer_id();
                let limits = MemoryStoreConfig {
                    max_records,
                    ..MemoryStoreConfig::default()
                };
                Behaviour {
                    kad: Kademlia::with_config(
                        id,
                        MemoryStore::with_config(id, limits),
                        kad::Config::new(PROTOCOL),
                    ),
                    identify: identify::Behaviour::new(identify::Config::new(
                        "/bench/1".into(),
                        key.public(),
                    )),
                }
            })?
            .with_swarm_config(|config| config.with_idle_connection_timeout(IDLE_TIMEOUT))
            .build();
        swarm.behaviour_mut().kad.set_mode(Some(kad::Mode::Server));
        swarm.listen_on(format!("/ip4/{host}/udp/0/quic-v1").parse()?)?;
        let SwarmEvent::NewListenAddr { address, .. } = swarm.select_next_some().await else {
            bail!("the node does not listen");
        };
        let id = *swarm.local_peer_id();
        let (queries, inbox) = mpsc::channel(CONCURRENCY);
        tokio::spawn(drive(swarm, inbox));
        Ok(Self {
            id,
            address,
            queries,
        })
    }

    async fn join(&self, first: &Node) -> Result<()> {
        let id = first.id;
        let address = first.address.clone();
        let bootstrap = move |kad: &mut Kademlia| {
            kad.add_address(&id, address);
            Ok(kad.bootstrap()?)
        };
        match self.query(bootstrap).await? {
            QueryResult::Bootstrap(Ok(_)) => Ok(()),
            other => bail!("a join failed: {other:?}"),
        }
    }

    /// Starts a query, and returns its last result, or the first record that it finds.
    async fn query(
        &self,
        start: impl FnOnce(&mut Kademlia) -> Result<QueryId> + Send + 'static,
    ) -> Result<QueryResult> {
        let start = Box::new(start);
        let (reply, result) = oneshot::channel();
        self.queries
            .send(Query { start, reply })
            .await
            .ok()
            .context("the node has stopped")?;
        result.await?
    }
}

async fn drive(mut swarm: Swarm<Behaviour>, mut inbox: mpsc::Receiver<Query>) {
    let mut replies = HashMap::new();
    loop {
        let event = tokio::select! {
            event = swarm.select_next_some() => event,
            query = inbox.recv() => {
                let Some(Query { start, reply }) = query else { return };
                match start(&mut swarm.behaviour_mut().kad) {
                    Ok(id) => drop(replies.insert(id, reply)),
                    Err(error) => drop(reply.send(Err(error))),
                }
                continue;
            }
        };
        let kad = &mut swarm.behaviour_mut().kad;
        match event {
            SwarmEvent::Behaviour(BehaviourEvent::Identify(identify::Event::Received {
                peer_id,
                info,
                ..
            })) => {
                for address in info.listen_addrs {
                    kad.add_address(&peer_id, address);
                }
            }
            SwarmEvent::Behaviour(BehaviourEvent::Kad(kad::Event::OutboundQueryProgressed {
                id,
                result,
                step,
                ..
            })) if step.last || matches!(result, QueryResult::GetRecord(_)) => {
                // A get would continue after its first record.
                if let Some(mut query) = kad.query_mut(&id) {
                    query.finish();
                }
                if let Some(reply) = replies.remove(&id) {
                    drop(reply.send(Ok(result)));
                }
            }
            _ => {}
        }
    }
}
