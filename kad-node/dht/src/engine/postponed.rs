//! Repeats the repair while the validator postpones records.

use std::time::Duration;

use kad_core::Input;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::driver::DriverCommand;
use super::handle::WeakDriverHandle;
use crate::connectivity::backoff::Backoff;

/// The first and the longest pause before a repair. Peers that send records which the validator
/// never decides about cause at most one repair in the longest pause.
const MIN_PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// Starts a repair after each change of `postponed`, until the node stops.
pub(crate) async fn repair_postponed(mut postponed: watch::Receiver<()>, engine: WeakDriverHandle) {
    let mut backoff = Backoff::new(MIN_PAUSE, MAX_PAUSE);
    while postponed.changed().await.is_ok() {
        sleep(backoff.next_delay()).await;
        postponed.mark_unchanged();
        if engine
            .send(DriverCommand::Input(Input::Repair))
            .await
            .is_err()
        {
            return;
        }
        match timeout(MAX_PAUSE, postponed.changed()).await {
            Ok(Ok(())) => postponed.mark_changed(),
            Ok(Err(_)) => return,
            Err(_) => backoff.reset(),
        }
    }
}
