//! Turns a put or an extension into the new entry of its slot.

use bytes::Bytes;
use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::operation::Keeper;
use kad_core::record::{Content, RawRecord, Slot, breaks_condition, corrects_date};
use kad_core::{Duration, Key, Kind, RecordError, UnixTime, Verdict};

use super::Store;
use super::admission::Full;
use super::damage::judge_against_damaged;
use super::markers::Lifespan;
use crate::tables::SlotContent;
use crate::{Entry, Put, StoreError};

/// The record that a write leaves in a slot.
#[derive(Debug, Clone, Copy)]
enum Version<'a> {
    /// A record whose bytes have to be written.
    New(&'a RawRecord),
    /// The stored record, of which only the entry changes.
    Stored(Entry),
}

/// A write to one slot.
#[derive(Debug)]
struct SlotWrite<'a> {
    slot: Slot,
    /// The current entry of the slot.
    before: Option<Entry>,
    version: Version<'a>,
    lifespan: Lifespan,
    origin: Origin,
    /// The time until which the writer wants the record to last.
    requested: UnixTime,
    /// Whether the write ends a lease of the slot.
    ends_lease: bool,
    /// Whether the record has a horizon, so that a lease keeps it.
    has_horizon: bool,
}

impl SlotWrite<'_> {
    /// A new expiry for a stored record.
    fn extension(slot: Slot, stored: Entry, origin: Origin, expiry: UnixTime) -> Self {
        Self {
            slot,
            before: Some(stored),
            version: Version::Stored(stored),
            lifespan: Lifespan {
                expiry: stored.expiry.max(expiry),
                ..Lifespan::of(&stored)
            },
            origin,
            requested: expiry,
            ends_lease: false,
            has_horizon: false,
        }
    }
}

/// The lease of a slot, as its [`Entry`] has it.
#[derive(Debug, Clone, Copy)]
struct Lease {
    ttl: Duration,
    due: UnixTime,
    is_kept: bool,
    /// The client for which the record is kept; [`Source::UNKNOWN`] for this node.
    source: Source,
}

impl Lease {
    /// The lease of a slot with the entry `old` after a write, if it has one then.
    fn after(write: &SlotWrite<'_>, old: Option<Entry>, now: UnixTime) -> Option<Self> {
        let held = old.and_then(|old| {
            let ttl = match old.lease_ttl {
                Some(_) if write.ends_lease && old.is_kept => Duration::ZERO,
                ttl => ttl.filter(|_| !write.ends_lease)?,
            };
            Some((ttl, old))
        });
        let was_kept = held.is_some_and(|(_, old)| old.is_kept);
        let held_ttl = held.map_or(Duration::ZERO, |(ttl, _)| ttl);
        let ttl = Duration::from_secs(write.requested.secs_since(now).min(u32::MAX.into()));

        let (ttl, due) = match write.origin {
            Origin::Keep { due, .. } => (held_ttl, due),
            Origin::Lease { due } if write.has_horizon && write.slot.kind == Kind::Signed => {
                (Duration::ZERO, due)
            }
            Origin::Republished { due } if was_kept => (held_ttl, due),
            Origin::Lease { due } | Origin::Republished { due } => (held_ttl.max(ttl), due),
            // A peer's write never postpones the republishing of a lease. If the new version
            // expires sooner, the lease becomes due no later than halfway through the new TTL.
            Origin::Peer(_) | Origin::ReadRepair(_) => match held? {
                (_, old) if write.requested < old.expiry => (held_ttl, old.due.min(now + ttl / 2)),
                (_, old) => (held_ttl, old.due),
            },
        };
        let source = match (write.origin, held) {
            (
                Origin::Lease { .. }
                | Origin::Keep {
                    keeper: Keeper::Application,
                    ..
                },
                _,
            ) => Source::UNKNOWN,
            (
                Origin::Keep {
                    keeper: Keeper::Client { source, .. },
                    ..
                },
                _,
            ) if !was_kept => source,
            (_, held) => held.map_or(Source::UNKNOWN, |(_, old)| old.source),
        };
        Some(Self {
            ttl,
            due,
            is_kept: was_kept || write.has_horizon || matches!(write.origin, Origin::Keep { .. }),
            source,
        })
    }
}

impl Store {
    /// Stores a record if [`put_status`](kad_core::record::put_status) and the [`Limits`](crate::Limits) allow it. Later puts see it
    /// immediately, readers after the next flush.
    ///
    /// If the verdict is `Stored`, the record is charged to the quota of the sender's subnet,
    /// unless the slot is leased. If it is `Unchanged`, only the metadata can change:
    /// [`Origin::Lease`] leases the record and sets its due time, and [`Origin::Republished`] sets
    /// only the schedule of an existing lease. The lease of a key-value pair ends when another
    /// version is stored without a lease, unless this node [has leased](Self::set_authors) that too.
    ///
    /// # When a limit is reached
    /// The verdict is `Full` or `KeyFull`, and the slot does not change. Unexpired records are
    /// never evicted, with one exception: if a key has reached its subkey limit, a withdrawal whose
    /// announcement has expired is evicted to admit a live record.
    ///
    /// | record | needs |
    /// |---|---|
    /// | new, or larger than the stored version | free space outside of the [reserve](crate::Limits::reserve), disk space, a [quota](kad_core::limits::Quotas::admits) |
    /// | new, signed, and at most 2 KiB | the same, but it may use the reserve |
    /// | a later expiry or a version that is not larger, from the subnet that is charged for it | nothing, unless it is an immutable value |
    /// | any other later expiry, or version that is not larger | a [quota for republications](kad_core::limits::Quotas::admits_republication) |
    /// | a tombstone for a stored record | nothing; it counts for the subnet of that record, not for its sender |
    /// | an entry of the [shared set](Self::with_shared_set) | nothing |
    ///
    /// Quotas apply only with [`Limits::has_quotas`](crate::Limits::has_quotas), and not to this node.
    ///
    /// # Errors
    /// [`StoreError::BatchFull`] requires a flush first; other errors come from the backend. The
    /// slot does not change.
    pub fn put(&mut self, put: Put<'_>) -> Result<Verdict, StoreError> {
        if put.record.content() == Content::SHARED && !self.has_shared_set {
            return Ok(Verdict::Refused(RecordError::Denied));
        }

        let slot = put.record.slot();
        let now = self.totals.now();
        let expiry = put.record.expiry();
        if let (Kind::Immutable, Origin::Republished { due }) = (slot.kind, put.origin) {
            return self.reschedule(slot.key, expiry, due);
        }

        // Read and check the stored body as well as the entry, so that a put can replace a damaged
        // record.
        let stored = self.content_of(&slot)?;
        let old = stored.as_ref().filter(|old| !old.entry.has_expired(now));
        // Republishing must not bring back a lease that has ended in the meantime.
        if matches!(put.origin, Origin::Republished { .. })
            && old.is_none_or(|old| old.entry.lease_ttl.is_none())
        {
            return Ok(Verdict::Unchanged);
        }

        // Decide which version wins. A leased record stays in the store after its expiry, and still
        // blocks older versions sent by peers. The application can no longer read it, though, so it
        // must not block local writes.
        let is_local = matches!(
            put.origin,
            Origin::Lease { .. }
                | Origin::Keep { .. }
                | Origin::Peer(Source::UNKNOWN)
                | Origin::ReadRepair(_)
        );
        let is_served =
            |entry: Entry| slot.kind == Kind::Immutable || entry.is_kept || entry.expiry > now;
        let visible = old.filter(|old| !is_local || is_served(old.entry));
        let old_raw = visible.and_then(|old| old.raw.as_ref());
        let damaged = visible.filter(|old| old.raw.is_none()).map(|old| old.entry);
        let verdict = match damaged {
            Some(entry) => judge_against_damaged(&entry, put),
            None => self.judge(old_raw, put),
        };

        if verdict != Verdict::Stored {
            return match visible.zip(old_raw) {
                Some((old, raw)) => self.extend_winner(old.entry, raw, put, verdict),
                None => Ok(verdict),
            };
        }

        // Work out what to write. If the stored bytes stay the same, only the entry is updated.
        let new = put.record.as_raw();
        let is_same = |stored: &&SlotContent| {
            stored.raw.as_ref().map(RawRecord::as_bytes) == Some(new.as_bytes())
        };
        let version = match stored.as_ref().filter(is_same) {
            Some(same) => Version::Stored(same.entry),
            None => Version::New(new),
        };
        let lifespan = match visible {
            Some(old) => self.succeed(&old.entry, old_raw, new),
            None => Lifespan::until(expiry),
        };

        let old_version = old.and_then(|old| old.raw.as_ref());
        let is_overwritten = slot.kind == Kind::KeyValue
            && matches!(put.origin, Origin::Peer(_) | Origin::ReadRepair(_))
            && old.is_some_and(|old| old.entry.lease_ttl.is_some() && self.ends_lease(old, put));
        // The lease of a tombstone only keeps older versions away, so a later value does not inherit it.
        let follows_deletion =
            old.is_some_and(|old| old.entry.is_tombstone) && !put.record.is_tombstone();
        let is_read_repair =
            is_local && old_version.and_then(RawRecord::author) != put.record.author();
        let replaces_version = old.is_some() && matches!(slot.kind, Kind::Signed | Kind::KeyValue);
        let change = SlotWrite {
            slot,
            before: stored.as_ref().map(|stored| stored.entry),
            version,
            lifespan,
            origin: put.origin,
            requested: put.record.end().min(expiry),
            ends_lease: is_overwritten || follows_deletion,
            has_horizon: new.has_horizon(),
        };
        let refusal = self.write(change)?;

        // A version that the store refuses normally leaves the lease in place. But if this node
        // itself read that version from the holders, the pair really has been overwritten. End the
        // lease, or republishing would bring the old value back later.
        if refusal.is_some() && is_overwritten && is_read_repair {
            self.stop_republishing(&slot, true)?;
        }

        // After a refusal, this store lacks a subkey or holds a superseded version. Mark the key as
        // overflowed, so that readers know to ask other nodes as well.
        let adds_subkey = slot.kind.has_subkeys() && !put.record.is_tombstone();
        if refusal.is_some() && (adds_subkey || replaces_version) {
            self.shared
                .overflows
                .write()
                .insert(slot.key, slot.kind, expiry);
        } else if replaces_version {
            self.shared.overflows.write().remove(slot.key, slot.kind);
        }
        Ok(refusal.unwrap_or(verdict))
    }

    /// Updates the entry of a `stored` record that `put` has not replaced, and returns the final verdict.
    fn extend_winner(
        &mut self,
        entry: Entry,
        stored: &RawRecord,
        put: Put<'_>,
        verdict: Verdict,
    ) -> Result<Verdict, StoreError> {
        let slot = put.record.slot();
        let is_lease = !matches!(put.origin, Origin::Peer(_) | Origin::ReadRepair(_));
        let lifespan = self.outlast(&entry, stored, put);
        let is_needed = if is_lease {
            verdict == Verdict::Unchanged
        } else {
            lifespan != Lifespan::of(&entry)
        };
        if !is_needed {
            if verdict == Verdict::Unchanged {
                self.hold(slot)?;
            }
            return Ok(verdict);
        }

        let refusal = self.write(SlotWrite {
            lifespan,
            requested: put.record.end().min(put.record.expiry()),
            has_horizon: stored.has_horizon(),
            ..SlotWrite::extension(slot, entry, put.origin, lifespan.expiry)
        })?;
        Ok(refusal
            .filter(|_| verdict == Verdict::Unchanged)
            .unwrap_or(verdict))
    }

    /// Records that a leased immutable value was republished with this expiry, like a
    /// [`put`](Self::put) with [`Origin::Republished`]. The bytes of the value are neither read nor
    /// written.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn reschedule(
        &mut self,
        key: Key,
        expiry: UnixTime,
        due: UnixTime,
    ) -> Result<Verdict, StoreError> {
        let slot = Slot::new(key, Kind::Immutable);
        let origin = Origin::Republished { due };
        let Some(old) = self.entry_of(&slot)?.filter(|old| old.lease_ttl.is_some()) else {
            return Ok(Verdict::Unchanged);
        };

        let change = SlotWrite::extension(slot, old, origin, expiry);
        if let Some(refusal) = self.write(change)? {
            Ok(refusal)
        } else if expiry > old.expiry {
            Ok(Verdict::Stored)
        } else {
            Ok(Verdict::Unchanged)
        }
    }

    /// Extends the TTL of an immutable value, like a [`put`](Self::put) of the value with this
    /// expiry.
    ///
    /// If the value is absent, expired or damaged, the verdict is `Wanted`. If there is also no space for a
    /// large value, the verdict is `Full`, so that a full node does not fetch the value in vain.
    /// The value's bytes are neither read nor written, so this method does not detect damage.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn extend_ttl(
        &mut self,
        key: Key,
        expiry: UnixTime,
        source: Source,
    ) -> Result<Verdict, StoreError> {
        let slot = Slot::new(key, Kind::Immutable);
        let now = self.totals.now();
        let is_served = |old: &Entry| !old.has_expired(now) && !old.is_damaged;
        let Some(old) = self.entry_of(&slot)?.filter(is_served) else {
            let admitted = self
                .admit_large_value(source)
                .inspect_err(|full| self.count_refusal(*full));
            return Ok(admitted.map_or(Verdict::Full, |()| Verdict::Wanted));
        };

        // This node is extending a value that it stores only because of its own lease. That makes
        // no new promise to keep a replica, so update the expiry without setting `is_held`.
        let is_local_lease = source.is_unknown() && !old.is_held;
        if is_local_lease {
            return self.reschedule(key, expiry, old.due);
        }

        if old.expiry >= expiry {
            self.hold(slot)?;
            return Ok(Verdict::Unchanged);
        }

        let refusal = self.write(SlotWrite::extension(
            slot,
            old,
            Origin::Peer(source),
            expiry,
        ))?;
        Ok(refusal.unwrap_or(Verdict::Stored))
    }

    /// Builds the new entry of a slot, checks the limits, and adds the write to the batch. Returns
    /// `None` on success, or the refusal if a limit was reached.
    fn write(&mut self, write: SlotWrite<'_>) -> Result<Option<Verdict>, StoreError> {
        let SlotWrite {
            slot,
            before,
            version,
            lifespan,
            origin,
            ..
        } = write;
        let now = self.totals.now();
        let old = before.filter(|old| !old.has_expired(now));

        // A record without a lease is charged to the subnet that has asked for its expiry.
        let lease = Lease::after(&write, old, now);
        let lease_ttl = lease.map(|lease| lease.ttl);
        let due = lease.map_or_else(UnixTime::default, |lease| lease.due);
        let is_kept = lease.is_some_and(|lease| lease.is_kept);
        let source = match (origin, lease, version) {
            (_, Some(lease), _) => lease.source,
            (_, None, Version::Stored(stored))
                if old.is_some_and(|old| old.expiry == lifespan.expiry) =>
            {
                stored.source
            }
            (Origin::Peer(source) | Origin::ReadRepair(source), None, _) => source,
            _ => Source::UNKNOWN,
        };

        // Build the entry. `is_held` records that the slot was also written as an ordinary replica,
        // which has to outlast any lease.
        let is_held = matches!(origin, Origin::Peer(_) | Origin::ReadRepair(_))
            || old.is_some_and(|old| old.is_held);
        let is_protected = lease_ttl.is_none() && before.is_some_and(|before| before.is_protected);
        let (mut entry, body) = match version {
            Version::New(raw) => {
                let replica = Entry::of(raw);
                let entry = Entry {
                    expiry: lifespan.expiry,
                    hides_until: lifespan.hides_until,
                    due,
                    lease_ttl,
                    is_kept,
                    is_held,
                    is_retained: replica.is_retained || old.is_some_and(|old| old.is_retained),
                    is_protected,
                    // A disk may accept a record, and fail to read it again.
                    is_damaged: old.is_some_and(|old| old.is_damaged),
                    source,
                    ..replica
                };
                (entry, Some(raw.as_bytes().clone()))
            }
            Version::Stored(stored) => (
                Entry {
                    expiry: lifespan.expiry,
                    hides_until: lifespan.hides_until,
                    due,
                    lease_ttl,
                    is_kept,
                    is_held,
                    is_protected,
                    is_unlisted: false,
                    source,
                    ..stored
                },
                None,
            ),
        };

        if body.is_none() && before == Some(entry) {
            return Ok(None);
        }

        // A tombstone bypasses the quota check, so it must not be charged to its sender. Keep
        // charging the subnet of the record that it deletes.
        if let Some(old) = old
            && entry.deletes(&old)
            && lease_ttl.is_none()
        {
            entry.source = old.source;
        }

        if let Origin::Keep { keeper, .. } = origin
            && !self.may_keep(keeper, old)
        {
            self.count_refusal(Full::Quota);
            return Ok(Some(Verdict::Full));
        }

        let obsolete = match self.admit(&slot, before, &entry)? {
            Ok(obsolete) => obsolete,
            Err(full) => {
                self.count_refusal(full);
                return Ok(Some(full.verdict()));
            }
        };

        // The batch limit is the last check that can fail. It covers the evictions and the write
        // together, so that either all of them happen or none.
        let length = body.as_ref().map_or(0, Bytes::len);
        self.check_batch(obsolete.iter().map(|(slot, _)| slot).chain([&slot]), length)?;
        for (slot, entry) in obsolete {
            self.delete(slot, entry);
        }

        let growth = entry
            .counted_bytes()
            .saturating_sub(before.map_or(0, |old| old.counted_bytes()));
        self.disk.data = self.disk.data.saturating_sub(growth);
        self.disk.small_signed = self.disk.small_signed.saturating_sub(growth);
        self.change(slot, before, Some(entry), body);
        if entry.is_damaged {
            self.tables.findings.suspects.lock().insert(slot);
        }
        Ok(None)
    }

    const fn count_refusal(&mut self, full: Full) {
        match full {
            Full::Store => self.refusals.full_store += 1,
            Full::Disk => self.refusals.full_disk += 1,
            Full::Quota => self.refusals.full_source += 1,
            Full::Key => self.refusals.full_key += 1,
        }
    }

    /// Decides whether a put replaces `old`. This applies the put rule, with exceptions if `old` is
    /// *postdated*, that is, dated in the future according to the local clock.
    fn judge(&self, old: Option<&RawRecord>, put: Put<'_>) -> Verdict {
        let verdict = (self.put_rule)(old, put.record, put.expected);
        let is_overruled = |old: &RawRecord| {
            put.expected == Some(old.version()) && breaks_condition(put.record, old)
        };
        if matches!(put.origin, Origin::ReadRepair(_)) && old.is_some_and(is_overruled) {
            return Verdict::Stored;
        }
        let (Some(old), Some(rules)) = (old, &self.rules) else {
            return verdict;
        };

        // `put.latest_clock` is the time on the clock known to be furthest ahead. If `old` is dated
        // in the future by our clock but not by that one, our clock may simply be behind and `old`
        // may be valid. In that case, refuse a version that would expire sooner than `old`.
        let may_be_behind = || {
            put.latest_clock != UnixTime::NEVER
                && rules.is_postdated(old, self.totals.now())
                && !rules.is_postdated(old, put.latest_clock)
        };
        if verdict == Verdict::Stored
            && put.record.valid_until() < old.valid_until()
            && may_be_behind()
        {
            return Verdict::Refused(RecordError::Expired);
        }

        if verdict == Verdict::Stored
            || !corrects_date(old, put.record, rules, self.totals.now(), put.latest_clock)
        {
            return verdict;
        }

        // The put corrects the date of `old`, so it wins although the put rule refused it. The
        // exception is a conditional put that would replace a permanent pair with an expiring pair,
        // because the postdated pair may be hiding an earlier permanent version.
        let expiry = old.expiry();
        if expiry == UnixTime::NEVER && put.record.expiry() < expiry && put.expected.is_some() {
            return Verdict::Outlived { expiry };
        }
        Verdict::Stored
    }
}
