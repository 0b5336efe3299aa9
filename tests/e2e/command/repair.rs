//! Records move to the closest nodes while daemons are killed, start and stop.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kad_core::{Key, Kind, NodeId, Parameters};
use kad_node::{ModePolicy, Node, PutOptions};

use crate::command::process::{DEADLINE, Daemon, path, run};

/// Replicas of a value, fewer than there are daemons.
const K: usize = 4;
const VALUES: usize = 60;

/// The delay of a repair after the arrival of a node, as in `kad-core`.
const ARRIVAL_DELAY: Duration = Duration::from_secs(1);

/// Daemons with a data directory each, which all know the first.
struct Network {
    disks: tempfile::TempDir,
    /// Interval of repair.
    interval: &'static str,
    daemons: Vec<Daemon>,
    started: usize,
}

impl Network {
    fn new(count: usize, interval: &'static str) -> Self {
        let mut network = Self {
            disks: tempfile::tempdir().unwrap(),
            interval,
            daemons: Vec::new(),
            started: 0,
        };
        let text = format!(
            "[parameters]\nk = {K}\n[intervals]\nrefresh = \"1s\"\nrepair = \"{interval}\"\n",
            interval = network.interval
        );
        std::fs::write(network.config(), text).unwrap();
        (0..count).for_each(|_| network.start());
        network
    }

    fn config(&self) -> std::path::PathBuf {
        self.disks.path().join("kad-node.toml")
    }

    /// Starts another daemon with an empty data directory.
    fn start(&mut self) {
        let disk = self.disks.path().join(self.started.to_string());
        self.started += 1;
        let mut arguments = vec![
            format!("--config={}", path(&self.config())),
            format!("--data={}", path(&disk)),
        ];
        let first = self.daemons.first().map(|first| first.address.clone());
        arguments.extend(first.map(|address| format!("--bootstrap={address}")));
        let mut daemon = Daemon::start(&arguments);
        if !self.daemons.is_empty() {
            daemon.wait_for_log("joined the network");
        }
        self.daemons.push(daemon);
    }

    /// Waits for the repairs that the arrival of a daemon has caused. They would hand over the
    /// records of a leaving daemon before that daemon sends any.
    fn finish_repairs_after_arrivals(&self) {
        // No event shows that a repair is scheduled.
        std::thread::sleep(ARRIVAL_DELAY);
        for index in 0..self.started {
            // This waits for a repair that begins after any running repair.
            let data = self.disks.path().join(index.to_string());
            run(&["status", "--wait", "--json", "--data", path(&data)]).json();
        }
    }

    async fn client(&self) -> Node {
        let parameters = Parameters {
            k: K as u16,
            ..Parameters::default()
        };
        let peer = self.daemons[0].address.parse::<kad_node::Peer>().unwrap();
        let builder = Node::builder()
            .parameters(parameters)
            .mode(ModePolicy::Client)
            .bootstrap(peer);
        let node = builder.spawn().await.unwrap();
        tokio::time::timeout(DEADLINE, node.joined())
            .await
            .unwrap()
            .unwrap();
        node
    }

    /// Stores values, and returns their keys.
    async fn filled(&self) -> Vec<Key> {
        let node = self.client().await;
        let mut keys = Vec::new();
        for n in 0..VALUES {
            let options = PutOptions::default().wait_for_all(true);
            keys.push(node.put(format!("value {n}"), options).await.unwrap().key);
        }
        node.shutdown().await.unwrap();
        keys
    }

    async fn reads_back(&self, keys: &[Key]) {
        let node = self.client().await;
        for (n, key) in keys.iter().enumerate() {
            let found = node.get(*key).await.unwrap().expect("it is there");
            assert_eq!(found.bytes, format!("value {n}"));
        }
        node.shutdown().await.unwrap();
    }

    /// The daemons closest to a key.
    fn closest(&self, key: Key) -> BTreeSet<NodeId> {
        let id = |daemon: &Daemon| daemon.id.parse::<NodeId>().unwrap();
        let mut ids: Vec<_> = self.daemons.iter().map(id).collect();
        ids.sort_by_key(|id| id.distance(key));
        ids.into_iter().take(K).collect()
    }

    /// Number of values that are missing on one of their closest daemons. The client is a new one,
    /// since a client avoids slow nodes for minutes.
    async fn lacking(&self, keys: &[Key]) -> usize {
        let node = self.client().await;
        let mut lacking = 0;
        for &key in keys {
            let holders = node.holders(key, Kind::Immutable).await.unwrap();
            let holders: BTreeSet<_> = holders
                .iter()
                .filter_map(|holder| holder.contact.as_ref())
                .map(|contact| contact.id)
                .collect();
            lacking += usize::from(!self.closest(key).is_subset(&holders));
        }
        node.shutdown().await.unwrap();
        lacking
    }

    /// Waits until at most a sixth of the values lacks a replica; without repair, two thirds would.
    /// The last ones may take long, until the routing tables of all daemons agree.
    async fn until_most_are_whole(&self, keys: &[Key]) {
        let started = Instant::now();
        // Each round waits for answers of all daemons.
        loop {
            let lacking = self.lacking(keys).await;
            if lacking <= VALUES / 6 {
                return;
            }
            assert!(
                started.elapsed() < DEADLINE,
                "{lacking} values still lack a replica"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_lost_with_killed_nodes_are_restored_on_the_next_closest_and_on_new_nodes() {
    let mut network = Network::new(10, "1s");
    let keys = network.filled().await;
    for mut daemon in network.daemons.split_off(7) {
        daemon.kill();
    }
    network.until_most_are_whole(&keys).await;
    (0..3).for_each(|_| network.start());
    network.until_most_are_whole(&keys).await;
    network.reads_back(&keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_that_leaves_hands_its_records_over_to_the_next_closest() {
    // No repair happens in time.
    let mut network = Network::new(9, "1h");
    network.finish_repairs_after_arrivals();
    let keys = network.filled().await;
    // Ids are random, and some daemons hold few values.
    let held = |index: &usize| {
        let id = network.daemons[*index].id.parse().unwrap();
        keys.iter()
            .filter(|key| network.closest(**key).contains(&id))
            .count()
    };
    let index = (1..network.daemons.len()).max_by_key(held).unwrap();
    let data = network.disks.path().join(index.to_string());
    let leaving = network.daemons.remove(index);
    let before = network.lacking(&keys).await;
    let left = run(&["leave", "--json", "--data", path(&data)]).json();
    assert!(left["sent"].as_u64() > Some(0), "{left}");
    let (code, last) = leaving.wait();
    assert_eq!((code, last["left"].as_bool()), (Some(0), Some(true)));
    let after = network.lacking(&keys).await;
    assert!(
        before > 5 && after == 0,
        "{before} values lacked a replica before, {after} after"
    );
    network.reads_back(&keys).await;
}
