//! Detects stragglers: the peers that delay a bulk transfer.

use alloc::collections::VecDeque;

use crate::{Duration, Instant};

/// Responses that are stored; the oldest is dropped.
const MAX_TRANSFER_TIMES: usize = 32;

/// Responses to later requests that show how long a peer may take.
const MIN_RESPONSES: usize = 8;

/// A peer is slow if it takes 10 times as long as the others.
const STRAGGLER_FACTOR: u32 = 10;

/// The shortest delay after which a peer counts as slow, as its disk may have been busy.
const STRAGGLER_MIN_DELAY: Duration = Duration::from_secs(1);

/// The latest transfers of records: when each request was sent, and its response time.
#[derive(Debug, Default)]
pub(super) struct TransferTimes(VecDeque<(Instant, Duration)>);

impl TransferTimes {
    pub(super) fn add(&mut self, sent: Instant, elapsed: Duration) {
        if self.0.len() >= MAX_TRANSFER_TIMES {
            self.0.pop_front();
        }
        self.0.push_back((sent, elapsed));
    }

    /// Whether a peer that was asked at `sent` and has not answered yet is slow. Only later
    /// requests are compared, because all of them wait for the same uplink.
    pub(super) fn is_slow(&self, sent: Instant, now: Instant) -> bool {
        let later = self.0.iter().filter(|(other, _)| *other >= sent);
        let later = later.map(|&(_, elapsed)| elapsed);
        let (count, sum) = later.fold((0, Duration::ZERO), |(count, sum), elapsed| {
            (count + 1, sum + elapsed)
        });
        let age = now.since(sent);
        count >= MIN_RESPONSES
            && age >= STRAGGLER_MIN_DELAY
            && age >= STRAGGLER_FACTOR * sum / count as u32
    }
}
