//! The flow-control windows of a DHT connection grow with the large frames that it carries.
//!
//! Most connections carry a few lookups, and keep their small windows. A transfer needs the
//! bandwidth-delay product. Its windows grow by the bytes of its large frames, so they double in
//! each round trip, as the congestion window does in slow start. All connections share one budget,
//! to which a connection returns its part when its transfer has ended.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::Connection;
use tokio::time::timeout;

use super::endpoint::{CONNECTION_WINDOW, SEND_WINDOW};
use super::gauge::{Gauge, GaugeGuard};
use super::tasks::TaskTracker;
use super::uplink::LARGE_FRAME;

/// Bytes by which the windows grow at a time.
const STEP: usize = 256 * 1024;

/// Steps of one connection, 16 MiB: 1 Gbit/s at a round trip of 130 ms.
const MAX_STEPS: usize = 64;

/// Steps of all connections, 64 MiB in each direction. A connection has at most half as many steps
/// as are free (dynamic thresholds, Choudhury and Hahne 1998).
const MAX_TOTAL_STEPS: usize = 4 * MAX_STEPS;

/// At this interval, the windows shrink to the bytes of large frames that the connection has
/// carried in the interval.
const SHRINK_INTERVAL: Duration = Duration::from_secs(5);

/// The windows of one connection.
#[derive(Default)]
pub(super) struct Windows(Arc<Mutex<Growth>>);

impl Windows {
    /// The connection has carried a frame of this size. While its windows are enlarged, a task
    /// shrinks them.
    pub(super) fn on_frame(
        &self,
        budget: &Gauge,
        tasks: &TaskTracker,
        connection: &Connection,
        size: usize,
    ) {
        if size <= LARGE_FRAME {
            return;
        }
        let mut growth = self.0.lock();
        if !growth.on_frame(budget, size) {
            return;
        }
        growth.apply(connection);
        if growth.steps.len() == 1 {
            let growth = self.0.clone();
            let connection = connection.clone();
            tasks.spawn(async move {
                while timeout(SHRINK_INTERVAL, connection.closed()).await.is_err() {
                    let mut growth = growth.lock();
                    growth.shrink();
                    growth.apply(&connection);
                    if growth.steps.is_empty() {
                        return;
                    }
                }
            });
        }
    }
}

#[derive(Default)]
struct Growth {
    /// Bytes of large frames in the current interval.
    carried: usize,
    steps: Vec<GaugeGuard>,
}

impl Growth {
    /// Counts a large frame. Returns whether the windows grow.
    fn on_frame(&mut self, budget: &Gauge, size: usize) -> bool {
        let before = self.carried / STEP;
        self.carried = self.carried.saturating_add(size);
        let share = MAX_TOTAL_STEPS.saturating_sub(budget.get()).div_ceil(2);
        let may_grow = self.carried / STEP > before && self.steps.len() < share.min(MAX_STEPS);
        let step = may_grow
            .then(|| budget.try_increment(MAX_TOTAL_STEPS))
            .flatten();
        step.map(|step| self.steps.push(step)).is_some()
    }

    fn shrink(&mut self) {
        self.steps
            .truncate(std::mem::take(&mut self.carried) / STEP);
    }

    fn apply(&self, connection: &Connection) {
        let added = (self.steps.len() * STEP) as u32;
        connection.set_receive_window((CONNECTION_WINDOW + added).into());
        connection.set_send_window(SEND_WINDOW + u64::from(added));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transfer(growth: &mut Growth, budget: &Gauge) -> usize {
        for _ in 0..1000 {
            growth.on_frame(budget, 60_000);
        }
        growth.steps.len()
    }

    #[test]
    fn transfers_share_one_budget_and_return_their_part_when_they_end() {
        let budget = Gauge::default();
        let mut connections: Vec<_> = (0..6).map(|_| Growth::default()).collect();
        let steps: Vec<_> = (connections.iter_mut())
            .map(|growth| transfer(growth, &budget))
            .collect();
        assert_eq!(steps, [64, 64, 43, 29, 19, 13]);
        connections.iter_mut().for_each(Growth::shrink);
        assert_eq!(budget.get(), steps.iter().sum::<usize>());
        connections[0].on_frame(&budget, STEP);
        connections.iter_mut().for_each(Growth::shrink);
        assert_eq!(budget.get(), 1);
    }
}
