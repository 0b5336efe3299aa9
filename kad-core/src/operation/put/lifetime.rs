//! How long the versions of a put last. `interface/retention.rs` lists the cases.

use crate::interface::draft::{DEFAULT_TTL, Draft, PutOptions};
use crate::interface::put_error::PutErrorKind;
use crate::interface::retention::Retention;
use crate::record::MIN_REPUBLISH_TTL;
use crate::{Config, Duration, Kind, Record, RecordError, Rules, UnixTime};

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
    /// Whether the caller has given a TTL that applies.
    has_ttl: bool,
    kind: Kind,
    pub(super) permanence: Permanence,
    /// The latest expiry of any earlier version that this put has seen. The new version must not
    /// expire sooner, or the earlier version could reappear.
    outlives: UnixTime,
}

/// Whether the holders accept a version of this record that never expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permanence {
    /// The network is open, or the put does not sign a pair or a signed record itself.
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
            has_ttl: options.ttl.is_some() && !is_deletion,
            kind: draft.kind(),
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
        let may_be_permanent = is_pair || matches!(draft, Draft::Signed { .. });
        if may_be_permanent && ttl.as_secs() > rules.max_ttl.as_secs() {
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

    /// Whether the holders keep this record or its tombstone indefinitely.
    pub(super) fn is_permanent(&self) -> bool {
        self.permanence == Permanence::Expected && !self.has_ttl
    }

    /// The date of a new version, and the time for which it is readable from that date on.
    pub(super) fn dates(&self, now: UnixTime) -> (UnixTime, Duration) {
        if self.is_permanent() {
            return (now, Duration::MAX);
        }

        // Exactly the maximum TTL would mark the pair as a lease: see `Rules::end_of_ttl`.
        let is_longest = self.ttl.as_secs() == self.max_ttl.as_secs();
        if self.kind == Kind::KeyValue && self.has_ttl && is_longest && self.ttl > MIN_TTL {
            return (now + MIN_TTL, self.ttl.saturating_sub(MIN_TTL));
        }
        (now, self.ttl)
    }

    /// Makes all further versions last at least until `expiry`.
    pub(super) fn outlive(&mut self, expiry: UnixTime) {
        self.outlives = self.outlives.max(expiry);
    }

    /// The time until which holders must keep a new version, so that it hides `previous` and all
    /// other older versions.
    pub(super) fn kept_until(
        &self,
        previous: Option<UnixTime>,
        is_republished: bool,
        now: UnixTime,
    ) -> UnixTime {
        let met = self.outlives.max(previous.unwrap_or_default());
        let longest = now + self.max_ttl;
        let is_pair = self.kind == Kind::KeyValue;
        match self.permanence {
            Permanence::Expected if self.is_permanent() => UnixTime::NEVER,
            Permanence::Expected if is_pair && is_republished => UnixTime::NEVER,
            Permanence::Expected => met,
            Permanence::Unavailable if !is_pair => longest,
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
