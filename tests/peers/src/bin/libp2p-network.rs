//! Lookups, puts and gets among nodes of rust-libp2p in one process, over QUIC.
//!
//! The scenarios equal the scenarios of `tests/benches/benches/network` with the same names, and
//! print one JSON object. A failed or wrong operation fails the program, unless nodes were killed
//! before: then it is counted. `pairs.py` describes the input and the output of `commands`.
//!
//! ```text
//! libp2p-network rates|pair-rates|latencies NODES OPERATIONS
//! libp2p-network commands NODES
//! ```

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use libp2p::kad::store::{MemoryStore, MemoryStoreConfig};
use libp2p::kad::{
    self, GetRecordError, GetRecordOk, K_VALUE, KBucketKey, QueryId, QueryResult, Quorum, Record,
    RecordKey,
};
use libp2p::swarm::{NetworkBehaviour, SwarmEvent};
use libp2p::{Multiaddr, PeerId, StreamProtocol, Swarm, SwarmBuilder, identify};
use tokio::sync::{mpsc, oneshot};

const USAGE: &str = "usage: libp2p-network rates|pair-rates|latencies NODES OPERATIONS
       libp2p-network commands NODES";

const PROTOCOL: StreamProtocol = StreamProtocol::new("/bench/kad/1.0.0");

/// Operations in flight while rates are measured, and while latencies are measured.
const CONCURRENCY: usize = 32;
const LATENCY_CONCURRENCY: usize = 8;

/// Joins in flight before latencies are measured.
const JOIN_CONCURRENCY: usize = 16;

const KILLED_PERCENT: usize = 15;

/// The default quorums of Nautilus KAD, which overlap among 20 holders. rust-libp2p leaves the read
/// quorum to the application.
const WRITE_QUORUM: Quorum = Quorum::N(NonZeroUsize::new(11).unwrap());
const READ_QUORUM: usize = 11;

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
    let [scenario, count, rest @ ..] = &arguments[..] else {
        bail!(USAGE);
    };
    let count: usize = count.parse()?;
    ensure!(
        count > K_VALUE.get() + 1,
        "gets need a node that holds no replica"
    );
    match (scenario.as_str(), rest) {
        ("rates", [operations]) => rates(count, operations.parse()?).await,
        ("pair-rates", [operations]) => pair_rates(count, operations.parse()?).await,
        ("latencies", [operations]) => latencies(count, operations.parse()?).await,
        ("commands", []) => commands(count).await,
        _ => bail!(USAGE),
    }
}

/// Starts a network on loopback and opens its connections, with keys that the operations do not use.
async fn start_warm_network(count: usize, operations: usize) -> Result<Vec<Node>> {
    let mut nodes = vec![Node::spawn(Ipv4Addr::LOCALHOST, operations).await?];
    while nodes.len() < count {
        let node = Node::spawn(Ipv4Addr::LOCALHOST, operations).await?;
        node.join(&nodes[0]).await?;
        nodes.push(node);
    }
    tokio::time::sleep(SETTLE_TIME).await;

    let warm_up = Plan::many(&nodes, operations..operations + WARM_UP_LOOKUPS);
    rate(&warm_up, async |plan| plan.find_closest().await.map(drop)).await?;
    Ok(nodes)
}

async fn rates(count: usize, operations: usize) -> Result<()> {
    let nodes = start_warm_network(count, operations).await?;
    let plans = Plan::many(&nodes, 0..operations);

    let lookups = rate(&plans, Plan::lookup).await?;
    let puts = rate(&plans, Plan::put).await?;
    let gets = rate(&plans, Plan::get).await?;
    println!(
        r#"{{"lookups_per_second": {lookups}, "puts_per_second": {puts}, "gets_per_second": {gets}}}"#
    );
    Ok(())
}

async fn pair_rates(count: usize, operations: usize) -> Result<()> {
    let nodes = start_warm_network(count, operations).await?;
    let plans = Plan::many(&nodes, 0..operations);

    let puts = rate(&plans, Plan::put).await?;
    let first = rate(&plans, Plan::get).await?;
    let newest = rate(&plans, Plan::get_with_quorum).await?;
    println!(
        r#"{{"puts_per_second": {puts}, "first_gets_per_second": {first}, "newest_gets_per_second": {newest}}}"#
    );
    Ok(())
}

/// Starts nodes in their own subnets. Returns the nodes, and the latencies of their joins.
async fn start_in_subnets(count: usize, max_records: usize) -> Result<(Vec<Node>, Latencies)> {
    let mut nodes = Vec::new();
    for number in 0..count {
        nodes.push(Node::spawn(own_subnet(number), max_records).await?);
    }
    let joins = nodes[1..].iter().map(|node| node.join(&nodes[0]));
    let joins = measure(joins, JOIN_CONCURRENCY).await;
    Ok((nodes, joins))
}

async fn commands(count: usize) -> Result<()> {
    let (nodes, joins) = start_in_subnets(count, count).await?;
    ensure!(joins.failed == 0, "{} joins failed", joins.failed);
    println!("{{}}");

    // Reading blocks only the main thread, which runs no tasks.
    for line in std::io::stdin().lines() {
        let words: Vec<_> = line?.split(' ').map(str::to_owned).collect();
        ensure!(words.len() >= 3, "invalid command: {words:?}");
        let number: usize = words[1].parse()?;
        let node = nodes.get(number).context("unknown node")?.clone();
        tokio::spawn(async move { run_command(&node, &words[0], &words[2], words.get(3)).await });
    }
    Ok(())
}

async fn run_command(node: &Node, verb: &str, name: &str, value: Option<&String>) {
    let key = RecordKey::new(&name);
    let started_at = Instant::now();
    let result = match (verb, value) {
        ("put", Some(value)) => {
            let record = Record::new(key, value.clone().into_bytes());
            node.put(record, WRITE_QUORUM).await.map(|()| Vec::new())
        }
        ("get", None) => node.get(key, READ_QUORUM).await,
        ("first", None) => node.get(key, 1).await,
        _ => Err(anyhow!("invalid command: {verb}")),
    };
    let ms = started_at.elapsed().as_secs_f64() * 1e3;

    if let Err(error) = &result {
        eprintln!("error: {name}: {error}");
    }
    let is_ok = result.is_ok();
    let newest = result.into_iter().flatten().max().unwrap_or_default();
    let value = String::from_utf8_lossy(&newest);
    println!(r#"{{"key": "{name}", "ms": {ms}, "ok": {is_ok}, "value": "{value}"}}"#);
}

async fn latencies(count: usize, operations: usize) -> Result<()> {
    let (nodes, joins) = start_in_subnets(count, operations).await?;
    let mut results = vec![("join", "", joins)];
    tokio::time::sleep(SETTLE_TIME).await;

    // Each kind of operation has keys of its own, so that it finds no connections to their holders.
    let plans = |nodes, kind: usize| Plan::many(nodes, kind * operations..(kind + 1) * operations);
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
    let lookups = latency(&plans(living, 2), Plan::lookup).await;
    results.push(("lookup", "_with_dead", lookups));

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
    /// Computes the expected results before the measured time begins.
    fn many(nodes: &'a [Node], numbers: Range<usize>) -> Vec<Self> {
        numbers.map(|number| Self::new(nodes, number)).collect()
    }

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
        self.writer.put(self.record.clone(), Quorum::All).await
    }

    async fn put_with_quorum(&self) -> Result<()> {
        self.writer.put(self.record.clone(), WRITE_QUORUM).await
    }

    async fn get(&self) -> Result<()> {
        self.get_replicas(1).await
    }

    async fn get_with_quorum(&self) -> Result<()> {
        self.get_replicas(READ_QUORUM).await
    }

    async fn get_replicas(&self, count: usize) -> Result<()> {
        let values = self.reader.get(self.record.key.clone(), count).await?;
        let correct = values
            .iter()
            .filter(|value| **value == self.record.value)
            .count();
        ensure!(
            correct == count,
            "a get found {correct} of {count} replicas"
        );
        Ok(())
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
    reply: Reply,
}

/// The results of a running query, and their receiver.
struct Reply {
    results: Vec<QueryResult>,
    /// The number of results that ends the query early.
    limit: usize,
    sender: oneshot::Sender<Result<Vec<QueryResult>>>,
}

/// A handle to the task that drives one swarm.
#[derive(Clone)]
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

    async fn put(&self, record: Record, quorum: Quorum) -> Result<()> {
        let put = move |kad: &mut Kademlia| Ok(kad.put_record(record, quorum)?);
        match self.query(put).await? {
            QueryResult::PutRecord(Ok(_)) => Ok(()),
            other => bail!("a put failed: {other:?}"),
        }
    }

    /// Returns the values of the first `count` replicas, or fewer if the lookup ends before.
    async fn get(&self, key: RecordKey, count: usize) -> Result<Vec<Vec<u8>>> {
        let results = self.collect(count, |kad| Ok(kad.get_record(key))).await?;
        let mut values = Vec::new();
        for result in results {
            match result {
                QueryResult::GetRecord(Ok(GetRecordOk::FoundRecord(found))) => {
                    values.push(found.record.value);
                }
                QueryResult::GetRecord(Ok(_) | Err(GetRecordError::NotFound { .. })) => {}
                other => bail!("a get failed: {other:?}"),
            }
        }
        Ok(values)
    }

    /// Runs a query to its end, and returns its last result.
    async fn query(
        &self,
        start: impl FnOnce(&mut Kademlia) -> Result<QueryId> + Send + 'static,
    ) -> Result<QueryResult> {
        let mut results = self.collect(usize::MAX, start).await?;
        results.pop().context("the query has no result")
    }

    /// Runs a query until it ends or has `limit` results.
    async fn collect(
        &self,
        limit: usize,
        start: impl FnOnce(&mut Kademlia) -> Result<QueryId> + Send + 'static,
    ) -> Result<Vec<QueryResult>> {
        let start = Box::new(start);
        let (sender, result) = oneshot::channel();
        let reply = Reply {
            results: Vec::new(),
            limit,
            sender,
        };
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
                    Err(error) => drop(reply.sender.send(Err(error))),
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
            })) => {
                let Some(reply) = replies.get_mut(&id) else {
                    continue;
                };
                reply.results.push(result);
                if !step.last && reply.results.len() < reply.limit {
                    continue;
                }

                // A get would continue until it has asked all of the closest nodes.
                if let Some(mut query) = kad.query_mut(&id) {
                    query.finish();
                }
                if let Some(reply) = replies.remove(&id) {
                    drop(reply.sender.send(Ok(reply.results)));
                }
            }
            _ => {}
        }
    }
}
