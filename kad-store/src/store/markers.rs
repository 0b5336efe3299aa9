//! Of two versions that meet in a slot, the winner stays for as long as the loser could return.
//!
//! The winner may end before that. It is then a *marker*, which readers do not get, and which keeps all
//! smaller versions out.

use kad_core::record::{RawRecord, breaks_condition, precedence, version_order};
use kad_core::{Duration, Kind, UnixTime};

use super::Store;
use crate::{Entry, Put};

/// How long a slot keeps its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lifespan {
    pub(super) expiry: UnixTime,
    /// See [`Entry::hides_until`].
    pub(super) hides_until: UnixTime,
}

impl Lifespan {
    pub(super) const fn of(entry: &Entry) -> Self {
        Self {
            expiry: entry.expiry,
            hides_until: entry.hides_until,
        }
    }

    pub(super) fn until(expiry: UnixTime) -> Self {
        Self {
            expiry,
            hides_until: UnixTime::default(),
        }
    }
}

impl Store {
    /// The lifespan of `new` in place of a record with this entry. `old` is `None` if that record is damaged.
    pub(super) fn succeed(
        &self,
        entry: &Entry,
        old: Option<&RawRecord>,
        new: &RawRecord,
    ) -> Lifespan {
        let now = self.totals.now();
        let own = Lifespan::until(new.expiry());

        // The dates of a postdated record are wrong. The writer of a pair outlives a permanent version itself.
        let is_postdated = old.is_some_and(|old| match &self.rules {
            Some(rules) => rules.is_postdated(old, now),
            None => old.is_postdated(now),
        });
        if is_postdated || new.kind() == Kind::KeyValue && entry.never_expires() {
            return own;
        }

        let mut hides_until = entry.hides_until;
        if let Some(old) = old
            && !matches!(new.kind(), Kind::Immutable | Kind::KeyValue)
            && version_order(old, new).is_ne()
            && old.valid_until() > now
        {
            hides_until = hides_until.max(old.valid_until());
        }

        // A version with a horizon may be due at its holders, and its keeper needs time to find the successor.
        let max_ttl = (self.rules.as_ref()).map_or(Duration::ZERO, |rules| rules.max_ttl);
        let expiry = (own.expiry.max(entry.expiry)).max(hides_until.min(now + max_ttl));
        Lifespan {
            expiry: new.with_expiry(expiry).expiry(),
            hides_until,
        }
    }

    /// The lifespan of the `stored` record after a put has failed to replace it.
    pub(super) fn outlast(&self, entry: &Entry, stored: &RawRecord, put: Put<'_>) -> Lifespan {
        let other = put.record.as_raw();
        let mut lifespan = Lifespan::of(entry);

        // An extension moves the record to the quota of its sender, so only a kind that has keepers gets one.
        let kind = stored.kind();
        let has_keepers = (self.rules.as_ref()).is_none_or(|rules| rules.has_horizons(kind));
        let is_extension =
            precedence(other, stored).is_eq() && (has_keepers || kind == Kind::Immutable);

        // The writer of an unsigned condition tries again once the stored record has expired.
        let is_attempt = put.expected.is_some() && other.condition().is_none();
        let must_hide = may_return(other, stored) && !is_attempt;

        if is_extension || must_hide {
            lifespan.expiry = stored
                .with_expiry(entry.expiry.max(other.expiry()))
                .expiry();
        }
        // Without a known predecessor, an older announcement says nothing about the latest announcement.
        if must_hide && (other.has_horizon() || entry.has_replaced()) {
            lifespan.hides_until = lifespan.hides_until.max(other.valid_until());
        }
        lifespan
    }
}

/// Whether `loser` is an older version, or a refused swap, that must stay hidden. A smaller version that was written after the end
/// of `winner` is not: its writer has started again, and its attempts must not prolong the marker.
fn may_return(loser: &RawRecord, winner: &RawRecord) -> bool {
    let was_written_before = loser.issued().is_some_and(|issued| issued < winner.end());
    loser.kind() != Kind::KeyValue
        && (version_order(loser, winner).is_lt() || breaks_condition(winner, loser))
        && (loser.has_horizon() || was_written_before)
}
