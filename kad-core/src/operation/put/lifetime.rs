//! How long the versions of a put last. `interface/retention.rs` lists the cases.

use crate::interface::draft::{DEFAULT_TTL, Draft, PutOptions};
use crate::interface::put_error::PutErrorKind;
use crate::interface::retention::Retention;
use crate::record::MIN_REPUBLISH_TTL;
use crate::{Config, Duration, Record, RecordError, Rules, UnixTime};

/// The minimum TTL. Record timestamps have a resolution of one second.
const MIN_TTL: Duration = Duration::from_secs(1);

/// The TTL of a put, and what it has learned about the versions that it must outlive.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lifetime {
    /// The TTL, unless the record is permanent.
    pub(super) ttl: Duration,
    max_ttl: Duration,
    /// Whether the draft is a deletion or a pair without a TTL, which lasts as long as it can.
    is_unlimited: bool,
    pub(super) permanence: Permanence,
    /// The latest expiry of any earlier version that this put has seen. The new version must not
    /// expire sooner, or the earlier version could reappear.
    outlives: UnixTime,
}

/// Whether the holders accept a version of this record that never expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permanence {
    /// The record is not a pair, or the network keeps no pairs.
    Unavailable,
    Expected,
    /// Holders have refused such a version.
    Refused,
}

impl Lifetime {
    /// The lifetime that the caller asks for, if the network allows it.
    pub(super) fn new(
        draft: &Draft,
        options: &PutOptions,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, PutErrorKind> {
        let is_pair = matches!(draft, Draft::Pair { .. });
        let is_deletion = draft.value().is_none();
        let is_unlimited = is_deletion || is_pair && options.ttl.is_none();
        let ttl = match draft {
            _ if is_unlimited => rules.max_ttl,
            Draft::Record(record) => {
                let start = record.issued().unwrap_or(now).min(now);
                Duration::from_secs(record.end().secs_since(start))
            }
            _ => options
                .ttl
                .unwrap_or_else(|| DEFAULT_TTL.min(rules.max_ttl)),
        };
        let lifetime = Self {
            ttl,
            max_ttl: rules.max_ttl,
            is_unlimited,
            permanence: Permanence::Unavailable,
            outlives: UnixTime::default(),
        };

        let min = if lifetime.needs_republishing(options) && !is_deletion {
            MIN_REPUBLISH_TTL
        } else {
            MIN_TTL
        };
        // If a finished record has no issue time, `ttl` is its remaining time. Allow for the clock
        // having ticked to the next second since the record was made.
        let tolerance = match draft {
            Draft::Record(record) if record.issued().is_none() => MIN_TTL,
            _ => Duration::ZERO,
        };
        if ttl.saturating_add(tolerance) < min {
            return Err(PutErrorKind::TtlTooShort { min });
        }
        if is_pair && ttl.as_secs() > rules.max_ttl.as_secs() {
            return Err(RecordError::BadTtl.into());
        }
        Ok(lifetime)
    }

    /// Whether the record needs a lease unless it is permanent.
    ///
    /// A pair without a TTL is kept alive by republishing. A tombstone takes over the lease of its
    /// slot, or this node would keep republishing an older version beyond the tombstone's expiry.
    pub(super) const fn needs_republishing(&self, options: &PutOptions) -> bool {
        (options.republish || self.is_unlimited) && options.client.is_none()
    }

    /// Whether the holders keep this pair or its tombstone indefinitely.
    pub(super) fn is_permanent(&self) -> bool {
        self.permanence == Permanence::Expected && self.is_unlimited
    }

    /// The time for which a new version is readable.
    pub(super) fn readable_for(&self) -> Duration {
        if self.is_permanent() {
            Duration::MAX
        } else {
            self.ttl
        }
    }

    /// Makes all further versions last at least until `expiry`.
    pub(super) fn outlive(&mut self, expiry: UnixTime) {
        self.outlives = self.outlives.max(expiry);
    }

    /// The time until which holders must keep a new version of a pair, so that it hides `previous` and
    /// all other older versions.
    pub(super) fn kept_until(
        &self,
        previous: Option<UnixTime>,
        is_republished: bool,
        now: UnixTime,
    ) -> UnixTime {
        let met = self.outlives.max(previous.unwrap_or_default());
        let longest = now + self.max_ttl;
        match self.permanence {
            Permanence::Expected if is_republished => UnixTime::NEVER,
            Permanence::Expected => met,
            Permanence::Refused if met == UnixTime::NEVER => longest,
            Permanence::Refused | Permanence::Unavailable => met.max(longest),
        }
    }

    /// What keeps a written record in the network.
    pub(super) fn retention(&self, record: &Record, is_leased: bool, config: &Config) -> Retention {
        if record.end() == UnixTime::NEVER {
            Retention::Permanent
        } else if is_leased {
            Retention::lease(
                record.kind(),
                self.ttl,
                self.max_ttl,
                config.republish_interval,
            )
        } else {
            Retention::Expiring
        }
    }
}
