//! The table against a naive one, and `closest` against a full sort.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use proptest::prelude::*;

use super::{LOCAL, TestAddress, at};
use crate::Key;
use crate::routing::table::*;

/// A naive table: a list for each bucket.
#[derive(Default)]
struct Model {
    live: BTreeMap<u32, Vec<ModelEntry>>,
    waiting: BTreeMap<u32, Vec<ModelEntry>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct ModelEntry {
    contact: Contact<TestAddress>,
    seen: Instant,
    failures: u8,
    rtt: Option<u32>,
    protected: bool,
}

/// RFC 6298 with whole numbers.
fn smoothed(old: Option<u32>, sample: Option<u32>) -> Option<u32> {
    match (old, sample) {
        (Some(old), Some(sample)) => Some((old - old / 8 + sample / 8).max(1)),
        (old, sample) => sample.or(old),
    }
}

impl Model {
    fn refusal(&self, config: &TableConfig, index: u32, contact: &Contact<TestAddress>) -> bool {
        let Some(subnets) = contact.address.subnets() else {
            return false;
        };
        let count = |bucket: Option<u32>, same: &dyn Fn(Subnets) -> bool| {
            let held = self
                .live
                .iter()
                .filter(|(at, _)| bucket.is_none_or(|bucket| bucket == **at));
            let others = held
                .flat_map(|(_, held)| held)
                .filter(|held| held.contact.id != contact.id);
            others
                .filter(|held| held.contact.address.subnets().is_some_and(same))
                .count()
        };
        let narrow = |other: Subnets| other.narrow == subnets.narrow;
        let wide = |other: Subnets| other.wide == subnets.wide;
        count(Some(index), &narrow) >= config.subnets.narrow_per_bucket
            || count(None, &narrow) >= config.subnets.narrow_per_table
            || count(Some(index), &wide) >= config.subnets.wide_per_bucket
            || count(None, &wide) >= config.subnets.wide_per_table
    }

    /// The neighbours, if this contact were in the table as well.
    fn neighbours(&self, config: &TableConfig, with: NodeId) -> Vec<NodeId> {
        let live = self.live.values().flatten().map(|held| held.contact.id);
        let mut all: Vec<NodeId> = live.chain([with]).collect();
        all.sort_by_key(|id| LOCAL.distance(id.to_key()));
        all.truncate(config.neighbourhood);
        all
    }

    /// The contact evicted from a full bucket for a new neighbour.
    fn victim(&self, index: u32, neighbours: &[NodeId]) -> Option<usize> {
        let bucket = self.live.get(&index)?;
        let others = (0..bucket.len())
            .filter(|&position| !neighbours.contains(&bucket[position].contact.id));
        // A failure counts more than any distance.
        others.max_by_key(|&position| {
            let held = &bucket[position];
            (held.failures > 0, LOCAL.distance(held.contact.id.to_key()))
        })
    }

    fn wait(&mut self, config: &TableConfig, index: u32, held: ModelEntry) {
        let waiting = self.waiting.entry(index).or_default();
        waiting.push(ModelEntry {
            protected: false,
            ..held
        });
        waiting.sort_by_key(|held| held.seen);
        if waiting.len() > config.replacements {
            waiting.remove(0);
        }
    }

    fn protected(&self, index: u32) -> usize {
        self.live[&index]
            .iter()
            .filter(|held| held.protected)
            .count()
    }

    /// Contacts that a faster one must not replace.
    fn floor(config: &TableConfig) -> usize {
        let size = config.bucket_size;
        size - size * usize::from(config.proximity_share) / 100
    }

    /// The contacts of a full bucket that may be replaced by one that is faster or comes from
    /// elsewhere.
    fn open(&self, config: &TableConfig, index: u32) -> Vec<usize> {
        let closer: usize = self
            .live
            .range(index + 1..)
            .map(|(_, held)| held.len())
            .sum();
        if config.proximity_share == 0 || closer < 2 * config.bucket_size.max(config.neighbourhood)
        {
            return Vec::new();
        }
        let protected = self.protected(index);
        let spare = protected == 0 || protected > Self::floor(config);
        let bucket = &self.live[&index];
        let spare = spare && (protected > 0 || bucket.len() > Self::floor(config));
        let open = |&position: &usize| spare || !bucket[position].protected && protected > 0;
        (0..bucket.len()).filter(open).collect()
    }

    /// The subrange of a contact in its bucket: the id is the distance here, as the local one is
    /// zero.
    fn subrange(config: &TableConfig, index: u32, id: NodeId) -> u64 {
        let bits = match config.bucket_size {
            0 | 1 => return 0,
            2 | 3 => 1,
            4..8 => 2,
            _ => panic!("the buckets of this test are small"),
        };
        id.to_limbs()[0].checked_shl(index + 1).unwrap_or(0) >> (64 - bits)
    }

    fn in_subrange(&self, config: &TableConfig, index: u32, subrange: u64) -> usize {
        let same = |held: &&ModelEntry| Self::subrange(config, index, held.contact.id) == subrange;
        self.live[&index].iter().filter(same).count()
    }

    /// The contact of a full bucket that may be evicted for one from an empty subrange.
    fn gap_victim(&self, config: &TableConfig, index: u32, id: NodeId) -> Option<usize> {
        if !config.fill_gaps
            || self.in_subrange(config, index, Self::subrange(config, index, id)) > 0
        {
            return None;
        }
        let bucket = &self.live[&index];
        let subrange_size = |position: usize| {
            let subrange = Self::subrange(config, index, bucket[position].contact.id);
            self.in_subrange(config, index, subrange)
        };
        let open = self.open(config, index).into_iter();
        open.filter(|&position| subrange_size(position) > 1)
            .max_by_key(|&position| {
                (
                    bucket[position].failures > 0,
                    bucket[position].rtt,
                    subrange_size(position),
                    position,
                )
            })
    }

    /// The slowest contact of a full bucket that may be replaced by a faster one.
    fn slowest(&self, config: &TableConfig, index: u32, new: &ModelEntry) -> Option<usize> {
        let rtt = new.rtt?;
        let bucket = &self.live[&index];
        let subrange = |held: &ModelEntry| Self::subrange(config, index, held.contact.id);
        let alone = |held: &ModelEntry| {
            config.fill_gaps
                && subrange(held) != subrange(new)
                && self.in_subrange(config, index, subrange(held)) == 1
        };
        let open = self.open(config, index).into_iter();
        let slower = open.filter(|&position| {
            let held = &bucket[position];
            held.rtt.is_some_and(|other| 4 * rtt <= 3 * other) && !alone(held)
        });
        slower.max_by_key(|&position| (bucket[position].rtt, position))
    }

    /// Puts a contact into a bucket, replacing another one if necessary; `open` if that one is
    /// replaced for proximity or to fill a gap.
    fn enter(
        &mut self,
        config: &TableConfig,
        index: u32,
        new: ModelEntry,
        out: Option<usize>,
        open: bool,
    ) {
        if open && self.protected(index) == 0 {
            self.live
                .entry(index)
                .or_default()
                .iter_mut()
                .for_each(|held| held.protected = true);
        }
        let live = self.live.entry(index).or_default();
        let out = out.map(|position| live.remove(position));
        let protected = self.protected(index);
        let protected = !open && protected > 0 && protected < Self::floor(config);
        self.live
            .entry(index)
            .or_default()
            .push(ModelEntry { protected, ..new });
        if let Some(out) = out {
            self.wait(config, index, out);
        }
    }

    fn answered(
        &mut self,
        config: &TableConfig,
        now: Instant,
        contact: &Contact<TestAddress>,
        rtt: Option<u32>,
    ) {
        let index = LOCAL.distance(contact.id.to_key()).leading_zeros();
        if index == ID_BITS {
            return;
        }
        let refused = self.refusal(config, index, contact);
        let live = self.live.entry(index).or_default();
        let waiting = self.waiting.entry(index).or_default();
        let of = |list: &[ModelEntry]| list.iter().position(|held| held.contact.id == contact.id);
        let old = of(live)
            .map(|position| live[position])
            .or_else(|| of(waiting).map(|position| waiting[position]));
        let same = old.filter(|old| old.contact.address == contact.address);
        let new = ModelEntry {
            contact: *contact,
            seen: now,
            failures: 0,
            rtt: smoothed(same.and_then(|old| old.rtt), rtt),
            protected: old.is_some_and(|old| old.protected),
        };
        if let Some(position) = of(live) {
            if same.is_some() || !refused {
                live.remove(position);
                live.push(new);
            }
            return;
        }
        if refused {
            return;
        }
        waiting.retain(|held| held.contact.id != contact.id);
        if live.len() < config.bucket_size {
            return self.enter(config, index, new, None, false);
        }
        let neighbours = self.neighbours(config, contact.id);
        if neighbours.contains(&contact.id) {
            let victim = self.victim(index, &neighbours);
            return self.enter(config, index, new, victim, false);
        }
        let has_capacity = self.gap_victim(config, index, contact.id);
        match has_capacity.or_else(|| self.slowest(config, index, &new)) {
            Some(out) => self.enter(config, index, new, Some(out), true),
            None => self.wait(config, index, new),
        }
    }

    fn failed(&mut self, config: &TableConfig, contact: &Contact<TestAddress>) {
        for held in self.waiting.values_mut() {
            held.retain(|held| held.contact != *contact);
        }
        let held = self
            .live
            .values_mut()
            .flatten()
            .find(|held| held.contact == *contact);
        let Some(held) = held else { return };
        held.failures += 1;
        if held.failures >= config.failures {
            self.remove(config, contact.id);
        }
    }

    fn remove(&mut self, config: &TableConfig, id: NodeId) {
        let index = LOCAL.distance(id.to_key()).leading_zeros();
        self.waiting
            .entry(index)
            .or_default()
            .retain(|held| held.contact.id != id);
        let live = self.live.entry(index).or_default();
        let before = live.len();
        live.retain(|held| held.contact.id != id);
        if live.len() == before {
            return;
        }
        let has_capacity = live.len() < config.bucket_size;
        let waiting = self.waiting[&index].clone();
        let replacements: Vec<usize> = (0..waiting.len())
            .filter(|&position| !self.refusal(config, index, &waiting[position].contact))
            .collect();
        let distance = |position: &usize| LOCAL.distance(waiting[*position].contact.id.to_key());
        let closest = replacements
            .iter()
            .copied()
            .min_by_key(distance)
            .filter(|&position| {
                let id = waiting[position].contact.id;
                self.neighbours(config, id).contains(&id)
            });
        if let Some(position) =
            closest.or_else(|| replacements.last().copied().filter(|_| has_capacity))
        {
            let promoted = self.waiting.entry(index).or_default().remove(position);
            self.enter(config, index, promoted, None, false);
            let live = self.live.entry(index).or_default();
            live.sort_by_key(|held| held.seen);
        }
    }
}

/// Everything that must hold between two operations.
fn check(table: &RoutingTable<TestAddress>, model: &Model) -> Result<(), TestCaseError> {
    let held = |known: &TableEntry<TestAddress>| ModelEntry {
        contact: known.contact,
        seen: known.last_seen,
        failures: known.failures(),
        rtt: known.rtt(),
        protected: known.is_protected(),
    };
    for (real, naive) in [
        (&table.live, &model.live),
        (&table.replacements, &model.waiting),
    ] {
        let expected: Vec<ModelEntry> = naive.values().flatten().copied().collect();
        prop_assert_eq!(real.all().iter().map(held).collect::<Vec<_>>(), expected);
        for index in 0..ID_BITS {
            let bucket = real.bucket(index);
            prop_assert_eq!(real.exists(index), !bucket.is_empty());
            prop_assert!(bucket.is_sorted_by_key(|known| known.last_seen));
            let fits = |known: &TableEntry<TestAddress>| {
                LOCAL.distance(known.contact.id.to_key()).leading_zeros() == index
            };
            prop_assert!(bucket.iter().all(fits));
        }
    }
    for index in 0..ID_BITS {
        let most = table.bucket_capacity().max(table.config.neighbourhood);
        prop_assert!(
            table.bucket_len(index) <= most,
            "bucket {} outgrew its bound",
            index
        );
    }
    for known in table.replacements.all() {
        prop_assert!(
            table.get(known.contact.id).is_none(),
            "waits and is in the table"
        );
    }
    Ok(())
}

#[derive(Debug, Clone)]
pub(super) enum Action {
    Answered(Contact<TestAddress>, Option<u32>),
    Failed(Contact<TestAddress>),
    Remove(NodeId),
}

fn contacts() -> impl Strategy<Value = Contact<TestAddress>> {
    // Few ids and few addresses, so that they meet again and again; some outside of all subnets.
    let id = (0..5u32, 0..8u64, 0..2u64).prop_map(|(bucket, high, low)| {
        let top = match bucket {
            4 => 0,
            // Four subranges, each of which may be halved once more.
            _ => 1 << (63 - bucket) | high >> 1 << (61 - bucket),
        };
        NodeId::from_limbs([top, 0, 0, (high & 1) << 1 | low])
    });
    let street = prop_oneof![
        Just(TestAddress(1)),
        (1..3u32, 0..3u32).prop_map(|(w, n)| TestAddress(w << 24 | n << 16))
    ];
    (id, street).prop_map(|(id, street)| Contact::new(id, street))
}

fn rtts() -> impl Strategy<Value = Option<u32>> {
    prop_oneof![Just(None), (1..100u32).prop_map(Some)]
}

pub(super) fn actions() -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        6 => (contacts(), rtts()).prop_map(|(contact, rtt)| Action::Answered(contact, rtt)),
        3 => contacts().prop_map(Action::Failed),
        1 => contacts().prop_map(|contact| Action::Remove(contact.id)),
    ];
    prop::collection::vec(action, 1..60)
}

pub(super) fn configs() -> impl Strategy<Value = TableConfig> {
    let sizes = (1..6usize, 0..4usize, 0..8usize, 0..=100u8, any::<bool>());
    sizes.prop_map(|(k, replacements, neighbourhood, share, fill_gaps)| {
        let mut config = TableConfig::new(k);
        config.replacements = replacements;
        config.neighbourhood = neighbourhood;
        config.proximity_share = share;
        config.fill_gaps = fill_gaps;
        config.subnets = SubnetLimits {
            narrow_per_bucket: 1,
            narrow_per_table: 3,
            wide_per_bucket: 2,
            wide_per_table: 4,
        };
        config
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn the_table_matches_a_naive_model_for_any_sequence_of_actions(actions in actions(), config in configs()) {
        let mut table = RoutingTable::new(LOCAL, config.clone());
        let mut model = Model::default();
        for (step, action) in actions.into_iter().enumerate() {
            match action {
                Action::Answered(contact, rtt) => {
                    let now = at(step as u64 / 2);
                    let known = table.get(contact.id).is_some();
                    let wanted = table.would_accept(&contact);
                    let micros = rtt.map(|rtt| Duration::from_micros(rtt.into()));
                    let admission = table.on_response(now, &contact, micros);
                    if let InsertResult::Replaced { out, .. } = admission {
                        prop_assert!(table.get(out).is_none());
                    }
                    let enters = matches!(admission, InsertResult::Added | InsertResult::Replaced { .. });
                    prop_assert_eq!(enters, !known && table.get(contact.id).is_some());
                    // Whether it is fast shows only when it has answered.
                    let fast = matches!(admission, InsertResult::Replaced { reason: ReplaceReason::Faster, .. });
                    prop_assert!(wanted || fast || !enters, "an unknown peer that may enter is worth a PING");
                    model.answered(&config, now, &contact, rtt);
                    if admission == InsertResult::Surplus {
                        // It leaves the replacement cache, and changes nothing else.
                        for waiting in model.waiting.values_mut() {
                            waiting.retain(|held| held.contact.id != contact.id);
                        }
                    }
                    prop_assert!(table.surplus().all(|entry| table.get(entry.contact.id).is_none()));
                }
                Action::Failed(contact) => {
                    let _ = table.on_failure(Instant::ZERO, &contact);
                    model.failed(&config, &contact);
                }
                Action::Remove(id) => {
                    let _ = table.remove(Instant::ZERO, id);
                    model.remove(&config, id);
                }
            }
            check(&table, &model)?;
        }
    }

    #[test]
    fn closest_matches_a_full_sort(
        local in any::<[u8; 32]>(),
        ids in prop::collection::vec(any::<[u8; 32]>(), 0..80),
        narrow in prop::collection::vec(any::<u8>(), 0..40),
        target in any::<[u8; 32]>(),
        n in 0..30usize,
    ) {
        let local = NodeId::from_bytes(local);
        // Random ids, and ids that differ from the local one and each other in the last byte only.
        let near = narrow.iter().map(|&low| {
            let [a, b, c, d] = local.to_limbs();
            NodeId::from_limbs([a, b, c, d ^ u64::from(low)])
        });
        let all: Vec<NodeId> = ids.into_iter().map(NodeId::from_bytes).chain(near).collect();
        let mut table = RoutingTable::new(local, TableConfig::new(4));
        for &id in &all {
            let _ = table.on_response(at(1), &Contact::new(id, TestAddress(1)), None);
        }
        let mut targets = alloc::vec![Key::from_bytes(target), local.to_key()];
        targets.extend(all.iter().take(3).map(|id| id.to_key()));
        let mut scratch = ClosestScratch::default();
        for target in targets {
            let mut sorted: Vec<NodeId> = table.contacts().map(|entry| entry.contact.id).collect();
            sorted.sort_by_key(|id| id.distance(target));
            sorted.truncate(n);
            let closest: Vec<NodeId> = table.closest(target, n, &mut scratch).map(|entry| entry.contact.id).collect();
            prop_assert_eq!(closest, sorted);
        }
    }
}
