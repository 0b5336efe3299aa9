//! Executes the core's store operations ([`StoreOp`]) on behalf of any driver. [`execute`] handles
//! every operation.
//!
//! Records are verified again when they are read, because disks fail. Replies leave out expired and
//! damaged records, and damaged records are reported to the `damaged` callback. After an
//! [unreadable](Damage::Unreadable) record, call [`Store::check_damage`], so that the node fetches
//! it again from its peers.

use std::collections::BTreeSet;

use kad_core::driver::{Approval, Check, Due, DueRecord, Leased, UnreadValue};
use kad_core::protocol::{
    Coverage, FindValue, Found, MAX_RECORD_BYTES, MAX_RECORDS, StoreEntry, Want,
};
use kad_core::record::{MAX_RECORD, RawRecord, Slot, redate, reissue};
use kad_core::replication::summary::{
    Difference, Fingerprint, LISTED, MAX_COMPARED, MAX_LISTED, MAX_MARKS, MAX_PREFIX_BITS, PARTS,
    Prefix, Segment, find_record, listed_mark,
};
use kad_core::{
    Keypair, Kind, Record, RecordError, RecordStore, Rules, StoreOp, StoreReply, Subkey, UnixTime,
    Verdict,
};

use crate::record::FALLBACK_TTL;
use crate::{
    Entry, MAX_PAGE_BYTES, Page, Prefetch, Put, Reader, Scan, Store, StoreError, StoredRecord,
    reader,
};

/// Limit on the pages read for one reply with due records. It bounds the work if most of the store
/// is damaged.
const MAX_DUE_PAGES: usize = 1024;

/// Executes any store operation on the calling thread. When it returns, writes are durable and any
/// unreadable records that it found are flagged. Leased signed records are not reissued, because
/// that requires their signing key: see [`read`].
///
/// # Errors
/// Errors of the backend. Pass [`StoreReply::Failed`] to the core then.
pub fn execute(
    store: &mut Store,
    op: StoreOp,
    rules: &Rules,
    now: UnixTime,
) -> Result<StoreReply, StoreError> {
    execute_as(store, op, &[], rules, now)
}

/// Carries out operations like [`execute`], and reissues the leased records of the given keys.
/// [`Store::maintain`] runs with each expiry. An error of the backend becomes
/// [`StoreReply::Failed`]; call [`Store::check`] to test the backend.
///
/// Set [`Limits::has_quotas`](crate::Limits::has_quotas) if strangers can reach the node.
impl RecordStore for Store {
    fn execute(
        &mut self,
        op: StoreOp,
        signers: &[Keypair],
        rules: &Rules,
        now: UnixTime,
    ) -> StoreReply {
        let is_expiry = matches!(op, StoreOp::Expire { .. });
        match execute_as(self, op, signers, rules, now) {
            Ok(reply) if !is_expiry || self.maintain().is_ok() => reply,
            _ => StoreReply::Failed,
        }
    }
}

/// Like [`execute`], but uses `signers` to reissue leased records.
fn execute_as(
    store: &mut Store,
    op: StoreOp,
    signers: &[Keypair],
    rules: &Rules,
    now: UnixTime,
) -> Result<StoreReply, StoreError> {
    store.set_time(now);
    store.set_rules(rules.clone());
    store.set_authors(signers.iter().map(Keypair::node_id));

    match &op {
        StoreOp::Put {
            entries, origin, ..
        } => {
            store.prefetch(&Prefetch::for_puts(entries, *origin))?;
        }
        StoreOp::ExtendTtl { values, .. } | StoreOp::Reschedule { values, .. } => {
            store.prefetch(&Prefetch::for_values(values.iter().map(|(key, _)| *key)))?;
        }
        _ => {}
    }

    // Operations that change nothing return early, which skips the flush.
    let reply = match op {
        StoreOp::Put {
            entries,
            origin,
            latest_clock,
        } => {
            let put = |StoreEntry {
                           record, expected, ..
                       }| match &record {
                Ok(record) => store
                    .put(Put {
                        record,
                        expected,
                        origin,
                        latest_clock,
                    })
                    .unwrap_or(Verdict::Failed),
                Err(error) => Verdict::Refused(*error),
            };
            StoreReply::Put(entries.into_iter().map(put).collect())
        }
        StoreOp::ExtendTtl { values, source } => {
            let extend_ttl = |(key, expiry)| {
                store
                    .extend_ttl(key, expiry, source)
                    .unwrap_or(Verdict::Failed)
            };
            StoreReply::Put(values.into_iter().map(extend_ttl).collect())
        }
        StoreOp::Reschedule { values, due } => {
            let reschedule = |(key, expiry)| {
                store
                    .reschedule(key, expiry, due)
                    .unwrap_or(Verdict::Failed)
            };
            StoreReply::Put(values.into_iter().map(reschedule).collect())
        }
        StoreOp::Check { record, purpose } => {
            let is_leased = purpose == Check::Lease && store.is_leased(&record.slot())?;
            return Ok(StoreReply::Checked(Approval::Accepted { is_leased }));
        }
        StoreOp::EndLease { slot } => {
            store.stop_republishing(&slot, true)?;
            StoreReply::LeaseEnded
        }
        StoreOp::Release { slot, ended_by } => {
            store.release_lease(&slot, ended_by)?;
            StoreReply::LeaseEnded
        }
        StoreOp::LoadRoster => return store.load_roster(rules.network),
        StoreOp::SaveRoster { state } => {
            store.save_roster(rules.network, &state)?;
            StoreReply::RosterSaved
        }
        StoreOp::SetAside { records } => store.set_aside_all(&records)?,
        StoreOp::Space { source } => return Ok(StoreReply::Space(store.space(source))),
        StoreOp::Expire { now, limit } => {
            store.check_damage()?;
            let more = store.expire(now, limit)? == limit;
            StoreReply::Expired { more }
        }
        // All other operations are reads.
        op => {
            let reply = read(&store.reader(), &op, signers, rules, now, |_, _| {});
            store.check_damage()?;
            return reply;
        }
    };

    store.flush()?;
    Ok(reply)
}

/// Answers an operation that only reads, for drivers that write on another thread. The reply to a
/// write, to [`StoreOp::Check`] and to [`StoreOp::Space`] is [`StoreReply::Failed`]. Leased
/// immutable values that are due get the TTL that they were published with.
///
/// Leased records that one of the `signers` has signed are [signed again](reissue) if they are due
/// or have expired. Leased records of the application's types are reissued if they are due.
///
/// A damaged record is not absent: the reply has [`Coverage::Damaged`], or [`Coverage::Partial`] for
/// a kind with subkeys.
///
/// # Errors
/// Errors of the reader. [`StoreError::Corrupt`] if the application of this node has asked for a
/// damaged immutable value.
pub fn read(
    reader: &Reader,
    op: &StoreOp,
    signers: &[Keypair],
    rules: &Rules,
    now: UnixTime,
    mut damaged: impl FnMut(&Slot, Damage),
) -> Result<StoreReply, StoreError> {
    reader.set_time(now, rules.max_ttl);
    let mut verifier = Verifier {
        reader,
        signers,
        rules,
        now,
        damaged: &mut damaged,
        unreadable: None,
    };

    match op {
        StoreOp::Get { query, operation } => {
            let reply = verifier.get(query)?;
            match verifier.unreadable {
                Some(slot) if operation.is_some() && slot.kind == Kind::Immutable => {
                    Err(reader::damaged(&slot))
                }
                _ => Ok(reply),
            }
        }
        StoreOp::Due(due) => verifier.due(due),
        StoreOp::Redate { slots } => verifier.redate(slots),
        StoreOp::Fetch { segment, marks } => verifier.fetch(*segment, marks),
        StoreOp::Summarize { segments } => {
            let segments = segments.iter().take(MAX_COMPARED);
            let summaries: Result<_, _> = segments
                .map(|&segment| reader.fingerprint(segment))
                .collect();
            summaries.map(StoreReply::Summaries)
        }
        StoreOp::Compare { parts } => compare(reader, parts, rules),
        StoreOp::Missing { segment, marks } => {
            reader.missing(*segment, marks).map(StoreReply::Missing)
        }
        StoreOp::List {
            segment,
            leased_only,
        } => reader
            .list(*segment, *leased_only, MAX_LISTED)
            .map(StoreReply::Listed),
        StoreOp::ListPairs { written_by, after } => reader.list_pairs(*written_by, *after),
        StoreOp::Put { .. }
        | StoreOp::ExtendTtl { .. }
        | StoreOp::Reschedule { .. }
        | StoreOp::Check { .. }
        | StoreOp::EndLease { .. }
        | StoreOp::Release { .. }
        | StoreOp::Space { .. }
        | StoreOp::LoadRoster
        | StoreOp::SaveRoster { .. }
        | StoreOp::SetAside { .. }
        | StoreOp::Expire { .. } => Ok(StoreReply::Failed),
    }
}

/// Reads records, verifies them, and reports the damaged ones.
struct Verifier<'a> {
    reader: &'a Reader,
    signers: &'a [Keypair],
    rules: &'a Rules,
    now: UnixTime,
    damaged: &'a mut dyn FnMut(&Slot, Damage),
    /// The last record that could not be read.
    unreadable: Option<Slot>,
}

impl Verifier<'_> {
    fn get(&mut self, query: &FindValue) -> Result<StoreReply, StoreError> {
        if !self.rules.types.contains(query.kind) {
            return Ok(StoreReply::NOT_FOUND);
        }

        let (found, next) = if query.kind.has_subkeys() {
            self.page(query)?
        } else {
            (Vec::from_iter(self.single(query)?), None)
        };
        let coverage = match self.unreadable {
            Some(_) if query.kind.has_subkeys() => Coverage::Partial,
            Some(_) => Coverage::Damaged,
            None => self.reader.coverage(query.key, query.kind, self.now),
        };
        Ok(StoreReply::Found {
            found,
            next,
            coverage,
        })
    }

    /// The only record under a key.
    fn single(&mut self, query: &FindValue) -> Result<Option<Found>, StoreError> {
        let slot = Slot::new(query.key, query.kind);
        let entry = self.reader.entry(&slot)?;
        let Some(entry) = entry.filter(|entry| !entry.has_expired(self.now)) else {
            return Ok(None);
        };

        if query.want == Want::Digest && slot.kind != Kind::Immutable && !entry.is_leased() {
            let stored = self.read_intact(slot, entry)?;
            let stored = stored.filter(|stored| stored.raw.version() >= query.min_version);
            return Ok(stored.and_then(|stored| self.answer(stored, query.want)));
        }

        let record = self.load(slot, entry)?.and_then(|record| {
            // Holders keep serving a version for a while after its TTL has ended. Reissue such a
            // version only if this node leases it.
            if entry.is_reissued() && record.kind() != Kind::Immutable && !record.is_live(self.now)
            {
                let is_served = slot.kind == Kind::KeyValue || record.expiry() > self.now;
                return self
                    .reissue(&record)
                    .or_else(|| is_served.then_some(record));
            }
            self.reissue_if_expired(record)
        });
        let record = record.filter(|record| record.version() >= query.min_version);
        Ok(record.map(|record| in_form(record, query.want)))
    }

    /// Returns a stored record or its digest, as requested. The record is not verified for a
    /// digest, because the requester relies only on records that it has verified itself.
    fn answer(&mut self, stored: StoredRecord, want: Want) -> Option<Found> {
        if want == Want::Digest && stored.raw.expiry() > self.now {
            return Some(digest_of(&stored.raw));
        }
        self.verify(stored).map(|record| in_form(record, want))
    }

    /// Reads and verifies the record of an entry. A leased signed record is returned even if it has
    /// expired.
    fn load(&mut self, slot: Slot, entry: Entry) -> Result<Option<Record>, StoreError> {
        if entry.has_expired(self.now) {
            return Ok(None);
        }

        // Fast path: verifying an immutable value already checks its hash against the key. Hashing
        // it again to check the mark is only needed to diagnose a failure.
        if slot.kind == Kind::Immutable
            && let Some(stored) = self.reader.get_unchecked(slot, entry)?
            && let raw = stored.with_valid_expiry(self.rules.max_ttl, self.now)
            && let Ok(record) = Record::verify(raw, self.rules, self.now)
            && record.slot() == slot
        {
            return Ok(Some(record));
        }

        let stored = self.read_intact(slot, entry)?;
        Ok(stored.and_then(|stored| self.verify_even_expired(stored)))
    }

    /// Reads the record of an entry, unless its bytes differ from what was written.
    fn read_intact(
        &mut self,
        slot: Slot,
        entry: Entry,
    ) -> Result<Option<StoredRecord>, StoreError> {
        match self.reader.get_with_entry(slot, entry) {
            Err(StoreError::Corrupt { .. }) => {
                self.report(&[slot]);
                Ok(None)
            }
            stored => stored,
        }
    }

    /// A page of records within [`MAX_RECORD_BYTES`], and the subkey after which the next page
    /// starts.
    fn page(&mut self, query: &FindValue) -> Result<(Vec<Found>, Option<Subkey>), StoreError> {
        let (mut page, mut more) = read_page(self.reader, query, self.now)?;
        let is_past_end = |stored: &mut StoredRecord| query.is_past_end(stored.slot.subkey);
        more &= page.records.extract_if(.., is_past_end).count() == 0;
        page.damaged.retain(|slot| !query.is_past_end(slot.subkey));
        self.report(&page.damaged);

        let mut records = Vec::new();
        let mut bytes = 0;
        let mut read = Vec::new();
        for stored in page.records {
            bytes += stored.raw.as_bytes().len();
            if bytes > MAX_RECORD_BYTES {
                break;
            }
            read.push(stored.slot);
            records.extend(self.answer(stored, query.want));
        }

        let is_cut = bytes > MAX_RECORD_BYTES;
        // The next page begins after all records read, including damaged records.
        read.extend(page.damaged.into_iter().filter(|_| !is_cut));
        let subkeys = read.into_iter().map(|slot| slot.subkey);
        let last = subkeys.max_by_key(|subkey| query.page_position(*subkey));
        Ok((records, last.filter(|_| more || is_cut)))
    }

    fn due(&mut self, query: &Due) -> Result<StoreReply, StoreError> {
        let mut scan = Scan {
            after: query.after,
            due_by: Some(query.due_by),
            or_due_from: Some(query.or_due_from),
            unexpired_at: Some(self.now),
            ..Scan::keys(query.within.first(), query.within.last(), query.limit)
        };

        let mut due = Vec::new();
        let mut bytes = 0;
        // Records that no longer verify stay due until they are removed. Read further pages, so
        // that they do not hide others.
        for _ in 0..MAX_DUE_PAGES {
            let (entries, next) = self.reader.entries(&scan)?;
            for (slot, entry) in entries {
                if due.len() >= query.limit || bytes >= MAX_PAGE_BYTES {
                    return Ok(StoreReply::Due(due));
                }
                let Some(record) = self.leased(slot, entry)? else {
                    continue;
                };
                if let Leased::Record(record) = &record {
                    bytes += record.as_bytes().len();
                }
                due.push(DueRecord {
                    record,
                    due: entry.due,
                });
            }

            scan.after = next;
            if next.is_none() || due.len() >= query.limit {
                break;
            }
        }
        Ok(StoreReply::Due(due))
    }

    /// A due record with its new expiry. Reads an immutable value only if the core requires
    /// that.
    fn leased(&mut self, slot: Slot, entry: Entry) -> Result<Option<Leased>, StoreError> {
        let max_ttl = self.rules.max_ttl;
        let extended = self.now + entry.lease_ttl.unwrap_or_default().min(max_ttl);
        // An expiry beyond the maximum TTL was recorded while the clock was wrong.
        let is_valid = entry.expiry <= self.now + max_ttl;
        let value = UnreadValue {
            key: slot.key,
            replicas: entry.replicas,
            expiry: if is_valid {
                entry.expiry.max(extended)
            } else {
                extended
            },
            length: entry.length as usize,
        };

        if slot.kind == Kind::Immutable && value.length <= MAX_RECORD && value.is_allowed(self.now)
        {
            return Ok(Some(Leased::Unread(value)));
        }
        Ok(self.load(slot, entry)?.map(|record| {
            let reissued = entry.is_reissued().then(|| self.reissue(&record)).flatten();
            let record = reissued.unwrap_or(record);
            Leased::Record(match slot.kind {
                Kind::Immutable => record.with_expiry(record.expiry().max(extended)),
                _ if entry.is_kept => self.extend_kept(&record, &entry),
                _ => record,
            })
        }))
    }

    /// A kept record with the expiry for its next period. If no version is valid any more, it is sent once
    /// more as a marker, because the holders may have a successor.
    fn extend_kept(&self, record: &Record, entry: &Entry) -> Record {
        let needed = record.valid_until().max(entry.hides_until);
        let expiry = needed.max(self.now + FALLBACK_TTL);
        record.with_expiry(expiry.min(self.now + self.rules.max_ttl))
    }

    fn redate(&mut self, slots: &[Slot]) -> Result<StoreReply, StoreError> {
        let mut records = Vec::new();
        for slot in slots.iter().take(MAX_RECORDS) {
            if let Some(entry) = self.reader.entry(slot)?
                && let Some(record) = self.load(*slot, entry)?
            {
                records.extend(redate(&record, self.signers, self.rules, self.now));
            }
        }
        Ok(StoreReply::Fetched {
            records,
            more: false,
        })
    }

    /// Reads the records with the given marks, as many as fit into one response.
    ///
    /// Only the first [`MAX_LISTED`] records of the segment are considered, so that a peer cannot
    /// make the node read its whole store. [`compare`] never lists more than that.
    fn fetch(&mut self, segment: Segment, marks: &[u128]) -> Result<StoreReply, StoreError> {
        let mut wanted = self.reader.list(segment, false, MAX_LISTED)?;
        wanted.retain(|held| find_record(marks, held.mark()).is_some());
        let wanted_marks: BTreeSet<u128> = wanted
            .iter()
            .map(|held| listed_mark(held.mark(), false))
            .collect();
        let is_wanted = |mark: u128| wanted_marks.contains(&listed_mark(mark, false));

        // The index has only the first 64 bits of each key, so scan the entries under each of those
        // prefixes to find the slots.
        let mut records = Vec::new();
        let mut bytes = 0;
        for key in wanted
            .iter()
            .map(|held| held.key())
            .collect::<BTreeSet<u64>>()
        {
            let keys = Prefix::new(key, MAX_PREFIX_BITS);
            let mut scan =
                Scan::keys(keys.first(), keys.last(), MAX_RECORDS).unexpired_at(self.now);
            // Bound the scan, because an attacker can create any number of keys with the same first
            // 64 bits. A key can have as many tombstones as live subkeys.
            let most = MAX_LISTED.max(2 * self.reader.0.max_subkeys as usize);
            for _ in 0..most.div_ceil(MAX_RECORDS) {
                let (entries, next) = self.reader.entries(&scan)?;
                for (slot, entry) in entries {
                    if entry.replicas != segment.replicas || !is_wanted(entry.mark) {
                        continue;
                    }

                    let length = (entry.length as usize).min(MAX_RECORD);
                    if records.len() == MAX_RECORDS || bytes + length > MAX_RECORD_BYTES {
                        return Ok(StoreReply::Fetched {
                            records,
                            more: true,
                        });
                    }

                    // A signed record may have been replaced since its entry was read.
                    let is_listed = |record: &Record| {
                        slot.kind == Kind::Immutable || record.mark() == entry.mark
                    };
                    let record = self.load(slot, entry)?.filter(is_listed);
                    if let Some(record) = record.and_then(|record| self.reissue_if_expired(record))
                    {
                        bytes += length;
                        records.push(record);
                    }
                }

                let Some(next) = next else { break };
                scan = scan.after(next);
            }
        }

        Ok(StoreReply::Fetched {
            records,
            more: false,
        })
    }

    fn verify(&mut self, stored: StoredRecord) -> Option<Record> {
        let record = self.verify_even_expired(stored)?;
        self.reissue_if_expired(record)
    }

    /// Returns an unexpired record as it is, and tries to reissue an expired record. A leased
    /// record can pass its expiry while this node is offline or has no peers to republish to.
    fn reissue_if_expired(&self, record: Record) -> Option<Record> {
        match record.kind() {
            _ if record.expiry() > self.now => Some(record),
            // Application records are reissued only when they are due, so that reads do not call
            // into the application for it.
            Kind::Application(_) => None,
            _ => self.reissue(&record),
        }
    }

    fn reissue(&self, record: &Record) -> Option<Record> {
        reissue(record, self.signers, self.rules, self.now)
    }

    /// Verifies a record and reports any damage. A leased signed record is returned even if it has
    /// expired.
    fn verify_even_expired(&mut self, stored: StoredRecord) -> Option<Record> {
        let slot = stored.slot;
        match stored.verify(self.rules, self.now) {
            Ok(record) if record.slot() == slot => return Some(record),
            Ok(_) => (self.damaged)(&slot, Damage::Misplaced),
            // An unknown kind is not damage: the node may have had more record types in an earlier
            // run.
            Err(RecordError::Expired | RecordError::UnknownKind) => {}
            // A pair dated in the future is not damage: this node may have dated it ahead to
            // supersede a version that was just within the holders' clock tolerance.
            Err(RecordError::FromTheFuture) if slot.kind == Kind::KeyValue => {}
            Err(error) => (self.damaged)(&slot, Damage::Invalid(error)),
        }
        None
    }

    fn report(&mut self, unreadable: &[Slot]) {
        for slot in unreadable {
            (self.damaged)(slot, Damage::Unreadable);
            self.unreadable = Some(*slot);
        }
    }
}

fn in_form(record: Record, want: Want) -> Found {
    match want {
        Want::Record | Want::Replica => Found::Record(record),
        Want::Digest => digest_of(&record),
    }
}

fn digest_of(record: &RawRecord) -> Found {
    Found::Digest {
        version: record.version(),
        digest: record.digest(),
    }
}

/// Reads up to [`MAX_RECORDS`] records after `query.after`, wrapping around to the smallest subkey.
/// Also returns whether there are more.
fn read_page(
    reader: &Reader,
    query: &FindValue,
    now: UnixTime,
) -> Result<(Page, bool), StoreError> {
    let scan = |after, limit| Scan::slots_of(query.key, query.kind, after, limit).unexpired_at(now);
    let mut page = reader.scan(&scan(query.after, MAX_RECORDS))?;
    let read = page.records.len() + page.damaged.len();
    let Some(after) = query.after.filter(|_| page.next.is_none()) else {
        let more = page.next.is_some();
        return Ok((page, more));
    };

    // Scan at least one record, to know whether there are more.
    let mut before = scan(None, (MAX_RECORDS - read).max(1));
    before.last.subkey = after;
    let rest = reader.scan(&before)?;
    if read == MAX_RECORDS {
        return Ok((page, !rest.records.is_empty() || rest.next.is_some()));
    }

    page.records.extend(rest.records);
    page.damaged.extend(rest.damaged);
    Ok((page, rest.next.is_some()))
}

/// For each segment whose fingerprint differs, the reply has the marks of its records, or the
/// fingerprints of its sixteen parts if the marks do not fit.
fn compare(
    reader: &Reader,
    parts: &[(Segment, Fingerprint)],
    rules: &Rules,
) -> Result<StoreReply, StoreError> {
    let mut remaining = MAX_MARKS;
    let mut differences = Vec::with_capacity(parts.len().min(MAX_COMPARED));
    for &(segment, theirs) in parts.iter().take(MAX_COMPARED) {
        let optional_kind = segment.replicas.optional_kind();
        if optional_kind.is_some_and(|kind| !rules.types.contains(kind)) {
            differences.push(Difference::UnknownKind);
            continue;
        }

        let ours = reader.fingerprint(segment)?;
        let is_too_large = ours.count as usize > LISTED.min(remaining);
        differences.push(match segment.parts().filter(|_| is_too_large) {
            _ if ours == theirs => Difference::Same,
            Some(parts) => {
                let mut fingerprints = [Fingerprint::default(); PARTS];
                for (fingerprint, part) in fingerprints.iter_mut().zip(parts) {
                    *fingerprint = reader.fingerprint(part)?;
                }
                Difference::Parts(Box::new(fingerprints))
            }
            None => {
                let marks = reader.list(segment, false, MAX_LISTED.min(remaining))?;
                let mut marks: Vec<u128> = marks.into_iter().map(|held| held.mark()).collect();
                marks.sort_unstable();
                remaining -= marks.len();
                Difference::Listed(marks)
            }
        });
    }
    Ok(StoreReply::Compared(differences))
}

/// What is wrong with a stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// Its bytes are not those that were written.
    #[error("its bytes are missing or differ from what was written")]
    Unreadable,
    /// It is valid, but in the slot of another record.
    #[error("it is in the slot of another record")]
    Misplaced,
    /// It breaks the rules of the network.
    #[error("{0}")]
    Invalid(RecordError),
}
