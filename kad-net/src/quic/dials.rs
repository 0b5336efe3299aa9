//! Limits concurrent dials, with a slow start for unanswered ones.
//!
//! A client of a small network dials all its nodes concurrently. Thirteen first packets are twice
//! what a router with an uplink of 500 kbit/s buffers, and each lost one costs 300 ms. So only a
//! few dials wait for their first answer, and more as answers arrive, as in TCP slow start.
//!
//! The limit grows slowly while dials wait for it, because each increase then adds a packet to the
//! queue of the uplink. Other answers raise it quickly, until a lookup can dial the k closest nodes
//! immediately.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::error::QuicError;

/// Initial limit on unanswered dials: 6 KB, which such a router buffers.
const INITIAL_UNANSWERED: usize = 5;

/// Answers after which that limit grows by one, if dials are waiting.
const ANSWERS_PER_PERMIT: usize = 4;

/// The limit up to which each other answer raises it by one: the default k.
const FAST_GROWTH_LIMIT: usize = 20;

/// Time after which a dial without an answer no longer counts, as its packet has left all queues.
const UNANSWERED_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) struct Dials {
    limit: usize,
    concurrent: Semaphore,
    unanswered: Semaphore,
    /// The growth of the limit so far, in units of 1 / [`ANSWERS_PER_PERMIT`].
    growth: AtomicUsize,
}

impl Dials {
    pub(crate) fn new(limit: usize) -> Self {
        let limit = limit.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            limit,
            concurrent: Semaphore::new(limit),
            unanswered: Semaphore::new(INITIAL_UNANSWERED.min(limit)),
            growth: AtomicUsize::new(0),
        }
    }

    /// Runs a dial once the limits allow it. The slow start applies only if `passes_uplink`, which
    /// is false for loopback and for the few dials of applications.
    pub(crate) async fn run<T>(
        &self,
        passes_uplink: bool,
        dial: impl Future<Output = Result<T, QuicError>>,
    ) -> Result<T, QuicError> {
        let _permit = self
            .concurrent
            .acquire()
            .await
            .map_err(|_| QuicError::Closed)?;
        if !passes_uplink {
            return dial.await;
        }
        let unanswered = self
            .unanswered
            .acquire()
            .await
            .map_err(|_| QuicError::Closed)?;
        tokio::pin!(dial);
        let early = timeout(UNANSWERED_TIMEOUT, &mut dial).await;
        drop(unanswered);
        let answer = match early {
            Ok(result) => result?,
            Err(_) => dial.await?,
        };
        self.on_answer();
        Ok(answer)
    }

    fn on_answer(&self) {
        let limit_at =
            |growth: usize| (INITIAL_UNANSWERED + growth / ANSWERS_PER_PERMIT).min(self.limit);
        let is_dial_waiting = self.unanswered.available_permits() == 0;
        let step = if is_dial_waiting || limit_at(self.growth.load(Relaxed)) >= FAST_GROWTH_LIMIT {
            1
        } else {
            ANSWERS_PER_PERMIT
        };
        let before = self.growth.fetch_add(step, Relaxed);
        self.unanswered
            .add_permits(limit_at(before + step) - limit_at(before));
    }

    /// Ends all waiting dials.
    pub(crate) fn close(&self) {
        self.concurrent.close();
        self.unanswered.close();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Runs `count` dials that each take this long, and returns the peak number of concurrent ones.
    async fn peak_concurrency(dials: &Dials, count: usize, takes: Duration) -> u32 {
        let now = AtomicU32::new(0);
        let most = AtomicU32::new(0);
        let all = (0..count).map(|_| {
            dials.run(true, async {
                most.fetch_max(now.fetch_add(1, Relaxed) + 1, Relaxed);
                sleep(takes).await;
                now.fetch_sub(1, Relaxed);
                Ok(())
            })
        });
        assert!(join_all(all).await.iter().all(Result::is_ok));
        most.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_of_concurrent_dials_starts_low_and_grows_with_answers() {
        let dials = Dials::new(64);
        let quick = Duration::from_millis(50);
        assert_eq!(
            peak_concurrency(&dials, INITIAL_UNANSWERED * 3, quick).await,
            INITIAL_UNANSWERED as u32 + 1
        );
        peak_concurrency(&dials, 1000, quick).await;
        assert_eq!(peak_concurrency(&dials, 1000, quick).await, 64);
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_join_twenty_dials_start_immediately_also_on_a_long_path() {
        for rtt in [30, 100, 300].map(Duration::from_millis) {
            let dials = Dials::new(64);
            for count in [1, 3, 3, 3, 20] {
                peak_concurrency(&dials, count, rtt).await;
            }
            let began = tokio::time::Instant::now();
            peak_concurrency(&dials, 20, rtt).await;
            assert_eq!(began.elapsed(), rtt);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn single_dials_raise_the_limit_slowly_beyond_twenty() {
        let dials = Dials::new(64);
        for _ in 0..FAST_GROWTH_LIMIT - INITIAL_UNANSWERED + 10 * ANSWERS_PER_PERMIT {
            peak_concurrency(&dials, 1, Duration::from_millis(50)).await;
        }
        assert_eq!(dials.unanswered.available_permits(), FAST_GROWTH_LIMIT + 10);
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_dials_delay_others_only_briefly() {
        let dials = Dials::new(64);
        let dead = peak_concurrency(&dials, 20, Duration::from_secs(5));
        assert_eq!(
            tokio::time::timeout(Duration::from_secs(6), dead).await,
            Ok(20)
        );
    }
}
