//! Detects stragglers: the peers that delay a bulk transfer.

use alloc::collections::VecDeque;

use crate::{Duration, Instant};

/// The number of recent response times to keep.
const MAX_TRANSFER_TIMES: usize = 32;

/// The number of later requests that must have been answered before a peer can count as slow.
const MIN_RESPONSES: usize = 8;

/// A peer is slow if it takes 10 times as long as the others.
const STRAGGLER_FACTOR: u32 = 10;

/// The minimum delay before a peer counts as slow, which allows for a briefly busy disk.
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

    /// Whether a peer that has not yet answered a request from `sent` is slow. Requests queue for
    /// the same uplink, so only requests that were sent later are a fair comparison.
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
