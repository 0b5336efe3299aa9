//! The status of a node: its health, and what its operator should know or do.

mod health;
mod network;
mod recent;
pub(super) mod roster;
mod set_aside;

use bytesize::ByteSize;
use kad_core::record::MAX_RECORD;
use kad_net::WireAddress as _;

pub(super) use self::recent::HealthCache;
use super::Api;
use super::types::{
    Contact, Health, HealthState, IgnoredAddress, Membership, Mode, NetworkKind, Status, Storage,
    SubnetFigure, TopSubnets,
};
use crate::diagnostics::{NodeStats, StorageStats};
use crate::local_store::DiskSpace;
use crate::{AppNode, NodeAddress, NodeError};

/// What the status says about a node that belongs to no network.
pub(crate) const STANDALONE_HINT: &str = "the node is standalone, and accepts no peers; to add a second machine, start both nodes with \
     --network NAME, and the second node with --bootstrap ADDRESS; for a network of members, run \
     'kad-node member init NAME' or 'kad-node member join FILE'";

/// Clocks that differ by more seconds get a warning. Records of a clock ten minutes ahead are
/// refused.
const CLOCK_WARNING_SECS: u64 = 60;

impl Api {
    pub(super) async fn status(&self, health: Health) -> Result<Status, NodeError> {
        let node = &self.node;
        let options = &self.shared.options;
        let stats = node.diagnostics().stats().await?;
        let reachability = node.diagnostics().reachability().unwrap_or_default();

        let mut addresses = addresses(&node.local().address);
        addresses.extend(
            reachability
                .candidates
                .iter()
                .map(|candidate| candidate.address.to_string()),
        );
        addresses.sort_unstable();
        addresses.dedup();

        let ignored = node
            .diagnostics()
            .ignored_addresses()
            .into_iter()
            .map(|ignored| IgnoredAddress {
                address: ignored.address.to_string(),
                returned_by: ignored.returned_by.to_string(),
            });

        Ok(Status {
            warnings: [
                self.warnings(&health, &stats),
                network::warnings(node, options).await?,
                roster::warnings(node).await?,
                Vec::from_iter(set_aside::warning(node).await),
            ]
            .concat(),
            health,
            id: node.id().to_string(),
            membership: node.members().network().map(|network| Membership {
                network: network.to_string(),
                member: node.members().name_or_id(node.id()).to_string(),
            }),
            mode: mode_of(node),
            mode_reason: options.mode_reason(node),
            network_kind: match node.diagnostics().network_kind() {
                crate::NetworkKind::Cluster => NetworkKind::Cluster,
                crate::NetworkKind::Private => NetworkKind::Private,
                crate::NetworkKind::Open => NetworkKind::Open,
            },
            roster: roster::describe(node).await?,
            standalone: node.diagnostics().is_standalone(),
            addresses,
            ignored_addresses: ignored.collect(),
            relays: reachability
                .relays
                .iter()
                .map(|relay| relay.id.to_string())
                .collect(),
            contacts: stats.core.contacts,
            connections: stats.transport.connections,
            network_size: stats.core.network_size.map(|size| size.nodes),
            storage: stats.storage.into(),
            external_store: options.external_store.clone(),
            free_bytes: options
                .data
                .as_deref()
                .filter(|_| options.external_store.is_none())
                .and_then(DiskSpace::of)
                .map(|disk| disk.free),
            bytes_sent: stats.transport.bytes_sent,
            bytes_received: stats.transport.bytes_received,
            repaired_records: stats.core.records_pulled + stats.core.records_pushed,
            repair_bytes: stats.repair_bytes,
            top_subnets: node.diagnostics().top_subnets().await.into(),
            clock_offset: stats.core.clock_offset,
            uptime_s: self.shared.started.elapsed().as_secs(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        })
    }

    fn warnings(&self, health: &Health, stats: &NodeStats) -> Vec<String> {
        let mut warnings = Vec::from_iter(space_warning(&stats.storage));
        warnings.extend(short_of_space_warning(health.short_of_space));
        if stats.core.contacts == 0 && health.health == HealthState::Healthy {
            warnings.push(format!(
                "the node has no peers; {}",
                self.second_node_hint()
            ));
        }
        if let Some(offset) = stats
            .core
            .clock_offset
            .filter(|offset| offset.unsigned_abs() > CLOCK_WARNING_SECS)
        {
            warnings.push(format!(
                "the peers' clocks differ from the local clock by {offset:+} s; set the clock, for \
                 instance with NTP"
            ));
        }
        if let Some(other) = stats.core.other_network_kind {
            let own = self.node.diagnostics().network_kind();
            warnings.push(format!(
                "this node's kind of network is '{own}', but peers have '{other}'; start all \
                 storing nodes with the same --network-kind"
            ));
        }
        if self.node.diagnostics().has_duplicate_key() {
            warnings.push(
                "another node has used this node's key; stop the copy, then restart the original"
                    .to_owned(),
            );
        }
        warnings
    }

    /// How a node without peers gets one.
    fn second_node_hint(&self) -> &'static str {
        if self.node.diagnostics().is_standalone() {
            STANDALONE_HINT
        } else if self.node.is_member() {
            "start another member that holds replicas, or add a member with 'kad-node member add \
             NAME'"
        } else {
            "start a second node with --bootstrap and an address of this one; it must be a server, \
             which this node can reach"
        }
    }
}

/// A full store is not a problem of health, because other nodes take its replicas.
fn space_warning(storage: &StorageStats) -> Option<String> {
    let warning = if storage.is_disk_full {
        "the disk is nearly full, so the node refuses new data; make space on it"
    } else if storage.free_bytes < MAX_RECORD as u64 {
        "the store is full, so the node refuses new data; restart it with a larger --max-storage, \
         or add a node"
    } else if storage.counted_bytes > storage.max_bytes / 10 * 9 {
        "over 90 % of the space is used; restart the node with a larger --max-storage, or add a \
         node"
    } else {
        return None;
    };
    let mut warning = warning.to_owned();
    if storage.tombstone_bytes > storage.counted_bytes / 10 {
        warning = format!("{warning}; {}", super::error::TOMBSTONES_REMEDY);
    }
    if storage.expired_bytes < MAX_RECORD as u64 {
        return Some(warning);
    }
    let waiting = ByteSize(storage.expired_bytes).display().si();
    Some(format!(
        "{warning}; 'kad-node file gc' frees {waiting} that wait for deletion"
    ))
}

/// The warning for records whose missing replicas no node accepts.
pub(super) fn short_of_space_warning(records: u64) -> Option<String> {
    let noun = if records == 1 { "record" } else { "records" };
    let remedy = "raise --max-storage on the full nodes, or add a node; if no node is full, check their clocks";
    (records > 0).then(|| {
        format!(
            "nodes are full or refuse records, so there are fewer replicas than the replication factor for {records} \
             {noun}; {remedy}"
        )
    })
}

pub(super) fn mode_of(node: &AppNode) -> Mode {
    if node.is_client() {
        Mode::Client
    } else {
        Mode::Server
    }
}

pub(super) fn addresses(address: &NodeAddress) -> Vec<String> {
    let sockets = if address.is_relayed() {
        &[]
    } else {
        address.sockets()
    };
    sockets.iter().map(ToString::to_string).collect()
}

/// A contact with its name as a member.
pub(super) fn named(node: &AppNode, contact: &crate::Contact<NodeAddress>) -> Contact {
    Contact {
        name: node
            .members()
            .name_of(contact.id)
            .map(|name| name.to_string()),
        // The metadata of a member is its certificate, which the name stands for.
        metadata: node
            .peers()
            .metadata(contact.id)
            .filter(|metadata| !metadata.is_empty() && !node.is_member())
            .map(|metadata| super::types::Value::new(&metadata)),
        ..contact.into()
    }
}

impl From<&crate::Contact<NodeAddress>> for Contact {
    fn from(contact: &crate::Contact<NodeAddress>) -> Self {
        Self {
            id: contact.id.to_string(),
            name: None,
            addresses: addresses(&contact.address),
            metadata: None,
        }
    }
}

impl From<crate::diagnostics::TopSubnets> for TopSubnets {
    fn from(top: crate::diagnostics::TopSubnets) -> Self {
        let figure = |(subnet, value): (kad_core::Subnet, u64)| SubnetFigure {
            subnet: subnet.to_string(),
            value,
        };
        let millis = top
            .response_time
            .into_iter()
            .map(|(subnet, time)| (subnet, time.as_millis() as u64));
        Self {
            stored_bytes: top.stored_bytes.into_iter().map(figure).collect(),
            passed_on_bytes: top.passed_on_bytes.into_iter().map(figure).collect(),
            invalid_records: top.invalid_records.into_iter().map(figure).collect(),
            objections: top.objections.into_iter().map(figure).collect(),
            response_time_ms: millis.map(figure).collect(),
        }
    }
}

impl From<StorageStats> for Storage {
    fn from(storage: StorageStats) -> Self {
        Self {
            records: storage.records,
            record_bytes: storage.bytes,
            storage_used_bytes: storage.counted_bytes,
            storage_limit_bytes: storage.max_bytes,
            storage_free_bytes: storage.free_bytes,
            storage_leased_bytes: storage.leased_bytes,
            storage_tombstone_bytes: storage.tombstone_bytes,
            storage_waiting_bytes: storage.expired_bytes,
            storage_disk_bytes: storage.disk_bytes,
        }
    }
}
