//! The store of a simulated node: `kad-store`'s memory backend, used as in the daemon.

use kad_core::record::Slot;
use kad_core::{Key, Rules, StoreOp, StoreReply, UnixTime};
use kad_store::{Limits, MAX_PAGE_RECORDS, Scan, Store, answer};

/// A memory store that executes the core's store operations.
#[derive(Debug)]
pub(crate) struct TestStore(Store);

impl Default for TestStore {
    fn default() -> Self {
        Self(Store::in_memory(Limits::default()))
    }
}

impl TestStore {
    /// Records held.
    pub(crate) fn len(&self) -> u64 {
        self.0.usage().records
    }

    /// Whether a slot has a record.
    pub(crate) fn holds(&self, slot: &Slot) -> bool {
        self.0.reader().get(slot).is_ok_and(|held| held.is_some())
    }

    /// The keys of all records.
    pub(crate) fn keys(&self) -> Vec<Key> {
        let mut keys = Vec::new();
        let mut scan = Some(Scan::all(MAX_PAGE_RECORDS));
        while let Some(page) = scan.and_then(|scan| self.0.reader().entries(&scan).ok()) {
            keys.extend(page.0.iter().map(|(slot, _)| slot.key));
            scan = page.1.map(|slot| Scan::all(MAX_PAGE_RECORDS).after(slot));
        }
        keys
    }

    /// Executes one operation.
    pub(crate) fn execute(&mut self, op: StoreOp, rules: &Rules, now: UnixTime) -> StoreReply {
        answer::execute(&mut self.0, op, rules, now).unwrap_or(StoreReply::Failed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kad_core::{Config, Duration, Record};

    use crate::{Growth, Links, Site, World};

    const HOUR: u64 = 3600;

    /// Nodes other than the publisher that hold a value `after` the publisher has stopped, which
    /// leased it for `leased_for`.
    fn replicas_left(ttl: u64, leased_for: u64, after: u64) -> usize {
        let mut world = World::new(7, Links::quick());
        world.grow(
            12,
            Site::Private,
            &Arc::new(Config::default()),
            Growth::default(),
        );
        let now = world.now().unix;
        let expiry = now + Duration::from_secs(ttl);
        let record = Record::immutable(b"kept", expiry, world.rules(), now).expect("a small value");
        let slot = record.slot();
        let command = world.put(record, true);
        let _ = world.ask::<kad_core::outcome::Written<_>>(0, command);
        world.run_for(Duration::from_secs(leased_for));
        world.kill(0);
        world.run_for(Duration::from_secs(after));
        (1..12).filter(|&number| world.holds(number, &slot)).count()
    }

    #[test]
    #[ignore = "slow: .ci/long slow"]
    fn a_published_value_is_republished_with_its_original_ttl() {
        let week = 7 * 24 * HOUR;
        let leased_for = 8 * 24 * HOUR;
        assert_eq!(replicas_left(week, leased_for, week / 4), 11);
        assert_eq!(replicas_left(week, leased_for, week + HOUR / 4), 0);
        assert_eq!(replicas_left(600, HOUR, 200), 11);
        assert_eq!(replicas_left(600, 2 * HOUR, 900), 0);
    }
}
