//! When idle contacts of the routing table are pinged.
//!
//! A contact that has not answered for [`Config::refresh_interval`](crate::Config::refresh_interval) has been pinged by
//! then. Each response postpones that, so a node with traffic sends few of these PINGs.
//!
//! - A contact is due when it was idle for the interval less a sixty-fourth, which is left for a second attempt.
//! - Contacts are pinged in *rounds* of at most [`PINGS_PER_ROUND`], those that were idle for longest first, with a
//!   pause between two rounds. So there are no bursts, even if all contacts answered in the same minute, as for a node
//!   that has just joined.
//! - Full rounds for all contacts take half of the idle time. Each round has as few contacts as possible such that full
//!   later rounds reach all others in time. So most contacts are pinged when they are due, and those that are due at
//!   the same time some rounds before.
//!
//! Each contact is pinged once, and then answers, fails and is tried again at once, or is gone. One that does none of
//! these, because this node could not send, is pinged again outside of the rounds (`kademlia/maintenance.rs`).

use crate::{Duration, Instant};

/// Contacts that are pinged at once.
pub(crate) const PINGS_PER_ROUND: usize = 8;

/// The least number of rounds in half of the idle time. The pause is the same for all tables of up to 512 contacts,
/// which is more than a table with buckets of 20 has in a network of a million nodes.
const MIN_ROUNDS: usize = 64;

/// The next round, and which contacts the last ones have pinged.
#[derive(Debug)]
pub(crate) struct PingSchedule {
    next: Instant,
    /// Contacts that last answered before this time were pinged.
    pinged_before: Instant,
    /// The largest size of the table so far. It never falls, or postponed rounds could come too late.
    peak_contacts: u32,
}

impl PingSchedule {
    pub(crate) fn new(refresh: Duration, now: Instant) -> Self {
        Self {
            next: now.after(max_idle(refresh) / 2),
            pinged_before: Instant::ZERO,
            peak_contacts: 0,
        }
    }

    /// When the next round may be due.
    pub(crate) const fn next(&self) -> Instant {
        self.next
    }

    /// Contacts that last answered at this time or later were not pinged yet.
    pub(crate) const fn pinged_before(&self) -> Instant {
        self.pinged_before
    }

    /// The number of contacts to PING now, at most [`PINGS_PER_ROUND`]: the first of `last_seen`, which has the last
    /// responses of the contacts that were not pinged yet, ascending. `contacts` is the size of the table.
    pub(crate) fn plan(
        &mut self,
        refresh: Duration,
        now: Instant,
        contacts: usize,
        last_seen: &[Instant],
    ) -> usize {
        self.peak_contacts = self
            .peak_contacts
            .max(u32::try_from(contacts).unwrap_or(u32::MAX));
        let (max_idle, pause) = (max_idle(refresh), self.pause(refresh));
        let (mut count, mut latest) = (0, now + max_idle / 2);
        for (index, &last_seen) in last_seen.iter().enumerate() {
            let due = last_seen + max_idle;
            let rounds_before = u32::try_from(index / PINGS_PER_ROUND).unwrap_or(u32::MAX);
            latest = latest.min(due.before(pause.saturating_mul(rounds_before)));
            let rounds_left = due.since(now).as_micros() / pause.as_micros().max(1);
            let pinged_later =
                usize::try_from(rounds_left).map_or(usize::MAX, |left| left.saturating_mul(PINGS_PER_ROUND));
            count = count.max((index + 1).saturating_sub(pinged_later));
        }
        // More only if this comes too late: the machine has slept.
        count = count.min(PINGS_PER_ROUND);
        let Some(last) = count.checked_sub(1) else {
            self.next = now.after(latest.since(now));
            return 0;
        };
        self.next = now.after(pause);
        // Some contacts with the same last response may be left.
        self.pinged_before = match last_seen.get(count) {
            Some(&next) if next == last_seen[last] => next,
            _ => last_seen[last].after(Duration::ZERO),
        };
        count
    }

    /// The pause between two rounds.
    fn pause(&self, refresh: Duration) -> Duration {
        let rounds = (self.peak_contacts as usize)
            .div_ceil(PINGS_PER_ROUND)
            .max(MIN_ROUNDS);
        whole(max_idle(refresh) / 2 / u32::try_from(rounds).unwrap_or(u32::MAX))
    }
}

/// How long a contact may be idle.
fn max_idle(refresh: Duration) -> Duration {
    whole(refresh - refresh / 64)
}

/// In whole microseconds, as instants are, or a round could be lost.
fn whole(duration: Duration) -> Duration {
    Duration::from_micros(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests;
