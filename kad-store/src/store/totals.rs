//! Counts the unexpired records of a store, and the stored bytes of each subnet.

use std::collections::BTreeMap;

use kad_core::limits::Quotas;
use kad_core::record::ReplicaClass;
use kad_core::{Duration, UnixTime};

use crate::{Entry, Usage};

/// Running totals of a store as of `now`. They take about 70 bytes of memory per distinct expiry
/// time, and 30 per distinct due time.
#[derive(Debug, Default)]
pub(super) struct Totals {
    now: UnixTime,
    /// The records that have not expired.
    usage: Usage,
    /// The usage of all records that can expire, grouped by expiry time.
    by_expiry: BTreeMap<UnixTime, Usage>,
    /// The counted bytes of all records. An expired record stays in the quota of its subnet,
    /// or one subnet could fill the store with records that wait for their deletion.
    quotas: Quotas,
    /// The number of records that are kept for each subnet of clients.
    kept_for_clients: Quotas,
    /// The number of leased records by the time at which they are due.
    leases_by_due: BTreeMap<UnixTime, u64>,
}

/// Whether an amount is added or subtracted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sign {
    Plus,
    Minus,
}

impl Sign {
    /// Saturates, as the entries of a damaged database may be inconsistent.
    const fn apply(self, sum: &mut u64, amount: u64) {
        *sum = match self {
            Self::Plus => sum.saturating_add(amount),
            Self::Minus => sum.saturating_sub(amount),
        };
    }

    const fn apply_to_usage(self, sum: &mut Usage, amount: Usage) {
        self.apply(&mut sum.records, amount.records);
        self.apply(&mut sum.bytes, amount.bytes);
        self.apply(&mut sum.counted_bytes, amount.counted_bytes);
        self.apply(&mut sum.leased_bytes, amount.leased_bytes);
        self.apply(&mut sum.unlisted_bytes, amount.unlisted_bytes);
        self.apply(&mut sum.tombstone_bytes, amount.tombstone_bytes);
    }
}

impl Totals {
    pub(super) const fn now(&self) -> UnixTime {
        self.now
    }

    /// Subtracts the records that have expired since the previous time, or adds them again if the
    /// clock went back.
    pub(super) fn set_time(&mut self, now: UnixTime) {
        let previous = std::mem::replace(&mut self.now, now);
        let sign = if now > previous {
            Sign::Minus
        } else {
            Sign::Plus
        };

        let first = previous.min(now) + Duration::from_secs(1);
        let later = self.by_expiry.range(first..);
        for (_, &amount) in later.take_while(|(expiry, _)| **expiry <= previous.max(now)) {
            sign.apply_to_usage(&mut self.usage, amount);
        }
    }

    /// The earliest expiry of a record, including the records that wait for their deletion.
    pub(super) fn first_expiry(&self) -> Option<UnixTime> {
        let (expiry, _) = self.by_expiry.first_key_value()?;
        Some(*expiry)
    }

    /// The next time at which a record expires.
    pub(super) fn next_expiry(&self) -> Option<UnixTime> {
        let first = self.now + Duration::from_secs(1);
        let (expiry, _) = self.by_expiry.range(first..).next()?;
        Some(*expiry)
    }

    /// The earliest due time of a leased record.
    pub(super) fn first_due(&self) -> Option<UnixTime> {
        let (due, _) = self.leases_by_due.first_key_value()?;
        Some(*due)
    }

    /// Counts a record in place of another record.
    pub(super) fn replace(&mut self, before: Option<Entry>, after: Option<Entry>) {
        before
            .iter()
            .for_each(|entry| self.change(Sign::Minus, entry));
        after
            .iter()
            .for_each(|entry| self.change(Sign::Plus, entry));
    }

    pub(super) const fn usage(&self) -> Usage {
        self.usage
    }

    pub(super) const fn kept_for_clients(&self) -> &Quotas {
        &self.kept_for_clients
    }

    /// The counted bytes of each subnet.
    pub(super) const fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    fn change(&mut self, sign: Sign, entry: &Entry) {
        if entry.is_kept && !entry.source.is_unknown() {
            match sign {
                Sign::Plus => self.kept_for_clients.add(entry.source, 1),
                Sign::Minus => self.kept_for_clients.subtract(entry.source, 1),
            }
        }

        let amount = Usage {
            records: (entry.replicas != ReplicaClass::Shared).into(),
            bytes: entry.length,
            counted_bytes: entry.counted_bytes(),
            leased_bytes: if entry.lease_ttl.is_some() || entry.is_retained {
                entry.counted_bytes()
            } else {
                0
            },
            unlisted_bytes: u64::from(entry.is_unlisted) * entry.counted_bytes(),
            tombstone_bytes: u64::from(entry.is_tombstone && entry.never_expires())
                * entry.counted_bytes(),
        };

        match sign {
            Sign::Plus => self.quotas.add(entry.source, amount.counted_bytes),
            Sign::Minus => self.quotas.subtract(entry.source, amount.counted_bytes),
        }
        if !entry.has_expired(self.now) {
            sign.apply_to_usage(&mut self.usage, amount);
        }
        if entry.is_leased() {
            let leases = self.leases_by_due.entry(entry.due).or_default();
            sign.apply(leases, 1);
            if *leases == 0 {
                self.leases_by_due.remove(&entry.due);
            }
        }
        if !entry.is_permanent() {
            let sum = self.by_expiry.entry(entry.expiry).or_default();
            sign.apply_to_usage(sum, amount);
            if sum.records == 0 {
                self.by_expiry.remove(&entry.expiry);
            }
        }
    }
}
