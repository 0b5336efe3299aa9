//! Healing of a partitioned network.
//!
//! A bootstrap node that restarts without contacts is alone, and so are all nodes that join through it later, as the
//! others have already joined. So each node sometimes asks a bootstrap node for contacts, and joins through it again if
//! it returns unknown nodes near to this one.
//!
//! A node does so each minute with a probability of one in the size of its network. So all bootstrap nodes together get
//! one request a minute, whatever the size of the network.

use std::time::Duration;

use kad_core::{Command, Contact, Outcome};
use kad_net::Transport;

use super::Joiner;
use crate::peer::identify;

/// The interval in which a joined node may ask a bootstrap node; the whole network sends one request in it on average.
pub(super) const ASK_EVERY: Duration = Duration::from_secs(60);

impl<T: Transport> Joiner<T> {
    /// Asks a bootstrap node with the probability above, and joins through it if it belongs to another partition.
    pub(super) async fn look_for_partition(&self) {
        let size = self.engine.look(|machine| {
            let contacts = machine.table().len() as u64 + 1;
            machine
                .population()
                .map_or(contacts, |population| population.nodes.max(contacts))
        });
        let Some(size) = size.await else { return };
        let (Some(0), Some(which)) = (draw(size), draw(self.peers.len() as u64)) else {
            return;
        };
        let (peer, own) = (&self.peers[which as usize], self.transport.local().id);
        let contact = match identify(&*self.transport, peer, own).await {
            Ok(contact) => contact,
            Err(why) => return tracing::debug!(why, "a bootstrap node does not answer"),
        };
        // The request also makes this node known to the other one.
        let (target, asked) = (own.to_key(), contact.clone());
        let near = self
            .engine
            .ask(Command::Ask {
                contact: asked,
                target,
            })
            .await;
        let Ok(Outcome::Contacts { closer, .. }) = near else {
            return;
        };
        let Some(known) = self.engine.contacts().await else {
            return;
        };
        let is_new =
            |one: &Contact<T::Address>| one.id != own && known.iter().all(|other| other.id != one.id);
        if closer.iter().any(is_new) {
            tracing::debug!(%peer, "joining again: a bootstrap node knows unknown nodes near to this one");
            // A failure is repeated in some minutes.
            let _ = self.engine.bootstrap(vec![contact]).await;
        }
    }
}

/// A uniform random number below `bound`; `None` if `bound` is 0, or without entropy.
fn draw(bound: u64) -> Option<u64> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).ok()?;
    u64::from_be_bytes(bytes).checked_rem(bound)
}
