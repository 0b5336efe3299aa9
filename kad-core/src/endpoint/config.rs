//! The validated settings of an endpoint.

use alloc::string::String;
use alloc::sync::Arc;
use core::ops::RangeInclusive;

use super::packet;
use crate::protocol::message::MAX_CLOSER;
use crate::record::{MAX_RECORD_OVERHEAD, MIN_REPUBLISH_TTL, RecordTypes};
use crate::wire::{Codec, Scope};
use crate::{
    Config as RawConfig, Duration, NetworkId, Parameters, RecordType, RecordTypeId, Rules,
};

/// Repair cannot split a list of 64 marks, which takes 913 bytes in a FETCH. UDP carries at most
/// 65,507 bytes.
const FRAME_SIZES: RangeInclusive<usize> = 1024..=65_507;

/// Most bytes of a frame around a single record. VALUES has the most: header 3, two counts 2, form
/// 1, TTL 9, length 5, next subkey 33, extensions 1.
const RECORD_FRAMING: usize = 54;

/// The longest duration of a setting, far from where times overflow.
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// A repair takes seconds, and should end long before the next repair begins.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(60);

/// The validated settings of an [`Endpoint`](super::Endpoint). Clones are cheap.
#[derive(Debug, Clone)]
pub struct Config {
    pub(super) core: Arc<RawConfig>,
    pub(super) codec: Codec,
    pub(super) allow_stale: bool,
    max_frame: usize,
}

impl Config {
    /// The default settings for the network with this name. The name is not a secret: any node can
    /// join.
    pub fn builder(network: &str) -> ConfigBuilder {
        let Parameters { k, max_ttl, .. } = Parameters::default();
        ConfigBuilder {
            network: network.into(),
            k,
            max_ttl,
            max_frame: 1200,
            max_value: None,
            scope: Scope::Global,
            client_mode: false,
            allow_stale: false,
            repair_interval: RawConfig::default().repair_interval,
            types: RecordTypes::default(),
            duplicate_type: None,
        }
    }

    /// The rules of the network for its records, including the largest value.
    #[must_use]
    pub const fn rules(&self) -> &Rules {
        self.codec.rules()
    }

    /// The largest datagram in bytes, and so the size of a receive buffer.
    #[must_use]
    pub const fn max_frame(&self) -> usize {
        self.max_frame
    }

    /// The bytes of a datagram that are left for the codec.
    pub(super) const fn capacity(&self) -> usize {
        self.max_frame - packet::OVERHEAD
    }
}

/// Builds a [`Config`].
///
/// All nodes of a network need the same name, [`k`](Self::k), [`max_frame`](Self::max_frame),
/// [`max_value`](Self::max_value) and [`max_ttl`](Self::max_ttl), or they ignore each
/// other's messages.
#[derive(Debug, Clone)]
#[must_use]
pub struct ConfigBuilder {
    network: String,
    k: u16,
    max_ttl: Duration,
    max_frame: usize,
    max_value: Option<usize>,
    scope: Scope,
    client_mode: bool,
    allow_stale: bool,
    repair_interval: Duration,
    types: RecordTypes,
    duplicate_type: Option<RecordTypeId>,
}

impl ConfigBuilder {
    /// The largest datagram in bytes, with all headers of this crate: 1,024 to 65,507. Default
    /// 1,200, which internet paths carry without fragmentation (RFC 9000, section 14).
    ///
    /// Lists of records are paged. A list of contacts is cut to the closest that fit; see
    /// [`k`](Self::k).
    pub fn max_frame(self, max_frame: usize) -> Self {
        Self { max_frame, ..self }
    }

    /// The largest value of a record in bytes. A record travels in one datagram, so the default and
    /// maximum is [`max_frame`](Self::max_frame) less 371 bytes: 829 of 1,200.
    pub fn max_value(self, max_value: usize) -> Self {
        Self {
            max_value: Some(max_value),
            ..self
        }
    }

    /// The replicas of a record and the results of a lookup: 1 to 32. Default 20.
    ///
    /// Lookups may miss some of the k closest nodes unless k contacts fit into a datagram. A
    /// contact takes 32 bytes and its address, and the rest of the datagram 137 bytes. So 1,200
    /// bytes carry 25 IPv4 or 20 IPv6 contacts.
    pub fn k(self, k: u16) -> Self {
        Self { k, ..self }
    }

    /// The maximum TTL of a record: 10 s to 365 days. Default 7 days.
    pub fn max_ttl(self, max_ttl: Duration) -> Self {
        Self { max_ttl, ..self }
    }

    /// The IP addresses that this node accepts from peers. Default [`Scope::Global`]; loopback and
    /// private networks need [`Scope::Any`].
    pub fn scope(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    /// Whether a read or a watch without its quorum reports the live records that it has found, which
    /// are [not confirmed](crate::Listing::is_confirmed). Default false: it fails.
    pub fn allow_stale(self, allow_stale: bool) -> Self {
        Self {
            allow_stale,
            ..self
        }
    }

    /// Whether this node stays out of routing tables and stores nothing for peers. Default false.
    /// Set it for a node that runs briefly or cannot be reached.
    pub fn client_mode(self, client_mode: bool) -> Self {
        Self {
            client_mode,
            ..self
        }
    }

    /// The interval at which this node fetches missing replicas from its neighbours: 1 min to 365
    /// days. Default 1 h. A node also fetches replicas after it has joined.
    pub fn repair_interval(self, repair_interval: Duration) -> Self {
        Self {
            repair_interval,
            ..self
        }
    }

    /// Adds a type of record, which this node then holds, repairs, reads and writes. Nodes of one
    /// network need not have the same types.
    ///
    /// The key and the value of a record may together exceed [`max_value`](Self::max_value) by 135
    /// bytes. A panic of the type reaches the caller of the endpoint.
    pub fn record_type<T: RecordType>(mut self, record_type: T) -> Self {
        if !self.types.insert(record_type) {
            self.duplicate_type = Some(T::ID);
        }
        self
    }

    /// Whether this node holds, reads and writes [key-value pairs](super::Endpoint::put_pair).
    /// Default true.
    pub fn key_value(mut self, is_enabled: bool) -> Self {
        self.types.set_key_value(is_enabled);
        self
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// The first setting that is out of its range.
    pub fn build(self) -> Result<Config, ConfigError> {
        let Self {
            k,
            max_ttl,
            max_frame,
            ..
        } = self;

        if !FRAME_SIZES.contains(&max_frame) {
            return Err(ConfigError::MaxFrame);
        }

        // A record of the maximum size must fit into a single frame, including all headers.
        let max = max_frame - packet::OVERHEAD - RECORD_FRAMING - MAX_RECORD_OVERHEAD;
        let max_value = self.max_value.unwrap_or(max);
        if max_value > max {
            return Err(ConfigError::MaxValue { max });
        }

        if !(1..=MAX_CLOSER).contains(&k.into()) {
            return Err(ConfigError::K);
        }
        if !(MIN_REPUBLISH_TTL..=YEAR).contains(&max_ttl) {
            return Err(ConfigError::MaxTtl);
        }
        if !(MIN_REPAIR_INTERVAL..=YEAR).contains(&self.repair_interval) {
            return Err(ConfigError::RepairInterval);
        }
        if let Some(id) = self.duplicate_type {
            return Err(ConfigError::DuplicateType(id));
        }

        let parameters = Parameters {
            k,
            max_ttl,
            max_value: max_value as u32,
        };
        let rules = Rules {
            types: self.types,
            ..Rules::new(NetworkId::new(&self.network, &parameters), &parameters)
        };
        let core = Arc::new(RawConfig {
            client_mode: self.client_mode,
            repair_interval: self.repair_interval,
            optional_classes: rules.types.classes(),
            ..RawConfig::for_network(&parameters)
        });

        Ok(Config {
            core,
            codec: Codec::new(rules, self.scope),
            allow_stale: self.allow_stale,
            max_frame,
        })
    }
}

/// A setting is out of its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// [`ConfigBuilder::max_frame`] is out of range.
    #[error("max_frame must be between {} and {} bytes", FRAME_SIZES.start(), FRAME_SIZES.end())]
    MaxFrame,
    /// A record with [`ConfigBuilder::max_value`] bytes does not fit into a datagram.
    #[error("max_value does not fit into a datagram; lower it to {max} bytes, or raise max_frame")]
    MaxValue {
        /// The largest value that fits, in bytes.
        max: usize,
    },
    /// [`ConfigBuilder::k`] is out of range.
    #[error("k must be between 1 and {MAX_CLOSER}")]
    K,
    /// [`ConfigBuilder::max_ttl`] is out of range.
    #[error("max_ttl must be between 10 s and 365 days")]
    MaxTtl,
    /// [`ConfigBuilder::repair_interval`] is out of range.
    #[error("repair_interval must be between 1 min and 365 days")]
    RepairInterval,
    /// [`ConfigBuilder::record_type`] was called twice with this id.
    #[error("two record types have the id {}; give each type its own", .0.to_u8())]
    DuplicateType(RecordTypeId),
}
