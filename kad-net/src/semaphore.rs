//! A limited number of permits, shared fairly between subnets.

use std::sync::Arc;

use kad_core::limits::{Source, is_within_quota};
use parking_lot::Mutex;

/// Permits for work that cannot be evicted: handshakes, paths, forwarded ports.
/// [`is_within_quota`] decides which hosts get one.
#[derive(Debug)]
pub struct FairSemaphore {
    capacity: usize,
    holders: Mutex<Vec<Source>>,
}

impl FairSemaphore {
    /// A semaphore with `capacity` permits.
    #[must_use]
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            holders: Mutex::default(),
        })
    }

    /// Takes a permit, which is returned when it is dropped; `None` if the host or its subnet has
    /// its quota. [`Source::UNKNOWN`] always gets one, which does not count.
    pub fn take(self: &Arc<Self>, source: Source) -> Option<Permit> {
        let mut holders = self.holders.lock();
        if !source.is_unknown() {
            if !is_within_quota(holders.iter().copied(), source, self.capacity) {
                return None;
            }
            holders.push(source);
        }
        Some(Permit {
            semaphore: self.clone(),
            source,
        })
    }

    /// The number of permits that a host holds.
    #[must_use]
    pub fn held_by(&self, source: Source) -> usize {
        self.holders
            .lock()
            .iter()
            .filter(|held| **held == source)
            .count()
    }
}

/// A permit of [`FairSemaphore`].
#[derive(Debug)]
pub struct Permit {
    semaphore: Arc<FairSemaphore>,
    source: Source,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut holders = self.semaphore.holders.lock();
        if let Some(index) = holders.iter().position(|held| *held == self.source) {
            holders.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(a: u8, b: u8) -> Source {
        Source::of_host([8, a, 8, b].into())
    }

    #[test]
    fn sixty_greedy_hosts_in_sequence_leave_permits_for_others() {
        let semaphore = FairSemaphore::new(256);
        let mut holders = Vec::new();
        for host in 0..60 {
            holders.extend(std::iter::from_fn(|| semaphore.take(at(host, 1))));
        }
        assert!(
            semaphore.take(at(99, 1)).is_some(),
            "{} are taken",
            holders.len()
        );
    }

    #[test]
    fn one_host_gets_half_of_the_permits_and_eight_greedy_ones_leave_some() {
        let semaphore = FairSemaphore::new(256);
        let mut holders: Vec<Permit> = std::iter::from_fn(|| semaphore.take(at(0, 1))).collect();
        assert_eq!((holders.len(), semaphore.held_by(at(0, 1))), (128, 128));
        assert!(
            semaphore.take(at(1, 1)).is_some(),
            "other hosts get a permit"
        );
        holders.clear();
        assert_eq!(semaphore.held_by(at(0, 1)), 0);
        // Eight hosts take permits at the same rate and return none.
        for round in 0..=255 {
            holders.extend(semaphore.take(at(round % 8, 1)));
        }
        assert!(
            holders.len() <= 256 * 8 / 9 + 1,
            "{} are taken",
            holders.len()
        );
        assert!(semaphore.take(at(9, 1)).is_some());
    }

    #[test]
    fn a_subnet_gets_as_many_permits_as_two_hosts() {
        let semaphore = FairSemaphore::new(90);
        let holders: Vec<Permit> = (0..=255).filter_map(|n| semaphore.take(at(0, n))).collect();
        assert_eq!(holders.len(), 60);
        assert!(semaphore.take(at(1, 1)).is_some());
    }

    #[test]
    fn unknown_sources_are_not_counted() {
        let semaphore = FairSemaphore::new(1);
        let holders: Vec<_> = (0..100)
            .map_while(|_| semaphore.take(Source::UNKNOWN))
            .collect();
        assert_eq!(holders.len(), 100);
    }
}
