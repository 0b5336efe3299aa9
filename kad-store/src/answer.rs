//! Answers the operations of the core ([`StoreOp`]), for any driver: [`execute`] carries out all of them.
//!
//! Each record is verified again, because disks fail. Answers leave out expired and damaged records; the callback
//! `damaged` receives the latter. [Discard](crate::Store::discard) the [unreadable](Damage::Unreadable) ones, so that
//! the node fetches them from others.

use std::collections::BTreeSet;

use kad_core::summary::{LISTED, MAX_COMPARED, MAX_LISTED, MAX_MARKS, MAX_PREFIX_BITS, PARTS};
use kad_core::{
    Difference, Due, DueRecord, Duration, FindValue, Fingerprint, Found, Kind, MAX_RECORD_BYTES, MAX_RECORDS,
    NodeId, Prefix, Record, RecordError, Rules, Segment, Slot, StoreEntry, StoreOp, StoreReply, UnixTime,
    Verdict, Want,
};

use crate::{Page, Put, Reader, Scan, Store, StoreError, StoredRecord};

/// The most pages that are read for one answer with due records, in case that most records of the store are damaged.
const MAX_DUE_PAGES: usize = 1024;

/// Carries out any operation of the core, on the calling thread. Writes are durable when it returns, and unreadable
/// records are discarded. Own signed records are not renewed, as that takes their key.
///
/// # Errors
/// Errors of the backend. Pass [`StoreReply::Failed`] to the core then.
pub fn execute(
    store: &mut Store,
    op: StoreOp,
    rules: &Rules,
    now: UnixTime,
) -> Result<StoreReply, StoreError> {
    let reply = match op {
        StoreOp::Put {
            entries,
            due,
            own,
            source,
            sender,
        } => {
            let put = |StoreEntry { record, expected }| match &record {
                Ok(record) => {
                    let own = own.then(|| Duration::from_secs(record.expiry().secs_since(now)));
                    store
                        .put(Put {
                            record,
                            expected,
                            due,
                            own,
                            source,
                            sender,
                        })
                        .unwrap_or(Verdict::Failed)
                }
                Err(error) => Verdict::Refused(*error),
            };
            StoreReply::Put(entries.into_iter().map(put).collect())
        }
        StoreOp::Expire { now, limit } => StoreReply::Expired {
            more: store.expire(now, limit)? == limit,
        },
        op => {
            let mut unreadable = Vec::new();
            let damaged =
                |slot: &Slot, damage| unreadable.extend((damage == Damage::Unreadable).then_some(*slot));
            let reply = read(&store.reader(), &op, rules, now, damaged)?;
            if unreadable.is_empty() {
                return Ok(reply);
            }
            for slot in &unreadable {
                store.discard(slot)?;
            }
            reply
        }
    };
    store.flush()?;
    Ok(reply)
}

/// Answers an operation that only reads, for drivers that write on another thread. The reply to [`StoreOp::Put`] and
/// [`StoreOp::Expire`] is [`StoreReply::Failed`].
///
/// # Errors
/// Errors of the reader.
pub fn read(
    reader: &Reader,
    op: &StoreOp,
    rules: &Rules,
    now: UnixTime,
    damaged: impl FnMut(&Slot, Damage),
) -> Result<StoreReply, StoreError> {
    match op {
        StoreOp::Get { query } => found(reader, rules, query, now, damaged),
        StoreOp::Due(asked) => due(reader, rules, asked, now, damaged),
        StoreOp::Summarize { segments } => summaries(reader, segments),
        StoreOp::Compare { parts } => compared(reader, parts),
        StoreOp::Missing { segment, marks } => missing(reader, *segment, marks),
        StoreOp::Fetch {
            segment,
            marks,
            listed,
        } => fetched(reader, rules, (*segment, marks, *listed), now, damaged),
        StoreOp::Put { .. } | StoreOp::Expire { .. } => Ok(StoreReply::Failed),
    }
}

/// Answers [`StoreOp::Get`] with the record under a key. For providers, it is a page of at most
/// [`MAX_RECORDS`] and [`MAX_RECORD_BYTES`], which continues with the smallest id after the greatest one.
///
/// # Errors
/// Errors of the reader.
pub fn found(
    reader: &Reader,
    rules: &Rules,
    ask: &FindValue,
    now: UnixTime,
    mut damaged: impl FnMut(&Slot, Damage),
) -> Result<StoreReply, StoreError> {
    let mut found = Vec::new();
    let mut next = None;
    if ask.kind == Kind::Provider {
        let (page, more) = providers(reader, ask)?;
        report(&page.damaged, &mut damaged);
        let (mut bytes, mut read) = (0, Vec::new());
        let mut is_cut = false;
        for stored in page.records {
            bytes += stored.raw.as_bytes().len();
            is_cut = bytes > MAX_RECORD_BYTES;
            if is_cut {
                break;
            }
            read.push(stored.slot);
            found.extend(verified(stored, rules, now, &mut damaged));
        }
        // The next page begins after all records read, including expired and damaged ones.
        read.extend(page.damaged.into_iter().filter(|_| !is_cut));
        let providers = read.into_iter().map(|slot| slot.provider);
        let last = providers.max_by_key(|provider| ask.page_position(*provider));
        next = last.filter(|_| more || is_cut);
    } else {
        let slot = Slot {
            key: ask.key,
            kind: ask.kind,
            provider: NodeId::default(),
        };
        let stored = match reader.get(&slot) {
            Err(StoreError::Corrupt { .. }) => {
                damaged(&slot, Damage::Unreadable);
                None
            }
            stored => stored?,
        };
        let record = stored.and_then(|stored| verified(stored, rules, now, &mut damaged));
        found.extend(record.filter(|record| record.seq() >= ask.min_seq));
    }
    let answer = |record: Record| match ask.want {
        Want::Record => Found::Record(record),
        Want::Digest => Found::Digest {
            seq: record.seq(),
            digest: record.digest(),
        },
    };
    Ok(StoreReply::Found {
        found: found.into_iter().map(answer).collect(),
        next,
    })
}

/// A page of the providers of a key after `ask.after`, continued from the smallest id, and whether there are more.
fn providers(reader: &Reader, ask: &FindValue) -> Result<(Page, bool), StoreError> {
    let mut page = reader.scan(&Scan::slots_of(ask.key, ask.kind, ask.after, MAX_RECORDS))?;
    let read = page.records.len() + page.damaged.len();
    let Some(after) = ask.after.filter(|_| page.next.is_none()) else {
        let more = page.next.is_some();
        return Ok((page, more));
    };
    // Scan at least one record, to know whether there are more.
    let mut before = Scan::slots_of(ask.key, ask.kind, None, (MAX_RECORDS - read).max(1));
    before.last.provider = after;
    let rest = reader.scan(&before)?;
    if read == MAX_RECORDS {
        let more = !rest.records.is_empty() || rest.next.is_some();
        return Ok((page, more));
    }
    page.records.extend(rest.records);
    page.damaged.extend(rest.damaged);
    Ok((page, rest.next.is_some()))
}

/// Answers [`StoreOp::Due`] with due records that have not expired at `now`. Own immutable
/// values are renewed with the lifetime that they were published with. The driver renews signed records.
///
/// # Errors
/// Errors of the reader.
pub fn due(
    reader: &Reader,
    rules: &Rules,
    asked: &Due,
    now: UnixTime,
    mut damaged: impl FnMut(&Slot, Damage),
) -> Result<StoreReply, StoreError> {
    // Records that no longer verify stay due until they expire. Read further pages, so that they do not hide others.
    let (first, last) = (asked.within.first(), asked.within.last());
    let mut scan = Scan::keys(first, last, asked.limit)
        .due_by(asked.by)
        .or_from(asked.or_from);
    scan.after = asked.after;
    let mut due = Vec::new();
    for _ in 0..MAX_DUE_PAGES {
        let page = reader.scan(&scan)?;
        report(&page.damaged, &mut damaged);
        let wanted = page
            .records
            .into_iter()
            .filter(|stored| stored.own.is_some() || !asked.own);
        due.extend(wanted.filter_map(|stored| {
            let (due, own) = (stored.due, stored.own);
            let record = verified(stored, rules, now, &mut damaged)?;
            let renewed = now + own.unwrap_or_default().min(rules.max_lifetime);
            Some(DueRecord {
                record: record.renewed(record.expiry().max(renewed)),
                due,
                own: own.is_some(),
            })
        }));
        match page.next {
            Some(next) if due.len() < asked.limit => scan = scan.after(next),
            _ => break,
        }
    }
    due.truncate(asked.limit);
    Ok(StoreReply::Due(due))
}

/// Answers [`StoreOp::Summarize`] with the fingerprint of each segment.
///
/// # Errors
/// Errors of the reader.
pub fn summaries(reader: &Reader, segments: &[Segment]) -> Result<StoreReply, StoreError> {
    let segments = segments.iter().take(MAX_COMPARED);
    let summaries: Result<_, _> = segments.map(|&segment| reader.fingerprint(segment)).collect();
    summaries.map(StoreReply::Summaries)
}

/// Answers [`StoreOp::Compare`]. For each segment whose fingerprint differs, the answer has
/// the marks of its records, or the fingerprints of its sixteen parts if the marks do not fit.
///
/// # Errors
/// Errors of the reader.
pub fn compared(reader: &Reader, parts: &[(Segment, Fingerprint)]) -> Result<StoreReply, StoreError> {
    let mut room = MAX_MARKS;
    let mut differences = Vec::with_capacity(parts.len().min(MAX_COMPARED));
    for &(segment, theirs) in parts.iter().take(MAX_COMPARED) {
        let own = reader.fingerprint(segment)?;
        let count = own.count as usize;
        differences.push(match segment.parts().filter(|_| count > LISTED || count > room) {
            _ if own == theirs => Difference::Same,
            Some(parts) => {
                let mut fingerprints = [Fingerprint::default(); PARTS];
                for (fingerprint, part) in fingerprints.iter_mut().zip(parts) {
                    *fingerprint = reader.fingerprint(part)?;
                }
                Difference::Parts(Box::new(fingerprints))
            }
            None => {
                let mut marks: Vec<u128> = reader
                    .marks(segment, MAX_LISTED.min(room))?
                    .into_iter()
                    .map(|(_, mark)| mark)
                    .collect();
                marks.sort_unstable();
                room -= marks.len();
                Difference::Listed(marks)
            }
        });
    }
    Ok(StoreReply::Compared(differences))
}

/// Answers [`StoreOp::Missing`] with the marks that belong to no record of the segment.
///
/// # Errors
/// Errors of the reader.
pub fn missing(reader: &Reader, segment: Segment, marks: &[u128]) -> Result<StoreReply, StoreError> {
    let held = reader.marks(segment, usize::MAX)?;
    let held: BTreeSet<u128> = held.into_iter().map(|(_, mark)| mark).collect();
    let is_missing = |mark: &&u128| !held.contains(mark);
    Ok(StoreReply::Missing(
        marks.iter().filter(is_missing).copied().collect(),
    ))
}

/// Answers [`StoreOp::Fetch`] with the records of a segment that have these marks or, unless
/// `listed`, none of them; at most [`MAX_RECORDS`] and [`MAX_RECORD_BYTES`]. `marks` must be sorted. Considers only the
/// first [`MAX_LISTED`] records of the segment, as [`compared`] lists no others, so that peers cannot make the node
/// read its whole store.
///
/// # Errors
/// Errors of the reader.
pub fn fetched(
    reader: &Reader,
    rules: &Rules,
    (segment, marks, listed): (Segment, &[u128], bool),
    now: UnixTime,
    mut damaged: impl FnMut(&Slot, Damage),
) -> Result<StoreReply, StoreError> {
    let is_wanted = |mark: u128| marks.binary_search(&mark).is_ok() == listed;
    let held = reader.marks(segment, MAX_LISTED)?.into_iter();
    let keys: BTreeSet<u64> = held
        .filter(|&(_, mark)| is_wanted(mark))
        .map(|(key, _)| key)
        .collect();
    let (mut records, mut bytes) = (Vec::<Record>::new(), 0);
    for key in keys {
        let keys = Prefix::new(key, MAX_PREFIX_BITS);
        let mut scan = Scan::keys(keys.first(), keys.last(), MAX_RECORDS);
        // An attacker can create any number of keys with the same first 64 bits.
        for _ in 0..MAX_LISTED / MAX_RECORDS {
            let page = reader.scan(&scan)?;
            report(&page.damaged, &mut damaged);
            for stored in page.records {
                if stored.raw.content().replicas() != segment.replicas || !is_wanted(stored.raw.mark()) {
                    continue;
                }
                let length = stored.raw.as_bytes().len();
                if records.len() == MAX_RECORDS || bytes + length > MAX_RECORD_BYTES {
                    return Ok(StoreReply::Fetched { records, more: true });
                }
                if let Some(record) = verified(stored, rules, now, &mut damaged) {
                    bytes += length;
                    records.push(record);
                }
            }
            match page.next {
                Some(next) => scan = scan.after(next),
                None => break,
            }
        }
    }
    Ok(StoreReply::Fetched { records, more: false })
}

/// What is wrong with a stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// Its bytes are not those that were written.
    Unreadable,
    /// It is valid, but in the slot of another record.
    Misplaced,
    /// It breaks the rules of the network.
    Unproven(RecordError),
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unreadable => f.write_str("its bytes differ from those written"),
            Self::Misplaced => f.write_str("it is in the slot of another record"),
            Self::Unproven(error) => error.fmt(f),
        }
    }
}

fn report(slots: &[Slot], damaged: &mut impl FnMut(&Slot, Damage)) {
    for slot in slots {
        damaged(slot, Damage::Unreadable);
    }
}

fn verified(
    stored: StoredRecord,
    rules: &Rules,
    now: UnixTime,
    damaged: &mut impl FnMut(&Slot, Damage),
) -> Option<Record> {
    let slot = stored.slot;
    match Record::verify(stored.dated(rules.max_lifetime, now), rules, now) {
        Ok(record) if record.slot() == slot => return Some(record),
        Ok(_) => damaged(&slot, Damage::Misplaced),
        Err(RecordError::Expired) => {}
        Err(error) => damaged(&slot, Damage::Unproven(error)),
    }
    None
}
