//! Decides what becomes of one stored record under the present identity of its node.
//!
//! A record that is signed again keeps its version and its dates. So the result depends on the clock
//! only where a TTL has to change, and all holders of a pair arrive at the same bytes.

use std::time::Duration;

use kad_core::limits::Source;
use kad_core::record::{
    CLOCK_TOLERANCE, IMMUTABLE_HEADER_BYTES, KeyValueVersion, MAX_CLOCK_SKEW, RawRecord,
    ReplicaClass, SignedVersion, Slot, sign_again,
};
use kad_core::{Keypair, Kind, NetworkKind, NodeId, Record, Rules, UnixTime};
use kad_store::Entry;

/// The secret of [`anonymous_writer`]. Its digits were searched for a small public key.
const ANONYMOUS_SECRET: &[u8; 32] = b"nautilus-kad anonymous key147376";

/// The key that signs a pair in place of a writer whose key this node lacks. Any node may write any
/// pair, so the key is public, and claims nothing.
///
/// Among equal versions, the greater public key wins. This key is smaller than nearly all others,
/// so its copy gives way to the writer's own copy, and does not end the writer's lease.
pub(in crate::builder) fn anonymous_writer() -> Keypair {
    Keypair::from_secret(ANONYMOUS_SECRET)
}

/// The identity that the records have to fit.
pub(in crate::builder) struct Target {
    pub(super) rules: Rules,
    pub(super) keypair: Keypair,
    /// All keys with which the node republishes.
    signers: Vec<Keypair>,
    anonymous: Keypair,
    /// `None` if the node has yet to learn the kind of its network.
    kind: Option<NetworkKind>,
    /// The ids that the node has had before. Their records pass to `keypair`.
    pub(super) former: Vec<NodeId>,
    /// Whether the maximum TTL may have changed. A typed record does not show that, as it looks the
    /// same to a clock that is behind.
    pub(super) may_have_longer_ttls: bool,
}

pub(super) enum Outcome {
    /// The record stays as it is.
    Fits,
    Replace(Box<Carried>),
    /// The record is a peer record, which has only the addresses of a node. That node publishes a
    /// new one.
    Obsolete,
    /// The record is too large, or only its owner could sign it again.
    Unusable,
}

/// The replacement of a record.
pub(super) struct Carried {
    pub(super) record: Record,
    pub(super) entry: Entry,
    /// Whether the replaced record is valid in this network too.
    pub(super) was_valid: bool,
    pub(super) is_shortened: bool,
}

impl Target {
    pub(in crate::builder) fn new(
        mut rules: Rules,
        keypair: Keypair,
        signers: Vec<Keypair>,
        kind: Option<NetworkKind>,
    ) -> Self {
        // A later start may switch the pairs on again.
        rules.types.set_key_value(true);
        Self {
            rules,
            keypair,
            signers,
            anonymous: anonymous_writer(),
            kind,
            former: Vec::new(),
            may_have_longer_ttls: false,
        }
    }

    /// Whether the holders of the network refuse pairs that are permanent or expire early.
    pub(super) fn is_open(&self) -> bool {
        self.kind == Some(NetworkKind::Open)
    }

    fn is_trusted(&self) -> bool {
        self.kind.is_some_and(NetworkKind::is_trusted)
    }

    /// Whether a record has to be read. An immutable value is valid in any network that allows its
    /// size, and the shared set belongs to its application.
    pub(super) fn may_affect(&self, slot: &Slot, entry: &Entry) -> bool {
        let is_too_large = entry.length > (IMMUTABLE_HEADER_BYTES + self.rules.max_value) as u64;
        match slot.kind {
            Kind::Immutable => is_too_large && entry.replicas != ReplicaClass::Shared,
            Kind::Application(_) => is_too_large || self.may_have_longer_ttls || self.is_trusted(),
            Kind::Signed | Kind::Provider | Kind::KeyValue => true,
        }
    }

    pub(super) fn carry(&self, raw: &RawRecord, entry: Entry, now: UnixTime) -> Outcome {
        if raw.value().len() > self.rules.max_value {
            return Outcome::Unusable;
        }

        // Trusted nodes have no keepers, so they hold a record for as long as it or its predecessor is valid.
        let needed = raw.valid_until().max(entry.hides_until);
        let extended = raw.with_expiry(needed);
        if self.is_trusted()
            && self.rules.has_horizons(raw.kind())
            && extended.expiry() > raw.expiry()
            && raw.expiry() > now
        {
            return match self.carry(&extended, entry, now) {
                Outcome::Fits => self.verify(&extended).map_or(Outcome::Fits, |record| {
                    Outcome::Replace(self.replacement(raw, record, entry, true, now))
                }),
                outcome => outcome,
            };
        }

        if raw.author().is_none() {
            return self.carry_unsigned(raw, entry, now);
        }

        let was_valid = self.verify(raw).is_some();
        if self.gains_permanence(raw, entry, now)
            && let Some(carried) = self.make_permanent(raw, entry, was_valid, now)
        {
            return Outcome::Replace(carried);
        }
        if self.is_open()
            && let Some(carried) = self.lease_signed(raw, entry, was_valid, now)
        {
            return Outcome::Replace(carried);
        }

        let loses_lease = entry.is_leased() && self.is_of_former_key(raw);
        let is_refused = self.is_open() && self.is_refused_by_strangers(raw, entry, now);
        if was_valid && !loses_lease && !is_refused {
            return Outcome::Fits;
        }

        let carried = match raw.kind() {
            Kind::Signed if raw.salt().is_empty() => return Outcome::Obsolete,
            Kind::KeyValue => self.carry_pair(raw, entry, was_valid, now),
            _ => self.carry_owned(raw, entry, was_valid, now),
        };
        carried.map_or(Outcome::Unusable, Outcome::Replace)
    }

    /// The record to store for a record that was set aside, if it is usable now.
    pub(super) fn restore(
        &self,
        raw: RawRecord,
        entry: Entry,
        now: UnixTime,
    ) -> Option<(Record, Entry)> {
        match self.carry(&raw, entry, now) {
            Outcome::Fits => Some((self.verify(&raw)?, entry)),
            Outcome::Replace(carried) => Some((carried.record, carried.entry)),
            Outcome::Obsolete | Outcome::Unusable => None,
        }
    }

    /// Verifies a record for the earliest time that its dates allow, so that no clock matters.
    fn verify(&self, raw: &RawRecord) -> Option<Record> {
        let earliest = match (raw.date(), raw.valid_until()) {
            (Some(date), _) if raw.has_horizon() => date - MAX_CLOCK_SKEW,
            (Some(date), UnixTime::NEVER) => date - MAX_CLOCK_SKEW,
            (Some(date), expiry) => date.max(expiry - self.rules.max_ttl) - MAX_CLOCK_SKEW,
            (None, expiry) => expiry.min(raw.expiry()) - Duration::from_secs(1),
        };
        Record::verify(raw.clone(), &self.rules, earliest).ok()
    }

    /// Limits a typed record to the maximum TTL. A record that its type does not accept now stays as
    /// it is, as it would without a change of identity.
    fn carry_unsigned(&self, raw: &RawRecord, entry: Entry, now: UnixTime) -> Outcome {
        let Kind::Application(id) = raw.kind() else {
            return Outcome::Fits;
        };
        if raw.has_horizon() || raw.valid_until() <= now + MAX_CLOCK_SKEW + self.rules.max_ttl {
            return Outcome::Fits;
        }
        match Record::typed(id, raw.name(), raw.value(), &self.rules, now) {
            Ok(record) => Outcome::Replace(self.replacement(raw, record, entry, false, now)),
            Err(_) => Outcome::Fits,
        }
    }

    /// Signs a signed record or an announcement again, if this node has the key of its owner.
    fn carry_owned(
        &self,
        raw: &RawRecord,
        entry: Entry,
        was_valid: bool,
        now: UnixTime,
    ) -> Option<Box<Carried>> {
        let signer = self.key_of_author(raw)?;
        let issued = self.issued(raw, raw.end(), now);
        let ttl = if raw.end() == UnixTime::NEVER {
            Duration::MAX
        } else if raw.has_horizon() {
            let rest = Duration::from_secs(raw.end().secs_since(issued));
            rest.max(if raw.is_tombstone() {
                self.rules.max_ttl
            } else {
                Duration::ZERO
            })
        } else if raw.is_tombstone() {
            self.rules.max_ttl
        } else {
            Duration::from_secs(raw.end().secs_since(issued)).min(self.rules.max_ttl)
        };
        let record = sign_again(raw, signer, ttl, &self.rules, issued).ok()?;
        let record = record.with_expiry(raw.expiry());
        Some(self.replacement(raw, record, entry, was_valid, now))
    }

    fn carry_pair(
        &self,
        raw: &RawRecord,
        mut entry: Entry,
        was_valid: bool,
        now: UnixTime,
    ) -> Option<Box<Carried>> {
        let max_ttl = self.rules.max_ttl;
        let loses_permanence = self.is_open() && needs_permanence(raw, entry, now);

        // Choose the dates. Only a lease keeps a pair without a TTL in an open network.
        let becomes_lease = loses_permanence && raw.end() == UnixTime::NEVER;
        let issued = match (raw.end(), raw.valid_until()) {
            _ if loses_permanence => raw.issued()?.max(now),
            (UnixTime::NEVER, _) => raw.issued()?,
            (end, UnixTime::NEVER) => self.issued(raw, end, now),
            (_, expiry) => self.issued(raw, expiry - MAX_CLOCK_SKEW, now),
        };
        let longest = issued + max_ttl;
        let end = match raw.end() {
            UnixTime::NEVER if !becomes_lease => UnixTime::NEVER,
            // The TTL of each republication is that of the record.
            end if entry.is_leased() => {
                longest.min(issued + Duration::from_secs(end.secs_since(raw.issued()?)))
            }
            end => end.min(longest),
        };
        let expiry = match raw.valid_until() {
            UnixTime::NEVER if !loses_permanence => UnixTime::NEVER,
            UnixTime::NEVER => longest,
            expiry if self.is_open() => expiry.clamp(longest, longest + MAX_CLOCK_SKEW),
            expiry => expiry.clamp(end, longest + MAX_CLOCK_SKEW),
        };

        // Choose the key. All holders of a permanent pair sign it with the same key, so that each of
        // them keeps its lease.
        let signer = match self.key_of_author(raw) {
            _ if becomes_lease => &self.anonymous,
            Some(signer) => signer,
            None if entry.is_leased() => &self.keypair,
            None => &self.anonymous,
        };

        // The copy of another holder ends a lease if it wins by its key. Only then the version grows.
        let rival = if was_valid {
            raw.author()?
        } else {
            self.anonymous.public()
        };
        let would_lose = entry.is_leased() && !becomes_lease && signer.public() < rival;
        let pair = KeyValueVersion {
            key: raw.name(),
            version: raw.version() + u64::from(would_lose),
            issued,
            expiry,
            end,
            value: (!raw.is_tombstone()).then(|| raw.value()),
        };

        let valid_at = issued.max(UnixTime::from_micros(pair.version) - MAX_CLOCK_SKEW);
        let record = Record::key_value(signer, &pair, &self.rules, valid_at).ok()?;
        if becomes_lease {
            entry.lease_ttl = Some(max_ttl);
            entry.source = Source::UNKNOWN;
        }
        Some(self.replacement(raw, record, entry, was_valid, now))
    }

    /// Whether the record would be permanent if it were written now: it is a tombstone or a lease without
    /// a TTL, from an open network or from a private network of release 0.6.
    fn gains_permanence(&self, raw: &RawRecord, entry: Entry, now: UnixTime) -> bool {
        // The store counts the TTL of a lease from its own write, which follows the signature.
        let has_no_ttl = |ttl| ttl + CLOCK_TOLERANCE >= self.rules.max_ttl;
        let lasts = match raw.kind() {
            Kind::KeyValue | Kind::Signed if raw.is_tombstone() => raw.expiry() > now,
            Kind::KeyValue if self.is_anonymous(raw) => entry.is_leased(),
            Kind::KeyValue => entry.lease_ttl.is_some() && self.rules.end_of_ttl(raw).is_none(),
            Kind::Signed => !raw.has_horizon() && entry.lease_ttl.is_some_and(has_no_ttl),
            _ => false,
        };
        lasts && raw.expiry() != UnixTime::NEVER && self.is_trusted()
    }

    /// Signs a record as permanent, under its own version. `None` if only its owner could.
    ///
    /// A lease stays until the next republication has taken the record to its holders.
    fn make_permanent(
        &self,
        raw: &RawRecord,
        entry: Entry,
        was_valid: bool,
        now: UnixTime,
    ) -> Option<Box<Carried>> {
        let signer = match self.key_of_author(raw) {
            None if raw.kind() == Kind::KeyValue => &self.anonymous,
            signer => signer?,
        };
        let record = sign_again(raw, signer, Duration::MAX, &self.rules, raw.issued()?).ok()?;
        Some(self.replacement(raw, record, entry, was_valid, now))
    }

    /// Turns a permanent signed record of this node into a lease, as strangers would not repair it. Its
    /// version grows, because the permanent replicas would win otherwise.
    fn lease_signed(
        &self,
        raw: &RawRecord,
        mut entry: Entry,
        was_valid: bool,
        now: UnixTime,
    ) -> Option<Box<Carried>> {
        if raw.kind() != Kind::Signed || !raw.never_expires() || raw.is_tombstone() {
            return None;
        }

        let ttl = self.rules.max_ttl;
        let version = SignedVersion {
            salt: raw.salt(),
            version: raw.version().saturating_add(1),
            issued: now,
            expiry: now + ttl,
            value: Some(raw.value()),
        };
        let record = Record::signed(self.key_of_author(raw)?, &version, &self.rules, now).ok()?;
        entry.lease_ttl = Some(ttl);
        entry.source = Source::UNKNOWN;
        Some(self.replacement(raw, record, entry, was_valid, now))
    }

    fn is_anonymous(&self, raw: &RawRecord) -> bool {
        raw.author() == Some(self.anonymous.public())
    }

    /// The date for a new signature: the old date, unless the maximum TTL from that date does not
    /// reach `until`.
    fn issued(&self, raw: &RawRecord, until: UnixTime, now: UnixTime) -> UnixTime {
        let issued = raw.issued().unwrap_or(now);
        if until == UnixTime::NEVER {
            return issued;
        }
        issued.max(now.min(until - self.rules.max_ttl))
    }

    fn replacement(
        &self,
        raw: &RawRecord,
        record: Record,
        mut entry: Entry,
        was_valid: bool,
        now: UnixTime,
    ) -> Box<Carried> {
        entry.lease_ttl = entry.lease_ttl.map(|ttl| ttl.min(self.rules.max_ttl));
        if entry.is_leased() {
            // The other holders do not have this signature yet.
            entry.due = now;
        }
        Box::new(Carried {
            is_shortened: !entry.is_leased() && raw.is_live(now) && record.end() < raw.end(),
            record,
            entry,
            was_valid,
        })
    }

    /// The key that signs for the author of a record from now on.
    fn key_of_author(&self, raw: &RawRecord) -> Option<&Keypair> {
        if self.is_of_former_key(raw) {
            return Some(&self.keypair);
        }
        let author = raw.author()?;
        self.signers.iter().find(|key| key.public() == author)
    }

    fn is_of_former_key(&self, raw: &RawRecord) -> bool {
        let author = raw.author().as_ref().map(NodeId::from_public_key);
        author.is_some_and(|author| self.former.contains(&author))
    }

    /// Whether the record is a pair of trusted nodes that the holders of an open network would refuse.
    fn is_refused_by_strangers(&self, raw: &RawRecord, entry: Entry, now: UnixTime) -> bool {
        let written = UnixTime::from_micros(raw.version()) - 2 * MAX_CLOCK_SKEW;
        let expires_early = raw.valid_until() < written + self.rules.max_ttl;
        raw.kind() == Kind::KeyValue && (expires_early || needs_permanence(raw, entry, now))
    }
}

/// Whether a record has a value that its holders have to keep for good. A permanent tombstone needs no
/// other holder, and stays permanent in any network.
fn needs_permanence(raw: &RawRecord, entry: Entry, now: UnixTime) -> bool {
    raw.expiry() == UnixTime::NEVER && (raw.is_live(now) || entry.is_leased())
}
