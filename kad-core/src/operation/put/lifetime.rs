//! How long the versions of a put last. `interface/retention.rs` lists the cases.

use crate::interface::draft::{DEFAULT_TTL, Draft, PutOptions};
use crate::interface::put_error::PutErrorKind;
use crate::interface::retention::Retention;
use crate::record::{MAX_HORIZON, MIN_REPUBLISH_TTL};
use crate::{Config, Duration, Kind, Record, RecordError, Rules, UnixTime};

/// The minimum TTL. Record timestamps have a resolution of one second.
const MIN_TTL: Duration = Duration::from_secs(1);

/// The TTL of a put, and what it has learned about the versions that it must outlive.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lifetime {
    /// The TTL or the horizon, unless the record is permanent.
    pub(super) ttl: Duration,
    max_ttl: Duration,
    /// Whether the draft is a deletion or a pair without a TTL, which lasts as long as it can.
    is_unlimited: bool,
    /// Whether the caller has given a TTL or a horizon that applies.
    has_ttl: bool,
    kind: Kind,
    pub(super) permanence: Permanence,
    /// Whether the holders store a record for longer than the maximum TTL at a time.
    pub(super) is_trusted: bool,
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
        is_trusted: bool,
        now: UnixTime,
    ) -> Result<Self, PutErrorKind> {
        check_horizon(draft, options)?;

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
                .or(options.horizon)
                .unwrap_or_else(|| DEFAULT_TTL.min(rules.max_ttl)),
        };
        let mut lifetime = Self {
            ttl,
            max_ttl: rules.max_ttl,
            is_unlimited,
            has_ttl: options.ttl.or(options.horizon).is_some() && !is_deletion,
            kind: draft.kind(),
            permanence: Permanence::Unavailable,
            is_trusted: false,
            outlives: UnixTime::default(),
        };
        lifetime.set_trusted(draft, is_trusted);

        // A finished record may be a marker, or may be close to its horizon.
        if let Draft::Record(record) = draft
            && (record.is_extended() || options.keep.is_some())
        {
            return Ok(lifetime);
        }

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
        if may_be_permanent && options.horizon.is_none() && ttl.as_secs() > rules.max_ttl.as_secs()
        {
            return Err(RecordError::BadTtl.into());
        }
        Ok(lifetime)
    }

    /// Takes the kind of network, which a node may learn only while the put waits for its join.
    pub(super) const fn set_trusted(&mut self, draft: &Draft, is_trusted: bool) {
        let has_own_dates = matches!(draft, Draft::Pair { .. } | Draft::Signed { .. });
        self.is_trusted = is_trusted;
        self.permanence = if has_own_dates && is_trusted {
            Permanence::Expected
        } else {
            Permanence::Unavailable
        };
    }

    /// Whether the record needs a lease unless it is permanent.
    ///
    /// A pair without a TTL is kept alive by republishing. A tombstone takes over the lease of its
    /// slot, or this node would keep republishing an older version beyond the tombstone's expiry.
    pub(super) const fn needs_republishing(&self, options: &PutOptions) -> bool {
        (options.republish || options.keep.is_some() || self.is_unlimited)
            && options.client.is_none()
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

    /// The time until which a new version of a pair has to be valid, so that it hides `previous` and all
    /// other older versions.
    pub(super) fn kept_until(
        &self,
        previous: Option<UnixTime>,
        is_republished: bool,
        now: UnixTime,
    ) -> UnixTime {
        let met = self.outlives.max(previous.unwrap_or_default());
        let longest = now + self.max_ttl;
        match self.permanence {
            Permanence::Expected if self.is_permanent() || is_republished => UnixTime::NEVER,
            Permanence::Expected => met,
            Permanence::Refused if met == UnixTime::NEVER => longest,
            Permanence::Refused | Permanence::Unavailable => met.max(longest),
        }
    }

    /// The expiry for the replicas of a record: for as long as it is valid and `previous` is held, as far as
    /// the holders allow.
    pub(super) fn expiry(
        &self,
        record: &Record,
        previous: Option<&Record>,
        is_for_client: bool,
        now: UnixTime,
    ) -> UnixTime {
        if is_for_client {
            // No keeper hides old versions in a trusted network, so a client must not store them again.
            let start = record.issued().filter(|_| self.is_trusted);
            return (record.valid_until()).min(start.unwrap_or(now) + self.max_ttl);
        }

        let hidden = previous.filter(|old| old.kind() == Kind::Signed && !old.is_postdated(now));
        let hidden = hidden.map(|old| old.expiry().max(old.valid_until()));
        let wanted = record.expiry().max(record.valid_until());
        let wanted = wanted.max(hidden.unwrap_or_default());
        if self.is_trusted {
            wanted
        } else {
            wanted.min(now + self.max_ttl)
        }
    }

    /// What keeps a written record in the network.
    pub(super) fn retention(&self, record: &Record, is_leased: bool, config: &Config) -> Retention {
        if record.end().min(record.expiry()) == UnixTime::NEVER {
            Retention::Permanent
        } else if is_leased {
            Retention::lease(
                record.kind(),
                self.ttl.min(self.max_ttl),
                self.max_ttl,
                config.republish_interval,
            )
        } else {
            Retention::Expiring
        }
    }
}

fn check_horizon(draft: &Draft, options: &PutOptions) -> Result<(), RecordError> {
    let Some(horizon) = options.horizon else {
        return Ok(());
    };
    let is_signed_value = matches!(draft, Draft::Signed { value: Some(_), .. });
    if !is_signed_value || options.ttl.is_some() || !(MIN_TTL..=MAX_HORIZON).contains(&horizon) {
        return Err(RecordError::BadHorizon);
    }
    Ok(())
}
