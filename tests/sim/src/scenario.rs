//! Scenarios: a network and its load, described in a TOML file.
//!
//! `kad-sim run FILE.toml` runs a scenario and reports general figures of the network under load.
//! `tests/sim/README.md` lists every field. For anything else, write an experiment in Rust.
//!
//! The phases, in order: nodes join one by one; Sybils join; the network settles; attacks start;
//! values are stored; a share of the nodes crashes; churn starts; the load starts, and is measured
//! after the warm-up.

mod adversaries;
mod error;
mod file;
mod load;
mod parser;
mod phases;
mod tables;
mod values;

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use kad_core::raw::Config;
use kad_core::{Duration, Key};

pub use self::error::ScenarioError;
use crate::batch::Subject;
use crate::experiments::{Setup, node_bytes};
use crate::{Growth, Links, Report, SessionTrace, Sessions, SimAddress, Site};

/// A network, and what happens to it.
#[derive(Debug, Clone)]
pub struct Scenario {
    name: String,
    title: String,
    nodes: usize,
    site: Site,
    growth: Growth,
    settle: Duration,
    dead: f64,
    config: Arc<Config>,
    links: Links,
    partition: Option<Partition>,
    churn: Churn,
    adversaries: Vec<Group>,
    load: Load,
}

/// The churn model.
#[derive(Debug, Clone)]
enum Churn {
    /// No churn.
    Still,
    /// Sessions drawn from distributions.
    Sessions(Sessions),
    /// Sessions replayed from a trace.
    Trace(Arc<SessionTrace>),
}

/// A network partition.
#[derive(Debug, Clone, Copy)]
struct Partition {
    /// The start, relative to that of the measurement.
    at: Duration,
    lasts: Duration,
    /// The share of nodes that are cut off.
    share: f64,
}

/// Adversaries of one kind, which collude.
#[derive(Debug, Clone)]
struct Group {
    kind: Kind,
    members: Members,
    /// Contacts per forged response.
    contacts_per_response: usize,
    /// The number of nodes whose tables are flooded.
    victims: usize,
    /// Requests per victim and second.
    rate: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Silent,
    Lying,
    Flooding,
}

/// The nodes that become adversaries.
#[derive(Debug, Clone)]
enum Members {
    /// This share of the nodes.
    Share(f64),
    /// Additional nodes that join for the attack.
    Sybils {
        count: usize,
        near: Near,
        /// The number of shared subnets that they use; with 0, they are addressed like the other
        /// nodes.
        sites: u8,
    },
}

/// The position of Sybil ids in the key space.
#[derive(Debug, Clone, Copy)]
enum Near {
    /// Anywhere.
    Anywhere,
    /// Closer to this key than any honest node.
    Key(Key),
    /// Closer to the first value's key than any honest node.
    FirstValue,
}

/// The operations that the network performs.
#[derive(Debug, Clone, Copy)]
struct Load {
    /// Values that are stored before the load begins.
    values: usize,
    value_bytes: usize,
    /// Rates per node and second.
    lookups: f64,
    puts: f64,
    gets: f64,
    warm_up: Duration,
    duration: Duration,
}

/// The size limit of a scenario file; the example with every field has about 3 KB.
const MAX_FILE_BYTES: u64 = 1 << 20;

impl Scenario {
    /// Reads a file, and the session trace that it may name.
    ///
    /// # Errors
    /// [`ScenarioError`] says what is wrong, with the line and the field where it can.
    pub fn read(path: &Path) -> Result<Self, ScenarioError> {
        let unreadable =
            |error: io::Error| ScenarioError::new(path, format!("it cannot be read: {error}"));
        let size = fs::metadata(path).map_err(unreadable)?.len();
        if size > MAX_FILE_BYTES {
            let what = format!("it has {size} bytes, more than {MAX_FILE_BYTES}");
            return Err(ScenarioError::new(path, what));
        }
        let text = fs::read_to_string(path).map_err(unreadable)?;
        Self::parse(path, &text)
    }

    /// Takes the text of a file; `path` gives the name, and the folder in which a trace is looked
    /// for.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn parse(path: &Path, text: &str) -> Result<Self, ScenarioError> {
        parser::parse(path, text)
    }

    /// The title given in the file.
    #[must_use]
    pub fn title(&self) -> &str {
        &self.title
    }

    /// The number of nodes in the file, without Sybils.
    #[must_use]
    pub const fn nodes(&self) -> usize {
        self.nodes
    }

    /// The maximum number of nodes, which leaves addresses for the Sybils.
    #[must_use]
    pub fn max_nodes(&self) -> usize {
        SimAddress::MAX_NUMBER as usize - self.sybils()
    }

    /// The minimum number of nodes.
    pub const MIN_NODES: usize = 2;

    /// The number of Sybil nodes.
    fn sybils(&self) -> usize {
        self.adversaries
            .iter()
            .map(|group| match group.members {
                Members::Share(_) => 0,
                Members::Sybils { count, .. } => count,
            })
            .sum()
    }
}

impl Subject for Scenario {
    fn name(&self) -> &str {
        &self.name
    }

    fn memory(&self, nodes: usize) -> u64 {
        /// A record in a store: the map's entries, its times, the record's own fields.
        const RECORD_BYTES: u64 = 400;
        let traced = match &self.churn {
            Churn::Trace(trace) => trace.nodes(),
            Churn::Still | Churn::Sessions(_) => 0,
        };
        let nodes = (nodes.max(traced) + self.sybils()) as u64;
        let pools = self.links.connections.unwrap_or_default() as u64 * 16;
        let size = self.config.table.bucket_size.max(self.config.k);
        let node = node_bytes(nodes as usize, size) + pools;
        let seconds = (self.load.warm_up + self.load.duration).as_secs_f64();
        let values = self.load.values as u64 + (self.load.puts * nodes as f64 * seconds) as u64;
        let copies = values * (self.config.k as u64 + 1);
        nodes * node + copies * (RECORD_BYTES + self.load.value_bytes as u64)
    }

    fn run(&self, setup: &Setup<'_>) -> Report {
        phases::play(self, setup)
    }
}

#[cfg(test)]
mod tests;
