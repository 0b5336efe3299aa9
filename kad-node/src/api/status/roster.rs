//! The roster of a cluster in the status.

use crate::api::types::{Machine, Roster};
use crate::cluster::{MAX_MACHINES, MachineStatus};
use crate::{AppNode, NodeAddress, NodeError};

/// The roster; `None` outside a cluster, and before the node has one.
pub(in crate::api) async fn describe(node: &AppNode) -> Result<Option<Roster>, NodeError> {
    let machine = |machine: &MachineStatus<NodeAddress>| {
        let id = machine.id.to_string();
        let name = node.members().name_or_id(machine.id).to_string();
        Machine {
            name: (name != id).then_some(name),
            id,
            address: machine.address.as_ref().map(ToString::to_string),
            role: machine.role.to_string(),
            absent_s: (!machine.is_answering).then_some(machine.absence.as_secs()),
        }
    };
    let roster = node.cluster().roster().await?;
    Ok(roster.and_then(|roster| {
        Some(Roster {
            deployment: roster.deployment?.to_string(),
            version: roster.version,
            machines: roster.machines.iter().map(machine).collect(),
        })
    }))
}

pub(super) async fn warnings(node: &AppNode) -> Result<Vec<String>, NodeError> {
    let Some(roster) = node.cluster().roster().await? else {
        return Ok(Vec::new());
    };

    let mut warnings = Vec::from_iter(roster.other_clusters.first().map(|peer| {
        format!(
            "node {} at {} belongs to another cluster of the same name, and is ignored; check \
             --bootstrap, and give each deployment a network name of its own. To move a node to the \
             other cluster, start it with an empty data directory and a bootstrap node of that cluster",
            peer.id, peer.address
        )
    }));
    if roster.role.is_none() && roster.is_candidate && roster.machines.len() >= MAX_MACHINES {
        warnings.push(format!(
            "the cluster has its limit of {MAX_MACHINES} machines, so this node stores nothing for it"
        ));
    }
    Ok(warnings)
}
