//! A limited number of permits, shared fairly between address groups.

use std::sync::Arc;

use crate::mutex::Mutex;
use kad_core::{Source, has_share};

/// Permits for work that cannot be evicted: handshakes, paths, forwarded ports.
/// [`has_share`] decides which hosts get one.
#[derive(Debug)]
pub struct FairSemaphore {
    most: usize,
    taken: Mutex<Vec<Source>>,
}

impl FairSemaphore {
    /// A semaphore with `most` permits.
    #[must_use]
    pub fn new(most: usize) -> Arc<Self> {
        Arc::new(Self {
            most,
            taken: Mutex::default(),
        })
    }

    /// Takes a permit, which is returned when it is dropped; `None` if the host or its group has its share.
    /// [`Source::UNKNOWN`] always gets one, which does not count.
    pub fn take(self: &Arc<Self>, source: Source) -> Option<Permit> {
        let mut taken = self.taken.lock();
        if !source.is_unknown() {
            if !has_share(taken.iter().copied(), source, self.most) {
                return None;
            }
            taken.push(source);
        }
        Some(Permit {
            places: self.clone(),
            source,
        })
    }

    /// The number of permits that a host holds.
    #[must_use]
    pub fn held_by(&self, source: Source) -> usize {
        self.taken.lock().iter().filter(|held| **held == source).count()
    }
}

/// A permit of [`FairSemaphore`].
#[derive(Debug)]
pub struct Permit {
    places: Arc<FairSemaphore>,
    source: Source,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.places.taken.lock();
        if let Some(index) = taken.iter().position(|held| *held == self.source) {
            taken.swap_remove(index);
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
    fn sixty_hosts_that_take_all_they_can_one_after_another_leave_some() {
        let (places, mut taken) = (FairSemaphore::new(256), Vec::new());
        for host in 0..60 {
            taken.extend(std::iter::from_fn(|| places.take(at(host, 1))));
        }
        assert!(places.take(at(99, 1)).is_some(), "{} are taken", taken.len());
    }

    #[test]
    fn one_host_gets_half_of_the_places_and_eight_that_take_all_they_can_leave_some() {
        let places = FairSemaphore::new(256);
        let mut taken: Vec<Permit> = std::iter::from_fn(|| places.take(at(0, 1))).collect();
        assert_eq!((taken.len(), places.held_by(at(0, 1))), (128, 128));
        assert!(places.take(at(1, 1)).is_some(), "others are let in");
        taken.clear();
        assert_eq!(places.held_by(at(0, 1)), 0);
        // They come at the same rate, and keep what they have.
        for round in 0..=255 {
            taken.extend(places.take(at(round % 8, 1)));
        }
        assert!(taken.len() <= 256 * 8 / 9 + 1, "{} are taken", taken.len());
        assert!(places.take(at(9, 1)).is_some());
    }

    #[test]
    fn an_address_group_gets_as_much_as_two_hosts() {
        let places = FairSemaphore::new(90);
        let taken: Vec<Permit> = (0..=255).filter_map(|n| places.take(at(0, n))).collect();
        assert_eq!(taken.len(), 60);
        assert!(places.take(at(1, 1)).is_some());
    }

    #[test]
    fn peers_whose_address_tells_nothing_take_no_places() {
        let places = FairSemaphore::new(1);
        let taken: Vec<_> = (0..100).map_while(|_| places.take(Source::UNKNOWN)).collect();
        assert_eq!(taken.len(), 100);
    }
}
