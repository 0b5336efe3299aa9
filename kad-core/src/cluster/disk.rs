//! Loads and saves the state of a machine, and holds messages back until that is done.

use alloc::vec::Vec;
use core::mem;

use bytes::Bytes;

use super::{Action, Cluster};
use crate::crypto::{Domain, hash};
use crate::protocol::{Rejection, Response};
use crate::quorum::Machine;
use crate::roster::{Encoded, Participant, Roster, Saved};
use crate::{Address, Contact, Duration, Instant, NodeId, ReplyId, StoreOp, StoreReply, UnixTime};

/// The first byte of the saved state.
const FORMAT: u8 = 1;

/// The bytes of the checksum that ends the saved state.
const CHECKSUM_BYTES: usize = 16;

/// The delay before a failed operation of the store is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The incarnation of each store that held records of a cluster before there were rosters. All machines
/// know it, so they can list a machine that is down.
pub(super) const ORIGINAL_INCARNATION: u64 = 0;

/// What a node keeps across restarts.
#[derive(Debug, Clone, PartialEq, Eq)]
struct State {
    saved: Saved,
    marks: Marks,
}

/// The part of the state that the consensus does not use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Marks {
    is_pristine: bool,
    has_left: bool,
    applied_drop: UnixTime,
}

impl State {
    fn encode(&self) -> Bytes {
        let mut bytes = alloc::vec![FORMAT];
        self.saved.write(&mut bytes);
        let marks = self.marks;
        ((marks.is_pristine, marks.has_left), marks.applied_drop).write(&mut bytes);
        let checksum = hash(Domain::Roster, &[&bytes]);
        bytes.extend(&checksum[..CHECKSUM_BYTES]);
        bytes.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (content, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if !hash(Domain::Roster, &[content]).starts_with(checksum) {
            return None;
        }
        let (saved, ((is_pristine, has_left), applied_drop)) =
            Encoded::decode(content.strip_prefix(&[FORMAT])?)?;
        let marks = Marks {
            is_pristine,
            has_left,
            applied_drop,
        };
        Some(Self { saved, marks })
    }
}

/// The progress of loading and saving.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct Disk<A> {
    /// The state in the store; `None` until it is loaded.
    committed: Option<State>,
    operation: Operation,
    retry_at: Instant,
    pub(super) is_durable: bool,
    /// Whether the store had records at the start.
    pub(super) had_records: bool,
    /// Whether this machine has come into being at this start.
    pub(super) is_new: bool,
    /// Whether to ignore that the saved state has left.
    pub(super) rejoins: bool,
    /// Whether this machine has chosen a roster alone. A crash would undo that choice, so nothing may
    /// rely on the roster yet.
    pub(super) has_unsaved_choice: bool,
    /// Requests that have arrived before the state was loaded.
    pub(super) early: Vec<(Contact<A>, ReplyId, Bytes)>,
    /// Responses that wait for the next save, and for the running save.
    held: Vec<(ReplyId, Response<A>)>,
    saving: Vec<(ReplyId, Response<A>)>,
}

#[derive(Debug)]
enum Operation {
    None,
    Load,
    Save(alloc::boxed::Box<State>),
}

impl<A> Default for Disk<A> {
    fn default() -> Self {
        Self {
            committed: None,
            operation: Operation::None,
            retry_at: Instant::ZERO,
            is_durable: false,
            had_records: false,
            is_new: false,
            rejoins: false,
            has_unsaved_choice: false,
            early: Vec::new(),
            held: Vec::new(),
            saving: Vec::new(),
        }
    }
}

impl<A> Disk<A> {
    pub(super) const fn is_loaded(&self) -> bool {
        self.committed.is_some()
    }

    pub(super) const fn is_busy(&self) -> bool {
        !matches!(self.operation, Operation::None)
    }

    pub(super) fn saved_drop(&self) -> UnixTime {
        (self.committed.as_ref()).map_or_else(UnixTime::default, |state| state.marks.applied_drop)
    }

    pub(super) fn saved_roster(&self) -> Option<&Roster> {
        self.committed.as_ref()?.saved.roster.as_ref()
    }
}

impl<A: Address> Cluster<A> {
    /// The requests of peers that wait for the store.
    pub(crate) const fn count_waiting_requests(&self) -> usize {
        self.disk.early.len() + self.disk.held.len() + self.disk.saving.len()
    }

    /// Returns whether the state is loaded, and otherwise asks the store for it.
    pub(super) fn load(&mut self) -> bool {
        if !self.disk.is_loaded() && !self.disk.is_busy() && self.is_due(self.disk.retry_at) {
            self.disk.operation = Operation::Load;
            self.actions.push_back(Action::Store(StoreOp::LoadRoster));
        }
        self.disk.is_loaded()
    }

    /// Returns whether the state is saved, and otherwise passes it to the store.
    pub(super) fn save(&mut self) -> bool {
        if self.disk.is_busy() {
            return false;
        }

        // This runs after each message, and the state has an entry for each machine. So it is not copied.
        let marks = self.marks();
        let is_current =
            |state: &State| state.marks == marks && state.saved == *self.participant.saved();
        if self.disk.committed.as_ref().is_some_and(is_current) {
            self.is_dirty |= mem::take(&mut self.disk.has_unsaved_choice);
            let held = self.disk.held.drain(..);
            self.actions
                .extend(held.map(|(reply_to, response)| Action::Respond(reply_to, response)));
            return true;
        }

        if self.is_due(self.disk.retry_at) {
            let saved = self.participant.saved().clone();
            let state = State { saved, marks };
            let op = StoreOp::SaveRoster {
                state: state.encode(),
            };
            self.actions.push_back(Action::Store(op));
            self.disk.operation = Operation::Save(state.into());
            self.disk.saving = mem::take(&mut self.disk.held);
        }
        false
    }

    /// Sends a response once the current state is saved.
    pub(super) fn respond_after_save(&mut self, reply_to: ReplyId, response: Response<A>) {
        self.disk.held.push((reply_to, response));
    }

    pub(crate) fn on_store_reply(&mut self, reply: StoreReply) {
        self.is_dirty = true;
        match (
            mem::replace(&mut self.disk.operation, Operation::None),
            reply,
        ) {
            (
                Operation::Load,
                StoreReply::Roster {
                    state,
                    has_records,
                    is_durable,
                },
            ) => {
                self.disk.had_records = has_records;
                self.disk.is_durable = is_durable;
                self.on_loaded(state.as_deref());
            }
            (Operation::Save(state), StoreReply::RosterSaved) => {
                self.disk.committed = Some(*state);
                let saved = self.disk.saving.drain(..);
                self.actions
                    .extend(saved.map(|(reply_to, response)| Action::Respond(reply_to, response)));
            }
            _ => {
                self.disk.retry_at = self.now.monotonic + RETRY_DELAY;
                let early = self.disk.early.drain(..).map(|(_, reply_to, _)| reply_to);
                let unsaved = self.disk.saving.drain(..).map(|(reply_to, _)| reply_to);
                let busy =
                    |reply_to| Action::Respond(reply_to, Response::Rejected(Rejection::Busy));
                self.actions.extend(early.chain(unsaved).map(busy));
            }
        }
    }

    /// Starts the participant. A node whose state is damaged is a new machine, like a node without one.
    fn on_loaded(&mut self, bytes: Option<&[u8]>) {
        let state = bytes
            .and_then(State::decode)
            .filter(|state| state.saved.machine.id == self.id);
        let was_cluster = !self.earlier_nodes.is_empty() && !self.config.was_private;
        let is_original = bytes.is_none() && self.disk.had_records && was_cluster;
        let machine = if is_original {
            original_machine(self.id)
        } else {
            self.new_machine()
        };

        self.disk.is_new = state.is_none() && !is_original;

        // The first save of a new machine can wait until the state matters.
        let state = state.unwrap_or_else(|| State {
            saved: Saved::new(machine),
            marks: Marks {
                is_pristine: !self.disk.had_records,
                ..Marks::default()
            },
        });
        self.is_pristine = state.marks.is_pristine;
        self.drops.applied = state.marks.applied_drop;
        self.drops.latest = state.marks.applied_drop;
        self.has_left |= state.marks.has_left && !self.disk.rejoins;
        self.machine = state.saved.machine;
        self.participant =
            Participant::start(state.saved.clone(), self.config.k, self.rng.next_u64());
        self.disk.committed = Some(state);

        for (from, reply_to, message) in mem::take(&mut self.disk.early) {
            self.on_request(from, reply_to, message);
        }
    }

    pub(super) fn new_machine(&mut self) -> Machine {
        Machine {
            id: self.id,
            incarnation: self.rng.next_u64().max(ORIGINAL_INCARNATION + 1),
        }
    }

    const fn marks(&self) -> Marks {
        Marks {
            is_pristine: self.is_pristine,
            // A store that ends with its process leaves at each stop.
            has_left: self.has_left && self.disk.is_durable,
            applied_drop: self.drops.applied,
        }
    }
}

pub(super) const fn original_machine(id: NodeId) -> Machine {
    Machine {
        id,
        incarnation: ORIGINAL_INCARNATION,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flipped_bit_of_the_saved_state_is_detected() {
        let state = State {
            saved: Saved::new(original_machine(NodeId::default())),
            marks: Marks {
                is_pristine: true,
                ..Marks::default()
            },
        };
        let bytes = state.encode();
        assert_eq!(State::decode(&bytes), Some(state));

        for bit in 0..8 * bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(State::decode(&damaged), None);
        }
    }
}
