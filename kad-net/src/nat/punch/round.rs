//! The schedule of one hole-punching round.

use std::net::SocketAddr;

use kad_core::{Duration, Instant};

/// When the first punches are sent. They overlap because packets may be lost.
const FIRST_VOLLEYS: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(30),
    Duration::from_millis(60),
    Duration::from_millis(90),
    Duration::from_millis(120),
];

/// Interval of further punches.
const VOLLEY_INTERVAL: Duration = Duration::from_millis(150);

/// Duration of a round in which no punch arrives.
const ROUND_TIMEOUT: Duration = Duration::from_millis(2500);

/// Time for the handshake after the first received punch.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the side that dials second waits for the other's handshake after a punch.
const SECOND_DIAL_DELAY: Duration = Duration::from_millis(500);

/// A running round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Round {
    started_at: Instant,
    /// Volleys sent, each with one punch per target.
    volleys: u32,
    /// Address of the peer, and when its first punch arrived.
    pub(super) received: Option<(SocketAddr, Instant)>,
    pub(super) dialled: bool,
    /// Whether the peer's handshake has begun.
    pub(super) is_peer_dialling: bool,
}

impl Round {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            started_at: now,
            volleys: 0,
            received: None,
            dialled: false,
            is_peer_dialling: false,
        }
    }

    /// When the next action is due.
    pub(super) fn next(&self) -> Instant {
        let volley = self.started_at + volley(self.volleys);
        let first = self.dials_at().map_or(volley, |dial| dial.min(volley));
        first.min(self.ends())
    }

    /// When the round ends without a connection.
    pub(super) fn ends(&self) -> Instant {
        match self.received {
            Some((_, at)) => at + HANDSHAKE_TIMEOUT,
            None => self.started_at + ROUND_TIMEOUT,
        }
    }

    /// When the side that dials second starts to dial.
    pub(super) fn dials_at(&self) -> Option<Instant> {
        let (_, received) = self.received?;
        (!self.dialled && !self.is_peer_dialling).then(|| received + SECOND_DIAL_DELAY)
    }

    /// Whether a volley is due.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.started_at + volley(self.volleys) <= now
    }

    /// Counts the volley that was sent, and skips those missed by a late timer.
    pub(super) fn skip_to(&mut self, now: Instant) {
        while self.is_due(now) {
            self.volleys += 1;
        }
    }
}

/// When a volley is due, relative to the start of its round.
fn volley(n: u32) -> Duration {
    let last = FIRST_VOLLEYS[FIRST_VOLLEYS.len() - 1];
    let later = n.saturating_sub(FIRST_VOLLEYS.len() as u32 - 1);
    FIRST_VOLLEYS
        .get(n as usize)
        .copied()
        .unwrap_or(last + VOLLEY_INTERVAL * later)
}
