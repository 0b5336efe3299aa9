//! The settings of the core, with units, defaults and their sources.

pub(crate) mod table;

use alloc::vec;
use alloc::vec::Vec;

use self::table::TableConfig;
use crate::network::NetworkPolicy;
use crate::record::ReplicaClass;
use crate::{Duration, NetworkKind, Parameters};

/// The configuration of a node: [`Config::for_network`] has the defaults. Any number of nodes can
/// share one `Arc<Config>`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// Replicas of a record, and results of a lookup. Default 20 (paper, section 2.2); at most
    /// [`MAX_CLOSER`](crate::protocol::MAX_CLOSER). It is a parameter of the network: see
    /// [`Parameters::k`].
    pub k: usize,
    /// Replicas of a [chunk](ReplicaClass::Chunk), from 1 to k. Default: a quarter of k, rounded
    /// up. All nodes of a network should have the same number. It is a part of no key and not of
    /// the network's id, so it can be changed one node at a time.
    pub chunk_replicas: usize,
    /// Requests that a lookup has in flight while it makes progress. Default 3 (paper, section
    /// 2.3).
    pub alpha: usize,
    /// Whether this node starts in client mode, in which it does not enter routing tables and
    /// stores nothing for others. Default false. [`Input::SetMode`](crate::Input::SetMode)
    /// changes it.
    pub client_mode: bool,
    /// Whether this node stores records for others. Default true. Without it, the node still
    /// answers lookups and keeps its leased records. It answers a STORE with
    /// [`Verdict::StoresNothing`](crate::Verdict), and the writer takes the next closest node.
    /// `docs/reference/security.md` has the cost for the network.
    pub stores: bool,
    /// The kind of network. Default [`NetworkKind::Open`].
    pub network_kind: NetworkKind,
    /// Whether `network_kind` is only a guess, which the kind of a bootstrap node replaces. Default false.
    /// The driver has to apply [`Event::NetworkKindAdopted`](crate::Event::NetworkKindAdopted) to the
    /// quotas of its store.
    pub adopts_network_kind: bool,
    /// Whether the node has founded its network, or has met it before. Default true. Otherwise its
    /// operations wait for the PONG of a peer, and fail if a bootstrap node has another kind that this
    /// node does not adopt.
    pub knows_network_kind: bool,
    /// Whether the driver admits only peers that prove the secret of the network. A node that stores
    /// records then adopts a trusted kind also from a public address. Default false.
    pub has_secret: bool,
    /// Whether nodes that have all guessed an open network may found it. Default true.
    pub founds_open_network: bool,
    /// Whether the node has been in a private network until this start. Its saved storing nodes are then
    /// awaited at the founding of a cluster, but need not agree on a list of machines. Default false.
    pub was_private: bool,
    /// The [classes](crate::record::RecordTypes::classes) of the optional kinds of record that this
    /// node holds and repairs, ascending. Default: key-value pairs.
    pub optional_classes: Vec<ReplicaClass>,
    /// In a cluster that has three voters, the uptime after which this node asks to become a voter too.
    /// Default 10 min, so that short jobs never count for quorums.
    pub promotion_delay: Duration,
    /// The fewest storing nodes, this node included, that found a cluster. Default 1. Raise it if the
    /// bootstrap nodes are only those that a DNS name or discovery yields at the moment.
    pub founders: usize,
    /// The routing table.
    pub table: TableConfig,
    /// The node refreshes a bucket with a lookup after this time without one. Default 1 h (paper,
    /// section 2.3). The closest buckets, which together have fewer than k contacts, share one
    /// lookup of this node's id. The node also looks up a random key of the far half at this
    /// interval, to estimate the size of the network.
    ///
    /// Contacts that were idle for this time have been pinged. Dead ones were pinged twice and have
    /// left the table.
    pub refresh_interval: Duration,
    /// Interval at which this node compares its records with those of other holders, and fetches
    /// missing ones. Default 1 h: half of the nodes of IPFS stay for less than 2 h, and a record
    /// has 20 holders.
    ///
    /// The first comparison runs when the node has filled its buckets. A census follows each
    /// comparison in a cluster, and every twelfth in an open network: the node sends
    /// missing replicas of its records to the nodes that should hold them.
    pub repair_interval: Duration,
    /// Interval at which the node republishes its leased records, or half of their TTL if that is
    /// shorter. Default 24 h (paper, section 2.5).
    pub republish_interval: Duration,
    /// Most concurrent queries of the application. Further ones end with
    /// [`QueryError::TooMany`](crate::QueryError). Default 256.
    pub max_queries: usize,
    /// Measured values, which only simulations and tests change.
    pub tuning: Tuning,
}

/// The part of the [`Config`] that applications need not change.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Tuning {
    /// Most disjoint paths of a lookup (S/Kademlia, section 4.2). A lookup starts with one path,
    /// and adds more if its results lie implausibly far apart, which suggests that peers hide
    /// nodes. Each path costs about five requests. Default and maximum 8, the most that S/Kademlia
    /// measured.
    pub max_paths: usize,
    /// Sybil defence: whether writes and reads ask more than the k closest nodes if these lie
    /// closer together than chance explains, as do ids that were generated to hide a key. Default
    /// true: among honest nodes it affects one lookup in a thousand.
    pub sybil_defence: bool,
    /// Request timeouts.
    pub timeouts: RequestTimeouts,
    /// Time for which the node ignores an unreachable contact when peers return it. Default 120 s.
    pub failed_peer_timeout: Duration,
    /// Most requests of peers that wait for the store. Further ones get
    /// [`Rejection::Busy`](crate::protocol::Rejection). Default 1024.
    pub max_pending_requests: usize,
    /// Write rate of an open network: interval between new versions of one record that peers may store here,
    /// after a burst of [`REWRITE_BURST`](crate::limits::REWRITE_BURST). Key-value pairs and typed
    /// records have a limit for each subnet. Further versions get
    /// [`Verdict::RateLimited`](crate::Verdict). Default 1 s; [`Duration::ZERO`] turns the limit off.
    pub rewrite_interval: Duration,
}

/// A lookup, a read or a write ends with its result so far after this time, which no peer can
/// extend. Only a transfer of immutable values or of many records ends after this time without
/// progress. An operation waits this long for the join, and for each reply of the store.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The most disjoint paths of a lookup: d = 8 is the largest number that S/Kademlia measured.
pub(crate) const MAX_PATHS: usize = 8;

/// Most contacts that one [`Command::Bootstrap`](crate::Command::Bootstrap) starts from.
pub const MAX_SEEDS: usize = 64;

/// Regions of the key space in which a node republishes its leased records concurrently.
pub const MAX_REPUBLISHED_REGIONS: usize = 4;

impl Default for Config {
    fn default() -> Self {
        Self::for_network(&Parameters::default())
    }
}

impl Config {
    /// The defaults for a network with these parameters.
    #[must_use]
    pub fn for_network(parameters: &Parameters) -> Self {
        let k = usize::from(parameters.k).clamp(1, crate::protocol::message::MAX_CLOSER);
        let hour = Duration::from_secs(3600);
        Self {
            k,
            chunk_replicas: k.div_ceil(4),
            alpha: 3,
            client_mode: false,
            stores: true,
            network_kind: NetworkKind::Open,
            adopts_network_kind: false,
            knows_network_kind: true,
            has_secret: false,
            founds_open_network: true,
            was_private: false,
            optional_classes: vec![ReplicaClass::KeyValue],
            promotion_delay: Duration::from_secs(600),
            founders: 1,
            table: TableConfig::new(k),
            refresh_interval: hour,
            repair_interval: hour,
            republish_interval: 24 * hour,
            max_queries: 256,
            tuning: Tuning {
                max_paths: MAX_PATHS,
                sybil_defence: true,
                timeouts: RequestTimeouts::default(),
                failed_peer_timeout: Duration::from_secs(120),
                max_pending_requests: 1024,
                rewrite_interval: Duration::from_secs(1),
            },
        }
    }

    pub(crate) const fn policy(&self) -> NetworkPolicy {
        self.network_kind.policy()
    }

    /// The number of nodes that hold a record of this class.
    #[must_use]
    pub fn replicas(&self, class: ReplicaClass) -> usize {
        class.count(self.k, self.chunk_replicas)
    }

    /// Converts a number of replicas out of k to the same share of a class. Rounds up.
    #[must_use]
    pub fn scale_to(&self, class: ReplicaClass, replicas: usize) -> usize {
        replicas
            .saturating_mul(self.replicas(class))
            .div_ceil(self.k.max(1))
    }
}

/// Request timeouts.
///
/// The timeout of a contact with a known round-trip time is the larger of that time plus four
/// deviations (RFC 6298) and four times that time, which allows for one lost packet. Added to this
/// is four times the recent average delay of responses beyond the expected time, so that a busy
/// machine waits longer. `docs/design/kademlia.md` has the details.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RequestTimeouts {
    /// Added to each known round-trip time. Default 100 ms: a dead neighbour costs little more than
    /// this.
    pub floor: Duration,
    /// Longest timeout. Default 5 s.
    pub cap: Duration,
    /// Longest timeout of contacts without a connection, which otherwise is three times the 95th
    /// percentile of their response times. Also the timeout until there are enough samples. A
    /// contact that does not answer for this time is considered dead. Default 2 s. Three times the
    /// smoothed response time applies instead if that is longer, up to [`cap`](Self::cap).
    pub initial: Duration,
    /// Shortest timeout of a STORE, which waits for a disk. An eighth of it is the shortest timeout
    /// of the PING that decides about a contact. Default 4 s.
    pub store_floor: Duration,
    /// A request that takes longer than the 95th percentile, and exceeds its expected time by this
    /// much, is hedged: the lookup asks another contact as well. After a late STORE, a PING checks
    /// whether the contact is alive; if that is late by half of this time, another node replaces
    /// the contact. Default 50 ms: with 30 ms, a busy machine sent many needless requests.
    pub hedge_floor: Duration,
}

impl Default for RequestTimeouts {
    fn default() -> Self {
        Self {
            floor: Duration::from_millis(100),
            cap: Duration::from_secs(5),
            initial: Duration::from_secs(2),
            store_floor: Duration::from_secs(4),
            hedge_floor: Duration::from_millis(50),
        }
    }
}
