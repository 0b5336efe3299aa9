//! Server or client mode of this node: chosen by its operator, or by its reachability.
//!
//! A server is in the routing tables of others, answers them and stores their records, so they have
//! to reach it. By default a node is a server while nodes that it has never contacted can reach it,
//! and a client otherwise. The transport detects that (`kad_net::nat::reachability`), and this
//! module passes it to the driver, which combines it with the policy.

use kad_net::nat::candidates::CandidateKind;
use kad_net::nat::reachability::ProbeProgress;
pub use kad_net::nat::reachability::{Mode, ModePolicy};
use kad_net::peer_record::PeerRecord;
use kad_net::quic::{NetworkReport, NodeAddress};
use tokio::sync::watch;

use crate::engine::driver::DriverCommand;
use crate::engine::handle::WeakDriverHandle;
use crate::tasks::Tasks;

/// The reachability of the node, as detected by the transport.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reachability {
    pub(crate) mode: Mode,
    /// The progress of the detection.
    pub(crate) probe_progress: ProbeProgress,
    /// The addresses for the node's peer record.
    pub(crate) peer_record: PeerRecord<NodeAddress>,
}

impl Reachability {
    fn of(network_report: &NetworkReport) -> Self {
        Self {
            mode: network_report.mode,
            probe_progress: network_report.probe_progress,
            peer_record: network_report.peer_record(),
        }
    }

    /// Follows the QUIC transport, until it is closed.
    pub(crate) fn follow(
        mut network_report: watch::Receiver<NetworkReport>,
        tasks: &Tasks,
    ) -> watch::Receiver<Self> {
        let (sender, reachability) = watch::channel(Self::of(&network_report.borrow_and_update()));
        tasks.spawn("reachability", async move {
            while network_report.changed().await.is_ok() {
                let current = Self::of(&network_report.borrow_and_update());
                if *sender.borrow() != current {
                    sender.send_replace(current);
                }
            }
        });
        reachability
    }
}

/// Passes changes of mode from the transport to the driver, until one of them stops.
pub(crate) async fn update_mode(
    mut reachability: watch::Receiver<Reachability>,
    engine: WeakDriverHandle,
    policy: watch::Receiver<ModePolicy>,
    mut detected: Mode,
) {
    loop {
        let current = reachability.borrow_and_update().clone();
        if std::mem::replace(&mut detected, current.mode) != current.mode {
            if engine
                .send(DriverCommand::DetectedMode(detected))
                .await
                .is_err()
            {
                return;
            }
            if *policy.borrow() == ModePolicy::Auto {
                tracing::info!(mode = ?detected, "{}", explain(&current));
            }
        }
        if reachability.changed().await.is_err() {
            return;
        }
    }
}

/// The reason for the current mode, for the log.
fn explain(reachability: &Reachability) -> String {
    let candidates = reachability.peer_record.candidates.iter();
    let verified = candidates.filter(|candidate| candidate.kind == CandidateKind::Verified);
    let verified: Vec<_> = verified
        .map(|candidate| candidate.address.to_string())
        .collect();
    match (reachability.mode, verified.join(", ").as_str()) {
        (Mode::Client, _) => {
            "switched to client mode: it is no longer proven that others can reach it".into()
        }
        (Mode::Server, "") => {
            "switched to server mode: it is presumed reachable, as the first node, in a private \
             network, or after a firewall test"
                .into()
        }
        (Mode::Server, addresses) => {
            format!(
                "switched to server mode: nodes that it had never contacted have reached it at \
                 {addresses}"
            )
        }
    }
}

#[cfg(test)]
mod tests {

    use kad_net::nat::candidates::Candidate;

    use super::*;

    #[test]
    fn the_log_gives_the_reason_for_a_mode() {
        let address = "192.0.2.7:4000".parse().unwrap();
        let kind = CandidateKind::Verified;
        let mut reachability = Reachability {
            mode: Mode::Server,
            probe_progress: ProbeProgress::Confirmed,
            peer_record: PeerRecord {
                candidates: vec![Candidate { address, kind }],
                ..PeerRecord::default()
            },
        };
        assert!(explain(&reachability).ends_with("have reached it at 192.0.2.7:4000"));
        reachability.mode = Mode::Client;
        assert!(explain(&reachability).starts_with("switched to client mode"));
    }
}
