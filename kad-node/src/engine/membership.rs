//! Whether the node belongs to its network, as its tasks and the application see it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use kad_core::Contact;

use crate::error::JoinError;

/// The progress of joining the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinState {
    /// The first attempt is running.
    Joining,
    /// The nodes nearest to this one know it.
    Joined,
    /// This node knows no other one, because it is the first of its network or has no bootstrap nodes: it waits for
    /// others.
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
    /// The node has looked up its own id, so the nodes nearest to it know it.
    Joined,
}

/// The contacts that were added last, for joining again.
pub(crate) type RecentContacts<A> = Arc<Mutex<VecDeque<Contact<A>>>>;
