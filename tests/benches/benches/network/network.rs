//! A network of nodes in one process, and the operations that the benchmark measures.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_core::record::{Content, ReplicaClass, chosen_key, immutable_key};
use kad_core::{Key, NodeId, Parameters};
use kad_net::quic::QuicLimits;
use kad_node::net::{Mdns, WireAddress as _};
use kad_node::{Builder, Node, NodeError};
use kad_store::{RedbBackend, RedbConfig};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use tempfile::TempDir;

const CONCURRENT_REPAIRS: usize = 16;

/// The settings of all nodes.
pub(crate) struct Setup {
    /// Size of a value in bytes.
    pub(crate) value_size: usize,
    /// Whether each node has a database in a temporary directory, or keeps its records in memory.
    pub(crate) has_databases: bool,
    /// Size of each connection pool; `None` for the default.
    pub(crate) connections: Option<usize>,
    /// Whether each node has its own /24 in 10.128.0.0/9, or listens on loopback.
    pub(crate) has_own_subnets: bool,
}

/// The work of all nodes together, background work included.
#[derive(Default)]
pub(crate) struct Cost {
    pub(crate) handshakes: u64,
    pub(crate) requests: u64,
    /// Bytes of requests and responses, without the overhead of QUIC.
    pub(crate) bytes: u64,
    pub(crate) cpu: Duration,
}

/// The results of operations of one kind.
pub(crate) struct Summary {
    pub(crate) count: usize,
    pub(crate) failed: usize,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
    pub(crate) elapsed: Duration,
    pub(crate) cost: Cost,
}

/// The result that a get of a pair waits for.
#[derive(Clone, Copy)]
pub(crate) enum Read {
    /// The first valid replica.
    First,
    /// The newest value among the default quorum.
    Newest,
}

pub(crate) struct Network {
    setup: Setup,
    /// The living nodes. All others have joined through the first.
    nodes: Vec<Node>,
    handshakes_until_usable: Vec<u64>,
    directory: TempDir,
}

impl Network {
    /// Starts the first node.
    pub(crate) async fn start(setup: Setup) -> Result<Self, Box<dyn Error>> {
        let mut network = Self {
            setup,
            nodes: Vec::new(),
            handshakes_until_usable: Vec::new(),
            directory: tempfile::tempdir()?,
        };
        network.nodes.push(network.builder(0).spawn().await?);
        Ok(network)
    }

    fn builder(&self, number: usize) -> Builder {
        let host = if self.setup.has_own_subnets {
            Ipv4Addr::new(10, 128 + (number / 256) as u8, number as u8, 1)
        } else {
            Ipv4Addr::LOCALHOST
        };
        let mut builder = Node::builder()
            .network("bench")
            .listen(SocketAddr::from((host, 0)))
            .mdns(Mdns::Off)
            .port_mapping(false);
        if self.setup.has_databases {
            let path = self.directory.path().join(format!("{number}.redb"));
            builder = builder
                .store(RedbBackend::open(path, &RedbConfig::default()).expect("a new database"));
        }
        match self.setup.connections {
            Some(connections) => {
                let mut limits = QuicLimits::default();
                limits.connections = connections;
                builder.quic_limits(limits)
            }
            None => builder,
        }
    }

    /// Starts further nodes. A node whose first attempt to join fails stays in the network, and
    /// tries again.
    pub(crate) async fn join(&mut self, count: usize, concurrency: usize) -> Summary {
        let first = self.nodes[0].local().address.sockets()[0];
        let before = self.cost().await;
        let joins = (self.nodes.len()..self.nodes.len() + count).map(|number| {
            let builder = self.builder(number).bootstrap(first);
            async move {
                let node = builder.spawn().await.expect("a node starts");
                let joined = node.joined().await;
                let stats = node
                    .diagnostics()
                    .stats()
                    .await
                    .expect("the node is running");
                let joined = joined.inspect_err(|error| eprintln!("error: node {number}: {error}"));
                (node, joined.ok().map(|()| stats.transport.dialled))
            }
        });
        let (results, elapsed) = run(joins, concurrency).await;
        let mut outcomes = Vec::new();
        for (latency, (node, handshakes)) in results {
            self.nodes.push(node);
            self.handshakes_until_usable.extend(handshakes);
            outcomes.push((latency, handshakes.is_some()));
        }
        self.summarize(outcomes, elapsed, &before).await
    }

    /// Lets each node fill its routing table and finish its first repair, which otherwise takes up
    /// to two minutes. Until then, its answers prove nothing about the pairs that it lacks.
    pub(crate) async fn finish_joins(&self) -> Result<(), NodeError> {
        // A health check starts the repair immediately.
        let repairs = self
            .nodes
            .iter()
            .map(async |node| node.diagnostics().health().await.map(drop));
        stream::iter(repairs)
            .buffered(CONCURRENT_REPAIRS)
            .try_collect()
            .await
    }

    /// The nodes in the order of their addresses. Concurrent joins end in another order.
    pub(crate) fn nodes_by_address(&self) -> Vec<Node> {
        let mut nodes = self.nodes.clone();
        nodes.sort_by_key(|node| node.local().address.sockets()[0]);
        nodes
    }

    /// The connections that each node had dialled when it had joined.
    pub(crate) fn handshakes_until_usable(&self) -> &[u64] {
        &self.handshakes_until_usable
    }

    /// Each lookup has to return exactly the k closest of the other nodes.
    pub(crate) async fn lookups(&self, numbers: Range<usize>, concurrency: usize) -> Summary {
        let lookups = numbers.map(|number| {
            let node = self.node(number).clone();
            let target = self.key(number);
            let mut closest = self.by_distance(target);
            closest.retain(|id| *id != node.id());
            closest.truncate(Parameters::default().k.into());
            async move {
                let found = node.closest(target).await;
                found.is_ok_and(|found| found.contacts.iter().map(|contact| contact.id).eq(closest))
            }
        });
        self.measure(lookups.collect(), concurrency).await
    }

    pub(crate) async fn puts(
        &self,
        numbers: Range<usize>,
        concurrency: usize,
        wait_for_all: bool,
    ) -> Summary {
        let puts = numbers.map(|number| {
            let mut put = self.node(number).immutable().put(self.value(number));
            if wait_for_all {
                put = put.wait_for_all();
            }
            async move { put.await.is_ok() }
        });
        self.measure(puts.collect(), concurrency).await
    }

    /// Reads the values of [`puts`](Self::puts), each at a node that is not a holder if there is
    /// such a node.
    pub(crate) async fn gets(&self, numbers: Range<usize>, concurrency: usize) -> Summary {
        let gets = numbers.map(|number| {
            let key = self.key(number);
            let value = self.value(number);
            let mut holders = self.by_distance(key);
            holders.truncate(Parameters::default().k.into());
            let first = number + self.nodes.len() / 2;
            let mut readers = (first..first + self.nodes.len()).map(|number| self.node(number));
            let reader = readers.find(|reader| !holders.contains(&reader.id()));
            let reader = reader.unwrap_or_else(|| self.node(first)).clone();
            async move {
                matches!(reader.immutable().get(key).await, Ok(Some(found)) if found.bytes == value)
            }
        });
        self.measure(gets.collect(), concurrency).await
    }

    /// Stores key-value pairs and waits for all holders. The key of a pair is its number.
    pub(crate) async fn pair_puts(&self, numbers: Range<usize>, concurrency: usize) -> Summary {
        let puts = numbers.map(|number| {
            let node = self.node(number).clone();
            let value = self.value(number);
            async move {
                let key = number.to_be_bytes();
                node.put(key, value).wait_for_all().await.is_ok()
            }
        });
        self.measure(puts.collect(), concurrency).await
    }

    /// Reads the pairs of [`pair_puts`](Self::pair_puts).
    pub(crate) async fn pair_gets(
        &self,
        numbers: Range<usize>,
        concurrency: usize,
        read: Read,
    ) -> Summary {
        let gets = numbers.map(|number| {
            let reader = self.pair_reader(number, read).clone();
            let value = self.value(number);
            async move {
                let key = number.to_be_bytes();
                let found = match read {
                    Read::First => reader.get(key).quorum(1).await,
                    Read::Newest => reader.get(key).await,
                };
                matches!(found, Ok(Some(pair)) if pair.value == value)
            }
        });
        self.measure(gets.collect(), concurrency).await
    }

    /// A node that has not written, stored or read a pair, if the network has enough nodes.
    fn pair_reader(&self, number: usize, read: Read) -> &Node {
        let key = chosen_key(&number.to_be_bytes());
        let writer = self.node(number).id();
        let mut others: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| node.id() != writer)
            .collect();
        others.sort_unstable_by_key(|node| node.id().distance(key));

        let holders = usize::from(Parameters::default().k).min(others.len() - 1);
        let readers = &others[holders..];
        readers[(number + read as usize) % readers.len()]
    }

    /// PINGs between random pairs of nodes, one at a time. In a large network most of them need a
    /// handshake.
    pub(crate) async fn pings(&self, numbers: Range<usize>) -> Summary {
        let pings = numbers.map(|number| {
            let offset = 1 + self.key(number).to_limbs()[0] as usize % (self.nodes.len() - 1);
            let node = self.node(number).clone();
            let peer = self.node(number + offset).local().clone();
            async move { node.ping(peer).await.is_ok() }
        });
        self.measure(pings.collect(), 1).await
    }

    /// Kills the youngest nodes without notifying their peers.
    pub(crate) fn kill(&mut self, percent: u8) {
        let killed = self.nodes.len() * usize::from(percent) / 100;
        for node in self.nodes.split_off(self.nodes.len() - killed) {
            assert!(
                kad_node::unstable::Internals::of(&node).blackhole(),
                "QUIC can drop all packets"
            );
        }
    }

    /// Closes the databases before their directory is removed.
    pub(crate) async fn stop(self) {
        join_all(self.nodes.iter().map(Node::shutdown)).await;
    }

    fn node(&self, number: usize) -> &Node {
        &self.nodes[number % self.nodes.len()]
    }

    fn value(&self, number: usize) -> Vec<u8> {
        format!("{number:size$}", size = self.setup.value_size).into_bytes()
    }

    fn key(&self, number: usize) -> Key {
        immutable_key(Content::Plain(ReplicaClass::All), &self.value(number))
    }

    fn by_distance(&self, target: Key) -> Vec<NodeId> {
        let mut ids: Vec<_> = self.nodes.iter().map(Node::id).collect();
        ids.sort_unstable_by_key(|id| id.distance(target));
        ids
    }

    /// Runs at least one operation. Each resolves to whether its result was correct.
    async fn measure<F>(&self, operations: Vec<F>, concurrency: usize) -> Summary
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let before = self.cost().await;
        let (outcomes, elapsed) = run(operations.into_iter(), concurrency).await;
        self.summarize(outcomes, elapsed, &before).await
    }

    async fn summarize(
        &self,
        mut outcomes: Vec<(Duration, bool)>,
        elapsed: Duration,
        before: &Cost,
    ) -> Summary {
        let count = outcomes.len();
        let after = self.cost().await;
        outcomes.sort_unstable();
        let percentile = |percent: usize| outcomes[(count * percent).div_ceil(100) - 1].0;
        Summary {
            count,
            failed: outcomes
                .iter()
                .filter(|(_, is_correct)| !is_correct)
                .count(),
            p50: percentile(50),
            p99: percentile(99),
            elapsed,
            cost: Cost {
                handshakes: after.handshakes - before.handshakes,
                requests: after.requests - before.requests,
                bytes: after.bytes - before.bytes,
                cpu: after.cpu - before.cpu,
            },
        }
    }

    /// The work since the start.
    async fn cost(&self) -> Cost {
        let mut cost = Cost::default();
        for stats in join_all(self.nodes.iter().map(|node| node.diagnostics().stats())).await {
            let stats = stats.expect("the node is running");
            cost.handshakes += stats.transport.dialled;
            cost.requests += stats.core.requests_sent;
            cost.bytes += stats.transport.bytes_sent;
        }
        let usage = getrusage(UsageWho::RUSAGE_SELF).expect("a process may read its own usage");
        let micros = (usage.user_time() + usage.system_time()).num_microseconds();
        cost.cpu = Duration::from_micros(micros.unsigned_abs());
        cost
    }
}

/// Runs each operation in a task. Returns their latencies and results, and the time for all of
/// them.
async fn run<F>(
    operations: impl Iterator<Item = F>,
    concurrency: usize,
) -> (Vec<(Duration, F::Output)>, Duration)
where
    F: Future<Output: Send> + Send + 'static,
{
    let started_at = Instant::now();
    let tasks = stream::iter(operations).map(async |operation| {
        let timed = tokio::spawn(async {
            let started_at = Instant::now();
            let result = operation.await;
            (started_at.elapsed(), result)
        });
        timed.await.expect("an operation does not panic")
    });
    (
        tasks.buffer_unordered(concurrency).collect().await,
        started_at.elapsed(),
    )
}
