//! The health of a running node, with a remedy for each problem.

use crate::api::Api;
use crate::api::error::{STORE_REMEDY, join_remedy};
use crate::api::types::{Health, HealthState, Timestamp};
use crate::diagnostics::HealthProblem;
use crate::files::pins::PinProblem;
use crate::members::MemberProblem;
use crate::{NetworkKind, NodeError};

impl Api {
    /// Runs a health check, and adds a remedy to each problem.
    pub(super) async fn describe_health(&self) -> Result<Health, NodeError> {
        let mut health = self.node.diagnostics().health().await?;

        // List unreadable files first. The sort is stable, so the other problems keep their order.
        if health.state() == crate::diagnostics::HealthState::Degraded {
            let is_unreadable = |problem: &HealthProblem| {
                matches!(problem.downcast_ref(), Some(PinProblem::Unreadable(_)))
            };
            health
                .problems
                .sort_by_key(|problem| !is_unreadable(problem));
        }

        let unreachable = health.problems.iter().filter_map(|problem| match problem {
            HealthProblem::Unreachable(node) => Some(node.contact.id.to_string()),
            _ => None,
        });
        let unreachable: Vec<String> = unreachable.collect();
        let is_alone = unreachable.is_empty() && self.node.peers().contacts().await?.is_empty();
        let describe = |problem: &HealthProblem| {
            if let HealthProblem::Unreachable(node) = problem
                && let Some(name) = self.node.members().name_of(node.contact.id)
            {
                return format!(
                    "the member {name} does not answer; its last answer was at {}; start it, or \
                     run 'kad-node member revoke {name}' if it is gone for good",
                    Timestamp(node.last_seen)
                );
            }
            format!(
                "{problem}; {}",
                self.remedy(problem, is_alone, !unreachable.is_empty())
            )
        };

        let mut unreadable_pins = 0;
        let mut incomplete_pins = 0;
        for problem in &health.problems {
            match problem.downcast_ref() {
                Some(PinProblem::Unreadable(files)) => unreadable_pins += files.count,
                Some(PinProblem::Incomplete { files, .. }) => incomplete_pins += files.count,
                _ => {}
            }
        }

        Ok(Health {
            health: match health.state() {
                crate::diagnostics::HealthState::Healthy => HealthState::Healthy,
                crate::diagnostics::HealthState::Degraded => HealthState::Degraded,
                crate::diagnostics::HealthState::Unhealthy => HealthState::Unhealthy,
            },
            problems: health.problems.iter().map(describe).collect(),
            under_replicated: health.census.under_replicated,
            only_here: health.census.only_here,
            short_of_space: health.census.short_of_space,
            left_to_fetch: health.left_to_fetch,
            unreadable_pins,
            incomplete_pins,
            unreachable,
        })
    }

    fn remedy(&self, problem: &HealthProblem, is_alone: bool, has_unreachable: bool) -> String {
        if let Some(problem) = problem.downcast_ref() {
            return self.pin_remedy(problem).to_owned();
        }

        let remedy = match problem {
            HealthProblem::StoreFails(_) => STORE_REMEDY,
            HealthProblem::NotJoined(error) => join_remedy(error),

            HealthProblem::Leaving => "wait for 'kad-node admin leave' to end, or interrupt it",

            HealthProblem::Application(_)
                if problem.downcast_ref() == Some(&MemberProblem::Revoked) =>
            {
                "to join again, run 'kad-node member add --inherit' with this name on a member, and \
                 'kad-node member join FILE' here"
            }
            HealthProblem::CutOff => {
                "check this machine's connection, and that its peers and bootstrap nodes are running"
            }
            HealthProblem::Damaged(_) => {
                "check the disk; the node fetches them from other nodes. If no node has them, write \
                 them again, or give them up with 'kad-node admin drop-damaged'"
            }
            HealthProblem::Full => {
                "raise --max-storage or make space on its disk, and replace no other node until then"
            }
            HealthProblem::WrongClock => "set the clock, and replace no other node until then",
            HealthProblem::Alone => self.second_node_hint(),
            HealthProblem::Fetching(_)
                if self.node.diagnostics().network_kind() == NetworkKind::Open =>
            {
                "wait with 'kad-node status --wait'; if the number stays, the peers have used up \
                 their quotas of this node's space, so raise --max-storage, or use --network-kind \
                 private if you trust all machines"
            }
            HealthProblem::OneReplica(_) if is_alone => self.second_node_hint(),
            HealthProblem::OneReplica(_) | HealthProblem::UnderReplicated(_)
                if has_unreachable && self.node.is_member() =>
            {
                "start the members that do not answer"
            }
            HealthProblem::OneReplica(_) | HealthProblem::UnderReplicated(_) if has_unreachable => {
                "start the nodes that do not answer, or run 'kad-node admin forget ID' for one that is \
                 gone for good"
            }
            HealthProblem::OneReplica(_) | HealthProblem::UnderReplicated(_) => {
                "repair restores replicas on nodes that answer, have space and accept the record; if \
                 this lasts, add a node, raise --max-storage on the others, or make space on their \
                 disks"
            }
            HealthProblem::Unreachable(node) => {
                let since = Timestamp(node.last_seen);
                let id = node.contact.id;
                return format!(
                    "its last answer was at {since}, so it is down or in client mode; start it as \
                     a server, or run 'kad-node admin forget {id}' if it is gone for good"
                );
            }
            HealthProblem::NoMajority => {
                "start the voters that do not answer; if most of them are gone for good, or were restored \
                 from backups, run 'kad-node admin recover'"
            }
            HealthProblem::NoRoster(_) => {
                "start all bootstrap nodes and former peers with --network-kind cluster; a DNS name must \
                 yield 3 nodes, unless the setting 'founders' gives another number. To go on without the \
                 missing nodes and their records, run 'kad-node admin recover'"
            }
            HealthProblem::HasLeft => {
                "delete it, or run 'kad-node admin rejoin' to make it a machine again"
            }
            HealthProblem::Unmet(_) => "run 'kad-node status' on the other machines for details",
            _ => "keep all nodes running, and wait with 'kad-node status --wait'",
        };
        remedy.to_owned()
    }

    fn pin_remedy(&self, problem: &PinProblem) -> &'static str {
        match problem {
            PinProblem::Incomplete { error: None, .. } => {
                "wait for the download, which 'kad-node file pin ls' shows"
            }
            PinProblem::Incomplete { .. } if self.node.is_member() => {
                "the node keeps trying, and may delete no expired chunks meanwhile; 'kad-node file pin \
                 ls' lists the errors; start the members that hold the file, store the file again, \
                 raise --max-storage for --local, or run 'kad-node file pin rm KEY'"
            }
            PinProblem::Incomplete { .. } => {
                "the node keeps trying; 'kad-node file pin ls' lists the errors; start the nodes that \
                 hold the file, raise --max-storage if space is short, or run 'kad-node file pin rm KEY'"
            }
            PinProblem::Unreadable(_) => {
                "start the nodes that do not answer; if they are gone for good, store the files \
                 again, or remove their pins with 'kad-node file pin rm KEY|NAME'"
            }
            PinProblem::UnderReplicated(_) => {
                "start or add nodes that hold replicas, or raise their --max-storage; 'kad-node file pin \
                 ls' shows the replicas of each file"
            }
            _ => "'kad-node file pin ls' shows the state of each pin",
        }
    }
}
