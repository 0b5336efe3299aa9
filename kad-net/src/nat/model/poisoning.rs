//! Unsolicited packets that occupy a port of the router.
//!
//! A router whose own filter accepts a packet from outside records a flow from that sender to the
//! port that a host behind it uses. Packets of the host to that sender then get another external
//! port, and the sender's packets to the old one are dropped. Each further unsolicited packet
//! renews the record.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use kad_core::Instant;

use super::PORT;
use super::expiry::UNANSWERED_TIMEOUT;

/// Recorded senders. Packets of further ones have no effect.
const MAX_UNSOLICITED: usize = 1_024;

/// Senders of unsolicited packets to the host's own port, and when each record ends.
#[derive(Debug, Default)]
pub(super) struct UnsolicitedSenders(BTreeMap<SocketAddr, Instant>);

impl UnsolicitedSenders {
    pub(super) fn note(&mut self, now: Instant, from: SocketAddr, port: u16) {
        // Only the host's own port can be occupied.
        if port != PORT {
            return;
        }
        if self.0.len() >= MAX_UNSOLICITED {
            self.0.retain(|_, until| now < *until);
        }
        if self.0.len() < MAX_UNSOLICITED || self.0.contains_key(&from) {
            self.0.insert(from, now + UNANSWERED_TIMEOUT);
        }
    }

    /// Whether the host's own port is occupied towards an address.
    pub(super) fn occupies(&self, now: Instant, remote: SocketAddr) -> bool {
        self.0.get(&remote).is_some_and(|until| now < *until)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
