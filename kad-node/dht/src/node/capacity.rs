//! Estimates how many bytes a small network can still store, so that a put that cannot fit fails
//! early.

use kad_core::QueryError;
use kad_core::record::ReplicaClass;

use super::{Node, PutOptions};
use crate::NodeError;

impl Node {
    /// The bytes of new records of a class that writes with these options can still store. `None`
    /// if that is unknown: the network has more than k nodes, or too few of them answer.
    pub(crate) async fn capacity(
        &self,
        replicas: ReplicaClass,
        options: PutOptions,
    ) -> Option<u64> {
        let config = &self.inner.config;
        let _ = self.joined().await;
        if self.peers().contacts().await.ok()?.len() >= config.k {
            return None;
        }
        let mut free = Vec::new();
        let mut storing: usize = 0;
        for answer in self.survey().await.ok()? {
            match answer {
                Ok(space) => {
                    free.push(space.free);
                    storing = storing.max(space.storing_nodes.into());
                }
                Err(NodeError::Query(
                    QueryError::Refused | QueryError::NotAdmitted | QueryError::Excluded,
                )) => {}
                // A late node may have any amount of space.
                Err(_) => free.push(u64::MAX),
            }
        }
        if self.is_storing() {
            free.push(self.inner.storage.stats().free_bytes);
            storing += 1;
        }
        let replication_factor = storing
            .max(free.len())
            .min(config.replicas(replicas))
            .min(config.replicas(options.replication_factor));
        let needed = options.quorum.unwrap_or(replication_factor / 2 + 1);
        (free.len() >= needed).then(|| capacity(free, config.replicas(replicas), needed))
    }
}

/// The bytes that nodes with this free space take until fewer than `needed` of them have space.
/// Each byte goes to `replicas` of the nodes that have space, or to all of them, so these nodes
/// fill at the same rate.
fn capacity(mut free: Vec<u64>, replicas: usize, needed: usize) -> u64 {
    free.sort_unstable();
    let mut total = 0_u64;
    let mut used = 0;
    for (nodes, limit) in (needed..=free.len()).rev().zip(free) {
        let share = (limit - used).saturating_mul(nodes.max(replicas) as u64) / replicas as u64;
        total = total.saturating_add(share);
        used = limit;
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_few_nodes_the_smallest_required_node_limits_the_capacity() {
        assert_eq!(capacity(vec![70, 70, 70], 5, 2), 70);
        assert_eq!(capacity(vec![900, 0, 40], 5, 2), 40);
        assert_eq!(capacity(vec![900, 0, 40], 5, 1), 900);
        assert!(capacity(vec![u64::MAX, 0, u64::MAX], 5, 2) > 1 << 60);
    }

    #[test]
    fn many_nodes_share_the_replicas() {
        assert_eq!(capacity(vec![100; 10], 5, 3), 200);
        assert_eq!(capacity([[0; 6], [100; 6]].concat(), 5, 3), 120);
    }
}
