//! A semaphore whose permits go to the waiting subnets in turn.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use kad_core::limits::Source;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Permits for expensive work, shared round-robin (Nagle's fair queuing, RFC 970). However many
/// tasks of one subnet wait, only one of them is ahead of the first task of another subnet.
///
/// The callers limit the number of waiting tasks.
#[derive(Debug)]
pub(crate) struct FairQueue {
    permits: Arc<Semaphore>,
    quota: usize,
    subnets: Mutex<BTreeMap<Source, Weak<SubnetQueue>>>,
}

/// The tasks of one subnet that wait or hold a permit.
#[derive(Debug)]
struct SubnetQueue {
    quota: Arc<Semaphore>,
    /// Held by the one task that waits for a shared permit.
    head: tokio::sync::Mutex<()>,
}

/// A permit of a [`FairQueue`], which is returned when it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    _shared: OwnedSemaphorePermit,
    _of_subnet: OwnedSemaphorePermit,
    _subnet: Arc<SubnetQueue>,
}

impl FairQueue {
    /// A queue in which one subnet may hold all permits while no other subnet waits.
    pub(crate) fn new(permits: usize) -> Self {
        Self::with_quota(permits, permits)
    }

    /// A queue in which one subnet holds at most `quota` permits.
    pub(crate) fn with_quota(permits: usize, quota: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(permits)),
            quota,
            subnets: Mutex::default(),
        }
    }

    /// Waits for a permit. Cancel safe: a dropped future only loses its place.
    pub(crate) async fn acquire(&self, source: Source) -> Permit {
        let subnet = self.queue_of(source);
        let of_subnet = acquire(&subnet.quota).await;

        let head = subnet.head.lock().await;
        let shared = acquire(&self.permits).await;
        drop(head);

        Permit {
            _shared: shared,
            _of_subnet: of_subnet,
            _subnet: subnet,
        }
    }

    fn queue_of(&self, source: Source) -> Arc<SubnetQueue> {
        let mut subnets = self.subnets.lock();
        if let Some(queue) = subnets.get(&source).and_then(Weak::upgrade) {
            return queue;
        }

        let queue = Arc::new(SubnetQueue {
            quota: Arc::new(Semaphore::new(self.quota)),
            head: tokio::sync::Mutex::default(),
        });
        subnets.retain(|_, queue| queue.strong_count() > 0);
        subnets.insert(source, Arc::downgrade(&queue));
        queue
    }
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let permit = semaphore.clone().acquire_owned().await;
    permit.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// The second in which each task gets its permit, if each holds it for one second.
    async fn starts(queue: &FairQueue, subnets: &[u64]) -> Vec<u64> {
        let began = Instant::now();
        join_all(subnets.iter().map(async |&subnet| {
            let _permit = queue.acquire(Source::new(subnet)).await;
            let start = began.elapsed().as_secs();
            sleep(Duration::from_secs(1)).await;
            start
        }))
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn subnets_take_turns_and_leave_no_state() {
        let queue = FairQueue::new(1);
        assert_eq!(
            starts(&queue, &[1, 1, 1, 1, 2, 2]).await,
            [0, 2, 4, 5, 1, 3]
        );

        let _permit = queue.acquire(Source::new(3)).await;
        assert_eq!(queue.subnets.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_subnet_at_its_quota_leaves_the_other_permits_free() {
        let queue = FairQueue::with_quota(4, 2);
        assert_eq!(starts(&queue, &[1, 1, 1, 1, 2]).await, [0, 0, 1, 1, 0]);
    }
}
