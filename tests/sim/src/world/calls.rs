//! In-flight requests, tracked until their responses arrive.

use kad_core::{Instant, RequestId};

/// One request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    /// The requester.
    pub(super) by: u32,
    /// The receiver.
    pub(super) to: u32,
    /// The requester's epoch.
    pub(super) epoch: u32,
    /// The id that the requester assigned.
    pub(super) id: RequestId,
    /// When it was sent, after any handshake.
    pub(super) sent: Instant,
    /// Whether the time until the answer is a round trip.
    pub(super) timed: bool,
    /// Whether the requester has named further hosts than that of the receiver.
    pub(super) has_decoy: bool,
}

/// The unique id of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CallId {
    index: u32,
    generation: u32,
}

impl CallId {
    pub(super) const fn to_u64(self) -> u64 {
        (self.generation as u64) << 32 | self.index as u64
    }

    pub(super) const fn from_u64(id: u64) -> Self {
        Self {
            index: id as u32,
            generation: (id >> 32) as u32,
        }
    }
}

/// All pending calls.
#[derive(Debug, Default)]
pub(super) struct Calls {
    slots: Vec<(u32, Option<Call>)>,
    free: Vec<u32>,
}

impl Calls {
    pub(super) fn open(&mut self, call: Call) -> CallId {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push((0, None));
            (self.slots.len() - 1) as u32
        });
        let (generation, held) = &mut self.slots[index as usize];
        *held = Some(call);
        CallId {
            index,
            generation: *generation,
        }
    }

    pub(super) fn get(&self, id: CallId) -> Option<Call> {
        let &(generation, call) = self.slots.get(id.index as usize)?;
        call.filter(|_| generation == id.generation)
    }

    pub(super) fn close(&mut self, id: CallId) -> Option<Call> {
        let call = self.get(id)?;
        let (generation, held) = &mut self.slots[id.index as usize];
        *held = None;
        *generation = generation.wrapping_add(1);
        self.free.push(id.index);
        Some(call)
    }
}
