//! The newest version of each subkey that a read has found, and the holders of older versions.
//!
//! A hostile holder can make up any number of subkeys. So at a limit, the subnet with the most
//! subkeys that no other subnet has sent loses one of them.

use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::vec::Vec;
use core::mem;

use crate::limits::source::Source;
use crate::protocol::message::MAX_RECORDS;
use crate::record::{Record, breaks_condition, precedence, version_order};
use crate::{Subkey, UnixTime};

/// The most subkeys after which a read asks for further pages.
const MAX_PAGED: usize = super::MAX_PAGES * MAX_RECORDS;

/// The most subkeys that a read collects: the first pages of a few more holders fit as well.
const MAX_SUBKEYS: usize = MAX_PAGED + 3 * MAX_RECORDS;

/// The most bytes of records that a read collects: 16 MiB.
pub(super) const MAX_BYTES: usize = 16 << 20;

/// The position of a subkey in the pages of a read.
pub(super) type Position = (bool, Subkey);

/// A set of holders, by their indexes in the read.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct HolderSet(u128);

impl HolderSet {
    /// The number of holders that a set can distinguish.
    pub(super) const CAPACITY: usize = u128::BITS as usize;

    /// The set with one holder, or the empty set.
    fn of(holder: Option<usize>) -> Self {
        Self(holder.map_or(0, |index| 1 << index))
    }

    /// The smallest index; [`CAPACITY`](Self::CAPACITY) if the set is empty.
    const fn first(self) -> usize {
        self.0.trailing_zeros() as usize
    }

    pub(super) const fn contains(self, holder: usize) -> bool {
        self.0 >> holder & 1 == 1
    }
}

#[derive(Debug)]
struct Newest {
    record: Record,
    /// The holders that have sent this version.
    current: HolderSet,
    /// The holders that have sent an older version.
    stale: HolderSet,
    /// The only subnet that has sent this subkey; `None` once a second subnet has sent it.
    sole_source: Option<Source>,
}

#[derive(Debug, Default)]
pub(super) struct Versions {
    newest: BTreeMap<Position, Newest>,
    bytes: usize,
    /// For each subnet, the number of subkeys of which it is the sole source.
    unshared: BTreeMap<Source, usize>,
    /// Whether a record was dropped at a limit.
    has_dropped: bool,
    /// The versions that break the condition of the newest version, with their holders.
    rivals: Vec<(Record, HolderSet)>,
    /// Whether a rival has taken the place of the newest version.
    is_overruled: bool,
}

impl Versions {
    /// Adds a record that the holder with this index has sent from the subnet `source`.
    pub(super) fn add(
        &mut self,
        position: Position,
        record: Record,
        holder: Option<usize>,
        source: Source,
    ) {
        let sender = HolderSet::of(holder);
        let length = record.as_bytes().len();
        while !self.newest.contains_key(&position) && !self.has_space(length) {
            self.has_dropped = true;
            if !self.evict_for(source) {
                return;
            }
        }

        let has_bytes = self.bytes + length <= MAX_BYTES;
        match self.newest.entry(position) {
            Entry::Vacant(vacant) => {
                self.bytes += length;
                *self.unshared.entry(source).or_default() += 1;
                vacant.insert(Newest {
                    record,
                    current: sender,
                    stale: HolderSet::default(),
                    sole_source: Some(source),
                });
            }
            Entry::Occupied(occupied) => {
                let newest = occupied.into_mut();
                if let Some(first) = newest.sole_source.take_if(|first| *first != source) {
                    self.unshared.entry(first).and_modify(|count| *count -= 1);
                }

                let order = precedence(&record, &newest.record);
                if order.is_lt() || self.is_overruled && breaks_condition(&newest.record, &record) {
                    newest.stale.0 |= sender.0;
                    if breaks_condition(&record, &newest.record) {
                        add_rival(&mut self.rivals, record, sender);
                    }
                } else if order.is_eq() {
                    newest.current.0 |= sender.0;
                    if record.expiry() > newest.record.expiry() {
                        newest.record = record;
                    }
                } else if has_bytes || length <= newest.record.as_bytes().len() {
                    self.bytes = self.bytes + length - newest.record.as_bytes().len();
                    newest.stale.0 |= newest.current.0;
                    let holders = mem::replace(&mut newest.current, sender);
                    let replaced = mem::replace(&mut newest.record, record);
                    add_rival(&mut self.rivals, replaced, holders);
                    (self.rivals).retain(|(rival, _)| breaks_condition(rival, &newest.record));
                } else {
                    self.has_dropped = true;
                }
            }
        }
    }

    /// The versions that break the condition of the newest version, with their holders.
    pub(super) fn rivals(&self) -> &[(Record, HolderSet)] {
        &self.rivals
    }

    /// Puts one of the [`rivals`](Self::rivals) in the place of the newest version.
    pub(super) fn overrule(&mut self, rival: usize) {
        let (record, holders) = mem::take(&mut self.rivals).swap_remove(rival);
        let Some(newest) = self.newest.values_mut().next() else {
            return;
        };
        self.bytes = record.as_bytes().len();
        self.is_overruled = true;
        newest.stale.0 = (newest.stale.0 | newest.current.0) & !holders.0;
        newest.current = holders;
        newest.record = record;
    }

    pub(super) const fn is_overruled(&self) -> bool {
        self.is_overruled
    }

    fn has_space(&self, length: usize) -> bool {
        self.newest.len() < MAX_SUBKEYS && self.bytes + length <= MAX_BYTES
    }

    /// Drops a subkey of the subnet with the most unshared subkeys, unless `source` would then have
    /// more. Returns whether a subkey was dropped.
    fn evict_for(&mut self, source: Source) -> bool {
        let own = self.unshared.get(&source).copied().unwrap_or(0);
        let largest = self.unshared.iter_mut().max_by_key(|(_, count)| **count);
        let Some((&victim, count)) = largest.filter(|(_, count)| **count > own + 1) else {
            return false;
        };

        let is_of_victim = |_: &_, newest: &mut Newest| newest.sole_source == Some(victim);
        let Some((_, evicted)) = self.newest.extract_if(.., is_of_victim).next() else {
            return false;
        };
        *count -= 1;
        self.bytes -= evicted.record.as_bytes().len();
        true
    }

    /// A holder has sent the digest of an older version of the only record.
    pub(super) fn add_outdated(&mut self, holder: Option<usize>) {
        if let Some(newest) = self.newest.values_mut().next() {
            newest.stale.0 |= HolderSet::of(holder).0;
        }
    }

    /// The newest versions in the order of the pages.
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.newest.values().map(|newest| &newest.record)
    }

    /// Like [`records`](Self::records), but the subkeys that several subnets have sent come first.
    /// They are followed by the subkeys of the subnets with the fewest unshared subkeys.
    pub(super) fn records_by_trust(&self) -> Vec<&Record> {
        let mut all = Vec::from_iter(self.newest.values());
        all.sort_by_key(|newest| newest.sole_source.map(|source| self.unshared.get(&source)));
        all.into_iter().map(|newest| &newest.record).collect()
    }

    /// The live records whose subkeys this subnet or several subnets have sent.
    pub(super) fn live_with(&self, source: Source, now: UnixTime) -> impl Iterator<Item = &Record> {
        let all = self.newest.values();
        all.filter(move |newest| newest.sole_source.is_none_or(|sole| sole == source))
            .map(|newest| &newest.record)
            .filter(move |record| record.is_live(now))
    }

    /// The newest versions of which a holder has sent an older version. Each comes with the index
    /// of its first sender, and with the outdated holders.
    pub(super) fn outdated(&self) -> impl Iterator<Item = (&Record, usize, HolderSet)> {
        let outdated = self.newest.values().filter(|newest| newest.stale.0 != 0);
        outdated.map(|newest| (&newest.record, newest.current.first(), newest.stale))
    }

    /// The subnet that alone has sent more than half of the subkeys, if any.
    pub(super) fn dominant_source(&self) -> Option<Source> {
        let mut sources = self.unshared.iter();
        let (&source, _) = sources.find(|(_, count)| **count > self.newest.len() / 2)?;
        Some(source)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.newest.is_empty()
    }

    /// Whether further pages are of no use, as their records might not fit.
    pub(super) fn is_full(&self) -> bool {
        self.has_dropped || self.newest.len() >= MAX_PAGED
    }
}

/// Each holder adds at most one version.
fn add_rival(rivals: &mut Vec<(Record, HolderSet)>, record: Record, holders: HolderSet) {
    let is_same = |(rival, _): &&mut (Record, HolderSet)| version_order(rival, &record).is_eq();
    match rivals.iter_mut().find(is_same) {
        Some((_, known)) => known.0 |= holders.0,
        None if holders.0 != 0 => rivals.push((record, holders)),
        None => {}
    }
}
