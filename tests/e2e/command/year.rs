//! The operator's year: one to five daemons, random steps, and no acknowledged file is lost. Also
//! the cases that need gigabytes.
//!
//! `KAD_YEAR_SEEDS` selects the seeds, such as `7` or `1-30`; `KAD_YEAR_BYTES` is the size of the
//! replacement test.
#![expect(clippy::print_stdout, reason = "the steps explain a failure")]

use std::fs;
use std::io::Read as _;
use std::process::Stdio;

use kad_test_support::{check_seeds, seeds_from};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::machines::{LARGE, Machines};
use crate::command::outcome::Outcome;
use crate::command::process::{kad_node, outcome, path, text, until};

const STEPS: usize = 50;
const MAX_MACHINES: usize = 5;

/// Sizes of files: one chunk, a short file, and a file with parity.
const SIZES: [usize; 3] = [1000, 100_000, 600_000];

#[derive(Debug, Clone, Copy)]
enum Step {
    Put,
    PutAtOnce,
    Pause,
    Fill,
    Add,
    Leave(usize),
    Stop(Signal),
    Wipe,
}

const CHOICES: [Step; 14] = [
    Step::Put,
    Step::Put,
    Step::Put,
    Step::PutAtOnce,
    Step::Pause,
    Step::Fill,
    Step::Add,
    Step::Add,
    Step::Add,
    Step::Leave(1),
    Step::Leave(2),
    Step::Stop(Signal::SIGTERM),
    Step::Stop(Signal::SIGKILL),
    Step::Wipe,
];

struct Year {
    machines: Machines,
    random: blake3::OutputReader,
}

impl Year {
    fn run(seed: u64) {
        let random = blake3::Hasher::new()
            .update(&seed.to_le_bytes())
            .finalize_xof();
        let mut year = Self {
            machines: Machines::start(&[LARGE]),
            random,
        };
        let started = std::time::Instant::now();
        let mut deck = Vec::new();
        year.machines.put(0, SIZES[2]).json();
        for number in 1..=STEPS {
            // Steps are drawn without replacement, so that each kind occurs in every year.
            if deck.is_empty() {
                deck.extend(CHOICES);
            }
            let step = deck.swap_remove(year.below(deck.len()));
            let limits: Vec<_> = year
                .machines
                .all
                .iter()
                .flat_map(|machine| machine.limit)
                .collect();
            println!(
                "seed {seed}, step {number} after {:.0?}: {step:?} with the limits {limits:?}",
                started.elapsed()
            );
            year.take(step);
        }
        year.settle();
        let reader = year.any();
        year.machines.assert_readable(reader);
        println!(
            "seed {seed}: all {} files are readable",
            year.machines.acknowledged.len()
        );
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Put => self.put(),
            Step::PutAtOnce => {
                let through = self.any();
                let puts: Vec<_> = (0..32)
                    .map(|number| self.machines.start_put(through, SIZES[number % 2]))
                    .collect();
                for put in puts {
                    let outcome = self.machines.finish_put(put);
                    self.check(&outcome);
                }
            }
            Step::Pause => {
                let through = self.any();
                let first = self.any();
                let put = self.machines.start_put(through, 1_000_000);
                Machines::pause(&self.machines.all[first..]);
                let outcome = self.machines.finish_put(put);
                self.check(&outcome);
            }
            Step::Fill => self.fill(),
            Step::Add if self.machines.all.len() == MAX_MACHINES => self.leave(1),
            Step::Add => self.add(),
            Step::Leave(count) => self.leave(count),
            Step::Stop(signal) => self.stop(signal),
            Step::Wipe => {
                self.settle();
                let index = self.any();
                self.machines.wipe(index);
                if self.machines.all.len() == 2 {
                    self.recover(1 - index);
                }
                self.wait_for_first_repair(index);
            }
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        let mut bytes = [0; 2];
        self.random.fill(&mut bytes);
        usize::from(u16::from_le_bytes(bytes)) % limit
    }

    /// The index of a running machine.
    fn any(&mut self) -> usize {
        loop {
            let index = self.below(self.machines.all.len());
            if self.machines.all[index].daemon.is_some() {
                return index;
            }
        }
    }

    /// The number of running machines that have space for everything.
    fn with_space(&self) -> usize {
        self.machines
            .running()
            .filter(|machine| machine.limit == LARGE)
            .count()
    }

    fn put(&mut self) {
        let through = self.any();
        let size = SIZES[self.below(SIZES.len())];
        let outcome = self.machines.put(through, size);
        self.check(&outcome);
    }

    /// A put must succeed if most machines run and have space, and must not claim more than it has
    /// made.
    #[track_caller]
    fn check(&self, put: &Outcome) {
        let all = self.machines.all.len();
        let result = put.last_json();
        if !put.status.success() {
            assert!(
                put.status.code() == Some(1) && 2 * self.with_space() <= all,
                "{put:?}"
            );
            return;
        }
        let replicas = result["replicas"].as_u64().unwrap() as usize;
        assert!(
            2 * replicas > all
                && replicas >= self.with_space()
                && result["replication_factor"] == all,
            "{put:?}"
        );
        assert_eq!(replicas < all, put.stderr.contains("warning: "), "{put:?}");
    }

    /// Leaves little space on one machine or on all, and stores files until it is used up.
    fn fill(&mut self) {
        let one = self.any();
        let are_all = self.below(3) == 0;
        for index in (0..self.machines.all.len()).filter(|index| are_all || *index == one) {
            let used = self.machines.all[index].figure("storage_used_bytes");
            self.machines.restart_with(index, Some(used + 1_000_000));
        }
        for _ in 0..3 {
            let put = self.machines.start_piped_put(one, SIZES[2]);
            let outcome = self.machines.finish_put(put);
            self.check(&outcome);
        }
    }

    fn add(&mut self) {
        let index = self.machines.add(LARGE);
        self.wait_for_first_repair(index);
    }

    /// An empty machine fetches records although no command has asked for its health.
    fn wait_for_first_repair(&self, index: usize) {
        until("the first repair begins", || {
            self.machines.all[index].figure("storage_used_bytes") > SIZES[2] as u64
        });
        self.machines.wait_until_all_vote();
    }

    /// Gives two machines space, and waits until all are healthy.
    fn settle(&mut self) {
        while self.with_space() < 2 {
            let full = self
                .machines
                .all
                .iter()
                .position(|machine| machine.limit != LARGE);
            match full.filter(|_| self.machines.all.len() == MAX_MACHINES || self.below(2) == 0) {
                Some(full) => self.machines.restart_with(full, LARGE),
                None => self.add(),
            }
        }
        self.machines.wait_until_healthy();
    }

    /// Whether each majority of the other machines includes one with space for all records.
    fn can_do_without(&self, first: usize, count: usize) -> bool {
        let all = &self.machines.all;
        let others = all[..first].iter().chain(&all[first + count..]);
        let with_space = others.filter(|machine| machine.limit == LARGE).count();
        2 * with_space >= all.len() - count
    }

    fn leave(&mut self, count: usize) {
        self.settle();
        let count = count.min(self.machines.all.len() - 1);
        let first = self.any();
        self.machines.all.rotate_left(first);
        let has_space = self.can_do_without(0, count);
        let leaving: Vec<_> = self.machines.all[..count]
            .iter()
            .map(|machine| machine.spawn(&["admin", "leave"]))
            .collect();
        let outcomes: Vec<_> = leaving.into_iter().map(outcome).collect();
        for (index, left) in outcomes.into_iter().enumerate().rev() {
            if left.status.success() {
                let machine = self.machines.all.remove(index);
                assert_eq!(machine.daemon.unwrap().wait().0, Some(0));
                fs::remove_dir_all(machine.data).unwrap();
            } else {
                assert!(left.status.code() == Some(1) && !has_space, "{left:?}");
            }
        }
    }

    /// Stops a machine and stores a file without it. Then the machine returns, or is gone for good.
    fn stop(&mut self, signal: Signal) {
        self.settle();
        let index = self.any();
        let last = self.machines.all[index].stop(signal);
        assert!(
            signal == Signal::SIGKILL || last["only_here"] == 0,
            "{last}"
        );
        self.put();
        if self.below(3) > 0 || !self.can_do_without(index, 1) {
            return self.machines.boot(index);
        }
        let gone = self.machines.all.remove(index);
        let other = self.any();
        if self.machines.all.len() == 1 {
            return self.recover(other);
        }
        self.machines.all[other]
            .run(&["admin", "forget", "--json", &gone.id])
            .json();
    }

    /// Continues with one of two machines, which is no majority.
    fn recover(&self, survivor: usize) {
        self.machines.all[survivor]
            .run(&["admin", "recover"])
            .text();
    }
}

#[test]
#[ignore = "slow: .ci/run and .ci/long year"]
fn no_acknowledged_file_is_lost_in_the_operators_year() {
    // A year mostly waits for its daemons.
    check_seeds(seeds_from("KAD_YEAR_SEEDS", 1..=1), 3, Year::run);
}

/// Stores a pseudorandom file of any size through the first machine, without a deadline. Returns
/// the result and the hash of the file.
fn put_large(machines: &Machines, bytes: u64) -> (Value, blake3::Hash) {
    let content = || blake3::Hasher::new().finalize_xof().take(bytes);
    let file = machines.directory().join("large");
    std::io::copy(&mut content(), &mut fs::File::create(&file).unwrap()).unwrap();
    let put = machines.all[0]
        .spawn(&["file", "put", "--json", path(&file)])
        .wait_with_output()
        .unwrap();
    assert!(put.status.success() && put.stderr.is_empty(), "{put:?}");
    fs::remove_file(file).unwrap();
    let hash = blake3::Hasher::new()
        .update_reader(content())
        .unwrap()
        .finalize();
    (serde_json::from_slice(&put.stdout).unwrap(), hash)
}

/// The hash of a file that is fetched through a machine.
fn fetch_large(machines: &Machines, index: usize, key: &Value) -> blake3::Hash {
    let mut command = kad_node();
    command.args([
        "file",
        "get",
        "--quiet",
        &text(key),
        "--data",
        path(&machines.all[index].data),
    ]);
    let mut get = command.stderr(Stdio::inherit()).spawn().unwrap();
    let hash = blake3::Hasher::new()
        .update_reader(get.stdout.take().unwrap())
        .unwrap()
        .finalize();
    assert!(get.wait().unwrap().success());
    hash
}

#[test]
#[ignore = "slow: .ci/long year"]
fn a_file_of_one_gigabyte_is_stored_with_the_default_limits() {
    let machines = Machines::start(&[None; 2]);
    let (stored, hash) = put_large(&machines, 1_000_000_000);
    assert_eq!(stored["replicas"], 2);
    assert_eq!(fetch_large(&machines, 1, &stored["key"]), hash);
}

#[test]
#[ignore = "slow: .ci/long year"]
fn a_replacement_node_fetches_gigabytes_in_one_repair_and_is_healthy_only_then() {
    let bytes: u64 =
        std::env::var("KAD_YEAR_BYTES").map_or(3_000_000_000, |bytes| bytes.parse().unwrap());
    let mut machines = Machines::start(&[Some(2 * bytes); 2]);
    // Parity adds a quarter.
    let (stored, hash) = put_large(&machines, bytes / 5 * 4);
    // The file has at least one index.
    let chunks = 1 + ["chunks", "parity"]
        .map(|kind| stored[kind].as_u64().unwrap())
        .iter()
        .sum::<u64>();
    let started = std::time::Instant::now();
    machines.wipe(1);
    machines.all[0].run(&["admin", "recover"]).text();
    let fetched = |machines: &Machines| machines.all[1].figure("records");
    // A health check would start another repair, so there is none until the last one.
    let mut so_far = 0;
    while so_far < chunks {
        until("the repair continues", || {
            std::thread::sleep(std::time::Duration::from_millis(200));
            fetched(&machines) > so_far
        });
        so_far = fetched(&machines);
    }
    println!("{chunks} chunks were fetched in {:.0?}", started.elapsed());

    machines.wipe(1);
    machines.all[0].run(&["admin", "recover"]).text();
    let mut degraded = 0;
    while machines.all[1].status()["health"] != "healthy" {
        degraded += 1;
        assert!(degraded < 1000, "the node never becomes healthy");
    }
    assert!(
        fetched(&machines) >= chunks,
        "healthy too early, after {degraded} checks"
    );
    machines.all[0].stop(Signal::SIGKILL);
    assert_eq!(fetch_large(&machines, 1, &stored["key"]), hash);
}
