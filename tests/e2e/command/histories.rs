//! Seeded histories of daemons that get no option but their address, their directory, the name of the
//! network and one bootstrap node. They join, leave, stop, crash, hang, and lose or restore their disks,
//! while commands read and write.
//!
//! The oracle is that of `history/roster.rs`, which has partitions and many more seeds, in virtual time.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, thread};

use kad_test_support::{check_seeds, seeds_from};
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::command::process::{Daemon, kad_node, outcome, path, run, text, until};
use crate::history::register::Register;

const KEYS: usize = 6;
const STEPS: usize = 12;
const MAX_MACHINES: usize = 6;

/// The shortest time for which commands run during a step.
const STEP_TIME: Duration = Duration::from_secs(2);

/// The options with which a command reaches the network.
type Route = Vec<String>;

struct Machine {
    daemon: Option<Daemon>,
    address: String,
    data: PathBuf,
}

struct Cluster<'a> {
    seed: u64,
    root: &'a Path,
    machines: Vec<Machine>,
    started: usize,
    lost_disks: usize,
}

impl Cluster<'_> {
    fn network(&self) -> String {
        format!("--network=history-{}", self.seed)
    }

    fn add(&mut self) {
        self.started += 1;
        // Port 0 never yields a port below 32,768, so the address stays free while the machine is stopped.
        let port = 20_000 + std::process::id() % 10_000;
        self.machines.push(Machine {
            daemon: None,
            address: format!("127.28.{}.{}:{port}", self.seed % 256, self.started),
            data: self.root.join(self.started.to_string()),
        });
        self.start(self.machines.len() - 1);
    }

    fn start(&mut self, index: usize) {
        let mut command = kad_node();
        command.args(["run", &self.network()]);
        if index > 0 {
            command.args(["--bootstrap", &self.machines[0].address]);
        }
        let machine = &mut self.machines[index];
        command.args(["--listen", &machine.address, "--data", path(&machine.data)]);
        machine.daemon = Some(Daemon::spawn_with_log(&mut command, "warn"));
    }

    fn stop(&mut self, index: usize, signal: Signal) {
        if let Some(daemon) = self.machines[index].daemon.take() {
            daemon.stop(signal);
        }
    }

    fn start_all(&mut self) {
        for index in 0..self.machines.len() {
            if self.machines[index].daemon.is_none() {
                self.start(index);
            }
        }
    }

    fn daemons(&self) -> impl Iterator<Item = &Daemon> {
        let machines = self.machines.iter();
        machines.filter_map(|machine| machine.daemon.as_ref())
    }

    /// Commands use each running daemon, or join through it with a node of their own.
    fn routes(&self) -> Vec<[Route; 2]> {
        let routes = |daemon: &Daemon| {
            let data = format!("--data={}", text(&daemon.started["data"]));
            [vec![data], vec![self.network(), daemon.bootstrap()]]
        };
        self.daemons().map(routes).collect()
    }

    /// Whether one disk may be lost: all machines are healthy, and at least three vote.
    fn can_lose_a_disk(&self) -> bool {
        self.daemons().all(|daemon| {
            let status = daemon.run(&["status", "--json"]).last_json();
            let machines = status["roster"]["machines"].as_array();
            let voters =
                (machines.into_iter().flatten()).filter(|machine| machine["role"] == "voter");
            status["health"] == "healthy" && voters.count() >= 3
        })
    }

    fn step(&mut self, rng: &mut StdRng) {
        let index = rng.random_range(0..self.machines.len());
        let data = self.machines[index].data.clone();
        let backup = data.with_extension("backup");
        match rng.random_range(0..10) {
            0 if self.machines.len() < MAX_MACHINES => self.add(),
            1 | 2 => self.stop(
                index,
                *[Signal::SIGKILL, Signal::SIGTERM].choose(rng).unwrap(),
            ),
            3 => {
                let hanging = Vec::from_iter(self.daemons().filter(|_| rng.random_ratio(1, 3)));
                hanging
                    .iter()
                    .for_each(|daemon| daemon.signal(Signal::SIGSTOP));
                thread::sleep(Duration::from_secs(6));
                hanging
                    .iter()
                    .for_each(|daemon| daemon.signal(Signal::SIGCONT));
            }
            4 => self.start_all(),
            // The first machine stays, as the bootstrap node of the others.
            5 if index > 0 => {
                self.start_all();
                if run(&["admin", "leave", "--data", path(&data)])
                    .status
                    .success()
                {
                    self.machines.remove(index);
                }
            }
            6 | 7 if index > 0 => {
                self.start_all();
                thread::sleep(STEP_TIME);
                if self.can_lose_a_disk() {
                    self.lost_disks += 1;
                    self.stop(index, Signal::SIGKILL);
                    fs::remove_dir_all(&data).unwrap();
                    if backup.exists() {
                        fs::rename(&backup, &data).unwrap();
                    }
                    self.start(index);
                    // A restore is undetectable while the peers that know better are down.
                    run(&["status", "--wait", "--data", path(&data)]);
                }
            }
            _ => {
                self.stop(index, Signal::SIGKILL);
                if !backup.exists() {
                    let copied = Command::new("cp").arg("-a").args([&data, &backup]).status();
                    assert!(copied.unwrap().success());
                }
                self.start(index);
            }
        }
    }
}

struct Oracle {
    keys: [Register; KEYS],
    writes: usize,
    confirmed_reads: usize,
    key_file: PathBuf,
    owner: String,
    /// The versions that a swap has replaced.
    swapped: Vec<u64>,
}

impl Oracle {
    fn new(root: &Path) -> Self {
        let key_file = root.join("owner.key");
        let key = run(&["admin", "key", "new", "--json", "--out", path(&key_file)]).json();
        Self {
            keys: Default::default(),
            writes: 0,
            confirmed_reads: 0,
            key_file,
            owner: text(&key["id"]),
            swapped: Vec::new(),
        }
    }

    /// Returns whether the read was confirmed.
    fn read(&mut self, route: &Route, key: usize) -> bool {
        let read = outcome(spawn(route, &["get", &key.to_string()]));
        let found = read.last_json();
        if !read.status.success() && found["code"] != "not_found" {
            return false;
        }
        let value = read.status.success().then(|| text(&found["value"]));
        self.keys[key].check(key, value);
        self.confirmed_reads += 1;
        true
    }

    /// Returns whether the write was acknowledged.
    fn write(&mut self, route: &Route, key: usize, is_deletion: bool) -> bool {
        self.writes += 1;
        let value = (!is_deletion).then(|| self.writes.to_string());
        let written = outcome(match &value {
            Some(value) => spawn(route, &["put", &key.to_string(), value]),
            None => spawn(route, &["rm", &key.to_string()]),
        });
        self.keys[key].write(value, written.status.success());
        written.status.success()
    }

    /// Lets two commands swap the version that the first route has read.
    fn race(&mut self, routes: [&Route; 2]) {
        let name = format!("lock@{}", self.owner);
        let found = outcome(spawn(routes[0], &["record", "get", &name])).last_json();
        let version = found["version"].as_u64().unwrap_or(0);
        let expected = format!("--expected={version}");
        let signer = format!("--sign-with={}", path(&self.key_file));

        let swaps = [(routes[0], "a"), (routes[1], "b")].map(|(route, value)| {
            spawn(route, &["record", "put", "lock", value, &expected, &signer])
        });
        for _ in (swaps.map(outcome).iter()).filter(|swap| swap.status.success()) {
            assert!(
                !self.swapped.contains(&version),
                "two swaps of version {version} have won"
            );
            self.swapped.push(version);
        }
    }

    fn operate(&mut self, routes: &[[Route; 2]], rng: &mut StdRng) {
        let (Some(routes), Some(other)) = (routes.choose(rng), routes.choose(rng)) else {
            return thread::sleep(STEP_TIME);
        };
        let route = &routes[usize::from(rng.random_ratio(1, 4))];
        let key = rng.random_range(0..KEYS);
        match rng.random_range(0..10) {
            0..4 => drop(self.read(route, key)),
            4..8 => drop(self.write(route, key, false)),
            8 => drop(self.write(route, key, true)),
            _ => self.race([&routes[1], &other[1]]),
        }
    }
}

fn spawn(route: &Route, arguments: &[&str]) -> std::process::Child {
    let mut command = kad_node();
    command.args(arguments).args(route).arg("--json");
    command.spawn().unwrap()
}

/// Returns the numbers of confirmed reads, won swaps and lost disks during the steps.
fn check_history(seed: u64) -> [usize; 3] {
    let root = tempfile::tempdir().unwrap();
    let mut rng = StdRng::seed_from_u64(seed);
    let mut clients = StdRng::seed_from_u64(!seed);
    let mut oracle = Oracle::new(root.path());
    let mut cluster = Cluster {
        seed,
        root: root.path(),
        machines: Vec::new(),
        started: 0,
        lost_disks: 0,
    };
    for _ in 0..=seed % 5 {
        cluster.add();
    }

    for _ in 0..STEPS {
        let routes = cluster.routes();
        let began = Instant::now();
        thread::scope(|scope| {
            let step = scope.spawn(|| cluster.step(&mut rng));
            while !step.is_finished() || began.elapsed() < STEP_TIME {
                oracle.operate(&routes, &mut clients);
            }
        });
    }
    let counts = [
        oracle.confirmed_reads,
        oracle.swapped.len(),
        cluster.lost_disks,
    ];

    cluster.start_all();
    for [route, _] in cluster.routes() {
        for key in 0..KEYS {
            until("a read is confirmed", || oracle.read(&route, key));
        }
        until("a write succeeds", || oracle.write(&route, 0, false));
    }
    counts
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn histories_of_daemons_without_options_lose_no_write() {
    let all = Mutex::new(Vec::new());
    check_seeds(seeds_from("KAD_DAEMON_SEEDS", 0..=9), 2, |seed| {
        let counts = check_history(seed);
        all.lock().unwrap().push(counts);
    });

    let all = all.into_inner().unwrap();
    let [reads, swaps, disks] =
        [0, 1, 2].map(|n| all.iter().map(|counts| counts[n]).sum::<usize>());
    eprintln!("{reads} confirmed reads, {swaps} won swaps, {disks} lost disks");
    assert!(reads >= 10 * all.len() && swaps >= all.len() && disks >= all.len() / 10);
}
