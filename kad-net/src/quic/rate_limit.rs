//! Limits the rate of the large frames of all connections in one direction.
//!
//! A transfer reserves the time of one small piece after another, and waits for the end of it
//! (virtual scheduling, ITU-T I.371). A connection has one reservation at a time, so connections
//! get equal shares, and a cancelled transfer wastes one piece at most. No reservation lasts while
//! this node waits for a peer.

use std::num::NonZeroU64;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::uplink::LARGE_FRAME;

/// Unused time that may be made up for, so that late timers do not lower the rate.
const BURST: Duration = Duration::from_millis(100);

/// How far ahead datagrams may reserve time: beyond the pieces of several connections, which would
/// starve them otherwise.
const DATAGRAM_ADVANCE: Duration = Duration::from_millis(100);

/// A piece takes 10 ms, or two packets if that is longer.
const PIECES_PER_SECOND: u64 = 100;

/// A limit in bytes per second.
#[derive(Debug)]
pub(crate) struct RateLimit {
    rate: NonZeroU64,
    /// The end of the latest reservation.
    reserved_until: Mutex<Instant>,
}

/// Lets the frames of one connection reserve time one after another.
pub(super) type Turn = tokio::sync::Mutex<()>;

impl RateLimit {
    pub(crate) fn new(rate: NonZeroU64) -> Self {
        Self {
            rate,
            reserved_until: Mutex::new(Instant::now()),
        }
    }

    /// Bytes of one piece.
    pub(super) fn piece(&self) -> usize {
        let bytes = usize::try_from(self.rate.get() / PIECES_PER_SECOND);
        bytes.unwrap_or(usize::MAX).max(LARGE_FRAME)
    }

    /// Waits for the connection's turn, and then for the time of these bytes.
    pub(super) async fn pay(&self, turn: &Turn, mut bytes: usize) {
        let _turn = turn.lock().await;
        while bytes > 0 {
            let piece = self.piece().min(bytes);
            self.reserve(piece).await;
            bytes -= piece;
        }
    }

    /// Reserves the time of a datagram that cannot wait. Returns false if too much time is reserved
    /// already.
    pub(crate) fn try_pay(&self, bytes: usize) -> bool {
        let now = Instant::now();
        let mut reserved = self.reserved_until.lock();
        let is_allowed = *reserved <= now + DATAGRAM_ADVANCE;
        if is_allowed {
            *reserved = self.extended(*reserved, now, bytes);
        }
        is_allowed
    }

    fn extended(&self, reserved: Instant, now: Instant, bytes: usize) -> Instant {
        let duration = Duration::from_secs_f64(bytes as f64 / self.rate.get() as f64);
        now.checked_sub(BURST).unwrap_or(now).max(reserved) + duration
    }

    async fn reserve(&self, bytes: usize) {
        let now = Instant::now();
        let until = {
            let mut reserved = self.reserved_until.lock();
            *reserved = self.extended(*reserved, now, bytes);
            *reserved
        };
        if until > now {
            sleep_until(until).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_many_frames_gets_no_more_than_a_connection_with_one() {
        let limit = RateLimit::new(NonZeroU64::new(100_000).unwrap());
        let started = Instant::now();
        let greedy = Turn::default();
        let modest = Turn::default();
        let send = async |turn, pieces| {
            for _ in 0..pieces {
                limit.pay(turn, 1000).await;
            }
            started.elapsed().as_millis()
        };
        let (greedy, modest) = tokio::join!(
            join_all((0..64).map(|_| send(&greedy, 10))),
            send(&modest, 100)
        );
        assert!((1950..2050).contains(&modest), "{modest} ms");
        assert_eq!(greedy.into_iter().max(), Some(7400));
    }

    #[tokio::test(start_paused = true)]
    async fn large_frames_and_cancelled_frames_take_no_more_than_their_share() {
        let limit = RateLimit::new(NonZeroU64::new(100_000).unwrap());
        let started = Instant::now();
        let pay = async |bytes| {
            limit.pay(&Turn::default(), bytes).await;
            started.elapsed().as_millis()
        };
        for _ in 0..40 {
            assert!(futures::FutureExt::now_or_never(pay(262_144)).is_none());
        }
        let (_, small) = tokio::join!(pay(262_144), pay(10_000));
        assert!(small < 1300, "{small} ms");
    }
}
