//! The part of a health check that concerns pins.

use std::time::Duration;

use kad_core::Key;
use kad_net::WireAddress;
use tokio::time::{Instant, timeout_at};

use super::Pins;
use crate::files::tables::{self, INCOMPLETE};
use crate::members::MemberProblem;
use crate::{ApplicationProblem, HealthState, NodeError};

/// The longest wait for a member to check the files of new pins.
const QUICK_PINS: Duration = Duration::from_secs(1);

/// A reason why the pins of a node are not healthy; see
/// [`Problem::downcast_ref`](crate::Problem::downcast_ref).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PinProblem {
    /// This node lacks records of pinned files.
    #[error(
        "{files} pinned {} incomplete{}",
        if *.files == 1 { "file is" } else { "files are" },
        .error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default()
    )]
    Incomplete {
        /// The number of these files.
        files: u64,
        /// Why the download of one of them has failed; `None` if no download has.
        error: Option<String>,
    },
    /// A sampled chunk of this pinned file is on one member at most, and not on this member.
    #[error("a chunk of the pinned file {0} has fewer than two copies")]
    FileAtRisk(Key),
}

impl From<PinProblem> for ApplicationProblem {
    fn from(problem: PinProblem) -> Self {
        Self::new(HealthState::Degraded, problem)
    }
}

impl<A: WireAddress> Pins<'_, A> {
    /// Lets a member fetch the pins of its network, and gives it a moment to check new and failed
    /// files.
    pub(in crate::files) async fn check_shared(
        self,
    ) -> Result<Option<ApplicationProblem>, NodeError> {
        let node = self.node;
        if !node.is_member() {
            return Ok(None);
        }
        let mut changes = self.changes();
        node.retry_pins();
        let is_shared = node.shared().synchronize().await?
            && self.is_imported().await?
            && node.shared().is_replicated().await?;
        let deadline = Instant::now() + QUICK_PINS;
        while Instant::now() < deadline {
            let incomplete = node.read_meta(|meta| INCOMPLETE.list(meta, &[], None, 1));
            if incomplete.await?.is_empty() {
                break;
            }
            let _ = timeout_at(deadline, changes.recv()).await;
        }
        Ok((!is_shared).then(|| MemberProblem::NotShared.into()))
    }

    /// Finds incomplete files. Unless the node `is_degraded`, a member also samples the chunks that
    /// it does not hold.
    pub(in crate::files) async fn check_health(
        self,
        is_degraded: bool,
    ) -> Result<Option<ApplicationProblem>, NodeError> {
        let (files, error) = self.node.read_meta(tables::count_incomplete).await?;
        if files > 0 {
            return Ok(Some(PinProblem::Incomplete { files, error }.into()));
        }
        if is_degraded || !self.node.is_member() {
            return Ok(None);
        }
        let at_risk = self.find_file_at_risk().await?;
        Ok(at_risk.map(|file| PinProblem::FileAtRisk(file).into()))
    }
}
