//! `--parent`: stops the node when the process that started it has ended.
//!
//! The node polls its parent's id. A pipe would stay open in forks of the parent, and
//! `PR_SET_PDEATHSIG` exists only on Linux, where it follows a thread instead of the process.

use std::os::unix::process::parent_id;
use std::time::Duration;

use nix::sys::signal::{Signal, raise};
use tokio::time::sleep;

use crate::cli::failure::Failure;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time for a regular stop. No other process would end a node whose store hangs.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Raises SIGTERM once `parent` has ended, which also interrupts the start of the node.
pub(super) fn stop_with(parent: u32) -> Result<(), Failure> {
    if parent_id() != parent {
        let failure = Failure::usage(format!("process {parent} is not the parent of this node"));
        return Err(failure.with_hint("give --parent the id of the process that starts kad-node"));
    }
    tokio::spawn(async move {
        while parent_id() == parent {
            sleep(POLL_INTERVAL).await;
        }
        tracing::info!("the parent process has ended");
        // `raise` fails only for an unknown signal.
        let _ = raise(Signal::SIGTERM);
        sleep(STOP_TIMEOUT).await;
        let _ = raise(Signal::SIGKILL);
    });
    Ok(())
}
