//! Healing of a partitioned network.
//!
//! A bootstrap node that restarts without contacts is alone, and so are all nodes that join through
//! it later, as the others have already joined. So each node sometimes asks a bootstrap node for
//! contacts, and joins through it again if it returns unknown nodes near to this one.
//!
//! A node does so each minute with a probability of one in the size of its network. So all
//! bootstrap nodes together get one request a minute, whatever the size of the network. A node that has
//! lost all its storing peers asks each minute.

use std::time::Duration;

use kad_core::{Command, Contact, ErrorChain, Kademlia, NodeId, outcome};
use kad_net::Transport;
use kad_net::quic::NodeAddress;

use super::BootstrapNodes;
use crate::engine::handle::WeakDriverHandle;

/// The interval in which a joined node may ask a bootstrap node; the whole network sends one
/// request in it on average.
pub(super) const PARTITION_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Asks a random bootstrap node with the probability above, and joins through it if it belongs to
/// another partition.
pub(super) async fn check_for_partition(nodes: &BootstrapNodes) {
    let BootstrapNodes {
        transport,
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
    match nodes.identify(targets[index as usize]).await {
        Ok(contact) => merge_partitions(engine, transport.local().id, contact).await,
        Err(error) => {
            tracing::debug!(error = %ErrorChain(&error), "a bootstrap node does not answer");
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
