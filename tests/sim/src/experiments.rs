//! Experiments that reproduce published results with the production core.
//!
//! Each is one file with a function that builds worlds, drives them and reports. The list is
//! [`ALL`].

mod adversaries;
mod bandwidth;
mod censorship;
mod durability;
mod exactness;
mod files;
mod hop_law;
mod keeping;
mod publish;
mod scale;
mod sub_second;
mod sweep;

use crate::{AccessLinks, Links, Report, World};

/// One experiment.
pub struct Experiment {
    /// Its name on the command line.
    pub name: &'static str,
    /// Its number in the list of published results that the project repeats.
    pub number: u8,
    /// The question that it answers, in one line.
    pub question: &'static str,
    /// Where the reference comes from.
    pub source: &'static str,
    /// Nodes of the full experiment.
    pub nodes: usize,
    /// Nodes in the run of continuous integration, with three seeds.
    pub small: usize,
    /// Upper estimate of the peak memory of one run, in bytes.
    pub memory: fn(nodes: usize) -> u64,
    /// Runs it.
    pub run: fn(&Setup<'_>) -> Report,
}

/// The parameters of a run.
#[derive(Clone, Copy)]
pub struct Setup<'a> {
    /// The number of nodes.
    pub nodes: usize,
    /// The random seed.
    pub seed: u64,
    /// The access links of the nodes; [`AccessLinks::Ideal`] leaves the choice to the experiment.
    pub access: AccessLinks,
    /// The observer of the run's progress.
    pub progress: &'a (dyn Progress + Sync),
}

impl Setup<'_> {
    /// Creates an empty world with the requested access links.
    #[must_use]
    pub fn world(&self, links: Links) -> World {
        let access = match self.access {
            AccessLinks::Ideal => links.access,
            access => access,
        };
        World::new(self.seed, Links { access, ..links })
    }
}

/// An observer of a run's progress.
pub trait Progress {
    /// Starts a stage of `steps` steps.
    fn stage(&self, name: &str, steps: u64);
    /// Reports that `steps` steps of the current stage are done.
    fn done(&self, steps: u64);
}

/// Discards progress reports.
#[derive(Debug, Clone, Copy)]
pub struct NoProgress;

impl Progress for NoProgress {
    fn stage(&self, _: &str, _: u64) {}
    fn done(&self, _: u64) {}
}

/// The minimum number of nodes of any experiment: ten times k, so that lookups are not trivial.
pub const MIN_NODES: usize = 200;

/// The maximum number of nodes: the simulation's address space, less a reserve for nodes that an
/// experiment adds.
pub const MAX_NODES: usize = 16_000_000;

/// All experiments, in the order of their numbers.
pub const ALL: &[Experiment] = &[
    hop_law::EXPERIMENT,
    exactness::EXPERIMENT,
    adversaries::EXPERIMENT,
    sub_second::EXPERIMENT,
    bandwidth::EXPERIMENT,
    publish::EXPERIMENT,
    durability::EXPERIMENT,
    sweep::EXPERIMENT,
    censorship::EXPERIMENT,
    scale::EXPERIMENT,
    files::EXPERIMENT,
    keeping::EXPERIMENT,
];

/// The experiment of this name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Experiment> {
    ALL.iter().find(|experiment| experiment.name == name)
}

/// Bytes per node, routing table included, in a network of `nodes`. Measured by the experiment
/// `scale`.
pub(crate) fn node_bytes(nodes: usize, k: usize) -> u64 {
    let levels = (nodes.max(2) as f64 / k as f64).log2().max(1.0) + 2.0;
    let contacts = (levels * (k as f64 + 4.0)).min(nodes as f64);
    1_600 + (contacts * 62.0) as u64
}
