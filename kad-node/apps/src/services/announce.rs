//! Announces a service as a topic. Tunnels do not depend on announcements, which any node can make.
//!
//! The announcement does not say whether the target accepts connections. Servers such as sshd log and
//! penalise test connections, so the target is checked only on request.

use std::time::Duration;

use kad_core::ErrorChain;
use tokio::time::{sleep, timeout};

use super::address::ServiceName;
use crate::AppNode;

/// How long an announcement outlasts its node. It is republished after half of this time.
const TTL: Duration = Duration::from_secs(600);

/// The pause after a failed announcement.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Limit on the wait for a withdrawal.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(3);

/// Never returns.
pub(super) async fn repeatedly(node: AppNode, name: ServiceName) {
    let ttl = TTL.min(node.rules().max_ttl);
    loop {
        let pause = match node.providers().announce(name.key()).ttl(ttl).await {
            Ok(_) => ttl / 2,
            Err(error) => {
                tracing::debug!(service = %name, error = %ErrorChain(&error), "a service could not be announced");
                RETRY_DELAY
            }
        };
        sleep(pause).await;
    }
}

pub(super) async fn withdraw(node: &AppNode, name: &ServiceName) {
    // After a failure, the announcement expires.
    let _ = timeout(WITHDRAW_TIMEOUT, node.providers().withdraw(name.key())).await;
}
