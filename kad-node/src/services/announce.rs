//! Announces a service as a topic while its target accepts connections. Tunnels do not depend on
//! announcements, which any node can make.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::address::ServiceName;
use super::definition::Service;
use crate::{Node, PutOptions};

/// How often the target is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long an announcement outlasts its node. It is renewed after half of this time.
const LIFETIME: Duration = Duration::from_secs(600);

/// The pause after a failed announcement.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Limit on the wait for a withdrawal.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(3);

/// Never returns.
pub(super) async fn while_up(node: Node, mut service: watch::Receiver<Service>) {
    let lifetime = LIFETIME.min(node.rules().max_lifetime);
    // An earlier process may have announced the service.
    let mut was_up = true;
    let mut due = Instant::now();
    loop {
        let Service { name, target, .. } = service.borrow_and_update().clone();
        let is_up = target.is_up().await;
        if is_up && (!was_up || Instant::now() >= due) {
            let announcing = node.provide(
                node.keypair(),
                name.key(),
                &[],
                PutOptions::default().ttl(lifetime),
            );
            due = Instant::now()
                + match announcing.await {
                    Ok(_) => lifetime / 2,
                    Err(error) => {
                        tracing::debug!(service = %name, %error, "a service could not be announced");
                        RETRY_DELAY
                    }
                };
        } else if was_up && !is_up {
            tracing::warn!(service = %name, %target, "the target of a service accepts no connections");
            withdraw(&node, &name).await;
        }
        was_up = is_up;
        // A new target is checked at once.
        let _ = timeout(CHECK_INTERVAL, service.changed()).await;
    }
}

pub(super) async fn withdraw(node: &Node, name: &ServiceName) {
    // After a failure, the announcement expires.
    let _ = timeout(
        WITHDRAW_TIMEOUT,
        node.stop_providing(node.keypair(), name.key()),
    )
    .await;
}
