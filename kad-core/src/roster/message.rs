//! The requests and responses by which machines keep their roster.
//!
//! Each message names the roster of its sender. The roster itself is attached only for a recipient
//! that is known to have an earlier version, or no roster.

use super::list::Roster;
use super::paxos::Ballot;
use crate::protocol::Stamp;
use crate::quorum::Machine;

/// A request to another machine. It may be lost, delayed or repeated.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Request {
    /// The sender. The transport must have proven its node id.
    pub sender: Machine,
    /// The roster of the sender; `None` before it has one.
    pub stamp: Option<Stamp>,
    /// That roster, if the recipient lacks it.
    pub roster: Option<Roster>,
    /// What the sender asks.
    pub question: Question,
}

/// The content of a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Question {
    /// The state of the sender, which the recipient notes.
    Status {
        /// The generation of its store.
        generation: u64,
        /// Whether it is an incoming voter that has copied its records.
        has_copied: bool,
    },
    /// The first phase of Paxos on the next roster.
    Prepare(Ballot),
    /// The second phase of Paxos.
    Accept(Ballot, Roster),
}

/// The response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Response {
    /// The responder. The transport must have proven its node id.
    pub sender: Machine,
    /// The roster of the responder; `None` before it has one.
    pub stamp: Option<Stamp>,
    /// That roster, if the requester lacks it.
    pub roster: Option<Roster>,
    /// What the responder says.
    pub answer: Answer,
}

/// The content of a [`Response`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Answer {
    /// To [`Question::Status`].
    Status {
        /// The highest generation that the responder has seen of the requester.
        seen: u64,
        /// Whether the responder is an incoming voter that has copied its records.
        has_copied: bool,
    },
    /// To [`Question::Prepare`]: the roster that the responder has accepted last.
    Promised(Option<(Ballot, Roster)>),
    /// To [`Question::Accept`].
    Accepted,
    /// The responder has promised this higher ballot.
    Outbid(Ballot),
    /// The responder has another roster than the requester, or may not vote yet.
    Unavailable,
}
