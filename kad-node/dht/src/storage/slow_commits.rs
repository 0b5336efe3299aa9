//! Logs slow commits. A commit delays all writes that wait for it, at this node and at its peers.

use std::time::Duration;

/// A commit to a local SSD takes a few milliseconds.
const SLOW: Duration = Duration::from_millis(100);

/// Writers notice a commit that takes this long. Commits run one at a time, so this is also the
/// least time between two warnings.
const VERY_SLOW: Duration = Duration::from_secs(1);

/// `writes` is the number of operations that have waited for the commit.
pub(super) fn log(elapsed: Duration, writes: usize) {
    if elapsed >= VERY_SLOW {
        tracing::warn!(
            ?elapsed,
            writes,
            "a commit was slow; check the disk or the database"
        );
    } else if elapsed >= SLOW {
        tracing::debug!(?elapsed, writes, "a commit was slow");
    }
}
