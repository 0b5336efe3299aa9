//! Healing of a partitioned network.
//!
//! A bootstrap node that restarts without contacts is alone, and so are all nodes that join through it later, as the
//! others have already joined. So each node sometimes asks a bootstrap node for contacts, and joins through it again if
//! it returns unknown nodes near to this one.
//!
//! A node does so each minute with a probability of one in the size of its network. So all bootstrap nodes together get
//! one request a minute, whatever the size of the network.

use std::time::Duration;

use kad_core::{Command, Contact, NodeId, outcome};
use kad_net::{Transport, WireAddress};

use super::Joiner;
use crate::engine::handle::WeakDriverHandle;
use crate::peer::identify;

/// The interval in which a joined node may ask a bootstrap node; the whole network sends one request in it on average.
pub(super) const PARTITION_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl<T: Transport> Joiner<T> {
    /// Asks a bootstrap node with the probability above, and joins through it if it belongs to another partition.
    pub(super) async fn check_for_partition(&self) {
        let Some(size) = self.engine.network_size().await else {
            return;
        };
        let (Some(0), Some(which)) = (random_below(size), random_below(self.peers.len() as u64)) else {
            return;
        };
        let (peer, own) = (&self.peers[which as usize], self.transport.local().id);
        match identify(&*self.transport, peer, own).await {
            Ok(contact) => merge_partitions(&self.engine, own, contact).await,
            Err(why) => tracing::debug!(why, "a bootstrap node does not answer"),
        }
    }
}

/// Joins again through a member if it knows unknown nodes near to this one. The request also makes the two known to
/// each other.
pub(crate) async fn merge_partitions<A: WireAddress>(
    engine: &WeakDriverHandle<A>,
    own: NodeId,
    contact: Contact<A>,
) {
    let ask = Command::Ask {
        contact: contact.clone(),
        target: own.to_key(),
    };
    let (Ok(outcome::Contacts { closer, .. }), Some(known)) =
        (engine.ask(ask).await, engine.contacts().await)
    else {
        return;
    };
    let is_new = |one: &Contact<A>| one.id != own && known.iter().all(|other| other.id != one.id);
    if closer.iter().any(is_new) {
        tracing::debug!(peer = %contact.id, "joining again: a member knows unknown nodes near to this one");
        // A failure is repeated in some minutes.
        let _ = engine.bootstrap(vec![contact]).await;
    }
}

/// A uniform random number below `bound`; `None` if `bound` is 0, or without entropy.
pub(crate) fn random_below(bound: u64) -> Option<u64> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).ok()?;
    u64::from_be_bytes(bytes).checked_rem(bound)
}
