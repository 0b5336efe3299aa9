//! How the replicas of one record get to their nodes.
//!
//! Signed and small records are sent to each node. The bytes of a large immutable value leave this node about once, and
//! not once for each replica:
//!
//! ```text
//!   OFFER to all ─► half have answered, none has it: STORE at one ─► OFFER to the others, naming the holders
//!        │                                                                              │
//!        └─► some have it already: OFFER to the others, naming these holders            └─► they fetch it
//! ```
//!
//! For each existing replica, two more are created at a time, so that the uplink of no holder is the bottleneck. A node
//! that could not fetch a value gets its bytes.

use alloc::vec::Vec;

use crate::message::{MAX_OFFER_HOLDERS, Offered};
use crate::{Address, Contact, Kind, NodeId, Record, Verdict, outcome};

/// Replicas of a value that are created at a time, for each existing one.
const FETCHES_PER_HOLDER: usize = 2;

/// The replicas of one record, in the order in which their nodes were chosen.
#[derive(Debug)]
pub(crate) struct Replicas<A> {
    /// Whether the record is offered before it is sent.
    is_offered: bool,
    replicas: Vec<Replica<A>>,
    /// Whether this node is one of the closest, so that its copy counts as a replica.
    pub(crate) is_local_holder: bool,
    /// The verdict of the local store, once it has replied.
    pub(crate) local_verdict: Option<Verdict>,
}

/// A replica at a node, or one that is being created.
#[derive(Debug)]
struct Replica<A> {
    node: Contact<A>,
    /// The last message to the node.
    sent: Sent,
    /// Whether the node has not answered it yet.
    is_in_flight: bool,
    /// Whether the node has answered any message about the record.
    has_answered: bool,
    /// Whether the node has failed.
    has_failed: bool,
    /// The node's final answer.
    verdict: Option<Verdict>,
}

impl<A> Replica<A> {
    fn is_stored(&self) -> bool {
        self.verdict.is_some_and(|verdict| verdict.is_acknowledgement())
    }
}

/// The part of a record that a node was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sent {
    Nothing,
    /// Its key.
    Key,
    /// Its key, and holders to fetch it from.
    Holders,
    /// All of it.
    Record,
}

/// What a node is sent next of a record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// An OFFER that names these holders.
    Offer(Vec<NodeId>),
    /// A STORE.
    Store,
    /// Nothing until others have answered.
    Wait,
}

impl<A: Address> Replicas<A> {
    /// No replicas yet. Immutable records of at least `offer_threshold` bytes are offered before they are sent.
    pub(crate) fn new(record: &Record, offer_threshold: usize) -> Self {
        Self {
            is_offered: record.kind() == Kind::Immutable && record.as_bytes().len() >= offer_threshold,
            replicas: Vec::new(),
            is_local_holder: false,
            local_verdict: None,
        }
    }

    /// Adds a node that should store the record, unless it was added before.
    pub(crate) fn add(&mut self, node: Contact<A>) {
        if !self.contains(node.id) {
            self.replicas.push(Replica {
                node,
                sent: Sent::Nothing,
                is_in_flight: false,
                has_answered: false,
                has_failed: false,
                verdict: None,
            });
        }
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.get(node).is_some()
    }

    fn get(&self, node: NodeId) -> Option<&Replica<A>> {
        self.replicas.iter().find(|replica| replica.node.id == node)
    }

    fn get_mut(&mut self, node: NodeId) -> Option<&mut Replica<A>> {
        self.replicas.iter_mut().find(|replica| replica.node.id == node)
    }

    /// Each node and its final answer.
    pub(crate) fn verdicts(&self) -> impl Iterator<Item = (&Contact<A>, Verdict)> {
        let replicas = self.replicas.iter();
        replicas.filter_map(|replica| Some((&replica.node, replica.verdict?)))
    }

    /// The nodes that have acknowledged the record.
    pub(crate) fn holders(&self) -> impl Iterator<Item = &Contact<A>> {
        let stored = self.replicas.iter().filter(|replica| replica.is_stored());
        stored.map(|replica| &replica.node)
    }

    /// Whether the local store has acknowledged the record.
    pub(crate) fn is_stored_locally(&self) -> bool {
        self.local_verdict
            .is_some_and(|verdict| verdict.is_acknowledgement())
    }

    fn has_local_replica(&self) -> bool {
        self.is_local_holder && self.is_stored_locally()
    }

    /// The result for the application, which may have asked to `pin` the record.
    pub(crate) fn outcome(&self, pin: bool) -> outcome::Stored<A> {
        let refused = self
            .verdicts()
            .filter(|(_, verdict)| !verdict.is_acknowledgement());
        outcome::Stored {
            holders: self.holders().cloned().collect(),
            local: self.has_local_replica(),
            pinned: self.local_verdict.filter(|_| pin),
            refused: refused.map(|(node, verdict)| (node.clone(), verdict)).collect(),
        }
    }

    /// Whether this node holds a replica, or any other node has sent its verdict.
    pub(crate) fn has_outcome(&self) -> bool {
        self.has_local_replica() || self.verdicts().next().is_some()
    }

    /// Whether each node has given its final answer or failed.
    pub(crate) fn is_settled(&self) -> bool {
        let mut replicas = self.replicas.iter();
        replicas.all(|replica| replica.verdict.is_some() || replica.has_failed)
    }

    /// The number of nodes that have not failed before their final answer.
    pub(crate) fn len(&self) -> usize {
        self.live().count()
    }

    /// How many of these have answered any message about the record.
    pub(crate) fn answered(&self) -> usize {
        self.live().filter(|replica| replica.has_answered).count()
    }

    fn live(&self) -> impl Iterator<Item = &Replica<A>> {
        let replicas = self.replicas.iter();
        replicas.filter(|replica| !replica.has_failed || replica.verdict.is_some())
    }

    /// Whether a node wants the record that it was offered.
    pub(crate) fn is_waiting(&self, node: NodeId) -> bool {
        self.get(node)
            .is_some_and(|replica| !replica.is_in_flight && !replica.has_failed && replica.verdict.is_none())
    }

    /// STOREs of the record that were not answered yet.
    pub(crate) fn stores_in_flight(&self) -> usize {
        self.in_flight(Sent::Record).count()
    }

    fn in_flight(&self, sent: Sent) -> impl Iterator<Item = &Replica<A>> {
        let is_counted =
            move |replica: &&Replica<A>| replica.is_in_flight && !replica.has_failed && replica.sent == sent;
        self.replicas.iter().filter(is_counted)
    }

    /// What a node that waits for the record is sent next. If nothing is in flight, it is not [`Next::Wait`].
    pub(crate) fn next_for(&self, node: NodeId) -> Next {
        let sent = self.get(node).map_or(Sent::Nothing, |replica| replica.sent);
        if !self.is_offered || sent == Sent::Holders {
            return Next::Store;
        }
        let holders = self
            .replicas
            .iter()
            .filter(|replica| !replica.has_failed && replica.is_stored());
        let holders: Vec<NodeId> = holders.map(|replica| replica.node.id).collect();
        if !holders.is_empty() {
            let fetching = self.in_flight(Sent::Holders).count();
            if fetching >= FETCHES_PER_HOLDER * holders.len() {
                return Next::Wait;
            }
            // A node asks the first holder first, so each OFFER begins with another one.
            let (count, first) = (holders.len().min(MAX_OFFER_HOLDERS), fetching % holders.len());
            return Next::Offer(holders.into_iter().cycle().skip(first).take(count).collect());
        }
        if sent == Sent::Nothing {
            return Next::Offer(Vec::new());
        }
        // When half of the nodes have answered and none has it, it is new.
        let is_new = 2 * self.in_flight(Sent::Key).count() <= self.replicas.len();
        match is_new && self.stores_in_flight() == 0 {
            true => Next::Store,
            false => Next::Wait,
        }
    }

    /// The message of [`next_for`](Self::next_for) was sent.
    pub(crate) fn on_sent(&mut self, node: NodeId, next: &Next) {
        let sent = match next {
            Next::Wait => return,
            Next::Store => Sent::Record,
            Next::Offer(holders) if holders.is_empty() => Sent::Key,
            Next::Offer(_) => Sent::Holders,
        };
        if let Some(replica) = self.get_mut(node) {
            (replica.sent, replica.is_in_flight) = (sent, true);
        }
    }

    /// A node has answered. False if it wants the value that it was offered.
    pub(crate) fn on_verdict(&mut self, node: NodeId, verdict: Verdict) -> bool {
        let Some(replica) = self.get_mut(node) else {
            return true;
        };
        (replica.is_in_flight, replica.has_answered) = (false, true);
        if verdict == Verdict::Wanted && replica.sent != Sent::Record {
            return false;
        }
        replica.verdict = Some(verdict);
        true
    }

    /// The query continues without the response of a node, which still counts if it comes.
    pub(crate) fn on_abandoned(&mut self, node: NodeId) {
        if let Some(replica) = self.get_mut(node) {
            replica.is_in_flight = false;
        }
    }

    /// A node has failed. Returns whether it had not answered a message about the record.
    pub(crate) fn on_failure(&mut self, node: NodeId) -> bool {
        let Some(replica) = self.get_mut(node) else {
            return false;
        };
        replica.has_failed = true;
        replica.is_in_flight && replica.verdict.is_none()
    }
}

/// The OFFER of one record.
pub(crate) fn offer(record: &Record, holders: Vec<NodeId>) -> Offered {
    Offered {
        key: record.key(),
        expiry: record.expiry(),
        holders,
    }
}
