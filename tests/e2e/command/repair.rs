//! Records move to the closest nodes while daemons are killed, start and stop.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kad_core::{Key, Kind, NodeId};
use nix::sys::signal::Signal;

use crate::command::machines::{Machine, Machines};
use crate::command::process::DEADLINE;

/// Replicas of a value, fewer than there are daemons.
const K: usize = 4;
const VALUES: usize = 60;

/// The delay of a repair after the arrival of a node, as in `kad-core`.
const ARRIVAL_DELAY: Duration = Duration::from_secs(1);

/// Machines that all join through the first machine.
struct Network {
    machines: Machines,
}

impl Network {
    fn new(count: usize, repair_interval: &str) -> Self {
        let config =
            format!("[intervals]\npromotion = '1s'\nrefresh = '1s'\nrepair = '{repair_interval}'");
        let mut machines = Machines::with_config("cluster", K as u16, &config, 1);
        for _ in 0..count {
            machines.add(None);
        }
        machines.wait_until_all_vote();
        Self { machines }
    }

    /// Waits for the repairs that the arrival of a daemon has caused. They would hand over the
    /// records of a leaving daemon before that daemon sends any.
    fn finish_repairs_after_arrivals(&self) {
        // No event shows that a repair is scheduled.
        std::thread::sleep(ARRIVAL_DELAY);
        for machine in self.machines.running() {
            // This waits for a repair that begins after any running repair.
            machine.run(&["status", "--wait", "--json"]).json();
        }
    }

    /// Stores values, and returns their keys.
    async fn filled(&self) -> Vec<Key> {
        let node = self.machines.client().await;
        let mut keys = Vec::new();
        for n in 0..VALUES {
            keys.push(
                node.immutable()
                    .put(format!("value {n}"))
                    .wait_for_all()
                    .await
                    .unwrap()
                    .key,
            );
        }
        node.shutdown().await.unwrap();
        keys
    }

    async fn reads_back(&self, keys: &[Key]) {
        let node = self.machines.client().await;
        for (n, key) in keys.iter().enumerate() {
            let found = node
                .immutable()
                .get(*key)
                .await
                .unwrap()
                .expect("it is there");
            assert_eq!(found.bytes, format!("value {n}"));
        }
        node.shutdown().await.unwrap();
    }

    /// The daemons closest to a key.
    fn closest(&self, key: Key) -> BTreeSet<NodeId> {
        let id = |machine: &Machine| machine.id.parse::<NodeId>().unwrap();
        let mut ids: Vec<_> = self.machines.running().map(id).collect();
        ids.sort_by_key(|id| id.distance(key));
        ids.into_iter().take(K).collect()
    }

    /// Number of values that are missing on one of their closest daemons. The client is a new one,
    /// since a client avoids slow nodes for minutes.
    async fn lacking(&self, keys: &[Key]) -> usize {
        let node = self.machines.client().await;
        let mut lacking = 0;
        for &key in keys {
            let holders = node
                .diagnostics()
                .holders(key, Kind::Immutable)
                .await
                .unwrap();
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
    let (running, killed) = network.machines.all.split_at_mut(7);
    for machine in killed {
        machine.stop(Signal::SIGKILL);
        // Otherwise the roster waits for it for ten minutes.
        running[0].run(&["admin", "forget", &machine.id]).text();
    }
    network.until_most_are_whole(&keys).await;
    for _ in 0..3 {
        network.machines.add(None);
    }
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
        let id = network.machines.all[*index].id.parse().unwrap();
        keys.iter()
            .filter(|key| network.closest(**key).contains(&id))
            .count()
    };
    let index = (1..network.machines.all.len()).max_by_key(held).unwrap();
    let leaving = network.machines.all[index].daemon.take().unwrap();
    let before = network.lacking(&keys).await;
    leaving.run(&["admin", "leave", "--json"]).json();
    let (code, last) = leaving.wait();
    assert_eq!((code, last["left"].as_bool()), (Some(0), Some(true)));
    let after = network.lacking(&keys).await;
    assert!(
        before > 5 && after == 0,
        "{before} values lacked a replica before, {after} after"
    );
    network.reads_back(&keys).await;
}
