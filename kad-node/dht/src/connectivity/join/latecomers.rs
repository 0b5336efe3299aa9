//! A new node waits a minute for its silent bootstrap nodes.
//!
//! A join ends with the first bootstrap nodes that answer. If these are new too, a silent one may be the
//! only way to the nodes that have the records. So the node keeps dialling, and stays a
//! [newcomer](kad_core::quorum) meanwhile.
//!
//! A cluster has its roster instead. Members also list machines behind NATs, and a router that accepts
//! their dials would block hole punching for as long as the dials go on.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_core::{Input, Kademlia};
use kad_net::Transport as _;
use kad_net::quic::NodeAddress;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::partition::merge_partitions;
use super::{BootstrapNodes, MIN_RETRY_DELAY};
use crate::connectivity::backoff::Backoff;
use crate::engine::join_state::{JoinState, wait_until};
use crate::peer::MAX_DIALS;

/// The time from the first join until the silent nodes are given up.
const PATIENCE: Duration = Duration::from_secs(60);
const MAX_PAUSE: Duration = Duration::from_secs(4);

/// Ends when all bootstrap nodes have answered, or a minute after the first join; in a cluster, with that join.
pub(crate) async fn wait_for_latecomers(
    nodes: Arc<BootstrapNodes>,
    state: watch::Receiver<JoinState>,
) {
    let input = |is_waiting: bool| Input::AwaitBootstrapNodes { is_waiting };
    nodes.feed(input(true)).await;

    // The join has settled the kind of network.
    let has_joined = wait_until(&state, |state| *state == JoinState::Joined).await;
    let has_roster = |machine: &Kademlia<NodeAddress>| machine.config().network_kind.has_roster();
    if has_joined && nodes.engine.inspect(has_roster).await == Some(false) {
        let _ = timeout(PATIENCE, dial_until_all_have_answered(&nodes)).await;
    }
    nodes.feed(input(false)).await;
}

async fn dial_until_all_have_answered(nodes: &BootstrapNodes) {
    let join_through = async |target| {
        if let Ok(contact) = nodes.identify(target).await {
            merge_partitions(&nodes.engine, nodes.transport.local().id, contact).await;
        }
    };

    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_PAUSE);
    while nodes.is_any_silent() {
        stream::iter(nodes.silent_targets().await)
            .for_each_concurrent(MAX_DIALS, join_through)
            .await;
        nodes.report().await;
        if nodes.is_any_silent() {
            sleep(backoff.next_delay()).await;
        }
    }
}
