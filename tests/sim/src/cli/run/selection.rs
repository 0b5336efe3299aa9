//! Selects the subject of a run: an experiment by name, or a scenario file.

use std::path::Path;

use kad_sim::experiments::{self, ALL, Experiment, MAX_NODES, MIN_NODES};
use kad_sim::{Scenario, Subject};

use crate::cli::reply::Failure;
use crate::cli::table::grouped;

/// Nodes of a scenario's small run.
const SMALL_SCENARIO: usize = 300;

pub(super) enum Selection {
    Experiment(&'static Experiment),
    Scenario(Box<Scenario>),
}

impl Selection {
    pub(super) fn find(name: &str) -> Result<Self, Failure> {
        if Path::new(name)
            .extension()
            .is_some_and(|extension| extension == "toml")
        {
            let scenario = Scenario::read(Path::new(name))
                .map_err(|error| Failure::usage(error.to_string()))?;
            return Ok(Self::Scenario(Box::new(scenario)));
        }
        experiments::find(name)
            .map(Self::Experiment)
            .ok_or_else(|| {
                let names: Vec<_> = ALL.iter().map(|experiment| experiment.name).collect();
                Failure::usage(format!(
                    "there is no experiment '{name}'; there are {}, and scenario files that end in \
                 .toml",
                    names.join(", ")
                ))
            })
    }

    pub(super) fn subject(&self) -> &dyn Subject {
        match self {
            Self::Experiment(experiment) => *experiment,
            Self::Scenario(scenario) => &**scenario,
        }
    }

    /// The number of nodes to run with, checked against the subject's limits.
    pub(super) fn nodes(&self, requested: Option<u64>, small: bool) -> Result<usize, Failure> {
        let (full, few, fewest, most) = match self {
            Self::Experiment(experiment) => {
                (experiment.nodes, experiment.small, MIN_NODES, MAX_NODES)
            }
            Self::Scenario(scenario) => (
                scenario.nodes(),
                scenario.nodes().min(SMALL_SCENARIO),
                Scenario::MIN_NODES,
                scenario.max_nodes(),
            ),
        };
        let nodes = match requested {
            Some(nodes) => usize::try_from(nodes).unwrap_or(usize::MAX),
            None if small => few,
            None => full,
        };
        let name = self.subject().name();
        let count = grouped(nodes as u64);
        if nodes < fewest {
            return Err(Failure::usage(format!(
                "{count} nodes are too few: {name} needs at least {fewest}; give more with --nodes"
            )));
        }
        if nodes > most {
            return Err(Failure::usage(format!(
                "{count} nodes are too many: a simulation numbers no more than {}; give fewer with \
                 --nodes",
                grouped(most as u64)
            )));
        }
        Ok(nodes)
    }

    /// A one-line description.
    pub(super) fn title(&self) -> String {
        match self {
            Self::Experiment(experiment) => format!("{}: {}", experiment.name, experiment.question),
            Self::Scenario(scenario) => scenario.title().to_owned(),
        }
    }

    /// The title and the source of the references.
    pub(super) fn headline(&self) -> String {
        match self {
            Self::Experiment(experiment) => {
                format!("{}\nreferences: {}", self.title(), experiment.source)
            }
            Self::Scenario(_) => self.title(),
        }
    }
}
