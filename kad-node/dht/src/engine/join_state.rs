//! Whether the node belongs to its network, as its tasks and the application see it.

use std::collections::VecDeque;
use std::sync::Arc;

use kad_core::driver::MAX_SEEDS;
use kad_core::{Contact, NodeId};
use kad_net::quic::NodeAddress;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::error::JoinError;

/// The progress of joining the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinState {
    /// The first attempt is running.
    Joining,
    /// The nodes closest to this one know it.
    Joined,
    /// The node is the first of its network or has no bootstrap nodes, and waits for others to
    /// contact it.
    Alone,
    /// The last attempt failed; the node will try again.
    Failed(JoinError),
}

/// Whether the node has contacts and has joined, as reported by its driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TableState {
    /// The routing table is empty.
    Empty,
    /// The routing table has a contact.
    HasContacts,
    /// The node has looked up its own id, so the nodes closest to it know it.
    Joined,
}

/// Waits until a watched state meets a condition; false if the node stops first.
pub(crate) async fn wait_until<T>(
    state: &watch::Receiver<T>,
    condition: impl FnMut(&T) -> bool,
) -> bool {
    state.clone().wait_for(condition).await.is_ok()
}

/// The saved contacts of the last run and those added since, for joining again. Clones share them.
#[derive(Clone)]
pub(crate) struct RecentContacts(Arc<Mutex<VecDeque<Contact<NodeAddress>>>>);

impl RecentContacts {
    pub(crate) fn new(saved: Vec<Contact<NodeAddress>>) -> Self {
        Self(Arc::new(Mutex::new(saved.into())))
    }

    /// Adds a contact, and drops all but the latest [`MAX_SEEDS`].
    pub(crate) fn push(&self, contact: Contact<NodeAddress>) {
        let mut contacts = self.0.lock();
        contacts.retain(|known| known.id != contact.id);
        contacts.push_back(contact);
        while contacts.len() > MAX_SEEDS {
            contacts.pop_front();
        }
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.0.lock().iter().any(|contact| contact.id == id)
    }

    pub(crate) fn latest_first(&self) -> Vec<Contact<NodeAddress>> {
        let contacts = self.0.lock();
        contacts.iter().rev().cloned().collect()
    }
}
