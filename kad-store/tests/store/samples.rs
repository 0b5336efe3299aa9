//! The records that the suite stores: signed by fixed keys, so that every run is the same.

use kad_core::driver::Leased;
use kad_core::{
    Announcement, Duration, Key, Keypair, NetworkId, Parameters, Record, Rules, SignedVersion,
    UnixTime,
};

/// The time at which the samples are made.
pub(super) const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

/// The default expiry of records.
pub(super) const END: UnixTime = UnixTime::from_secs(1_800_086_400);

/// The TTL of leased records.
pub(super) const DAY: Duration = Duration::from_secs(86_400);

/// Makes records of a network of its own.
pub(super) struct Samples {
    rules: Rules,
    owner: Keypair,
}

/// `secs` after [`NOW`].
pub(super) fn at(secs: u64) -> UnixTime {
    NOW + Duration::from_secs(secs)
}

/// A key that sorts by the number.
pub(super) const fn key(number: u64) -> Key {
    Key::from_limbs([number, 0, 0, 0])
}

impl Samples {
    pub(super) fn new() -> Self {
        let parameters = Parameters::default();
        let network = NetworkId::new("kad-store conformance", &parameters);
        Self {
            rules: Rules::new(network, &parameters),
            owner: Keypair::from_secret(&[7; 32]),
        }
    }

    /// The maximum TTL of a record.
    pub(super) const fn longest(&self) -> Duration {
        self.rules.max_ttl
    }

    pub(super) const fn rules(&self) -> &Rules {
        &self.rules
    }

    pub(super) fn immutable(&self, value: &[u8], expiry: UnixTime) -> Record {
        Record::immutable(value, expiry, &self.rules, NOW).expect("a sample keeps the rules")
    }

    /// An immutable record identified by its number.
    pub(super) fn numbered(&self, number: u64) -> Record {
        self.immutable(&number.to_be_bytes(), END)
    }

    /// A version of the signed record under a salt; `None` deletes.
    pub(super) fn signed(&self, salt: &[u8], version: u64, value: Option<&[u8]>) -> Record {
        self.signed_until(salt, version, value, NOW + self.longest())
    }

    pub(super) fn signed_until(
        &self,
        salt: &[u8],
        version: u64,
        value: Option<&[u8]>,
        expiry: UnixTime,
    ) -> Record {
        let draft = SignedVersion {
            salt,
            version,
            issued: NOW,
            expiry,
            value,
        };
        Record::signed(&self.owner, &draft, &self.rules, NOW).expect("a sample keeps the rules")
    }

    /// The announcement of a key by the provider with this number, the given number of seconds
    /// after [`NOW`]; `None` withdraws.
    pub(super) fn provider(
        &self,
        number: u8,
        key: Key,
        issued: u64,
        payload: Option<&[u8]>,
    ) -> Record {
        let issued = at(issued);
        let announcement = Announcement {
            version: issued.as_secs(),
            key,
            issued,
            expiry: issued + self.longest(),
            payload,
        };
        let provider = Keypair::from_secret(&[number; 32]);
        Record::provider(&provider, &announcement, &self.rules, NOW)
            .expect("a sample keeps the rules")
    }
}

/// The expiry with which a due record is republished.
pub(super) fn expiry_of(record: &Leased) -> UnixTime {
    match record {
        Leased::Record(record) => record.expiry(),
        Leased::Unread(value) => value.expiry,
    }
}
