//! The nodes of the demo.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_core::{ErrorChain, Key, NodeId};
use kad_net::WireAddress as _;
use kad_store::{RedbBackend, RedbConfig};
use tokio::time::sleep;

use crate::api::types::Code;
use crate::cli::daemon;
use crate::cli::failure::Failure;
use crate::cli::format::counted;
use crate::cli::progress::Progress;
use crate::net::QuicLimits;
use crate::unstable::Internals;
use crate::{AppNode, Apps, Builder, Config};

/// Nodes that join, or repair, at a time.
const PARALLELISM: usize = 8;

/// The demo fails if a repair adds no replica for this time.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);

/// The shortest pause between two counts of the replicas, and between two rounds of repairs.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The running nodes. The first node is the bootstrap node, and is never killed.
pub(super) struct Network {
    nodes: Vec<AppNode>,
}

/// The replicas of each record.
pub(super) struct Holders(BTreeMap<Key, Replicas>);

#[derive(Clone)]
struct Replicas {
    /// The nodes that hold the record.
    nodes: Vec<NodeId>,
    /// The replicas that the record should have in a network of this size.
    replication_factor: usize,
}

impl Network {
    /// Starts nodes that join through the first node. They keep their records in the directory
    /// `stores`, or else in memory.
    pub(super) async fn start(count: usize, stores: Option<&Path>) -> Result<Self, Failure> {
        let bar = Progress::items("starting nodes", count);
        let mut nodes = vec![Apps::new().spawn(builder(0, stores)?).await?];
        let bootstrap = address(&nodes[0]);
        let joining = (1..count).map(async |number| {
            let builder = builder(number, stores)?.bootstrap(bootstrap);
            let node = Apps::new().spawn(builder).await?;
            node.joined().await?;
            Ok::<_, Failure>(node)
        });
        let mut joining = stream::iter(joining).buffered(PARALLELISM);
        while let Some(node) = joining.try_next().await? {
            nodes.push(node);
            bar.set_count(nodes.len(), count);
        }
        Ok(Self { nodes })
    }

    pub(super) fn nodes(&self) -> &[AppNode] {
        &self.nodes
    }

    /// The node that stores the value.
    pub(super) fn writer(&self) -> &AppNode {
        &self.nodes[self.nodes.len() - 1]
    }

    pub(super) async fn mean_contacts(&self) -> Result<usize, Failure> {
        let mut sum = 0;
        for node in &self.nodes {
            sum += node.peers().contacts().await?.len();
        }
        Ok(sum / self.nodes.len())
    }

    /// The nodes to kill: the writer, and nodes at even steps of their distance to the key. So the
    /// holders lose the same share as the whole network, in every run.
    pub(super) fn choose_victims(&self, key: Key, count: usize) -> BTreeSet<NodeId> {
        let Some(steps) = count.checked_sub(1) else {
            return BTreeSet::new();
        };
        let mut others = Vec::from_iter(
            self.nodes[1..self.nodes.len() - 1]
                .iter()
                .map(|node| node.id()),
        );
        others.sort_unstable_by_key(|id| id.distance(key));
        let victims = (0..steps).map(|step| others[step * others.len() / steps]);
        victims.chain([self.writer().id()]).collect()
    }

    /// The survivor with the longest way to the key: its closest contact is the farthest. Many nodes
    /// of a small network know the closest node already.
    pub(super) async fn choose_reader(
        &self,
        key: Key,
        victims: &BTreeSet<NodeId>,
    ) -> Result<AppNode, Failure> {
        let mut candidates = BTreeMap::new();
        for node in self
            .nodes
            .iter()
            .filter(|node| !victims.contains(&node.id()))
        {
            let contacts = node.peers().contacts().await?;
            let distances = contacts.iter().map(|(_, contact)| contact.id.distance(key));
            let own_distance = node.id().distance(key);
            let first_hop = distances.fold(own_distance, Ord::min);
            candidates.insert((first_hop, own_distance), node);
        }
        let (_, reader) = candidates.pop_last().expect("the first node survives");
        Ok(reader.clone())
    }

    pub(super) fn kill(&mut self, victims: &BTreeSet<NodeId>) {
        for node in self
            .nodes
            .extract_if(.., |node| victims.contains(&node.id()))
        {
            // The node stops sending before it is dropped, so that its peers are not notified. This
            // returns false only without QUIC.
            let _ = Internals::of(&node).blackhole();
        }
    }

    /// Looks into the store of each node.
    pub(super) async fn holders(&self) -> Result<Holders, Failure> {
        let config = Config::default();
        let mut holders = BTreeMap::new();
        for node in &self.nodes {
            let mut records = node.local_store().records(None);
            while let Some(record) = records.try_next().await? {
                let replication_factor = config.replicas(record.entry.content.replicas());
                let replicas = holders.entry(record.entry.key).or_insert_with(|| Replicas {
                    nodes: Vec::new(),
                    replication_factor: replication_factor.min(self.nodes.len()),
                });
                replicas.nodes.push(node.id());
            }
        }
        Ok(Holders(holders))
    }

    /// Runs repairs, until each remaining record has its replicas.
    pub(super) async fn repair(&self) -> Result<Holders, Failure> {
        let _progress = Progress::waiting("repairing");
        tokio::select! {
            restored = self.wait_for_replicas() => restored,
            Err(failure) = self.run_repairs() => Err(failure),
        }
    }

    /// Lets one holder of each record that lacks replicas repair, and then the next holder.
    async fn run_repairs(&self) -> Result<(), Failure> {
        for round in 0.. {
            let holders = self.holders().await?;
            let mut repairers = BTreeSet::new();
            for nodes in holders.incomplete() {
                if !nodes.iter().any(|holder| repairers.contains(holder)) {
                    repairers.insert(nodes[round % nodes.len()]);
                }
            }
            if repairers.is_empty() {
                break;
            }
            let nodes = self.nodes.iter();
            stream::iter(nodes.filter(|node| repairers.contains(&node.id())))
                .map(heal)
                .buffer_unordered(PARALLELISM)
                .try_collect::<()>()
                .await?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn wait_for_replicas(&self) -> Result<Holders, Failure> {
        let mut most_replicas = 0;
        let mut last_progress = Instant::now();
        loop {
            let began = Instant::now();
            let holders = self.holders().await?;
            if holders.incomplete().count() == 0 {
                return Ok(holders);
            }
            if holders.replicas() > most_replicas {
                most_replicas = holders.replicas();
                last_progress = Instant::now();
            } else if last_progress.elapsed() > REPAIR_TIMEOUT {
                let records = counted(holders.incomplete().count() as u64, "record");
                let message = format!("the repair has left {records} with too few replicas");
                return Err(Failure::new(Code::Internal, message));
            }
            // Counting the replicas of a large file must leave time for the repair.
            sleep(POLL_INTERVAL.max(began.elapsed())).await;
        }
    }
}

/// Does now what a node does once an hour: it pings its contacts, and then runs a repair.
async fn heal(node: &AppNode) -> Result<(), Failure> {
    let contacts = node.peers().contacts().await?;
    // The routing table learns the results.
    join_all(contacts.into_iter().map(|(_, contact)| node.ping(contact))).await;
    // A health check starts a repair.
    node.diagnostics().health().await?;
    Ok(())
}

impl Holders {
    pub(super) fn records(&self) -> usize {
        self.0.len()
    }

    pub(super) fn replicas(&self) -> usize {
        self.0.values().map(|replicas| replicas.nodes.len()).sum()
    }

    /// The replicas on all nodes but the victims. A record without such a replica is left out.
    pub(super) fn without(&self, victims: &BTreeSet<NodeId>) -> Self {
        let mut remaining = self.0.clone();
        remaining.retain(|_, replicas| {
            replicas.nodes.retain(|node| !victims.contains(node));
            !replicas.nodes.is_empty()
        });
        Self(remaining)
    }

    /// The holders of each record that lacks replicas.
    fn incomplete(&self) -> impl Iterator<Item = &[NodeId]> {
        let records = self.0.values();
        records
            .filter(|replicas| replicas.nodes.len() < replicas.replication_factor)
            .map(|replicas| replicas.nodes.as_slice())
    }
}

/// The name of the network, which differs between test networks on one machine.
pub(super) fn name() -> String {
    format!("testnet-{}", std::process::id())
}

pub(super) fn address(node: &AppNode) -> SocketAddr {
    node.local().address.sockets()[0]
}

/// A node on loopback.
///
/// The node has no data directory: it would save its contacts there in the background, while the
/// directory is removed.
fn builder(number: usize, stores: Option<&Path>) -> Result<Builder, Failure> {
    let builder = daemon::builder()
        .network(name())
        .listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
        // All nodes share the memory of one machine.
        .quic_limits(QuicLimits::default());
    let Some(directory) = stores else {
        return Ok(builder);
    };
    let path = directory.join(format!("{number}.redb"));
    let store = RedbBackend::open(&path, &RedbConfig::default()).map_err(|error| {
        let error = ErrorChain(&error);
        Failure::usage(format!("{} cannot be created: {error}", path.display()))
    })?;
    Ok(builder.store(store))
}
