//! Random, short-lived texts that stand for a permission: sign-in codes, sessions and download
//! links.

use std::collections::VecDeque;
use std::time::Duration;

use kad_core::Key;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::types::{Code, Problem};

/// Valid tickets of one kind. A further ticket makes the oldest ticket expire. Only admitted
/// clients get tickets.
const MAX_TICKETS: usize = 256;

/// Tickets of one kind, each with a value. They are in memory only, so a restart ends them.
pub(super) struct Tickets<T> {
    lifetime: Duration,
    issued: Mutex<VecDeque<Ticket<T>>>,
}

struct Ticket<T> {
    /// Hashes are compared in constant time.
    hash: blake3::Hash,
    issued: Instant,
    value: T,
}

impl<T> Tickets<T> {
    pub(super) fn new(lifetime: Duration) -> Self {
        Self {
            lifetime,
            issued: Mutex::default(),
        }
    }

    /// Returns a new ticket of 256 random bits.
    pub(super) fn issue(&self, value: T) -> Result<String, Problem> {
        let mut random = [0; 32];
        getrandom::fill(&mut random).map_err(|error| Problem::new(Code::Internal, error))?;
        let text = Key::from_bytes(random).to_string();
        let mut valid = self.valid();
        if valid.len() == MAX_TICKETS {
            valid.pop_front();
        }
        valid.push_back(Ticket {
            hash: blake3::hash(text.as_bytes()),
            issued: Instant::now(),
            value,
        });
        Ok(text)
    }

    pub(super) fn contains(&self, text: &str) -> bool {
        let hash = blake3::hash(text.as_bytes());
        self.valid().iter().any(|ticket| ticket.hash == hash)
    }

    /// Ends a ticket, and returns its value.
    pub(super) fn redeem(&self, text: &str) -> Option<T> {
        let hash = blake3::hash(text.as_bytes());
        let mut valid = self.valid();
        let index = valid.iter().position(|ticket| ticket.hash == hash)?;
        valid.remove(index).map(|ticket| ticket.value)
    }

    fn valid(&self) -> MutexGuard<'_, VecDeque<Ticket<T>>> {
        let mut issued = self.issued.lock();
        issued.retain(|ticket| ticket.issued.elapsed() < self.lifetime);
        issued
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_ticket_is_invalid_once_redeemed_expired_or_evicted() {
        let tickets = Tickets::new(Duration::from_secs(60));
        let texts: Vec<_> = (0..=MAX_TICKETS)
            .map(|value| tickets.issue(value).unwrap())
            .collect();
        assert_eq!(tickets.redeem(&texts[0]), None);
        assert_eq!(tickets.redeem(&texts[1]), Some(1));
        assert_eq!(tickets.redeem(&texts[1]), None);
        assert!(tickets.contains(&texts[2]));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(!tickets.contains(&texts[2]));
    }
}
