//! A lease of each kind of record survives a restart, a damaged copy and a restored backup.
//!
//! The network is open, and the writer is a client, so no repair fetches its records for it.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use kad_core::record::{Checked, RecordType};
use kad_core::{Key, QueryError, RecordTypeId, UnixTime};
use kad_node::cluster::LeaveError;
use kad_node::diagnostics::{HealthProblem, HealthState};
use kad_node::testing::{self, Network};
use kad_node::{Builder, ModePolicy, NetworkKind, Node, NodeError, topic_key};

use super::disk::{Backup, Disk};
use crate::support::{DAY, HOUR, MINUTE, leases, pass};

const SECOND: Duration = Duration::from_secs(1);
const SHORT_TTL: Duration = Duration::from_secs(20);
const NAME: &str = "name";

/// A value whose last byte is its version, and that lasts for 20 s.
struct Notes;

impl RecordType for Notes {
    const ID: RecordTypeId = RecordTypeId::new(21);

    fn check(&self, _: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        let version = *value.last().ok_or("a note is not empty")?;
        Ok(Checked::until(now + SHORT_TTL).version(version.into()))
    }

    fn republish(&self, _: &[u8], value: &[u8], _: UnixTime) -> Option<Vec<u8>> {
        Some(value.to_vec())
    }
}

struct Setup {
    network: Network,
    servers: Vec<Node>,
    writer: Node,
    disk: Arc<Disk>,
    immutable: Key,
}

fn builder() -> Builder {
    Node::builder()
        .network_kind(NetworkKind::Open)
        .record_type(Notes)
}

fn value(version: u8) -> String {
    format!("the leased value {version}")
}

impl Setup {
    /// Three servers, and a writer with a lease of each kind.
    async fn new(network: Network, ttl: Option<Duration>) -> Self {
        let servers = network.start_many(3, builder()).await.unwrap();
        let disk = Disk::new(None);
        let client = builder().mode(ModePolicy::Client).store(disk.clone());
        let writer = network.start(client).await.unwrap();
        let immutable = writer.immutable().put(value(1)).ttl(ttl).republish().await;
        let setup = Self {
            network,
            servers,
            writer,
            disk,
            immutable: immutable.unwrap().key,
        };
        setup.write(1, ttl).await;
        setup
    }

    async fn write(&self, version: u8, ttl: Option<Duration>) {
        let node = &self.writer;
        let value = value(version);
        node.put(NAME, &value).ttl(ttl).republish().await.unwrap();
        let signed = node.signed().put(NAME, &value);
        signed.ttl(ttl).republish().await.unwrap();
        let announcement = node.providers().announce(topic_key(NAME)).payload(&value);
        announcement.ttl(ttl).republish().await.unwrap();
        let typed = node.records::<Notes>().put(NAME, &value);
        typed.republish().await.unwrap();
    }

    /// The values of the pair, the signed record, the announcement and the typed record.
    async fn read(&self) -> [Option<Vec<u8>>; 4] {
        let node = &self.servers[0];
        let pair = node.get(NAME).await.unwrap();
        let signed = node.signed().get(self.writer.id(), NAME).await.unwrap();
        let providers = node.providers().get(topic_key(NAME)).await.unwrap();
        let typed = node.records::<Notes>().get(NAME).await.unwrap();
        [
            pair.map(|pair| pair.value.to_vec()),
            signed.map(|signed| signed.value.to_vec()),
            providers.first().map(|provider| provider.payload.to_vec()),
            typed.first().map(|entry| entry.value.to_vec()),
        ]
    }

    /// Checks all records every two seconds for a minute, and again after nine days.
    async fn assert_lasts(&self, version: u8) {
        let expected = [(); 4].map(|()| Some(value(version).into_bytes()));
        for round in 0..=30 {
            if round == 30 {
                pass(&self.network, 9 * DAY).await;
            }
            assert_eq!(self.read().await, expected, "round {round}");
            let value = self.servers[0].immutable().get(self.immutable).await;
            assert!(value.unwrap().is_some(), "round {round}");
            self.network.sleep(2 * SECOND).await;
        }
        assert_eq!(leases(&self.writer).await.len(), 4);
    }

    async fn restart(&mut self, change: impl FnOnce(&Disk)) {
        self.disk.stop(&self.network, &self.writer).await;
        change(&self.disk);
        self.network.sleep(SECOND).await;
        self.writer = self.disk.start(&self.network, &self.writer).await.unwrap();
    }

    async fn backup(&mut self) -> Backup {
        let mut backup = None;
        self.restart(|disk| backup = Some(disk.backup())).await;
        backup.unwrap()
    }

    async fn republish_delay(&self) -> Duration {
        let stats = self.writer.diagnostics().stats().await;
        stats.unwrap().republish_delay
    }
}

const TTLS: [Option<Duration>; 2] = [Some(SHORT_TTL), None];

#[test]
fn short_leases_are_republished_in_time_after_a_restart() {
    testing::run(1, async |network| {
        let mut setup = Setup::new(network, Some(SHORT_TTL)).await;
        setup.restart(|_| {}).await;
        setup.assert_lasts(1).await;
    });
}

#[test]
fn a_lease_of_each_kind_survives_damage_to_its_copy() {
    for ttl in TTLS {
        testing::run(2, async |network| {
            let mut setup = Setup::new(network, ttl).await;
            setup.restart(|disk| disk.flip(value(1).as_bytes())).await;
            setup.assert_lasts(1).await;

            let storage = setup.writer.diagnostics().stats().await.unwrap().storage;
            assert_eq!((storage.damage_found, storage.damaged), (5, 0));
        });
    }
}

#[test]
fn a_lease_of_each_kind_passes_to_the_version_that_a_restored_backup_lacks() {
    for ttl in TTLS {
        testing::run(3, async |network| {
            let mut setup = Setup::new(network, ttl).await;
            let backup = setup.backup().await;
            setup.write(2, ttl).await;
            setup.restart(|disk| disk.restore(&backup)).await;
            setup.assert_lasts(2).await;
        });
    }
}

#[test]
fn a_deletion_that_one_holder_has_ends_the_leases_of_a_restored_backup() {
    testing::run(4, async |network| {
        let mut setup = Setup::new(network.clone(), None).await;
        let backup = setup.backup().await;
        let node = &setup.writer;
        node.delete(NAME).wait_for_all().await.unwrap();
        node.signed().delete(NAME).wait_for_all().await.unwrap();
        let withdrawal = node.providers().withdraw(topic_key(NAME));
        withdrawal.wait_for_all().await.unwrap();

        // The other holders have lost the tombstones, and no repair reaches them in time.
        setup.disk.stop(&network, &setup.writer).await;
        setup.disk.restore(&backup);
        network.suspend(DAY + HOUR);
        network.disconnect(&setup.servers[0]);
        for server in &mut setup.servers[1..] {
            let wipe = |builder: Builder| builder.store(Disk::new(None));
            *server = network.restart_with(server, wipe).await.unwrap();
        }
        network.sleep(10 * SECOND).await;
        network.reconnect(&setup.servers[0]);
        setup.writer = setup.disk.start(&network, &setup.writer).await.unwrap();

        network.sleep(2 * MINUTE).await;
        assert_eq!(leases(&setup.writer).await.len(), 1, "the typed record");
        pass(&network, 9 * DAY).await;
        assert_eq!(setup.read().await[..3], [None, None, None]);
    });
}

#[test]
fn the_republish_delay_is_that_of_the_most_overdue_lease() {
    testing::run(5, async |network| {
        let setup = Setup::new(network.clone(), Some(SHORT_TTL)).await;
        assert_eq!(setup.republish_delay().await, Duration::ZERO);

        for server in &setup.servers {
            server.shutdown().await.unwrap();
        }
        network.sleep(10 * MINUTE).await;
        let delay = setup.republish_delay().await;
        assert!((5 * MINUTE..=10 * MINUTE).contains(&delay), "{delay:?}");

        for server in &setup.servers {
            network.restart(server).await.unwrap();
        }
        network.sleep(10 * MINUTE).await;
        assert!(setup.republish_delay().await <= 2 * SECOND);
    });
}

fn is_damaged<T>(result: Result<T, NodeError>) -> bool {
    result.is_err_and(|error| matches!(error, NodeError::Query(QueryError::Damaged)))
}

#[test]
fn a_record_without_an_intact_replica_is_an_error_until_it_is_dropped() {
    testing::run(6, async |network| {
        let disk = Disk::new(None);
        let cluster = Node::builder().network_kind(NetworkKind::Cluster);
        let node = network.start(cluster.store(disk.clone())).await.unwrap();
        node.put(NAME, value(1)).await.unwrap();
        for number in 0..9 {
            node.put(number.to_string(), "intact").await.unwrap();
        }
        disk.stop(&network, &node).await;
        disk.flip(value(1).as_bytes());
        let node = disk.start(&network, &node).await.unwrap();
        assert!(is_damaged(node.get(NAME).await));

        // A restart does not make the node forget it.
        network.sleep(SECOND).await;
        disk.stop(&network, &node).await;
        let node = disk.start(&network, &node).await.unwrap();
        let health = node.diagnostics().health().await.unwrap();
        assert_eq!(health.state(), HealthState::Degraded);
        assert_eq!(health.problems[0], HealthProblem::Damaged(1));

        let export = node.pairs().local(true).export("").await.unwrap();
        let lines: Vec<bool> = export.map(|line| line.is_ok()).collect().await;
        assert_eq!(lines, [&[true; 9][..], &[false]].concat());

        // A peer that never had the record changes nothing.
        let builder = Node::builder().network_kind(NetworkKind::Cluster);
        network.start(builder).await.unwrap();
        network.sleep(MINUTE).await;
        node.diagnostics().ready().await.unwrap();
        let left = node.cluster().leave(|_| ()).await;
        assert!(matches!(left, Err(LeaveError::Damaged { records: 1 })));

        assert_eq!(node.local_store().drop_damaged().await.unwrap(), 1);
        assert!(node.get(NAME).await.unwrap().is_none());
        let health = node.diagnostics().health().await.unwrap();
        assert!(!health.problems.contains(&HealthProblem::Damaged(1)));
    });
}

#[test]
fn a_single_node_can_write_and_delete_its_damaged_records() {
    testing::run(7, async |network| {
        let disk = Disk::new(None);
        let cluster = Node::builder().network_kind(NetworkKind::Cluster);
        let node = network.start(cluster.store(disk.clone())).await.unwrap();
        node.put("written", value(1)).await.unwrap();
        node.put("deleted", value(1)).await.unwrap();
        node.signed().put(NAME, value(1)).await.unwrap();
        network.sleep(SECOND).await;
        disk.stop(&network, &node).await;
        disk.flip(value(1).as_bytes());
        let node = disk.start(&network, &node).await.unwrap();
        assert!(is_damaged(node.get("written").await));

        node.put("written", value(2)).await.unwrap();
        node.delete("deleted").await.unwrap();
        node.signed().put(NAME, value(2)).await.unwrap();
        assert_eq!(node.get("written").await.unwrap().unwrap().value, value(2));
        assert!(node.get("deleted").await.unwrap().is_none());
        assert_eq!(node.local_store().count_damaged(), 0);
    });
}

#[test]
fn the_damaged_replica_of_a_peer_confirms_neither_an_old_value_nor_an_absence() {
    testing::run(8, async |network| {
        let disk = Disk::new(None);
        let cluster = || Node::builder().network_kind(NetworkKind::Cluster);
        let damaged = network.start(cluster().store(disk.clone())).await.unwrap();
        let others = network.start_many(2, cluster()).await.unwrap();
        network.sleep(MINUTE).await;
        for key in ["changed", "intact"] {
            damaged.put(key, value(1)).wait_for_all().await.unwrap();
        }

        network.crash(&others[0]).await;
        for key in ["changed", "new"] {
            damaged.put(key, value(2)).await.unwrap();
        }
        network.crash(&others[1]).await;
        disk.stop(&network, &damaged).await;
        disk.flip(value(2).as_bytes());
        let _damaged = disk.start(&network, &damaged).await.unwrap();
        let stale = network.restart(&others[0]).await.unwrap();
        network.sleep(MINUTE).await;

        assert!(is_damaged(stale.get("new").await));
        assert!(stale.get("changed").await.unwrap_err().stale().is_some());
        let export = stale.pairs().export("").await.unwrap();
        let lines: Vec<bool> = export.map(|line| line.is_ok()).collect().await;
        assert_eq!(lines, [true, false]);
    });
}

#[test]
fn an_immutable_value_that_is_damaged_on_its_only_holder_is_not_absent_for_a_client() {
    testing::run(9, async |network| {
        let disk = Disk::new(None);
        let cluster = || Node::builder().network_kind(NetworkKind::Cluster);
        let holder = network.start(cluster().store(disk.clone())).await.unwrap();
        let key = holder.immutable().put(value(1)).await.unwrap().key;
        disk.stop(&network, &holder).await;
        disk.flip(value(1).as_bytes());
        let _holder = disk.start(&network, &holder).await.unwrap();

        let client = cluster().mode(ModePolicy::Client);
        let client = network.start(client).await.unwrap();
        assert!(is_damaged(client.immutable().get(key).await));
    });
}

#[test]
fn a_node_that_leaves_replaces_the_replicas_whose_damage_nobody_has_seen() {
    testing::run(10, async |network| {
        let disk = Disk::new(None);
        let cluster = || Node::builder().network_kind(NetworkKind::Cluster);
        let leaving = network.start(cluster()).await.unwrap();
        let staying = network.start(cluster().store(disk.clone())).await.unwrap();
        network.sleep(MINUTE).await;
        leaving.put(NAME, value(1)).await.unwrap();
        leaving.signed().put(NAME, value(1)).await.unwrap();
        let key = leaving.immutable().put(value(1)).await.unwrap().key;
        network.sleep(SECOND).await;
        disk.stop(&network, &staying).await;
        disk.flip(value(1).as_bytes());
        let staying = disk.start(&network, &staying).await.unwrap();
        network.sleep(MINUTE).await;
        assert_eq!(staying.local_store().count_damaged(), 0);

        leaving.cluster().leave(|_| ()).await.unwrap();
        network.crash(&leaving).await;

        assert_eq!(staying.get(NAME).await.unwrap().unwrap().value, value(1));
        let signed = staying.signed().get(leaving.id(), NAME).await.unwrap();
        assert_eq!(signed.unwrap().value, value(1));
        assert!(staying.immutable().get(key).await.unwrap().is_some());
    });
}
