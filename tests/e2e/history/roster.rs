//! Seeded histories of clusters whose machines join, leave, stop, crash, are partitioned, and lose or
//! restore their disks, while clients read, write and drop tombstones. Each history ends with nine quiet days.
//!
//! A key has one writer at a time, so the oracle is simple: a confirmed read returns the latest
//! acknowledged write, or a write that has failed. Of the swaps of one version, at most one succeeds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use kad_node::testing::{self, Network};
use kad_node::{Builder, Node, Parameters};
use kad_store::{Backend as _, Change, Commit, MemoryBackend, Table};
use kad_test_support::seeds_from;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::register::Register;
use crate::support::machines::{address, copy_of, machine, replace_disk, roster};
use crate::support::{DAY, MINUTE, keypair, pass};

const KEYS: usize = 12;
const STEPS: usize = 16;

struct Machine {
    node: Node,
    disk: Arc<MemoryBackend>,
    /// A copy from before a later start, so that peers can detect its restore.
    backup: Option<Arc<MemoryBackend>>,
    is_running: bool,
}

#[derive(Default)]
struct Oracle {
    keys: BTreeMap<usize, Register>,
    writes: usize,
    confirmed_reads: usize,
    /// The versions that a swap has replaced.
    swapped: Vec<u64>,
}

impl Oracle {
    /// Returns whether the read was confirmed.
    async fn read(&mut self, node: &Node, key: usize) -> bool {
        let value = match node.get(key.to_string()).await {
            Ok(Some(pair)) if pair.is_confirmed => {
                Some(String::from_utf8(pair.value.to_vec()).unwrap())
            }
            Ok(None) => None,
            Ok(Some(_)) | Err(_) => return false,
        };
        self.keys.entry(key).or_default().check(key, value);
        self.confirmed_reads += 1;
        true
    }

    async fn write(&mut self, node: &Node, key: usize, is_deletion: bool) {
        self.writes += 1;
        let value = (!is_deletion).then(|| self.writes.to_string());
        let is_acknowledged = match &value {
            Some(value) => node.put(key.to_string(), value).await.is_ok(),
            None => node.delete(key.to_string()).await.is_ok(),
        };

        let register = self.keys.entry(key).or_default();
        register.write(value, is_acknowledged);
    }

    /// Lets two nodes swap the version that the first has read.
    async fn race(&mut self, nodes: [&Node; 2]) {
        let owner = keypair(9999);
        let Ok(current) = nodes[0].signed().get(owner.node_id(), "").await else {
            return;
        };
        let version = current.map_or(0, |record| record.version);
        let swap = async |(node, value): (&Node, &str)| {
            let put = node.signed().put("", value).owner(&owner);
            put.ttl(DAY).expected(version).await.is_ok()
        };

        let results = join_all(nodes.into_iter().zip(["a", "b"]).map(swap)).await;
        for _ in results.into_iter().filter(|&has_won| has_won) {
            assert!(
                !self.swapped.contains(&version),
                "two swaps of version {version} have won"
            );
            self.swapped.push(version);
        }
    }

    async fn operate(&mut self, network: &Network, nodes: &[Node], rng: &mut StdRng) {
        for _ in 0..20 {
            let (Some(node), Some(other)) = (nodes.choose(rng), nodes.choose(rng)) else {
                return;
            };
            let key = rng.random_range(0..KEYS);
            match rng.random_range(0..10) {
                0..4 => drop(self.read(node, key).await),
                4..8 => self.write(node, key, false).await,
                8 => self.write(node, key, true).await,
                _ => self.race([node, other]).await,
            }
            network
                .sleep(Duration::from_millis(rng.random_range(0..200)))
                .await;
        }
    }
}

struct Cluster<'a> {
    network: &'a Network,
    k: u16,
    max_machines: usize,
    machines: Vec<Machine>,
    started: usize,
    /// Breaks a rule on purpose: a restored disk passes for the disk that it replaces.
    hides_lost_disks: bool,
}

impl Cluster<'_> {
    async fn add(&mut self, promotion_delay: Duration) {
        let number = self.started;
        self.started += 1;
        let disk = Arc::new(MemoryBackend::default());
        let builder = machine(number)
            .parameters(Parameters::default().with_k(self.k))
            .promotion_delay(promotion_delay)
            .store(disk.clone());
        let peers = self
            .machines
            .iter()
            .take(4)
            .map(|machine| self.network.address(&machine.node));
        let builder = peers.fold(builder, Builder::bootstrap);
        self.machines.push(Machine {
            node: self
                .network
                .spawn_at(address(number), builder)
                .await
                .unwrap(),
            disk,
            backup: None,
            is_running: true,
        });
    }

    fn running(&self) -> Vec<Node> {
        let running = self.machines.iter().filter(|machine| machine.is_running);
        running.map(|machine| machine.node.clone()).collect()
    }

    /// Whether one disk may be lost: all machines run and are settled, and at least three vote.
    async fn can_lose_a_disk(&self) -> bool {
        for machine in &self.machines {
            if !machine.is_running {
                return false;
            }
            let roster = roster(&machine.node).await;
            let voters = roster
                .machines
                .iter()
                .filter(|machine| machine.role.has_vote());
            if !roster.is_settled
                || roster.is_changing()
                || voters.clone().count() < 3
                || !voters.into_iter().all(|voter| voter.is_answering)
            {
                return false;
            }
        }
        true
    }

    async fn step(&mut self, rng: &mut StdRng) {
        let network = self.network;
        let index = rng.random_range(0..self.machines.len());
        let node = self.machines[index].node.clone();
        let is_running = self.machines[index].is_running;
        match rng.random_range(0..10) {
            0 | 1 if self.machines.len() < self.max_machines => {
                self.add(*[Duration::ZERO, 10 * MINUTE].choose(rng).unwrap())
                    .await;
            }
            2 if is_running => {
                self.machines[index].is_running = false;
                if rng.random() {
                    network.crash(&node).await;
                } else {
                    drop(node.shutdown().await);
                }
            }
            3 => {
                let side = self.machines.iter().filter(|_| rng.random_ratio(1, 3));
                network.partition(side.map(|machine| &machine.node));
            }
            4 | 5 => self.recover().await,
            // The first machine stays, as the bootstrap node of the others.
            6 if is_running && index > 0 => {
                if node.cluster().leave(|_| {}).await.is_ok() {
                    network.crash(&node).await;
                    self.machines.remove(index);
                }
            }
            7 | 8 if index > 0 => {
                self.recover().await;
                network.sleep(MINUTE).await;
                if self.can_lose_a_disk().await {
                    let machine = &mut self.machines[index];
                    let disk = machine.backup.take().unwrap_or_default();
                    if self.hides_lost_disks {
                        copy_roster(&machine.disk, &disk);
                    }
                    machine.disk = disk;
                    machine.node = replace_disk(network, &machine.node, machine.disk.clone()).await;
                    // A restore is undetectable while the peers that know better are cut off.
                    network.sleep(MINUTE / 6).await;
                }
            }
            _ => {
                let machine = &mut self.machines[index];
                machine.backup = Some(copy_of(&machine.disk));
                machine.node = network.restart(&node).await.unwrap();
                machine.is_running = true;
            }
        }
    }

    /// Ends the partition, and starts all machines.
    async fn recover(&mut self) {
        self.network.heal();
        for machine in self
            .machines
            .iter_mut()
            .filter(|machine| !machine.is_running)
        {
            machine.node = self.network.restart(&machine.node).await.unwrap();
            machine.is_running = true;
        }
    }
}

fn copy_roster(from: &MemoryBackend, to: &MemoryBackend) {
    let key = b"state/roster";
    let version = to.version().unwrap();
    if version > 0 {
        let change = Change {
            table: Table::Meta,
            key: key.as_slice().into(),
            value: from.get(Table::Meta, &[key]).unwrap().remove(0),
        };
        let commit = Commit {
            expected: version,
            next: version + 1,
            changes: &[change],
        };
        to.commit(commit).unwrap();
    }
}

/// Returns the number of confirmed reads.
fn check_history(seed: u64, machines: usize, k: u16, hides_lost_disks: bool) -> usize {
    eprintln!("seed {seed}, {machines} machines, k = {k}");
    testing::run(seed, async |network| {
        network.set_latency(Duration::from_millis(1)..=Duration::from_millis(60));
        let mut rng = StdRng::seed_from_u64(seed);
        let mut clients = StdRng::seed_from_u64(!seed);
        let mut oracle = Oracle::default();
        let mut cluster = Cluster {
            network: &network,
            k,
            max_machines: machines.max(3) + 2,
            machines: Vec::new(),
            started: 0,
            hides_lost_disks,
        };
        for _ in 0..machines {
            cluster.add(Duration::ZERO).await;
        }

        for _ in 0..STEPS {
            let nodes = cluster.running();
            join(
                cluster.step(&mut rng),
                oracle.operate(&network, &nodes, &mut clients),
            )
            .await;
            let seconds = *[0, 0, 1, 5, 30, 660].choose(&mut rng).unwrap();
            network.sleep(Duration::from_secs(seconds)).await;

            // This fails while a voter is away.
            if let Some(node) = cluster.running().choose(&mut clients)
                && clients.random_ratio(1, 3)
            {
                drop(node.pairs().drop_tombstones(Duration::ZERO).await);
            }
        }

        cluster.recover().await;
        pass(&network, 9 * DAY).await;
        let nodes = cluster.running();
        for key in 0..KEYS {
            let node = &nodes[key % nodes.len()];
            let is_confirmed = oracle.read(node, key).await;
            assert!(
                is_confirmed,
                "{:?}: {:#?}",
                node.get(key.to_string()).await,
                roster(node).await
            );
            node.put(key.to_string(), "last").await.unwrap();
        }
        oracle.confirmed_reads
    })
}

/// With k = 3, five machines have replica sets that differ from key to key.
fn check_small_histories(seeds: std::ops::RangeInclusive<u64>) {
    let count = seeds.clone().count();
    let check = |seed| {
        check_history(
            seed,
            1 + seed as usize % 5,
            [3, 20][seed as usize % 2],
            false,
        )
    };
    let reads: usize = seeds.map(check).sum();
    assert!(reads > 50 * count, "only {reads} reads were confirmed");
}

#[test]
#[ignore = "slow: .ci/run"]
fn twenty_histories_of_changing_rosters_lose_no_write() {
    check_small_histories(0..=19);
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_thousand_histories_of_small_rosters_lose_no_write() {
    check_small_histories(seeds_from("KAD_ROSTER_SEEDS", 20..=1019));
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn fifty_histories_of_25_machines_lose_no_write() {
    for seed in seeds_from("KAD_ROSTER_SEEDS", 0..=49) {
        check_history(seed, 25, 20, false);
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn ten_histories_of_100_machines_lose_no_write() {
    for seed in seeds_from("KAD_ROSTER_SEEDS", 0..=9) {
        check_history(seed, 100, 20, false);
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn the_histories_find_a_restored_disk_that_votes_as_if_it_were_current() {
    let is_found = |seed| {
        let failure = std::panic::catch_unwind(|| check_history(seed, 3, 20, true)).err();
        let message = failure.and_then(|failure| failure.downcast::<String>().ok());
        message.is_some_and(|message| message.starts_with("key "))
    };
    assert!((0..200).any(is_found));
}
