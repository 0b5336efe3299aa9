//! A store in memory that does what the core asks of a store.

use std::collections::BTreeMap;

use kad_core::raw::{
    Difference, DueRecord, FindValue, Fingerprint, Found, MAX_RECORD_BYTES, MAX_RECORDS, Origin,
    Pinned, Segment, Slot, Source, StoreOp, StoreReply, UnreadValue, Want,
};
use kad_core::record::{put_status, renew};
use kad_core::summary::{
    EXPIRING_LIFETIME, MAX_LISTED, Position, covers, is_same_record, listed_mark,
};
use kad_core::{Duration, Key, Keypair, Kind, NodeId, Record, UnixTime, Verdict};

use crate::network::records::rules;

/// Records by slot.
#[derive(Default)]
pub(crate) struct TestStore {
    /// Slots in which the application leaves what is held, whatever others write.
    pub(crate) settled: std::collections::BTreeSet<Slot>,
    records: BTreeMap<Slot, Held>,
    /// Whether the disk takes nothing any more.
    pub(crate) broken: bool,
    /// Whether it refuses each record by itself.
    pub(crate) refuses: bool,
    /// Whether it refuses further records of others as full.
    pub(crate) full: bool,
    /// Signs the node's own announcements again when they are due, as a driver does.
    pub(crate) owner: Option<Keypair>,
    /// How often it was asked for records that are due.
    pub(crate) scans: u64,
    /// How often it was asked for the record under a key.
    pub(crate) reads: u64,
    /// The time of the current operation.
    now: UnixTime,
}

/// One record.
pub(crate) struct Held {
    pub(crate) record: Record,
    pub(crate) due: UnixTime,
    pub(crate) own: bool,
    /// The group that stored or last renewed it.
    pub(crate) source: Source,
}

impl Held {
    fn has_expired(&self, now: UnixTime) -> bool {
        self.record.expiry() <= now && (!self.own || self.record.is_tombstone())
    }

    /// The record as it is sent to peers; `None` if it has expired.
    fn served(&self, now: UnixTime) -> Option<Record> {
        if self.record.expiry() > now {
            Some(self.record.clone())
        } else {
            (self.own && self.record.kind() == Kind::Immutable)
                .then(|| self.record.with_expiry(now + Duration::from_secs(3600)))
        }
    }
}

impl TestStore {
    /// All that is held.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Held> {
        self.records.values()
    }

    /// What lies in a slot.
    pub(crate) fn get(&self, slot: &Slot) -> Option<&Held> {
        self.records.get(slot)
    }

    /// Removes a record, as `pin rm` does.
    pub(crate) fn remove(&mut self, slot: &Slot) {
        self.records.remove(slot);
    }

    /// How many records there are.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Carries out one operation.
    pub(crate) fn carry_out(&mut self, op: StoreOp, now: UnixTime) -> StoreReply {
        self.now = now;
        match op {
            StoreOp::Get { query } => {
                self.reads += 1;
                self.find(&query, now)
            }
            StoreOp::Put { .. } | StoreOp::Renew { .. } | StoreOp::Reschedule { .. }
                if self.broken =>
            {
                StoreReply::Failed
            }
            StoreOp::Put { entries, .. } if self.refuses => {
                StoreReply::Put(vec![Verdict::Failed; entries.len()])
            }
            StoreOp::Renew { values, .. } | StoreOp::Reschedule { values, .. } if self.refuses => {
                StoreReply::Put(vec![Verdict::Failed; values.len()])
            }
            StoreOp::Put { entries, origin } => {
                let put = |entry: kad_core::raw::StoreEntry| match entry.record {
                    Ok(record) => self.put(record, entry.expected, origin),
                    Err(error) => Verdict::Refused(error),
                };
                StoreReply::Put(entries.into_iter().map(put).collect())
            }
            StoreOp::Renew { values, source } => {
                let renew = |(key, expiry)| self.extend(key, expiry, Origin::Peer(source));
                StoreReply::Put(values.into_iter().map(renew).collect())
            }
            StoreOp::Reschedule { values, due } => {
                let reschedule =
                    |(key, expiry)| self.extend(key, expiry, Origin::Republished { due });
                StoreReply::Put(values.into_iter().map(reschedule).collect())
            }
            StoreOp::Space { .. } if self.broken || self.refuses || self.full => {
                StoreReply::Space(0)
            }
            StoreOp::Space { .. } => StoreReply::Space(1 << 40),
            StoreOp::List {
                segment,
                pinned_only,
            } => {
                let listed = self
                    .part(segment)
                    .filter(|(held, _)| held.own || !pinned_only);
                let mut positions: Vec<_> = listed.map(|(_, position)| position).collect();
                positions.sort_unstable();
                positions.truncate(MAX_LISTED);
                StoreReply::Listed(positions)
            }
            StoreOp::Due(asked) => {
                self.scans += 1;
                let due = self.records.iter().filter(|(slot, held)| {
                    asked.within.contains(slot.key)
                        && asked.after.is_none_or(|after| **slot > after)
                        && held.own
                        && held.due <= asked.due_by
                        && !held.has_expired(now)
                });
                let due = due.take(asked.limit).map(|(_, held)| DueRecord {
                    record: unread_if_allowed(self.renewed(held, now), now),
                    due: held.due,
                });
                StoreReply::Due(due.collect())
            }
            StoreOp::Summarize { segments } => StoreReply::Summaries(
                segments
                    .into_iter()
                    .map(|segment| self.sum(segment))
                    .collect(),
            ),
            StoreOp::Compare { parts } => StoreReply::Compared(
                parts
                    .into_iter()
                    .map(|(segment, theirs)| self.compare(segment, theirs))
                    .collect(),
            ),
            StoreOp::Missing { segment, marks } => {
                let held = self.marks(segment);
                let is_missing = |mark: &u128| !held.iter().any(|held| covers(*held, *mark));
                StoreReply::Missing(marks.into_iter().filter(is_missing).collect())
            }
            StoreOp::Fetch { segment, marks } => {
                let is_wanted = |held: u128| marks.iter().any(|mark| is_same_record(*mark, held));
                let wanted = self
                    .part(segment)
                    .filter(|(_, position)| is_wanted(position.mark()));
                let mut records: Vec<_> = wanted.filter_map(|(held, _)| held.served(now)).collect();
                let mut bytes = 0;
                let fits = |record: &&Record| {
                    bytes += record.as_bytes().len();
                    bytes <= MAX_RECORD_BYTES
                };
                let fitting = records.iter().take(MAX_RECORDS).take_while(fits).count();
                let more = records.len() > fitting;
                records.truncate(fitting);
                StoreReply::Fetched { records, more }
            }
            StoreOp::Expire { now, limit } => {
                let over = self
                    .records
                    .iter()
                    .filter(|(_, held)| held.has_expired(now));
                let over: Vec<_> = over.map(|(slot, _)| *slot).take(limit).collect();
                over.iter().for_each(|slot| drop(self.records.remove(slot)));
                StoreReply::Expired {
                    more: over.len() == limit,
                }
            }
        }
    }

    /// An own value with a lifetime of a day, or an announcement of the owner with the lifetime
    /// that it had at first.
    fn renewed(&self, Held { record, own, .. }: &Held, now: UnixTime) -> Record {
        if *own && record.issued().is_none() {
            return record.with_expiry(record.expiry().max(now + Duration::from_secs(86_400)));
        }
        let renewed = self
            .owner
            .as_ref()
            .and_then(|owner| renew(record, owner, &rules(), now));
        renewed.unwrap_or_else(|| record.clone())
    }

    /// The listed records of a segment.
    fn part(&self, segment: Segment) -> impl Iterator<Item = (&Held, Position)> {
        let held = self
            .records
            .values()
            .filter(move |held| segment.contains(&held.record));
        held.filter_map(|held| {
            let record = held.served(self.now)?;
            let is_expiring =
                record.kind() == Kind::Immutable && record.expiry() <= self.now + EXPIRING_LIFETIME;
            Some((
                held,
                Position::new(
                    record.key().to_limbs()[0],
                    listed_mark(record.mark(), is_expiring),
                ),
            ))
        })
    }

    fn sum(&self, segment: Segment) -> Fingerprint {
        Fingerprint::of(
            self.part(segment)
                .map(|(_, position)| (position.key(), position.mark())),
        )
    }

    fn marks(&self, segment: Segment) -> Vec<u128> {
        let marks = self.part(segment).map(|(_, position)| position.mark());
        let mut marks: Vec<_> = marks.collect();
        marks.sort_unstable();
        marks
    }

    /// Four records are many here, so that parts are cut in small networks, too.
    fn compare(&self, segment: Segment, theirs: Fingerprint) -> Difference {
        let own = self.sum(segment);
        match segment.parts() {
            _ if own == theirs => Difference::Same,
            Some(parts) if own.count > 4 => {
                Difference::Parts(Box::new(parts.map(|part| self.sum(part))))
            }
            _ => Difference::Listed(self.marks(segment)),
        }
    }

    fn extend(&mut self, key: Key, expiry: UnixTime, origin: Origin) -> Verdict {
        let kind = Kind::Immutable;
        let provider = NodeId::default();
        let held = self.records.get(&Slot {
            key,
            kind,
            provider,
        });
        match held.and_then(|held| held.served(self.now)) {
            Some(record) => self.put(record.with_expiry(expiry), None, origin),
            None if matches!(origin, Origin::Republished { .. }) => Verdict::Unchanged,
            None if self.full => Verdict::Full,
            None => Verdict::Wanted,
        }
    }

    fn put(&mut self, record: Record, expected: Option<u64>, origin: Origin) -> Verdict {
        let held = self
            .records
            .get(&record.slot())
            .filter(|held| !held.has_expired(self.now));
        let pinned_due = held.filter(|held| held.own).map(|held| held.due);
        let (due, source) = match origin {
            Origin::Republished { .. } if pinned_due.is_none() => return Verdict::Unchanged,
            Origin::Pin { due } | Origin::Republished { due } => (Some(due), Source::UNKNOWN),
            Origin::Peer(_) if self.settled.contains(&record.slot()) => {
                return Verdict::Refused(kad_core::RecordError::Denied);
            }
            Origin::Peer(_) if self.full && held.is_none() => return Verdict::Full,
            Origin::Peer(source) => (pinned_due, source),
        };
        let verdict = put_status(held.map(|held| held.record.as_raw()), &record, expected);
        let (record, source) = match (verdict, held) {
            (Verdict::Stored, _) => (record, source),
            (Verdict::Unchanged, Some(held)) => (held.record.clone(), held.source),
            _ => return verdict,
        };
        let own = due.is_some();
        let due = due.unwrap_or_default();
        self.records.insert(
            record.slot(),
            Held {
                record,
                due,
                own,
                source,
            },
        );
        verdict
    }

    fn find(&self, query: &FindValue, now: UnixTime) -> StoreReply {
        let of_key = self.records.iter().filter(|(slot, held)| {
            slot.key == query.key
                && slot.kind == query.kind
                && held.record.seq() >= query.min_seq
                && held.served(now).is_some()
        });
        let mut page: Vec<_> = of_key.collect();
        page.sort_by_key(|(slot, _)| query.page_position(slot.provider));
        let more = page.len() > MAX_RECORDS;
        page.truncate(MAX_RECORDS);
        let next: Option<NodeId> = page.last().filter(|_| more).map(|(slot, _)| slot.provider);
        let found = page.into_iter().map(|(_, held)| match query.want {
            Want::Record | Want::Replica => {
                Found::Record(held.served(now).expect("the page has only served records"))
            }
            Want::Digest => Found::Digest {
                seq: held.record.seq(),
                digest: held.record.digest(),
            },
        });
        StoreReply::Found {
            found: found.collect(),
            next,
        }
    }
}

fn unread_if_allowed(record: Record, now: UnixTime) -> Pinned {
    let value = UnreadValue {
        key: record.key(),
        replicas: record.replicas(),
        expiry: record.expiry(),
        length: record.as_bytes().len(),
    };
    if record.kind() == Kind::Immutable && value.is_allowed(now) {
        Pinned::Unread(value)
    } else {
        Pinned::Record(record)
    }
}
