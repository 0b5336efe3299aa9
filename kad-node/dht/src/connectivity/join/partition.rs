//! Healing of a partitioned network.
//!
//! A bootstrap node that restarts without contacts is alone, and so are all nodes that join through
//! it later, as the others have already joined. So each node sometimes asks a bootstrap node for
//! contacts, and joins through it again if it returns unknown nodes near to this one.
//!
//! A node does so each minute with a probability of one in the size of its network. So all
//! bootstrap nodes together get one request a minute, whatever the size of the network. A node that has
//! lost all its storing peers asks each minute.
//!
//! Both sides of a small open network go on with smaller quorums. So a node that has lost a peer there asks
//! every few seconds, until a bootstrap node on the other side answers.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kad_core::{Command, Contact, ErrorChain, Event, Kademlia, NodeId, outcome};
use kad_net::Transport;
use kad_net::quic::NodeAddress;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::sleep;

use super::bootstrap_nodes::{BootstrapNodes, Target};
use crate::engine::handle::WeakDriverHandle;

/// The interval in which a joined node may ask a bootstrap node; the whole network sends one
/// request in it on average.
pub(super) const PARTITION_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The pause between two attempts of [`heal_after_losses`], and their limit.
const HEALING_PAUSE: Duration = Duration::from_secs(3);
const MAX_HEALING_ATTEMPTS: usize = 100;

/// After each loss of a contact that may be due to a partition, asks the bootstrap nodes until all have
/// answered. Runs until the node stops.
pub(crate) async fn heal_after_losses(
    mut events: broadcast::Receiver<Event<NodeAddress>>,
    nodes: Arc<BootstrapNodes>,
) {
    let engine = &nodes.engine;
    loop {
        match events.recv().await {
            Ok(Event::ContactRemoved(_)) => {}
            Err(RecvError::Closed) => return,
            Ok(_) | Err(RecvError::Lagged(_)) => continue,
        }

        for _ in 0..MAX_HEALING_ATTEMPTS {
            if engine.inspect(Kademlia::may_be_partitioned).await != Some(true) {
                break;
            }
            sleep(HEALING_PAUSE).await;
            let asking = nodes
                .targets()
                .await
                .into_iter()
                .map(|target| ask(&nodes, target));
            if !join_all(asking).await.contains(&false) {
                break;
            }
        }
        events = events.resubscribe();
    }
}

/// Asks a random bootstrap node with the probability above, and joins through it if it belongs to
/// another partition.
pub(super) async fn check_for_partition(nodes: &BootstrapNodes) {
    let BootstrapNodes {
        engine,
        environment,
        ..
    } = nodes;
    let size = engine.network_size().await.unwrap_or_default();
    let is_cut_off = engine.inspect(Kademlia::is_cut_off).await == Some(true);
    if environment.random_below(size) != Some(0) && !is_cut_off {
        return;
    }
    let targets = nodes.targets().await;
    let Some(index) = environment.random_below(targets.len() as u64) else {
        return;
    };
    ask(nodes, targets[index as usize].clone()).await;
}

/// Joins through a bootstrap node if it belongs to another partition. Returns whether it has answered.
async fn ask(nodes: &BootstrapNodes, target: Target) -> bool {
    match nodes.identify(target).await {
        Ok(contact) => {
            merge_partitions(&nodes.engine, nodes.transport.local().id, contact).await;
            true
        }
        Err(error) => {
            tracing::debug!(error = %ErrorChain(&error), "a bootstrap node does not answer");
            !error.kind.is_unanswered()
        }
    }
}

/// Joins again through a peer if it knows unknown nodes near to this one. The request also makes
/// the two known to each other.
pub(crate) async fn merge_partitions(
    engine: &WeakDriverHandle,
    own: NodeId,
    contact: Contact<NodeAddress>,
) {
    let ask = Command::QueryPeer {
        contact: contact.clone(),
        target: own.to_key(),
    };
    let (Ok(outcome::Contacts { closer, .. }), Some(known)) =
        (engine.ask(ask).await, engine.contacts().await)
    else {
        return;
    };
    let is_new =
        |one: &Contact<NodeAddress>| one.id != own && known.iter().all(|other| other.id != one.id);
    if closer.iter().any(is_new) {
        tracing::debug!(peer = %contact.id, "joining again: a member knows unknown nodes near to this one");
        // After a failure, a later check tries again.
        let _ = engine.bootstrap(vec![contact]).await;
    }
}
