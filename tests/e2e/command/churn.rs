#![allow(clippy::print_stdout, reason = "--nocapture shows the report")]
//! No acknowledged record is lost while thirty daemons are killed and restarted.
//!
//! Time is compressed: two seconds stand for an hour of a daemon's intervals, and a minute for the
//! day between two republications, which is also the median session. `KAD_CHURN` sets the duration
//! in seconds; the default is 60.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use futures::future::join_all;
use kad_core::{Key, Keypair};
use kad_node::files::{GetFileOptions, PutFileOptions};
use kad_node::{AppNode, Node};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::command::machines::Machines;
use crate::command::process::{DEADLINE, http, text};
use crate::history::check::{Guarantee, History, check, tally};
use crate::history::client::Client;

const DAEMONS: usize = 30;
/// Files that are stored before the first node is killed; one in ten has several chunks.
const FILES: u64 = 300;
const K: u16 = 8;
/// Signed records that are updated during the churn.
const OWNERS: u8 = 5;
/// Seconds between two republications, and the median of the sessions.
const REPUBLISH: f64 = 60.0;
/// Seconds until a killed node is restarted.
const DOWNTIME: std::ops::Range<f64> = 3.0..15.0;

const CONFIG: &str = "\
metrics = \"127.0.0.1:0\"
[intervals]
refresh = \"1s\"
repair = \"2s\"
republish = \"60s\"
";

/// SplitMix64, so that every run kills the same nodes.
struct Rng(u64);

impl Rng {
    fn share(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// A session: exponential, half of them shorter than a republication.
    fn session(&mut self) -> Duration {
        Duration::from_secs_f64(-(1.0 - self.share()).log2() * REPUBLISH)
    }

    fn absence(&mut self) -> Duration {
        Duration::from_secs_f64(DOWNTIME.start + self.share() * (DOWNTIME.end - DOWNTIME.start))
    }
}

/// The state of a machine that is killed and restarted with the same data directory.
#[derive(Clone)]
struct Session {
    /// When the machine is killed or restarted next.
    next: Instant,
    /// Its last report of repair traffic since its start.
    reported: u64,
}

struct Network {
    machines: Machines,
    /// One for each machine.
    sessions: Vec<Session>,
    rng: Rng,
    kills: usize,
    short: usize,
    /// Repair traffic in bytes of earlier sessions.
    repaired: u64,
}

impl Network {
    fn new() -> Self {
        let mut machines = Machines::with_config("private", K, CONFIG, 3);
        for _ in 0..DAEMONS {
            machines.add(None);
        }
        let session = Session {
            next: Instant::now(),
            reported: 0,
        };
        Self {
            machines,
            sessions: vec![session; DAEMONS],
            rng: Rng(7),
            kills: 0,
            short: 0,
            repaired: 0,
        }
    }

    fn schedule(&mut self) {
        let now = Instant::now();
        for session in &mut self.sessions {
            session.next = now + self.rng.session();
        }
    }

    /// Kills and restarts daemons that are due.
    fn tick(&mut self) {
        for number in 0..DAEMONS {
            if self.sessions[number].next > Instant::now() {
                continue;
            }
            let duration = if self.machines.all[number].daemon.is_some() {
                self.note_repair(number);
                self.machines.all[number].stop(Signal::SIGKILL);
                self.repaired += std::mem::take(&mut self.sessions[number].reported);
                self.kills += 1;
                self.rng.absence()
            } else {
                self.machines.launch(number);
                let session = self.rng.session();
                self.short += usize::from(session.as_secs_f64() < REPUBLISH);
                session
            };
            self.sessions[number].next = Instant::now() + duration;
        }
    }

    fn note_repair(&mut self, number: usize) {
        if let Some(daemon) = &self.machines.all[number].daemon {
            // Unlike `status`, a scrape waits at most 2 s for a health check.
            let metrics = http(
                &text(&daemon.started["metrics"]),
                "GET /metrics",
                "Host: localhost",
            );
            let bytes = metrics
                .lines()
                .find_map(|line| line.strip_prefix("kad_repair_bytes_total "));
            self.sessions[number].reported = bytes.unwrap().parse::<f64>().unwrap() as u64;
        }
    }

    /// Repair traffic of all daemons in bytes.
    fn repair_bytes(&mut self) -> u64 {
        (0..DAEMONS).for_each(|number| self.note_repair(number));
        let reported = self.sessions.iter().map(|session| session.reported);
        self.repaired + reported.sum::<u64>()
    }

    /// Bytes of records on running daemons.
    fn stored_bytes(&self) -> u64 {
        let running = self.machines.running();
        running.map(|machine| machine.figure("record_bytes")).sum()
    }
}

/// The bytes of a file: a few hundred to a few thousand, of every tenth several chunks.
fn content(number: u64) -> Vec<u8> {
    let length = match number % 10 {
        0 => 270_000 + 900 * number as usize,
        n => 100 + 700 * n as usize + number as usize,
    };
    let mut bytes = vec![0; length];
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(&number.to_be_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

/// Stores a file. Returns its key if enough replicas were acknowledged.
async fn put(node: &AppNode, number: u64) -> Option<Key> {
    let options = PutFileOptions::default();
    let stored = node
        .files()
        .put(&content(number)[..], options, |_| ())
        .await;
    stored.ok().map(|stored| stored.key)
}

async fn reads_back(node: &AppNode, number: u64, key: Key) -> bool {
    let mut bytes = Vec::new();
    let got = node
        .files()
        .get(key, &mut bytes, GetFileOptions::default(), |_| ())
        .await;
    got.is_ok() && bytes == content(number)
}

/// A signed record with one writer.
struct SignedRecord {
    owner: Keypair,
    history: Arc<History>,
}

impl SignedRecord {
    fn new(number: u8) -> Self {
        Self {
            owner: Keypair::from_secret(&[number; 32]),
            history: Arc::default(),
        }
    }

    fn client(&self, number: usize, node: &Node) -> Client {
        Client::new(number, node, &self.owner, &self.history)
    }

    /// Reads it through all clients until they agree, and returns violated guarantees.
    async fn check_final_state(&self, nodes: &[AppNode]) {
        let clients: Vec<_> = (10..)
            .zip(nodes)
            .map(|(number, node)| self.client(number, node))
            .collect();
        let deadline = Instant::now() + DEADLINE;
        let rest = loop {
            let rest = self.history.now();
            let found = join_all(clients.iter().map(Client::read)).await;
            let found: Result<Vec<_>, _> = found.into_iter().collect();
            match found {
                Ok(found) if found.iter().all(|one| *one == found[0]) => break rest,
                found => assert!(Instant::now() < deadline, "readers do not agree: {found:?}"),
            }
        };
        let operations = self.history.operations();
        assert_eq!(
            check(&operations, Guarantee::Always, rest),
            [],
            "{:?}",
            tally(&operations)
        );
        assert!(
            tally(&operations).contains_key("acknowledged"),
            "nothing was written"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the whole machine: .ci/long churn"]
async fn acknowledged_records_survive_daemons_that_are_killed_and_restarted() {
    let seconds = std::env::var("KAD_CHURN").map_or(60, |seconds| {
        seconds.parse().expect("KAD_CHURN is in seconds")
    });
    let mut network = Network::new();
    let writer = network.machines.client().await;
    let reader = network.machines.client().await;
    let mut files = BTreeMap::new();
    for number in 0..FILES {
        files.insert(
            number,
            put(&writer, number).await.expect("no node was killed yet"),
        );
    }
    let before = network.repair_bytes();
    let stored = network.stored_bytes();

    network.schedule();
    let over = Arc::new(AtomicBool::new(false));
    let churning = thread::spawn({
        let over = over.clone();
        move || {
            while !over.load(Ordering::Relaxed) {
                network.tick();
                // The pace of the churn, not a synchronisation.
                thread::sleep(Duration::from_millis(50));
            }
            network
        }
    });
    let signed_records: Vec<SignedRecord> = (1..=OWNERS).map(SignedRecord::new).collect();
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut round = 0;
    let mut tried = FILES;
    while Instant::now() < end {
        round += 1;
        // Every tenth version deletes.
        let write = async |signed: &SignedRecord| match round % 10 {
            0 => signed.client(0, &writer).delete(round).await,
            _ => {
                signed
                    .client(0, &writer)
                    .write(round, &format!("version {round}"))
                    .await
            }
        };
        let writes = signed_records.iter().map(write);
        let reads = signed_records
            .iter()
            .map(async |signed| signed.client(1, &reader).read().await);
        let (_, _, key) = futures::join!(join_all(writes), join_all(reads), put(&writer, tried));
        files.extend(key.map(|key| (tried, key)));
        tried += 1;
        // More than one version per second is refused.
        tokio::time::sleep(Duration::from_millis(1500)).await;
    }
    over.store(true, Ordering::Relaxed);
    let mut network = tokio::task::spawn_blocking(move || churning.join().unwrap())
        .await
        .unwrap();

    // Killed nodes stay down. New clients read all records.
    let nodes = [
        network.machines.client().await,
        network.machines.client().await,
        network.machines.client().await,
    ];
    let mut missing = files.clone();
    let deadline = Instant::now() + DEADLINE;
    let mut late = 0;
    while !missing.is_empty() {
        let mut still = BTreeMap::new();
        for (&number, &key) in &missing {
            if !reads_back(&nodes[0], number, key).await {
                still.insert(number, key);
            }
        }
        late = late.max(still.len());
        assert!(
            still.is_empty() || Instant::now() < deadline,
            "{} files are lost: {still:?}",
            still.len()
        );
        missing = still;
    }
    for signed in &signed_records {
        signed.check_final_state(&nodes).await;
    }
    let repaired = network.repair_bytes() - before;
    let reported: BTreeMap<_, _> = signed_records
        .iter()
        .map(|signed| tally(&signed.history.operations()))
        .fold(BTreeMap::new(), |mut all, one| {
            one.into_iter()
                .for_each(|(what, count)| *all.entry(what).or_insert(0) += count);
            all
        });
    let report: Value = json!({
        "seconds": seconds,
        "kills": network.kills,
        "sessions_shorter_than_republish": network.short,
        "files": files.len(),
        "files_not_acknowledged": tried as usize - files.len(),
        "files_read_late": late,
        "signed": reported,
        "stored_bytes": stored,
        "repair_bytes": repaired,
        "repair_bytes_per_stored_byte": repaired as f64 / stored as f64,
    });
    println!("{report}");
    assert!(network.kills > 0, "no node was killed in {seconds} seconds");
}
