//! Makes a node without a NAT a server where the network cannot prove that it is reachable.
//!
//! A proof needs three servers that the node has not contacted, and a node that joins a small
//! network contacts all of them. So a client runs the firewall test of the transport, which needs
//! one peer. If the test passes, the node is a server until the regular checks contradict it or its
//! network changes.

use std::sync::Weak;
use std::time::Duration;

use kad_net::quic::QuicTransport;
use tokio::sync::watch;
use tokio::time::sleep;

use super::backoff::Backoff;
use super::mode::{Mode, ModePolicy};
use crate::engine::handle::WeakDriverHandle;
use crate::engine::join_state::{JoinState, wait_until};

/// Contacts from which on the regular checks have priority. A joining node contacts 20 nodes.
const SMALL_NETWORK: usize = 20;

/// Time for the regular checks in a larger network: a proof, and the minute for which it has to
/// hold.
const PROOF_TIME: Duration = Duration::from_secs(120);

/// The delay after the first failed test; it doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest delay between tests, and so between the opening of a firewall and server mode.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// Repeats the test while the node is a client, until the node stops.
pub(crate) async fn test_while_client(
    transport: Weak<QuicTransport>,
    engine: WeakDriverHandle,
    mode: watch::Receiver<Mode>,
    policy: watch::Receiver<ModePolicy>,
    join: watch::Receiver<JoinState>,
) {
    tokio::select! {
        () = repeat(&transport, &engine, &mode, &policy, &join) => {}
        // The channel closes with the transport.
        _ = wait_until(&mode, |_| false) => {}
    }
}

async fn repeat(
    transport: &Weak<QuicTransport>,
    engine: &WeakDriverHandle,
    mode: &watch::Receiver<Mode>,
    policy: &watch::Receiver<ModePolicy>,
    join: &watch::Receiver<JoinState>,
) {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    while wait_until(policy, |policy| *policy == ModePolicy::Auto).await
        && wait_until(mode, |mode| *mode == Mode::Client).await
        && wait_until(join, |state| *state != JoinState::Joining).await
        && let Some(contacts) = engine.contacts().await
    {
        if contacts.len() >= SMALL_NETWORK {
            sleep(PROOF_TIME).await;
        }
        let is_client = *mode.borrow() == Mode::Client && *policy.borrow() == ModePolicy::Auto;
        if is_client
            && let Some(transport) = transport.upgrade()
            && let Some(address) = transport.test_firewall().await
        {
            tracing::debug!(%address, "a probe from a new port has arrived");
            transport.reachability().assume_reachable();
        }
        sleep(backoff.next_delay()).await;
        if *mode.borrow() == Mode::Server {
            backoff.reset();
        }
    }
}
