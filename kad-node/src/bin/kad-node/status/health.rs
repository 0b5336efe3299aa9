//! The health of a running node, with a remedy for each problem.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kad_core::outcome::Copies;
use kad_node::{HealthState, JoinError, NetworkKind, NodeError, Problem, QuicAddress};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::RunningNode;
use crate::format::{counted, date};
use crate::output::{EXIT_FAILURE, EXIT_UNHEALTHY};

/// How long metrics and reports reuse an assessment among one's own machines.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The limit in an open network, where a comparison takes many lookups.
const MAX_AGE_IN_OPEN_NETWORK: Duration = Duration::from_secs(600);

/// How long metrics and reports wait for a new assessment before they use the last one.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const STORE_REMEDY: &str = "make space on its disk, or replace the disk";

/// The result of a health check.
#[derive(Debug, Clone)]
pub(crate) struct Assessment {
    pub(crate) state: HealthState,
    /// Each problem with its remedy, the gravest first.
    pub(super) problems: Vec<String>,
    pub(crate) copies: Copies,
    pub(crate) left_to_fetch: u64,
    /// The ids of the storing nodes that do not answer.
    pub(crate) unreachable: Vec<String>,
    reuse_until: Instant,
}

impl Assessment {
    pub(crate) const fn exit_status(&self) -> u8 {
        match self.state {
            HealthState::Healthy => 0,
            HealthState::Degraded => EXIT_FAILURE,
            HealthState::Unhealthy => EXIT_UNHEALTHY,
        }
    }

    /// The first line of the status.
    pub(super) fn verdict(&self) -> String {
        match self.state {
            HealthState::Degraded if self.copies.only_here > 0 => "degraded: one copy".to_owned(),
            state => state.to_string(),
        }
    }
}

/// The latest assessment of a node.
#[derive(Debug, Clone, Default)]
pub(crate) struct HealthCache {
    latest: watch::Sender<Option<Assessment>>,
    refreshing: Arc<Mutex<()>>,
}

impl RunningNode {
    /// Compares the records of the node with those of its peers now.
    pub(crate) async fn assess(&self) -> Result<Assessment, NodeError> {
        // A node changes quickly after its start.
        let max_age = self.started.elapsed().min(match self.node.network_kind() {
            NetworkKind::Own => MAX_AGE,
            NetworkKind::Open => MAX_AGE_IN_OPEN_NETWORK,
        });
        let health = self.node.health().await?;
        let unreachable = health.problems.iter().filter_map(|problem| match problem {
            Problem::Unreachable(node) => Some(node.contact.id.to_string()),
            _ => None,
        });
        let unreachable: Vec<String> = unreachable.collect();
        let is_alone = unreachable.is_empty() && self.node.contacts().await?.is_empty();
        let describe = |problem| {
            format!(
                "{problem}; {}",
                self.remedy(problem, is_alone, !unreachable.is_empty())
            )
        };
        let pins = self.pin_problem();
        let assessment = Assessment {
            state: health.state().max(
                pins.as_ref()
                    .map_or(HealthState::Healthy, |_| HealthState::Degraded),
            ),
            problems: health.problems.iter().map(describe).chain(pins).collect(),
            copies: health.copies,
            left_to_fetch: health.left_to_fetch,
            unreachable,
            reuse_until: Instant::now() + max_age,
        };
        self.health.latest.send_replace(Some(assessment.clone()));
        Ok(assessment)
    }

    /// The latest assessment, after a short wait for a new one if it is too old. `None` until the first one has ended.
    pub(crate) async fn recent_assessment(&self) -> Option<Assessment> {
        let mut latest = self.health.latest.subscribe();
        let is_recent = latest
            .borrow()
            .as_ref()
            .is_some_and(|latest| latest.reuse_until > Instant::now());
        if !is_recent {
            if let Ok(refreshing) = self.health.refreshing.clone().try_lock_owned() {
                let running = self.clone();
                tokio::spawn(async move {
                    // It fails only if the node stops.
                    let _ = running.assess().await;
                    drop(refreshing);
                });
            }
            let _ = timeout(REFRESH_TIMEOUT, latest.changed()).await;
        }
        latest.borrow().clone()
    }

    fn remedy(&self, problem: &Problem<QuicAddress>, is_alone: bool, has_unreachable: bool) -> String {
        let remedy = match problem {
            Problem::StoreFails(_) => STORE_REMEDY,
            Problem::NotJoined(JoinError::Unreachable(_)) => {
                "check that its bootstrap nodes run, and that no firewall blocks UDP"
            }
            Problem::NotJoined(_) => "the node keeps trying",
            Problem::Leaving => "wait for 'kad-node leave' to end, or interrupt it",
            Problem::Alone => self.second_node_hint(),
            Problem::Fetching(_) if self.node.network_kind() == NetworkKind::Open => {
                "wait with 'kad-node status --wait'; if the number stays, the peers have used up their shares of this node's \
                 space, so raise --max-storage, or use --network-kind own if all machines are yours"
            }
            Problem::OneCopy(_) if is_alone => self.second_node_hint(),
            Problem::OneCopy(_) | Problem::UnderReplicated(_) if has_unreachable => {
                "start the nodes that do not answer, or run 'kad-node forget ID' for one that is gone for good"
            }
            Problem::OneCopy(_) | Problem::UnderReplicated(_) => {
                "repair copies them to nodes that answer and have space; if this lasts, add a node, raise --max-storage \
                 on the others, or make space on their disks"
            }
            Problem::Unreachable(node) => {
                let (since, id) = (date(node.last_seen), node.contact.id);
                return format!(
                    "it last did at {since}, and is down or is in client mode; start it as a server, or run \
                     'kad-node forget {id}' if it is gone for good"
                );
            }
            _ => "keep all nodes running, and wait with 'kad-node status --wait'",
        };
        remedy.to_owned()
    }

    fn pin_problem(&self) -> Option<String> {
        let pins = self.pinner.as_ref()?.files();
        let incomplete = pins.files().iter().filter(|file| !file.is_complete).count() as u64;
        (incomplete > 0).then(|| {
            format!(
                "this node lacks chunks of {}; wait for the download, which 'kad-node pin ls' shows; if the log says that \
                 there is no space, raise --max-storage, or run 'kad-node pin rm KEY'",
                counted(incomplete, "pinned file")
            )
        })
    }
}
