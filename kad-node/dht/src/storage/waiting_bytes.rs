//! Limits the bytes of the records that wait for the writer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kad_core::Subnet;
use kad_core::driver::Origin;
use parking_lot::Mutex;

/// The waiting bytes of each subnet. With quotas, one subnet gets further bytes only while it has
/// fewer than 3 times the free bytes, so it leaves a quarter to other writers.
pub(super) struct WaitingBytes {
    capacity: usize,
    has_quotas: AtomicBool,
    /// The key `None` stands for all writers without a quota.
    subnets: Mutex<BTreeMap<Option<Subnet>, usize>>,
}

/// Bytes that count until this is dropped.
pub(super) struct Reservation {
    waiting: Arc<WaitingBytes>,
    subnet: Option<Subnet>,
    bytes: usize,
}

impl WaitingBytes {
    pub(super) fn new(capacity: usize, has_quotas: bool) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            has_quotas: has_quotas.into(),
            subnets: Mutex::default(),
        })
    }

    pub(super) fn set_quotas(&self, has_quotas: bool) {
        self.has_quotas.store(has_quotas, Ordering::Relaxed);
    }

    /// Reserves the bytes of a write; `None` if they do not fit.
    pub(super) fn reserve(self: &Arc<Self>, origin: Origin, bytes: usize) -> Option<Reservation> {
        let bytes = bytes.min(self.capacity);
        let subnet = match origin {
            Origin::Peer(source) if self.has_quotas.load(Ordering::Relaxed) => source.to_subnet(),
            _ => None,
        };

        let mut subnets = self.subnets.lock();
        let free = self.capacity - subnets.values().sum::<usize>();
        let held = subnets.get(&subnet).copied().unwrap_or_default();
        if bytes > free || subnet.is_some() && held >= 3 * free {
            return None;
        }

        subnets.insert(subnet, held + bytes);
        let waiting = self.clone();
        Some(Reservation {
            waiting,
            subnet,
            bytes,
        })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut subnets = self.waiting.subnets.lock();
        let held = subnets.remove(&self.subnet).unwrap_or_default();
        if held > self.bytes {
            subnets.insert(self.subnet, held - self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use kad_core::limits::Source;
    use kad_core::{Contact, NodeId};

    use super::*;

    #[test]
    fn one_subnet_leaves_a_quarter_also_if_it_passes_records_on() {
        let waiting = WaitingBytes::new(100, true);
        let fill = |source| {
            Vec::from_iter(std::iter::from_fn(|| {
                waiting.reserve(Origin::Peer(source), 1)
            }))
        };
        let peer = Contact::new(NodeId::default(), SocketAddr::from(([66, 0, 0, 1], 4000)));

        let held = [
            Source::of(&peer),
            Source::passed_on_by(&peer),
            Source::UNKNOWN,
        ]
        .map(fill);
        assert_eq!(held.map(|reservations| reservations.len()), [75, 0, 25]);
        assert!(waiting.subnets.lock().is_empty());
    }
}
