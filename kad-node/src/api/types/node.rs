//! The state of the node, its peers, and lookups.

use serde::{Deserialize, Serialize};

use super::{Member, Membership, Timestamp};

/// The state of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Status {
    /// Whether the data is safe.
    #[serde(flatten)]
    pub(crate) health: Health,
    /// What needs attention without endangering data, each with its remedy.
    pub(crate) warnings: Vec<String>,
    /// The id of the node.
    pub(crate) id: String,
    /// Its name and its network, if it is a member.
    pub(crate) membership: Option<Membership>,
    /// Server or client.
    pub(crate) mode: Mode,
    /// Why it has this mode, and how to change that.
    pub(crate) mode_reason: String,
    /// The kind of network.
    pub(crate) network_kind: NetworkKind,
    /// The machines of its cluster; null in other networks, and before the node has a roster.
    pub(crate) roster: Option<super::Roster>,
    /// Whether the node belongs to no network.
    pub(crate) standalone: bool,
    /// Its UDP addresses.
    pub(crate) addresses: Vec<String>,
    /// Addresses that peers have returned and the node does not use.
    pub(crate) ignored_addresses: Vec<IgnoredAddress>,
    /// The ids of its relays.
    pub(crate) relays: Vec<String>,
    /// Peers in its routing table.
    pub(crate) contacts: usize,
    /// Open connections to peers.
    pub(crate) connections: u64,
    /// The estimated number of nodes.
    pub(crate) network_size: Option<u64>,
    /// Its store.
    #[serde(flatten)]
    pub(crate) storage: Storage,
    /// The URLs of the database and the bucket, if the records are not in the data directory.
    pub(crate) external_store: Option<String>,
    /// The free space on the disk of the data directory.
    pub(crate) free_bytes: Option<u64>,
    /// Bytes of messages sent since the start.
    pub(crate) bytes_sent: u64,
    /// Bytes of messages received since the start.
    pub(crate) bytes_received: u64,
    /// Records that repairs have fetched or sent since the start.
    pub(crate) repaired_records: u64,
    /// The traffic of these repairs.
    pub(crate) repair_bytes: u64,
    /// The subnets that cost the node most.
    pub(crate) top_subnets: TopSubnets,
    /// Seconds by which the clocks of peers are ahead.
    pub(crate) clock_offset: Option<i64>,
    /// Seconds since the start.
    pub(crate) uptime_s: u64,
    /// The version of the binary.
    pub(crate) version: String,
}

/// The public subnets that cost a node most: at most three in each list, the greatest figure first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TopSubnets {
    /// The bytes in the store that a subnet has written.
    pub(crate) stored_bytes: Vec<SubnetFigure>,
    /// The bytes that a subnet has passed on in repairs, which any node may have written.
    pub(crate) passed_on_bytes: Vec<SubnetFigure>,
    /// The invalid or denied records that a subnet has sent.
    pub(crate) invalid_records: Vec<SubnetFigure>,
    /// The requests that a subnet has refused, or has answered with an invalid response.
    pub(crate) objections: Vec<SubnetFigure>,
    /// The mean wait for the answers of a subnet, in milliseconds.
    pub(crate) response_time_ms: Vec<SubnetFigure>,
}

/// A subnet with one of its figures.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SubnetFigure {
    /// The IPv4 /24 or IPv6 /48 in CIDR notation, as a ban accepts it.
    pub(crate) subnet: String,
    /// The figure, in the unit of its list.
    pub(crate) value: u64,
}

/// Whether the data of a node is safe.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Health {
    /// The verdict.
    pub(crate) health: HealthState,
    /// Each problem with its remedy, the gravest first.
    pub(crate) problems: Vec<String>,
    /// Records with too few replicas.
    pub(crate) under_replicated: u64,
    /// Of these, the records that no other node holds.
    pub(crate) only_here: u64,
    /// Records that lack replicas only because nodes are full or refuse them.
    pub(crate) short_of_space: u64,
    /// Records that this node has yet to fetch.
    pub(crate) left_to_fetch: u64,
    /// Pinned files with chunks that no node which answers has.
    pub(crate) unreadable_pins: u64,
    /// Other pinned files of which this node lacks chunks.
    pub(crate) incomplete_pins: u64,
    /// The ids of storing nodes that do not answer.
    pub(crate) unreachable: Vec<String>,
}

/// The verdict of a health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum HealthState {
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
    pub(crate) const fn exit_status(self) -> u8 {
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
pub(crate) enum Mode {
    /// Peers route through it.
    Server,
    /// It is in no routing table, and stores nothing for peers.
    Client,
}

/// The kind of network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum NetworkKind {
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
pub(crate) struct IgnoredAddress {
    /// The address.
    pub(crate) address: String,
    /// The address of the peer that returned it.
    pub(crate) returned_by: String,
}

/// The use of a store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Storage {
    /// Records of all kinds, including the chunks of files.
    pub(crate) records: u64,
    /// Their bytes.
    pub(crate) record_bytes: u64,
    /// Their bytes as they count towards the limit.
    pub(crate) storage_used_bytes: u64,
    /// The limit.
    pub(crate) storage_limit_bytes: u64,
    /// Bytes that still fit, given the limit and the disk.
    pub(crate) storage_free_bytes: u64,
    /// The used bytes that are leased.
    pub(crate) storage_leased_bytes: u64,
    /// The used bytes of the tombstones that a cluster keeps for its deleted pairs.
    pub(crate) storage_tombstone_bytes: u64,
    /// The used bytes that wait for deletion: expired records, and the chunks of removed pins.
    pub(crate) storage_waiting_bytes: u64,
    /// The size of the store on its disk.
    pub(crate) storage_disk_bytes: u64,
}

/// A node that runs, and whose store works.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Alive {
    /// Its id and its listening addresses.
    #[serde(flatten)]
    pub(crate) node: Contact,
    /// Server or client.
    pub(crate) mode: Mode,
    /// Its store.
    #[serde(flatten)]
    pub(crate) storage: Storage,
}

/// A node with its addresses.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Contact {
    /// Its id.
    pub(crate) id: String,
    /// Its name, in a network of members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// Its UDP addresses.
    pub(crate) addresses: Vec<String>,
    /// The metadata that it has presented to this node, unless it is a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) metadata: Option<super::Value>,
}

/// The routing table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Peers {
    /// Its contacts.
    pub(crate) peers: Vec<Peer>,
    /// The other members that are not revoked, in a network of members. Events omit them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) members: Vec<Member>,
}

/// A contact of the routing table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Peer {
    /// The peer.
    #[serde(flatten)]
    pub(crate) contact: Contact,
    /// The leading bits that its id shares with this node's id: its bucket.
    pub(crate) prefix_bits: u32,
    /// Its smoothed round-trip time.
    pub(crate) round_trip_ms: Option<f64>,
    /// Requests that have failed since its last answer.
    pub(crate) failures: u8,
}

/// The parameters of a ban.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(crate) struct BanQuery {
    /// How long the ban lasts.
    pub(crate) ttl: super::Ttl,
}

/// The timed bans in force.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Bans {
    /// The bans, ids before subnets.
    pub(crate) bans: Vec<Ban>,
}

/// The ban of a node or a subnet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Ban {
    /// A node id, or a subnet such as `203.0.113.0/24`.
    pub(crate) target: String,
    /// When the ban ends.
    pub(crate) expires: super::Timestamp,
}

/// A machine that no longer counts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Forgotten {
    /// Its id.
    pub(crate) forgotten: String,
    /// The other nodes that were notified.
    pub(crate) notified: usize,
}

/// The parameters for leaving the network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct LeaveQuery {
    /// The id of this node, so that a request to a wrong address retires no machine.
    pub(crate) confirm: String,
    /// Leaves immediately, and hands nothing over. Default false.
    pub(crate) force: bool,
}

/// The progress of leaving.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Leaving {
    /// Records whose replicas the other holders have read.
    pub(crate) verified: u64,
    /// Replicas that were sent.
    pub(crate) sent: u64,
    /// Records that lacked a replica at the start.
    pub(crate) total: u64,
}

/// A node that has handed its records over, and now stops.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Left {
    /// Replicas that were sent.
    pub(crate) sent: u64,
    /// Whether the pins of files stay, because they belong to a network of members.
    pub(crate) keeps_pins: bool,
    /// What remains to be done, such as pinning the node's files elsewhere.
    pub(crate) warning: Option<String>,
}

/// The result of a lookup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Lookup {
    /// The key or node id that was looked up.
    pub(crate) key: String,
    /// What the text in the request was taken for.
    pub(crate) target: LookupTarget,
    /// The closest peers that answered, closest first.
    pub(crate) closest: Vec<Contact>,
    /// The ids of the nodes that have a file or a record of any built-in kind under this key.
    pub(crate) holders: Vec<String>,
    /// The node with this id, if it is running.
    pub(crate) node: Option<FoundNode>,
    /// The requests that found the closest peers, in the order in which they were sent.
    pub(crate) trace: Vec<TracedRequest>,
    /// The time that these requests took.
    pub(crate) elapsed_ms: f64,
}

/// The meaning of the text of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum LookupTarget {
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
pub(crate) struct FoundNode {
    /// Server or client.
    pub(crate) mode: Mode,
    /// The addresses at which it has answered.
    pub(crate) addresses: Vec<String>,
    /// The addresses that it has published.
    pub(crate) candidates: Vec<Candidate>,
    /// Its relays.
    pub(crate) relays: Vec<Contact>,
    /// The mapping of its NAT (RFC 4787): `endpoint-independent`, `endpoint-dependent` or
    /// `unknown`.
    pub(crate) nat: Option<String>,
    /// When the published addresses expire.
    pub(crate) expires: Option<Timestamp>,
}

/// A published address of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Candidate {
    /// The UDP address.
    pub(crate) address: String,
    /// Its origin: `lan`, `verified`, `mapped`, `observed` or `relayed`.
    pub(crate) kind: String,
}

/// One request of a lookup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TracedRequest {
    /// The peer that was asked.
    #[serde(flatten)]
    pub(crate) peer: Contact,
    /// The leading bits that its id shares with the key.
    pub(crate) prefix_bits: u32,
    /// The id of the peer whose answer named it; null for a contact of the routing table.
    pub(crate) named_by: Option<String>,
    /// When the request was sent, since the start of the lookup.
    pub(crate) sent_ms: f64,
    /// When it ended; null if it was abandoned.
    pub(crate) ended_ms: Option<f64>,
    /// How it ended.
    pub(crate) outcome: RequestOutcome,
    /// The contacts in the answer.
    pub(crate) contacts: usize,
}

/// How a request of a lookup ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum RequestOutcome {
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
pub(crate) struct PinChange {
    /// Its key; null if changes were missed, so that any pin may have changed.
    pub(crate) key: Option<String>,
}

/// The result of giving up damaged records.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DroppedDamaged {
    /// The records that were removed from this node's store.
    pub(crate) records: u64,
}
