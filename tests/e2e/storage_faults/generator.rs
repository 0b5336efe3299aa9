//! Seeded histories of storage faults, after the simulators of TigerBeetle and FoundationDB.
//!
//! Two to four nodes hold all pairs. Each step writes some pairs, and then injects one fault. A fault
//! that destroys bytes spares at least one node, unless the history knows which pair it loses. The
//! oracle:
//!
//! 1. No read returns another value than the acknowledged value, or denies it.
//! 2. A pair is readable while a node has an intact replica.
//! 3. A node that has read all pairs is healthy only if it has all of them.
//! 4. Once no pair is lost and no disk fails, all nodes become healthy.
//! 5. All pairs are there nine days later, so no lease has ended.

use std::fs;
use std::sync::Arc;

use futures::TryStreamExt as _;
use kad_node::cluster::RecoverError;
use kad_node::diagnostics::HealthState;
use kad_node::testing::{self, Network};
use kad_node::{Kind, NetworkKind, Node, topic_key};
use kad_test_support::files::remove_directory;
use kad_test_support::{check_seeds, seeds_from};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::disk::{Backup, Bug, DATABASE, Disk, Outage, PAGE_BYTES};
use crate::support::{DAY, MINUTE, noise, pass};

const PAIRS: usize = 12;
const STEPS: usize = 6;

/// Values that share a page, fill a page, and lie in a pack.
const SIZES: [usize; 3] = [40, 2500, 6000];

/// The bytes that tell a value from all other values.
const MARKER_BYTES: usize = 16;

/// The node that writes all pairs, and so has the leases.
const WRITER: usize = 0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// One bit flips within 128 bytes of the key of a row.
    FlippedRow,
    FlippedValue,
    /// The value of a pair is damaged on all nodes.
    LostValue,
    ZeroedPage,
    MissingPack,
    TruncatedPack,
    DeletedDatabase,
    /// An outage that ends, and may hit all nodes.
    Passing(Outage),
    /// An outage that lasts for an hour, and ends with a new disk.
    Lasting(Outage),
    RestoredBackup,
}

const FAULTS: [Fault; 12] = [
    Fault::FlippedRow,
    Fault::FlippedValue,
    Fault::LostValue,
    Fault::ZeroedPage,
    Fault::MissingPack,
    Fault::TruncatedPack,
    Fault::DeletedDatabase,
    Fault::Passing(Outage::Disk),
    Fault::Passing(Outage::Bodies),
    Fault::Lasting(Outage::Disk),
    Fault::Lasting(Outage::Bodies),
    Fault::RestoredBackup,
];

struct Machine {
    node: Node,
    disk: Arc<Disk>,
    backup: Option<Backup>,
}

struct History {
    network: Network,
    rng: StdRng,
    machines: Vec<Machine>,
    /// The acknowledged value of each pair; `None` after its deletion.
    values: Vec<Option<Vec<u8>>>,
}

/// What an oracle has found.
type Verdict = Result<(), String>;

fn key(pair: usize) -> String {
    format!("pair {pair}")
}

impl History {
    async fn run(seed: u64, network: Network, bug: Option<Bug>) -> Verdict {
        let mut history = Self::start(seed, network, bug).await;
        for pair in 0..PAIRS {
            history.write(pair).await?;
        }
        for machine in 0..history.machines.len() {
            history.stop(machine).await;
            let stopped = &mut history.machines[machine];
            stopped.backup = Some(stopped.disk.backup());
            history.restart(machine).await?;
        }
        history.heal().await?;

        for step in 0..STEPS {
            history.change_some_pairs().await?;
            let fault = *FAULTS.choose(&mut history.rng).unwrap();
            eprintln!("seed {seed}, step {step}: {fault:?}");
            let survived = history.survive(fault).await;
            survived.map_err(|violation| format!("step {step}, {fault:?}: {violation}"))?;
        }

        pass(&history.network, 9 * DAY).await;
        let kept = history.read_all(|_| true).await;
        kept.map_err(|violation| format!("after nine days: {violation}"))
    }

    async fn start(seed: u64, network: Network, bug: Option<Bug>) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let kinds = [
            NetworkKind::Cluster,
            NetworkKind::Private,
            NetworkKind::Open,
        ];
        let builder = Node::builder().network_kind(kinds[seed as usize % kinds.len()]);

        let mut machines = Vec::new();
        for _ in 0..rng.random_range(2..=4) {
            let disk = Disk::new(bug);
            let node = network.start(builder.clone().store(disk.clone())).await;
            machines.push(Machine {
                node: node.unwrap(),
                disk,
                backup: None,
            });
        }
        network.sleep(MINUTE / 6).await;
        Self {
            network,
            rng,
            machines,
            values: vec![None; PAIRS],
        }
    }

    async fn write(&mut self, pair: usize) -> Verdict {
        let value = noise(self.rng.random(), *SIZES.choose(&mut self.rng).unwrap());
        self.set(pair, Some(value)).await
    }

    /// Writes or deletes a pair on all nodes. The commit that meets a damaged page fails, so this
    /// takes up to two attempts.
    async fn set(&mut self, pair: usize, value: Option<Vec<u8>>) -> Verdict {
        let writer = &self.machines[WRITER].node;
        let all = self.machines.len();
        let attempt = async || match &value {
            Some(value) => writer.put(key(pair), value).quorum(all).await.map(drop),
            None => writer.delete(key(pair)).quorum(all).await.map(drop),
        };
        if attempt().await.is_err() {
            self.network.sleep(MINUTE / 6).await;
            let written = attempt().await;
            written.map_err(|error| format!("pair {pair} cannot be written: {error:?}"))?;
        }
        self.values[pair] = value;
        Ok(())
    }

    /// A deleted pair stays deleted: a backup with its tombstone could not know a later lease.
    async fn change_some_pairs(&mut self) -> Verdict {
        for _ in 0..3 {
            let pair = self.live_pair();
            self.write(pair).await?;
        }
        if self.rng.random_bool(0.5) {
            let pair = self.live_pair();
            self.set(pair, None).await?;
        }
        Ok(())
    }

    fn live_pair(&mut self) -> usize {
        let live = Vec::from_iter((0..PAIRS).filter(|pair| self.values[*pair].is_some()));
        *live.choose(&mut self.rng).unwrap()
    }

    /// Injects a fault, checks the nodes meanwhile, and ends it.
    async fn survive(&mut self, fault: Fault) -> Verdict {
        let pair = self.live_pair();
        let victims = self.choose_victims(fault);
        let hits_all = victims.len() == self.machines.len();
        for &victim in &victims {
            self.inject(fault, victim, pair).await?;
        }

        // Until its first repair, a restored store answers with its old versions.
        if fault == Fault::RestoredBackup {
            // A restored voter loses its vote, and one voter of two is not a majority.
            let cluster = self.machines[WRITER].node.cluster();
            let has_roster = cluster.roster().await.unwrap().is_some();
            if has_roster && self.machines.len() == 2 {
                let recovered = cluster.recover().await;
                recovered.map_err(|error| format!("the cluster is not recovered: {error}"))?;
            }
            return self.heal().await;
        }
        let is_intact = |other| !hits_all || fault == Fault::LostValue && other != pair;
        self.read_all(is_intact).await?;
        self.check_healthy_nodes().await?;

        match fault {
            Fault::LostValue => self.write(pair).await?,
            Fault::Passing(_) => {
                self.network.sleep(MINUTE / 2).await;
                for &victim in &victims {
                    self.machines[victim].disk.set_outage(None);
                }
            }
            Fault::Lasting(_) => {
                self.network.suspend(60 * MINUTE);
                self.read_all(|_| true).await?;
                self.check_healthy_nodes().await?;
                for &victim in &victims {
                    self.stop(victim).await;
                    self.machines[victim].disk.set_outage(None);
                    self.machines[victim].disk.wipe();
                    self.restart(victim).await?;
                }
                // A cluster that has lost the stores of half of its voters waits for its operator.
                let cluster = self.machines[WRITER].node.cluster();
                let has_roster = cluster.roster().await.unwrap().is_some();
                if has_roster && 2 * victims.len() >= self.machines.len() {
                    // The first new store may have got its vote before the second was lost.
                    let refusal = cluster.recover().await.err();
                    assert!(matches!(refusal, None | Some(RecoverError::HasMajority)));
                }
            }
            _ => {}
        }
        self.heal().await
    }

    fn choose_victims(&mut self, fault: Fault) -> Vec<usize> {
        let all = self.machines.len();
        let mut victims = Vec::from_iter(0..all);
        victims.shuffle(&mut self.rng);
        let count = match fault {
            Fault::LostValue => all,
            Fault::Passing(_) | Fault::DeletedDatabase => self.rng.random_range(1..=all),
            _ => self.rng.random_range(1..all),
        };
        // Leases end with the disk of their node.
        if matches!(fault, Fault::Lasting(_)) {
            victims.retain(|victim| *victim != WRITER);
        }
        victims.truncate(count);
        victims
    }

    async fn inject(&mut self, fault: Fault, victim: usize, pair: usize) -> Verdict {
        let disk = self.machines[victim].disk.clone();
        match fault {
            Fault::Passing(outage) | Fault::Lasting(outage) => {
                disk.set_outage(Some(outage));
                return Ok(());
            }
            Fault::DeletedDatabase => remove_directory(&disk.path(DATABASE)),
            _ => {}
        }

        self.stop(victim).await;
        let rng = &mut self.rng;
        let row = topic_key(key(pair)).to_bytes();
        let pack = disk.packs().choose(rng).cloned();
        match (fault, pack) {
            (Fault::FlippedRow | Fault::ZeroedPage, _) => {
                // Neighbouring rows may share the first bytes of their keys.
                let found = disk.find(&row[2..]);
                let (path, offsets) = found.choose(rng).unwrap();
                let offset = offsets.choose(rng).unwrap();
                let mut file = fs::read(path).unwrap();
                if fault == Fault::ZeroedPage {
                    let page = file.chunks_mut(PAGE_BYTES).nth(offset / PAGE_BYTES);
                    page.unwrap().fill(0);
                } else {
                    let offset = (offset + rng.random_range(0..128)).min(file.len() - 1);
                    file[offset] ^= 1 << rng.random_range(0..8);
                }
                fs::write(path, file).unwrap();
            }
            (Fault::FlippedValue | Fault::LostValue, _) => {
                disk.flip(&self.values[pair].as_ref().unwrap()[..MARKER_BYTES]);
            }
            (Fault::MissingPack, Some(pack)) => fs::remove_file(pack).unwrap(),
            (Fault::TruncatedPack, Some(pack)) => {
                let file = fs::File::options().write(true).open(pack).unwrap();
                let length = file.metadata().unwrap().len();
                file.set_len(rng.random_range(0..=length)).unwrap();
            }
            (Fault::RestoredBackup, _) => {
                disk.restore(self.machines[victim].backup.as_ref().unwrap());
            }
            _ => {}
        }
        self.restart(victim).await
    }

    async fn stop(&self, machine: usize) {
        let Machine { node, disk, .. } = &self.machines[machine];
        disk.stop(&self.network, node).await;
    }

    async fn restart(&mut self, machine: usize) -> Verdict {
        let Machine { node, disk, .. } = &mut self.machines[machine];
        let started = disk.start(&self.network, node).await;
        *node = started.ok_or_else(|| format!("node {machine} refuses its store"))?;
        self.network.sleep(MINUTE / 30).await;
        Ok(())
    }

    /// Reads each pair through each node. Only a pair without an intact replica may give an error,
    /// and a deletion, which needs a quorum.
    async fn read_all(&self, is_intact: impl Fn(usize) -> bool) -> Verdict {
        for (number, machine) in self.machines.iter().enumerate() {
            for (pair, value) in self.values.iter().enumerate() {
                let read = machine.node.get(key(pair)).allow_stale(true).await;
                let problem = match read.map(|found| found.map(|found| found.value.to_vec())) {
                    Ok(found) if found == *value => continue,
                    Ok(None) => "is denied".to_owned(),
                    Ok(Some(_)) => "has a wrong value".to_owned(),
                    Err(error) if value.is_some() && is_intact(pair) => format!("fails: {error}"),
                    Err(_) => continue,
                };
                return Err(format!(
                    "pair {pair}, read through node {number}, {problem}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that each healthy node has all values. Returns the problems of the other nodes.
    async fn check_healthy_nodes(&self) -> Result<Vec<String>, String> {
        let mut problems = Vec::new();
        for (number, Machine { node, .. }) in self.machines.iter().enumerate() {
            let health = node.diagnostics().health().await.unwrap();
            if health.state() != HealthState::Healthy {
                problems.push(format!("node {number}: {:?}", health.problems));
                continue;
            }

            let held = node.local_store().records(Some(Kind::KeyValue));
            let held: Vec<_> = held.try_collect().await.unwrap_or_default();
            for (pair, value) in self.values.iter().enumerate() {
                let is_held = |value: &Vec<u8>| held.iter().any(|held| held.entry.value == *value);
                if !value.as_ref().is_none_or(is_held) {
                    return Err(format!("node {number} is healthy without pair {pair}"));
                }
            }
        }
        Ok(problems)
    }

    /// Waits until all nodes are healthy, and have read all pairs.
    async fn heal(&self) -> Verdict {
        let mut problems = Vec::new();
        for _ in 0..60 {
            self.network.sleep(MINUTE / 4).await;
            problems = self.check_healthy_nodes().await?;
            if problems.is_empty() {
                for machine in &self.machines {
                    machine.disk.delete_set_aside();
                }
                return self.read_all(|_| true).await;
            }
        }
        Err(format!("the nodes do not become healthy: {problems:?}"))
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Verdict {
    testing::run(seed, async |network| History::run(seed, network, bug).await)
}

fn check(seed: u64) {
    if let Err(violation) = run(seed, None) {
        panic!("seed {seed}, {violation}");
    }
}

#[test]
#[cfg(unix)]
#[ignore = "slow: .ci/run"]
fn twenty_histories_of_storage_faults_lose_no_pair() {
    // Seed 198 restores a backup in a cluster of two.
    // Seed 424 flips a bit in the key of a body, and then rebuilds the database.
    check_seeds((0..20).chain([198, 424]), 2, check);
}

/// `KAD_FAULT_SEEDS=7` repeats one history, and `KAD_FAULT_SEEDS=7-9` several.
#[test]
#[cfg(unix)]
#[ignore = "slow: .ci/long histories"]
fn a_thousand_histories_of_storage_faults_lose_no_pair() {
    check_seeds(seeds_from("KAD_FAULT_SEEDS", 20..=1019), 2, check);
}

#[test]
#[cfg(unix)]
fn the_histories_detect_a_store_that_deletes_unreadable_records_or_forgets_damage() {
    for (bug, symptom) in [
        (Bug::DeletesUnreadable, "is denied"),
        (Bug::ForgetsDamage, "is healthy without"),
    ] {
        let mut violations = (0..60).filter_map(|seed| run(seed, Some(bug)).err());
        assert!(violations.any(|found| found.contains(symptom)), "{bug:?}");
    }
}
