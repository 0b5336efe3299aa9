//! The number of chunks that one transfer has in flight.
//!
//! A fast path with a long round trip needs many chunks in flight. On a slow path, many chunks
//! would only wait in queues and reach their deadlines. So the window grows by one for each chunk
//! that completes within [`TARGET_DURATION`], and shrinks by one for each slower chunk. By Little's
//! law it settles at the chunks that the path carries in that time.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The initial window, 1 MiB of chunks.
const INITIAL_WINDOW: usize = 4;

/// The smallest window, so that the lookup of one chunk overlaps with the transfer of another.
const MIN_WINDOW: usize = 2;

/// A put takes four round trips, so the window grows on paths with a round trip of up to 250 ms.
const TARGET_DURATION: Duration = Duration::from_secs(1);

/// Limits the operations of one transfer. They start in the order of their arrival.
pub(super) struct Window {
    /// Never closed.
    permits: Semaphore,
    size: AtomicUsize,
    max: usize,
}

impl Window {
    pub(super) fn new(max: usize) -> Self {
        let size = INITIAL_WINDOW.min(max);
        Self {
            permits: Semaphore::new(size),
            size: AtomicUsize::new(size),
            max,
        }
    }

    pub(super) fn size(&self) -> usize {
        self.size.load(Relaxed)
    }

    /// Runs an operation on one chunk as soon as the window allows it.
    pub(super) async fn run<T>(&self, operation: impl Future<Output = T>) -> T {
        let permit = self.permits.acquire().await;
        let started = Instant::now();
        let result = operation.await;
        if started.elapsed() < TARGET_DURATION {
            if self.resize(|size| (size < self.max).then(|| size + 1)) {
                self.permits.add_permits(1);
            }
        } else if let Ok(permit) = permit
            && self.resize(|size| (size > MIN_WINDOW).then(|| size - 1))
        {
            permit.forget();
        }
        result
    }

    fn resize(&self, next: impl FnMut(usize) -> Option<usize>) -> bool {
        self.size.fetch_update(Relaxed, Relaxed, next).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::sync::Mutex;
    use tokio::time::sleep;

    use super::*;

    /// Sends 2,000 chunks over a path that carries `rate` of them in a second. Returns the share of
    /// that rate that was used, and the longest duration of a chunk.
    async fn transfer(rate: u32, round_trips: Duration) -> (f64, Duration) {
        let window = Window::new(48);
        let link = Mutex::new(());
        let started = Instant::now();
        let chunk = async || {
            let sent = Instant::now();
            let sending = link.lock().await;
            sleep(Duration::from_secs(1) / rate).await;
            drop(sending);
            sleep(round_trips).await;
            sent.elapsed()
        };
        let durations = join_all((0..2000).map(|_| window.run(chunk()))).await;
        let used = 2000.0 / f64::from(rate) / started.elapsed().as_secs_f64();
        (used, durations.into_iter().max().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_saturates_a_long_path_and_keeps_the_queue_of_a_slow_path_short() {
        let (used, _) = transfer(100, Duration::from_millis(400)).await;
        assert!(used > 0.85, "{used}");
        let (used, longest) = transfer(10, Duration::from_millis(40)).await;
        assert!(
            used > 0.99 && longest < 2 * TARGET_DURATION,
            "{used} {longest:?}"
        );
    }
}
