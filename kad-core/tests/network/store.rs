//! A store in memory that does what the core asks of a store.

use std::collections::BTreeMap;

use kad_core::record::put_status;
use kad_core::{
    Announcement, Difference, DueRecord, Duration, FindValue, Fingerprint, Found, Keypair, MAX_RECORD_BYTES,
    MAX_RECORDS, NodeId, Record, Segment, Slot, Source, StoreOp, StoreReply, UnixTime, Verdict, Want,
};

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
}

/// One record.
pub(crate) struct Held {
    pub(crate) record: Record,
    pub(crate) due: UnixTime,
    pub(crate) own: bool,
    /// The first sender of these bytes.
    pub(crate) source: Source,
    pub(crate) sender: Option<NodeId>,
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

    /// How many records there are.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Carries out one operation.
    pub(crate) fn carry_out(&mut self, op: StoreOp, now: UnixTime) -> StoreReply {
        match op {
            StoreOp::Get { query } => self.find(&query, now),
            StoreOp::Put { .. } if self.broken => StoreReply::Failed,
            StoreOp::Put { entries, .. } if self.refuses => {
                StoreReply::Put(vec![Verdict::Failed; entries.len()])
            }
            StoreOp::Put {
                entries,
                due,
                own,
                source,
                sender,
            } => {
                let put = |entry: kad_core::StoreEntry| match entry.record {
                    Ok(record) if !own && self.settled.contains(&record.slot()) => {
                        Verdict::Refused(kad_core::RecordError::Denied)
                    }
                    Ok(record) => self.put(record, entry.expected, (due, own), (source, sender)),
                    Err(error) => Verdict::Refused(error),
                };
                StoreReply::Put(entries.into_iter().map(put).collect())
            }
            StoreOp::Due(asked) => {
                self.scans += 1;
                let due = self.records.iter().filter(|(slot, held)| {
                    asked.within.contains(slot.key)
                        && asked.after.is_none_or(|after| **slot > after)
                        && (held.own || !asked.own)
                        && held.due <= asked.due_by
                        && held.record.expiry() > now
                });
                let due = due.take(asked.limit).map(|(_, held)| DueRecord {
                    record: self.renewed(held, now),
                    due: held.due,
                    own: held.own,
                });
                StoreReply::Due(due.collect())
            }
            StoreOp::Summarize { segments } => {
                StoreReply::Summaries(segments.into_iter().map(|segment| self.sum(segment)).collect())
            }
            StoreOp::Compare { parts } => StoreReply::Compared(
                parts
                    .into_iter()
                    .map(|(segment, theirs)| self.compare(segment, theirs))
                    .collect(),
            ),
            StoreOp::Missing { segment, marks } => {
                let held = self.marks(segment);
                StoreReply::Missing(marks.into_iter().filter(|mark| !held.contains(mark)).collect())
            }
            StoreOp::Fetch {
                segment,
                marks,
                listed,
            } => {
                let wanted = |record: &&Record| marks.contains(&record.as_raw().mark()) == listed;
                let mut records: Vec<_> = self.part(segment).filter(wanted).cloned().collect();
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
                    .filter(|(_, held)| held.record.expiry() <= now);
                let over: Vec<_> = over.map(|(slot, _)| *slot).take(limit).collect();
                over.iter().for_each(|slot| drop(self.records.remove(slot)));
                StoreReply::Expired {
                    more: over.len() == limit,
                }
            }
        }
    }

    /// An own value with a lifetime of a day, or an announcement of the owner with the lifetime that it had at first.
    fn renewed(&self, Held { record, own, .. }: &Held, now: UnixTime) -> Record {
        if *own && record.issued().is_none() {
            return record.with_expiry(record.expiry().max(now + Duration::from_secs(86_400)));
        }
        let (Some(owner), Some(issued)) = (&self.owner, record.issued()) else {
            return record.clone();
        };
        let lifetime = Duration::from_secs(record.expiry().secs_since(issued));
        let announcement = Announcement {
            key: record.key(),
            issued: now,
            expiry: now + lifetime,
            payload: Some(&record.value()),
        };
        Record::provider(owner, &announcement, &rules(), now).expect("a fair record")
    }

    fn part(&self, segment: Segment) -> impl Iterator<Item = &Record> {
        let records = self.records.values().map(|held| &held.record);
        records.filter(move |record| segment.contains(record))
    }

    fn sum(&self, segment: Segment) -> Fingerprint {
        Fingerprint::of(
            self.part(segment)
                .map(|record| (record.key().to_limbs()[0], record.as_raw().mark())),
        )
    }

    fn marks(&self, segment: Segment) -> Vec<u128> {
        let marks = self.part(segment).map(|record| record.as_raw().mark());
        let mut marks: Vec<_> = marks.collect();
        marks.sort_unstable();
        marks
    }

    /// Four records are many here, so that parts are cut in small networks, too.
    fn compare(&self, segment: Segment, theirs: Fingerprint) -> Difference {
        let own = self.sum(segment);
        match segment.parts() {
            _ if own == theirs => Difference::Same,
            Some(parts) if own.count > 4 => Difference::Parts(Box::new(parts.map(|part| self.sum(part)))),
            _ => Difference::Listed(self.marks(segment)),
        }
    }

    fn put(
        &mut self,
        record: Record,
        expected: Option<u64>,
        (due, own): (UnixTime, bool),
        (source, sender): (Source, Option<NodeId>),
    ) -> Verdict {
        let held = self.records.get_mut(&record.slot());
        if self.full && held.is_none() && !own {
            return Verdict::Full;
        }
        let verdict = put_status(held.as_ref().map(|held| held.record.as_raw()), &record, expected);
        // A put of others does not put off an own record.
        let due = match &held {
            Some(held) if held.own && !own => held.due.min(due),
            _ => due,
        };
        match (verdict, held) {
            (Verdict::Stored, held) => {
                let own = own || held.is_some_and(|held| held.own);
                let held = Held {
                    record,
                    due,
                    own,
                    source,
                    sender,
                };
                self.records.insert(held.record.slot(), held);
            }
            (Verdict::Unchanged, Some(held)) => {
                held.due = due;
                held.own |= own;
            }
            _ => {}
        }
        verdict
    }

    fn find(&self, query: &FindValue, now: UnixTime) -> StoreReply {
        let of_key = self.records.iter().filter(|(slot, held)| {
            slot.key == query.key
                && slot.kind == query.kind
                && held.record.seq() >= query.min_seq
                && held.record.expiry() > now
        });
        let mut page: Vec<_> = of_key.collect();
        page.sort_by_key(|(slot, _)| query.page_position(slot.provider));
        let more = page.len() > MAX_RECORDS;
        page.truncate(MAX_RECORDS);
        let next: Option<NodeId> = page.last().filter(|_| more).map(|(slot, _)| slot.provider);
        let found = page.into_iter().map(|(_, held)| match query.want {
            Want::Record => Found::Record(held.record.clone()),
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
