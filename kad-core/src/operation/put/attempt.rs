//! The version that a put is about to send or has sent, and how it is signed.

use alloc::boxed::Box;

use super::lifetime::Lifetime;
use crate::config::QUERY_TIMEOUT;
use crate::interface::draft::{Draft, NextVersion, PutOptions, Writer};
use crate::interface::put_error::PutErrorKind;
use crate::quorum::{Objections, Wait, WriteGoal};
use crate::record::{MAX_CLOCK_SKEW, Terms, is_republishable, next_version_number, precedence};
use crate::replication::{Write, WriteOptions};
use crate::{Duration, Instant, Kind, Now, Record, RecordError, UnixTime};

/// The current attempt of a put.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) draft: Draft,
    pub(super) options: PutOptions,
    pub(super) lifetime: Lifetime,
    writer: Writer,
    /// The readings of the wall clock and of the monotonic clock at the start of the put.
    started: (Duration, Instant),
    /// Whether that wall clock is not the clock of this node.
    has_clock_of_peers: bool,
    /// The latest version that this put has signed.
    pub(super) record: Record,
    /// What was chosen for that version.
    chosen: NextVersion,
    /// The newest known version before this put.
    pub(super) previous: Option<Record>,
    /// Whether the only condition of the put is the signed condition of its finished record.
    pub(super) is_restoring: bool,
    /// Whether this put writes a pair without having read the current version from a quorum.
    pub(super) is_blind: bool,
    /// Whether holders reported a newer version that the verifying read then failed to find.
    pub(super) has_false_report: bool,
    /// The number of versions that were sent.
    pub(super) sent: usize,
}

impl Attempt {
    /// The first attempt. The arguments are validated here, so that a caller's mistake is reported
    /// regardless of the state of the network.
    pub(super) fn new(
        draft: Draft,
        mut options: PutOptions,
        writer: Writer,
        is_trusted: bool,
        now: Now,
    ) -> Result<Self, PutErrorKind> {
        let rules = &writer.rules;
        let lifetime = Lifetime::new(&draft, &options, rules, is_trusted, now.unix)?;
        options.republish = lifetime.needs_republishing(&options);

        // Signing checks the draft against the network's rules. The record is signed again only if
        // the put has to wait, or if a predecessor changes its version or its dates.
        let clock = writer.clock.unwrap_or_else(|| now.unix.since_epoch());
        let (issued, ttl) = lifetime.dates(now.unix);
        let first = NextVersion {
            version: next_version_number(0, clock),
            issued,
            ttl,
            outlives: lifetime.kept_until(None, options.republish, now.unix),
            terms: Terms {
                has_horizon: options.horizon.is_some(),
                condition: None,
            },
        };
        let record = draft.sign(None, first, rules)?;

        if options.client.is_some() && record.never_expires() {
            return Err(RecordError::NotACluster.into());
        }
        let may_lease = match (options.keep, &draft) {
            (None, _) => {
                !options.republish || is_republishable(&record, &writer.signers, rules, now.unix)
            }
            (Some(_), Draft::Record(_)) => {
                matches!(record.kind(), Kind::Signed | Kind::Application(_))
            }
            (Some(_), _) => false,
        };
        if !may_lease {
            return Err(PutErrorKind::NotRepublishable);
        }

        // A keeper has read the record, so it has prevailed.
        let condition = record.condition().filter(|_| options.keep.is_none());
        let is_restoring = options.expected.is_none() && condition.is_some();
        options.expected = options.expected.into_iter().chain(condition).min();

        // Compare-and-swap only works on signed records. A finished record cannot be renumbered, so
        // its version must already be higher than the expected version.
        let may_follow = |expected| match &draft {
            Draft::Signed { .. } => true,
            _ => record.kind() == Kind::Signed && record.version() > expected,
        };
        if !options.expected.is_none_or(may_follow) {
            return Err(PutErrorKind::NotASuccessor);
        }

        Ok(Self {
            draft,
            options,
            lifetime,
            writer,
            started: (clock, now.monotonic),
            has_clock_of_peers: false,
            record,
            chosen: first,
            previous: None,
            is_restoring,
            is_blind: false,
            has_false_report: false,
            sent: 0,
        })
    }

    /// Signs a version that is greater than `after`.
    pub(super) fn sign(&mut self, after: u64, now: Now) -> Result<(), PutErrorKind> {
        let clock = self.clock(now);
        let (issued, ttl) = if self.has_clock_of_peers {
            self.lifetime.dates(UnixTime::default() + clock)
        } else {
            self.lifetime.dates(now.unix)
        };
        let next = NextVersion {
            version: next_version_number(after, clock),
            issued,
            ttl,
            outlives: self.kept_until(now.unix),
            terms: Terms {
                has_horizon: self.options.horizon.is_some(),
                // Trusted holders need no proof of the condition.
                condition: self.options.expected.filter(|_| !self.lifetime.is_trusted),
            },
        };

        // Only a signed record takes anything else from its predecessor.
        let follows = self.previous.is_some() && matches!(self.draft, Draft::Signed { .. });
        if next != self.chosen || follows {
            let rules = &self.writer.rules;
            self.record = self.draft.sign(self.previous.as_ref(), next, rules)?;
            self.chosen = next;
        }
        self.set_expiry(now.unix)
    }

    /// Sets the time until which the holders are asked to keep the record.
    fn set_expiry(&mut self, now: UnixTime) -> Result<(), PutErrorKind> {
        if self.record.kind() == Kind::Immutable {
            return Ok(());
        }

        let is_for_client = self.options.client.is_some();
        let previous = self.previous.as_ref();
        let expiry = self
            .lifetime
            .expiry(&self.record, previous, is_for_client, now);
        self.record = self.record.with_expiry(expiry);
        if is_for_client && self.record.expiry() <= now {
            return Err(RecordError::Expired.into());
        }
        Ok(())
    }

    /// The record of this attempt, which never expires, with another version.
    pub(super) fn fallback(&self, version: u64) -> Result<Record, RecordError> {
        let issued = self.record.issued().unwrap_or_default();
        let rules = &self.writer.rules;
        let ttl = match self.record.end() {
            UnixTime::NEVER => Duration::MAX,
            end => Duration::from_secs(end.secs_since(issued)),
        };
        let next = NextVersion {
            version,
            issued,
            ttl,
            outlives: UnixTime::NEVER,
            terms: Terms {
                has_horizon: self.record.has_horizon(),
                condition: None,
            },
        };
        let fallback = self.draft.sign(None, next, rules)?;
        Ok(fallback.with_expiry(UnixTime::NEVER))
    }

    /// The time until which the next version of a pair has to be valid.
    pub(super) fn kept_until(&self, now: UnixTime) -> UnixTime {
        let previous = self
            .previous
            .as_ref()
            .map(|previous| previous.valid_until());
        (self.lifetime).kept_until(previous, self.options.republish, now)
    }

    /// Dates the versions of this put by the clocks of the peers, which read `time` now.
    pub(super) fn use_clock_of_peers(&mut self, time: UnixTime, now: Now) {
        let elapsed = now.monotonic.since(self.started.1);
        self.started.0 = time.since_epoch().saturating_sub(elapsed);
        self.has_clock_of_peers = true;
    }

    /// Brings the first version up to date: it may have to follow a cached version, or may have lost part
    /// of its TTL while the put was waiting.
    pub(super) fn refresh(&mut self, now: Now) -> Result<(), PutErrorKind> {
        self.sign(self.previous_version().unwrap_or(0), now)
    }

    /// The request to send the record to its holders.
    pub(super) fn write(&self) -> Write {
        let options = self.options;
        // Any holder may have a concurrent version, so a compare-and-swap needs all answers.
        let wait = if options.wait_for_all || options.expected.is_some() {
            Wait::All
        } else {
            options.quorum.map_or(Wait::Quorum, Wait::Replicas)
        };
        let objections = if self.record.kind().has_one_version() && !self.has_false_report {
            Objections::One
        } else {
            Objections::Majority
        };

        let outlasts_record = |previous: &Record| {
            previous.has_horizon()
                && previous.end() > self.record.end()
                && !self.lifetime.is_trusted
        };

        Write {
            record: self.record.clone(),
            expected: options.expected,
            options: WriteOptions {
                republish: self.republishes(),
                goal: WriteGoal {
                    wait,
                    is_blind: self.is_blind,
                    objections,
                },
                quorum: options.quorum,
            },
            client: options.client,
            keep: options.keep,
            hidden: self.previous.clone().filter(outlasts_record).map(Box::new),
        }
    }

    /// Whether a peer whose clock reads `peers_time` would accept and serve a record written `now`.
    pub(super) fn is_valid_at(&self, peers_time: UnixTime, now: UnixTime) -> bool {
        let ttl = self.lifetime.ttl;
        let (issued, end) = match &self.draft {
            Draft::Record(record) if record.end() <= now => (now, now + MAX_CLOCK_SKEW),
            Draft::Record(record) => (record.issued().unwrap_or(now), record.end()),
            // A writer whose clock is more than `MAX_CLOCK_SKEW` behind would reject the current
            // version as postdated, and so could not outbid it.
            Draft::Pair { .. } => (now, now + ttl.min(MAX_CLOCK_SKEW)),
            _ if self.lifetime.is_permanent() => (now, now + MAX_CLOCK_SKEW),
            // The tombstone of a writer that is far behind would expire before the deleted version.
            _ if self.record.is_tombstone() => (now, now + ttl.min(MAX_CLOCK_SKEW)),
            _ => (now, now + ttl),
        };
        (issued - MAX_CLOCK_SKEW..end).contains(&peers_time)
    }

    /// The wall clock, with the precision of the monotonic clock.
    pub(super) fn clock(&self, now: Now) -> Duration {
        let (clock, started) = self.started;
        clock.saturating_add(now.monotonic.since(started))
    }

    /// The time until which the put waits for the rate of its record. The client of a gateway waits
    /// by itself, so that it occupies no query.
    pub(super) fn waits_until(&self) -> Instant {
        match self.options.client {
            Some(_) => Instant::ZERO,
            None => self.started.1 + QUERY_TIMEOUT,
        }
    }

    pub(super) fn previous_version(&self) -> Option<u64> {
        self.previous.as_ref().map(|previous| previous.version())
    }

    pub(super) fn loses_to(&self, other: &Record) -> bool {
        precedence(&self.record, other).is_lt()
    }

    /// Whether the put sets or deletes a key-value pair, and signs its versions itself.
    pub(super) const fn is_pair(&self) -> bool {
        matches!(self.draft, Draft::Pair { .. })
    }

    pub(super) const fn sets_pair(&self) -> bool {
        matches!(self.draft, Draft::Pair { value: Some(_), .. })
    }

    /// Whether the local store keeps the record for republishing.
    pub(super) fn republishes(&self) -> bool {
        self.options.republish && !self.lifetime.is_permanent()
    }
}
