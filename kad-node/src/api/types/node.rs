//! The state of the node, its peers, and lookups.

use serde::{Deserialize, Serialize};

use super::{Member, Membership, Timestamp};

/// The state of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Status {
    /// Whether the data is safe.
    #[serde(flatten)]
    pub health: Health,
    /// What needs attention without endangering data, each with its remedy.
    pub warnings: Vec<String>,
    /// The id of the node.
    pub id: String,
    /// Its name and its network, if it is a member.
    pub membership: Option<Membership>,
    /// Server or client.
    pub mode: Mode,
    /// Why it has this mode, and how to change that.
    pub mode_reason: String,
    /// The kind of network.
    pub network_kind: NetworkKind,
    /// Whether the node belongs to no network.
    pub standalone: bool,
    /// Its UDP addresses.
    pub addresses: Vec<String>,
    /// Addresses that peers have returned and the node does not use.
    pub ignored_addresses: Vec<IgnoredAddress>,
    /// The ids of its relays.
    pub relays: Vec<String>,
    /// Peers in its routing table.
    pub contacts: usize,
    /// Open connections to peers.
    pub connections: u64,
    /// The estimated number of nodes.
    pub network_size: Option<u64>,
    /// Its store.
    #[serde(flatten)]
    pub storage: Storage,
    /// The URLs of the database and the bucket, if the records are not in the data directory.
    pub external_store: Option<String>,
    /// The free space on the disk of the data directory.
    pub free_bytes: Option<u64>,
    /// Bytes of messages sent since the start.
    pub bytes_sent: u64,
    /// Bytes of messages received since the start.
    pub bytes_received: u64,
    /// Records that repairs have fetched or sent since the start.
    pub repaired_records: u64,
    /// The traffic of these repairs.
    pub repair_bytes: u64,
    /// Seconds by which the clocks of peers are ahead.
    pub clock_offset: Option<i64>,
    /// Seconds since the start.
    pub uptime_s: u64,
    /// The version of the binary.
    pub version: String,
}

/// Whether the data of a node is safe.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Health {
    /// The verdict.
    pub health: HealthState,
    /// Each problem with its remedy, the gravest first.
    pub problems: Vec<String>,
    /// Records with too few replicas.
    pub under_replicated: u64,
    /// Of these, the records that no other node holds.
    pub only_here: u64,
    /// Records that lack replicas only because nodes are full or refuse them.
    pub short_of_space: u64,
    /// Records that this node has yet to fetch.
    pub left_to_fetch: u64,
    /// Pinned files with chunks that no node which answers has.
    pub unreadable_pins: u64,
    /// Other pinned files of which this node lacks chunks.
    pub incomplete_pins: u64,
    /// The ids of storing nodes that do not answer.
    pub unreachable: Vec<String>,
}

/// The verdict of a health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum HealthState {
    /// Any one machine may now be lost.
    Healthy,
    /// The node works, but data lacks replicas.
    Degraded,
    /// The node cannot store, or has not reached its network.
    Unhealthy,
}

impl HealthState {
    /// The exit status of `kad-node status`: 0, 1 or 3.
    #[must_use]
    pub const fn exit_status(self) -> u8 {
        match self {
            Self::Healthy => 0,
            Self::Degraded => 1,
            Self::Unhealthy => 3,
        }
    }
}

/// The mode of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Peers route through it.
    Server,
    /// It is in no routing table, and stores nothing for peers.
    Client,
}

/// The kind of network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum NetworkKind {
    /// A fixed set of trusted machines, which may use all the space, and count also while they are
    /// down.
    Cluster,
    /// Trusted machines that come and go, which may use all the space.
    Private,
    /// Strangers, which get quotas by subnet.
    Open,
}

/// An address that the node does not use.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct IgnoredAddress {
    /// The address.
    pub address: String,
    /// The address of the peer that returned it.
    pub returned_by: String,
}

/// The use of a store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Storage {
    /// Records of all kinds, including the chunks of files.
    pub records: u64,
    /// Their bytes.
    pub record_bytes: u64,
    /// Their bytes as they count towards the limit.
    pub storage_used_bytes: u64,
    /// The limit.
    pub storage_limit_bytes: u64,
    /// Bytes that still fit, given the limit and the disk.
    pub storage_free_bytes: u64,
    /// The used bytes that are leased.
    pub storage_leased_bytes: u64,
    /// The used bytes that wait for deletion: expired records, and the chunks of removed pins.
    pub storage_waiting_bytes: u64,
    /// The size of the store on its disk.
    pub storage_disk_bytes: u64,
}

/// A node that runs, and whose store works.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Alive {
    /// Its id and its listening addresses.
    #[serde(flatten)]
    pub node: Contact,
    /// Server or client.
    pub mode: Mode,
    /// Its store.
    #[serde(flatten)]
    pub storage: Storage,
}

/// A node with its addresses.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Contact {
    /// Its id.
    pub id: String,
    /// Its name, in a network of members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Its UDP addresses.
    pub addresses: Vec<String>,
    /// The metadata that it has presented to this node, unless it is a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<super::Value>,
}

/// The routing table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Peers {
    /// Its contacts.
    pub peers: Vec<Peer>,
    /// The other members that are not revoked, in a network of members. Events omit them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Member>,
}

/// A contact of the routing table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Peer {
    /// The peer.
    #[serde(flatten)]
    pub contact: Contact,
    /// The leading bits that its id shares with this node's id: its bucket.
    pub prefix_bits: u32,
    /// Its smoothed round-trip time.
    pub round_trip_ms: Option<f64>,
    /// Requests that have failed since its last answer.
    pub failures: u8,
}

/// The parameters of a ban.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub struct BanQuery {
    /// How long the ban lasts.
    pub ttl: super::Ttl,
}

/// The timed bans in force.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Bans {
    /// The bans, ids before subnets.
    pub bans: Vec<Ban>,
}

/// The ban of a node or a subnet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Ban {
    /// A node id, or a subnet such as `203.0.113.0/24`.
    pub target: String,
    /// When the ban ends.
    pub expires: super::Timestamp,
}

/// A machine that no longer counts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Forgotten {
    /// Its id.
    pub forgotten: String,
    /// The other nodes that were notified.
    pub notified: usize,
}

/// The parameters for leaving the network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub struct LeaveQuery {
    /// The id of this node, so that a request to a wrong address retires no machine.
    pub confirm: String,
    /// Leaves immediately, and hands nothing over. Default false.
    pub force: bool,
}

/// The progress of leaving.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Leaving {
    /// Records whose replicas the other holders have read.
    pub verified: u64,
    /// Replicas that were sent.
    pub sent: u64,
    /// Records that lacked a replica at the start.
    pub total: u64,
}

/// A node that has handed its records over, and now stops.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Left {
    /// Replicas that were sent.
    pub sent: u64,
    /// Whether the pins of files stay, because they belong to a network of members.
    pub keeps_pins: bool,
    /// What remains to be done, such as pinning the node's files elsewhere.
    pub warning: Option<String>,
}

/// The result of a lookup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Lookup {
    /// The key or node id that was looked up.
    pub key: String,
    /// What the text in the request was taken for.
    pub target: LookupTarget,
    /// The closest peers that answered, closest first.
    pub closest: Vec<Contact>,
    /// The ids of the nodes that have a file or a record of any built-in kind under this key.
    pub holders: Vec<String>,
    /// The node with this id, if it is running.
    pub node: Option<FoundNode>,
    /// The requests that found the closest peers, in the order in which they were sent.
    pub trace: Vec<TracedRequest>,
    /// The time that these requests took.
    pub elapsed_ms: f64,
}

/// The meaning of the text of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum LookupTarget {
    /// A key or a node id in hexadecimal.
    Key,
    /// The name of a member.
    Member,
    /// The name of a signed record, or of a file.
    Name,
    /// A topic, or the key of a key-value pair.
    Topic,
}

/// How a node can be reached.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct FoundNode {
    /// Server or client.
    pub mode: Mode,
    /// The addresses at which it has answered.
    pub addresses: Vec<String>,
    /// The addresses that it has published.
    pub candidates: Vec<Candidate>,
    /// Its relays.
    pub relays: Vec<Contact>,
    /// The mapping of its NAT (RFC 4787): `endpoint-independent`, `endpoint-dependent` or
    /// `unknown`.
    pub nat: Option<String>,
    /// When the published addresses expire.
    pub expires: Option<Timestamp>,
}

/// A published address of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Candidate {
    /// The UDP address.
    pub address: String,
    /// Its origin: `lan`, `verified`, `mapped`, `observed` or `relayed`.
    pub kind: String,
}

/// One request of a lookup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TracedRequest {
    /// The peer that was asked.
    #[serde(flatten)]
    pub peer: Contact,
    /// The leading bits that its id shares with the key.
    pub prefix_bits: u32,
    /// The id of the peer whose answer named it; null for a contact of the routing table.
    pub named_by: Option<String>,
    /// When the request was sent, since the start of the lookup.
    pub sent_ms: f64,
    /// When it ended; null if it was abandoned.
    pub ended_ms: Option<f64>,
    /// How it ended.
    pub outcome: RequestOutcome,
    /// The contacts in the answer.
    pub contacts: usize,
}

/// How a request of a lookup ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum RequestOutcome {
    /// The peer answered.
    Answered,
    /// The peer did not answer.
    Unreachable,
    /// The peer refused the request, or its answer was invalid.
    Refused,
    /// The lookup ended first.
    Abandoned,
}

/// A file or name whose pins have changed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PinChange {
    /// Its key; null if changes were missed, so that any pin may have changed.
    pub key: Option<String>,
}
