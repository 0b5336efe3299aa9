//! What an endpoint passes to its driver.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use bytes::Bytes;

use super::packet::Packet;
use crate::operation::PutError;
use crate::outcome::Written;
use crate::{Contact, Instant, Listing, QueryError, QueryId, Record};

/// Datagrams that wait for the driver: 16 for each of 256 queries. Further datagrams are lost, as
/// in a full socket.
const MAX_TRANSMITS: usize = 4096;

/// The result of [`Endpoint::poll_output`](super::Endpoint::poll_output).
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Output<A> {
    /// Send a datagram. If that fails, drop the datagram and continue.
    Transmit {
        /// The destination.
        to: A,
        /// The frame; at most [`max_frame`](super::ConfigBuilder::max_frame) bytes.
        bytes: Bytes,
    },
    /// An event for the application.
    Event(Event<A>),
    /// No output is left. Call [`handle_timeout`](super::Endpoint::handle_timeout) at this time of
    /// [`Now::monotonic`](crate::Now::monotonic). It replaces earlier timeouts, and may have passed
    /// already.
    Timeout(Instant),
}

/// The result of a query, or a change that the application should act on.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event<A> {
    /// [`bootstrap`](super::Endpoint::bootstrap) has ended with this number of contacts in the
    /// routing table. The peers add this node to their own tables a few round trips later.
    Bootstrapped(QueryId, Result<usize, QueryError>),
    /// [`closest`](super::Endpoint::closest) has ended with the peers that answered, closest first.
    Closest(QueryId, Result<Vec<Contact<A>>, QueryError>),
    /// [`get`](super::Endpoint::get) has ended. The list is empty only if a quorum has
    /// answered, and has no record.
    Got(QueryId, Result<Listing<Record>, QueryError>),
    /// A [`watch`](super::Endpoint::watch) has read these live records for the first time, or other
    /// records than before, or the completeness of the list has changed. The list is empty after a
    /// deletion or an expiry. After an error the watch continues, and reports its next list.
    Changed(QueryId, Result<Listing<Record>, QueryError>),
    /// [`put`](super::Endpoint::put), [`put_pair`](super::Endpoint::put_pair) or
    /// [`delete_pair`](super::Endpoint::delete_pair) has ended.
    Put(QueryId, Result<Written<A>, PutError>),
    /// The last contact has left the routing table. Bootstrap again, with pauses, until that
    /// succeeds. This also happens to the first node of a network, so each node should remember
    /// some contacts.
    Isolated,
}

/// The outputs that wait for the driver.
#[derive(Debug)]
pub(super) struct Outputs<A> {
    transmits: VecDeque<(A, Bytes)>,
    /// One event for each query of the application, the latest event of each watch, and
    /// [`Event::Isolated`] at most once.
    events: VecDeque<Event<A>>,
}

impl<A> Outputs<A> {
    pub(super) const fn new() -> Self {
        Self {
            transmits: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    pub(super) fn transmit(&mut self, to: A, packet: Packet<'_>) {
        if self.transmits.len() < MAX_TRANSMITS {
            self.transmits.push_back((to, packet.encode()));
        }
    }

    pub(super) fn emit(&mut self, event: Event<A>) {
        self.events.retain(|queued| match (queued, &event) {
            (Event::Isolated, Event::Isolated) => false,
            (Event::Changed(earlier, old), Event::Changed(later, new)) => {
                earlier != later || old.is_ok() && new.is_err()
            }
            _ => true,
        });
        self.events.push_back(event);
    }

    /// Datagrams come first, because an application may pause at an event.
    pub(super) fn pop(&mut self) -> Option<Output<A>> {
        match self.transmits.pop_front() {
            Some((to, bytes)) => Some(Output::Transmit { to, bytes }),
            None => self.events.pop_front().map(Output::Event),
        }
    }
}
