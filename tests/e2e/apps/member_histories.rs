//! Random histories of a network of members in a deterministic simulation, with a nightly job on
//! three machines.
//!
//! A version that was acknowledged with all replicas, and that its owner has not dropped, must stay
//! readable while at most one machine is lost between two healthy states. A damaged disk, an old disk
//! image and a theft each count as a lost machine.
//!
//! The machines are suspended for most of each day. `KAD_HISTORY_SEEDS=7-9` selects the seeds.

use std::collections::BTreeMap;
use std::sync::Arc;

use kad_dht::unstable::Internals;
use kad_node::files::PutFileOptions;
use kad_node::files::pins::{PinError, PinFilter};
use kad_node::testing::{self, Network};
use kad_node::{Content, Key, Kind, UnixTime};
use kad_test_support::{check_seeds, seeds_from};

use super::family::{DAY, LAPTOP, MAX_STORAGE, Machine, docs, pass, start_all};
use super::pins::Counting;
use crate::support::apps::{app, pins, read};
use crate::support::members::authority;
use crate::support::{CHUNK, HOUR, MINUTE};

/// The machines with a nightly job come first. The first machine is the operator's: it is always on,
/// and its clock is right.
const NAMES: [&str; 6] = ["server", LAPTOP, "home", "nas", "office", "attic"];
const WRITERS: usize = 3;
const OPERATOR: usize = 0;

/// The replicas of each chunk. Each history has at least this many storing members.
const REPLICAS: usize = 3;

#[test]
#[ignore = "the gate runs it"]
fn three_histories_of_members_keep_each_acknowledged_version() {
    // Seed 9 cuts a writer off for more than a week.
    run_all([2, 3, 9]);
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn many_histories_of_members_keep_each_acknowledged_version() {
    run_all(seeds_from("KAD_HISTORY_SEEDS", 4..=103));
}

fn run_all(seeds: impl IntoIterator<Item = u64, IntoIter: Send>) {
    check_seeds(seeds, 3, |seed| {
        let history = async |network| Box::pin(History::new(seed, network).await.run()).await;
        testing::run(seed, history);
    });
}

/// A fault that loses no data.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Disturbance {
    /// These machines are cut off from the other machines.
    Partition(Vec<usize>),
    /// This machine runs only for a few minutes a night.
    ShortUptime(usize),
    WrongClock(usize, i64),
    /// The job of this machine gets no input.
    UnmountedDisk(usize),
}

/// A lost machine that the operator has not dealt with.
#[derive(Debug, Clone, Copy)]
enum Loss {
    Destroyed(usize),
    Damaged,
    Stolen(usize, UnixTime),
}

struct History {
    seed: u64,
    random: blake3::OutputReader,
    network: Network,
    day: u64,
    machines: Vec<Machine>,
    /// The next input of each writer.
    inputs: Vec<Vec<u8>>,
    /// The contents of all files that may be pinned.
    contents: BTreeMap<Key, Vec<u8>>,
    /// The versions that must stay readable, each with its writer.
    promised: BTreeMap<Key, usize>,
    /// Each with the day on which it ends.
    disturbances: Vec<(Disturbance, u64)>,
    loss: Option<(Loss, u64)>,
    /// Whether all members were healthy after the last loss.
    may_lose: bool,
    /// An earlier state of a machine's disk.
    image: Option<(usize, Arc<Counting>)>,
}

impl History {
    async fn new(seed: u64, network: Network) -> Self {
        let delay = std::time::Duration::from_millis;
        network.set_latency(delay(10)..=delay(50));
        let machines = start_all(&network, &NAMES[..4 + seed as usize % 3]).await;
        let mut history = Self {
            seed,
            random: blake3::Hasher::new()
                .update(&seed.to_le_bytes())
                .finalize_xof(),
            network,
            day: 0,
            machines,
            inputs: Vec::new(),
            contents: BTreeMap::new(),
            promised: BTreeMap::new(),
            disturbances: Vec::new(),
            loss: None,
            may_lose: true,
            image: None,
        };
        history.inputs = (0..WRITERS).map(|_| history.bytes(12 * CHUNK)).collect();
        history
    }

    async fn run(mut self) {
        let days = 20 + self.below(41) as u64;
        while self.day < days {
            self.day += 1;
            self.end_faults(self.day).await;
            self.begin_fault().await;
            self.night().await;
            pass(&self.network, DAY).await;
            self.check().await;
        }
        self.end_faults(u64::MAX).await;
        self.network.sleep(HOUR).await;
        for machine in &self.machines {
            self.drop_damaged_sole_replicas(machine).await;
            let problems = machine.node.diagnostics().health().await.unwrap().problems;
            assert!(problems.is_empty(), "{}: {problems:?}", self.place(machine));
        }
        self.check().await;
        for writer in 0..WRITERS {
            assert!(
                self.job(writer).await,
                "{}: a put has failed",
                self.place(&self.machines[writer])
            );
        }
        self.lose_a_chunk_everywhere().await;
    }

    /// A wrong clock lets a chunk of a removed version outlast its other replicas. No other damage may
    /// be left.
    async fn drop_damaged_sole_replicas(&self, machine: &Machine) {
        let reader = |machine: &Machine| Internals::of(&machine.node).reader().clone();
        for slot in reader(machine).damaged(None, usize::MAX) {
            let holds = |other: &&Machine| reader(other).entry(&slot).unwrap().is_some();
            let holders = self.machines.iter().filter(holds).count();
            assert_eq!(holders, 1, "{}: not restored", self.place(machine));
        }
        machine.node.local_store().drop_damaged().await.unwrap();
    }

    fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.random.fill(&mut bytes);
        bytes
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::from(u16::from_le_bytes(self.bytes(2).try_into().unwrap())) % bound
    }

    fn place(&self, machine: &Machine) -> String {
        format!("seed {}, day {}, {}", self.seed, self.day, machine.name)
    }

    #[expect(clippy::print_stdout, reason = "a failed test shows its history")]
    fn log(&self, event: impl std::fmt::Debug) {
        println!("seed {}, day {}: {event:?}", self.seed, self.day);
    }

    fn has(&self, disturbance: &Disturbance) -> bool {
        self.disturbances
            .iter()
            .any(|(other, _)| other == disturbance)
    }

    /// Whether a machine is destroyed or stolen.
    fn is_gone(&self, index: usize) -> bool {
        matches!(self.loss, Some((Loss::Destroyed(lost) | Loss::Stolen(lost, _), _)) if lost == index)
    }

    /// The machines that the operator has, and that are on during the day.
    fn running(&self) -> Vec<usize> {
        let is_running =
            |index: &usize| !self.is_gone(*index) && !self.has(&Disturbance::ShortUptime(*index));
        (0..self.machines.len()).filter(is_running).collect()
    }

    async fn begin_fault(&mut self) {
        let running = self.running();
        if running == [OPERATOR] {
            return;
        }
        let other = running[1 + self.below(running.len() - 1)];
        let is_calm = self.disturbances.is_empty();
        let disturbance = match self.below(24) {
            _ if self.disturbances.len() == 2 => return,
            0 | 1 if is_calm => {
                let second = running[self.below(running.len())];
                let side = [other, second].map(|index| &self.machines[index].node);
                self.network.partition(side);
                Disturbance::Partition(vec![other, second])
            }
            2 => Disturbance::ShortUptime(other),
            3 => {
                let offset = [-400, -2, 2, 9, 400][self.below(5)] * DAY.as_secs() as i64;
                self.network
                    .set_clock_offset(&self.machines[other].node, offset);
                Disturbance::WrongClock(other, offset)
            }
            4 => Disturbance::UnmountedDisk(self.below(WRITERS)),
            5 => {
                self.image = Some((other, self.machines[other].disk_image()));
                return;
            }
            choice @ 6..=11 if self.may_lose => return self.lose(choice, other).await,
            _ => return,
        };
        let longest = match disturbance {
            Disturbance::Partition(_) | Disturbance::ShortUptime(_) => 14,
            Disturbance::WrongClock(..) | Disturbance::UnmountedDisk(_) => 4,
        };
        let end = self.day + 1 + self.below(longest) as u64;
        self.log((&disturbance, end));
        self.disturbances.push((disturbance, end));
    }

    async fn lose(&mut self, choice: usize, index: usize) {
        self.may_lose = false;
        let loss = match (choice, self.image.take()) {
            (6 | 7, Some((index, image))) => {
                self.log(("old image", index));
                let machine = &mut self.machines[index];
                machine.disk = image.clone();
                let restart = self
                    .network
                    .restart_with(&machine.node, |builder| builder.store(image));
                machine.node = app(restart.await.unwrap());
                return;
            }
            (8 | 9, _) if self.disturbances.is_empty() => {
                let before = self.network.now();
                self.network.sleep(MINUTE).await;
                self.steal(index).await;
                Loss::Stolen(index, before)
            }
            (10, _) => {
                let chunks = self.contents.values().flat_map(|bytes| bytes.chunks(CHUNK));
                for chunk in chunks.step_by(5) {
                    self.machines[index].damage(chunk);
                }
                Loss::Damaged
            }
            _ => {
                self.network.crash(&self.machines[index].node).await;
                Loss::Destroyed(index)
            }
        };
        let end = self.day + 2 + self.below(3) as u64;
        self.log((loss, index, end));
        self.loss = Some((loss, end));
    }

    /// The thief removes what it can, forges a version, and fills the stores.
    async fn steal(&mut self, index: usize) {
        let thief = self.machines[index].clone();
        for pin in pins(&thief.node).await {
            let _ = thief.node.names().remove(&pin.label.parse().unwrap()).await;
            let _ = thief.node.pins().remove(pin.key, None).await;
        }
        thief.put_version(&self.bytes(CHUNK)).await.unwrap();
        for _ in 0..self.below(3) * 10 {
            let junk = self.bytes(MAX_STORAGE as usize / 16);
            let put = thief
                .node
                .pins()
                .put("junk", &junk[..], PutFileOptions::default(), |_| ());
            let _ = put.await;
        }
    }

    /// Ends the faults that are due. The operator deals with a loss only after all disturbances.
    async fn end_faults(&mut self, day: u64) {
        let loss = self.loss.filter(|(_, end)| *end <= day);
        let is_due = |(_, end): &mut (Disturbance, u64)| *end <= day || loss.is_some();
        for (disturbance, _) in Vec::from_iter(self.disturbances.extract_if(.., is_due)) {
            match disturbance {
                Disturbance::Partition(_) => self.network.heal(),
                Disturbance::ShortUptime(index) if !self.is_gone(index) => {
                    self.machines[index].restart(&self.network).await;
                }
                Disturbance::WrongClock(index, _) => {
                    self.network.set_clock_offset(&self.machines[index].node, 0);
                }
                Disturbance::ShortUptime(_) | Disturbance::UnmountedDisk(_) => {}
            }
        }
        if let Some((loss, _)) = loss {
            self.network.sleep(10 * MINUTE).await;
            self.deal_with(loss).await;
            self.loss = None;
        }
    }

    /// Does what the guide for members says.
    async fn deal_with(&mut self, loss: Loss) {
        let authority = authority();
        let operator = self.machines[OPERATOR].clone();
        let (Loss::Destroyed(index) | Loss::Stolen(index, _)) = loss else {
            operator
                .node
                .pins()
                .verify(PinFilter::All, |_| ())
                .await
                .unwrap();
            return;
        };
        let name = self.machines[index].name.clone();
        let members = operator.node.members();
        members
            .revoke_now(&authority, &name.clone().into())
            .await
            .unwrap();
        self.network.crash(&self.machines[index].node).await;
        if let Loss::Stolen(_, before) = loss {
            let pins = operator.node.pins().authority(&authority).unwrap();
            pins.recover(&name, before, true).await.unwrap();
            self.network.sleep(10 * MINUTE).await;
            for other in self.running() {
                self.machines[other]
                    .node
                    .pins()
                    .collect_garbage(false)
                    .await
                    .unwrap();
            }
        }
        self.image = None;
        self.machines[index] = operator.add_heir(&self.network, &name).await;
        // A machine counts from its first contact, so the operator stays until it has joined.
        self.network.sleep(MINUTE).await;
    }

    async fn night(&mut self) {
        let is_short =
            |index: &usize| self.has(&Disturbance::ShortUptime(*index)) && !self.is_gone(*index);
        let short = Vec::from_iter((0..self.machines.len()).filter(is_short));
        for &index in &short {
            self.machines[index].restart(&self.network).await;
        }
        self.network.sleep(MINUTE).await;
        for writer in 0..WRITERS {
            if !self.is_gone(writer) {
                self.job(writer).await;
            }
        }
        self.network.sleep(3 * MINUTE).await;
        for index in short {
            self.network.crash(&self.machines[index].node).await;
        }
    }

    /// Does what `file put --name docs` does, on most nights with `--keep`. Returns whether the version has
    /// all its replicas.
    async fn job(&mut self, writer: usize) -> bool {
        let start = self.below(8) * CHUNK;
        let changed = self.bytes(4 * CHUNK);
        self.inputs[writer][start..][..changed.len()].copy_from_slice(&changed);
        let mut input = self.inputs[writer].clone();
        if self.has(&Disturbance::UnmountedDisk(writer)) {
            input.clear();
        }
        let machine = self.machines[writer].clone();
        let stored = match machine.put_version(&input).await {
            Ok((stored, _)) => stored,
            Err(PinError::NotShared { file, .. }) => {
                self.contents.insert(file.key, input);
                return false;
            }
            Err(_) => return false,
        };
        self.contents.insert(stored.key, input.clone());
        if !stored.replicas.is_complete() {
            return false;
        }
        // A version that lacks content or replicas is no reason to give up older versions.
        let is_good = !input.is_empty() && stored.replicas.replicas >= REPLICAS;
        if is_good {
            self.promised.insert(stored.key, writer);
        } else {
            self.log((writer, input.len(), &stored.replicas));
        }
        if let keep @ 1.. = self.below(4) {
            let name = docs();
            let dropped = machine
                .node
                .names()
                .prune(&name, stored.key, keep as u16)
                .await;
            for version in dropped.unwrap().iter().filter(|_| is_good) {
                self.promised.remove(&version.key);
            }
        }
        true
    }

    async fn check(&mut self) {
        let running = self.running();
        let mut healthy = 0;
        for &index in &running {
            let machine = &self.machines[index];
            assert!(
                machine.used_bytes().await <= MAX_STORAGE,
                "{}",
                self.place(machine)
            );
            if machine.is_healthy().await {
                self.check_is_truly_healthy(machine).await;
                healthy += 1;
            }
        }
        self.may_lose |= healthy == self.machines.len() && self.loss.is_none();

        for (key, writer) in &self.promised {
            let is_on_a_disk = |chunk| {
                let mut machines = self.machines.iter().enumerate();
                machines
                    .any(|(index, machine)| !self.is_gone(index) && machine.has_good_chunk(chunk))
            };
            let place = self.place(&self.machines[*writer]);
            assert!(
                self.contents[key].chunks(CHUNK).all(is_on_a_disk),
                "{place}: {key} is lost"
            );
        }
        let is_harmless =
            |(fault, _): &(Disturbance, u64)| matches!(fault, Disturbance::UnmountedDisk(_));
        if self.disturbances.iter().all(is_harmless) {
            let reader = running[self.below(running.len())];
            self.check_reads(&self.machines[reader]).await;
        }
    }

    /// Each promised version is pinned and readable, except for those of a thief's member.
    async fn check_reads(&self, reader: &Machine) {
        let place = self.place(reader);
        let pinned = pins(&reader.node).await;
        for (key, writer) in &self.promised {
            if !matches!(self.loss, Some((Loss::Stolen(stolen, _), _)) if stolen == *writer) {
                assert!(
                    pinned.iter().any(|pin| pin.key == *key),
                    "{place}: {key} has no pin"
                );
                let bytes = read(&reader.node, *key)
                    .await
                    .unwrap_or_else(|error| panic!("{place}: {error}"));
                assert!(bytes == self.contents[key], "{place}: {key} differs");
            }
        }
    }

    /// Each chunk of each pin of a healthy member is on two disks.
    async fn check_is_truly_healthy(&self, machine: &Machine) {
        for pin in pins(&machine.node).await {
            let chunks = self.contents.get(&pin.key).map(|bytes| bytes.chunks(CHUNK));
            for chunk in chunks.into_iter().flatten() {
                let replicas = self.machines.iter().filter(|other| other.has_chunk(chunk));
                assert!(
                    replicas.count() >= 2,
                    "{}: {} is not healthy",
                    self.place(machine),
                    pin.key
                );
            }
        }
    }

    /// No member stays healthy once the holders of a chunk have found all its replicas damaged.
    async fn lose_a_chunk_everywhere(&mut self) {
        let start = self.below(12) * CHUNK;
        let chunk = &self.inputs[OPERATOR][start..][..CHUNK];
        for machine in &self.machines {
            machine.damage(chunk);
        }
        let key = kad_core::record::immutable_key(Content::CHUNK, chunk);
        let holders = self.machines[OPERATOR]
            .node
            .diagnostics()
            .holders(key, Kind::Immutable)
            .await;
        assert!(holders.unwrap().is_empty());
        self.network.sleep(MINUTE).await;
        for machine in &self.machines {
            assert!(
                !machine.is_healthy().await,
                "{}: a chunk is missing",
                self.place(machine)
            );
        }
    }
}
