//! Random histories of key-value pairs and of the events in the life of a network. Each history
//! ends with nine quiet days, after which each key must have its last acknowledged value, or the
//! value of a later write whose outcome is unknown.

use std::collections::BTreeMap;
use std::time::Duration;

use kad_node::testing::{self, Network};
use kad_node::{Builder, ModePolicy, NetworkKind, Node, NodeError};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::support::{DAY, HOUR, MINUTE, pass, repair, value_of};

const KINDS: [NetworkKind; 3] = [
    NetworkKind::Cluster,
    NetworkKind::Private,
    NetworkKind::Open,
];

/// The keys that several events share.
const SHARED_KEYS: u32 = 4;

#[derive(Debug, Clone, Copy)]
enum Event {
    Partition,
    FullStore,
    WrongClock,
    Absence,
    Laptop,
    Growth,
    Replacement,
}

struct History {
    network: Network,
    kind: NetworkKind,
    rng: StdRng,
    /// The running servers.
    nodes: Vec<Node>,
    /// The values that each key may have; `None` is no value.
    permitted: BTreeMap<String, Vec<Option<String>>>,
    log: Vec<String>,
}

impl History {
    fn builder(&self) -> Builder {
        Node::builder().network_kind(self.kind)
    }

    fn any_node(&mut self) -> Node {
        self.nodes.choose(&mut self.rng).unwrap().clone()
    }

    /// Takes a server out of the list of running servers.
    fn take_node(&mut self) -> Node {
        let index = self.rng.random_range(0..self.nodes.len());
        self.nodes.remove(index)
    }

    /// Puts or deletes a key, and returns whether that has succeeded.
    async fn write(&mut self, node: &Node, key: &str, is_deletion: bool) -> bool {
        let value = (!is_deletion).then(|| format!("value {}", self.log.len()));
        let result = match &value {
            Some(value) => node.put(key, value).await,
            None => node.delete(key).await,
        };
        self.log.push(format!(
            "{key} = {value:?} on {:.6}: {:?}",
            node.id().to_string(),
            result.as_ref().err()
        ));

        let permitted = self
            .permitted
            .entry(key.to_owned())
            .or_insert_with(|| vec![None]);
        match result {
            Ok(_) => *permitted = vec![value],
            Err(NodeError::Unconfirmed(_)) => permitted.push(value),
            Err(_) => {}
        }
        result.is_ok()
    }

    /// Keys with values for one event: two shared keys, and two keys that no later event writes.
    async fn prepare_keys(&mut self) -> Vec<String> {
        let mut keys = Vec::new();
        for index in 0..4 {
            let key = match index {
                0 | 1 => format!("shared {}", self.rng.random_range(0..SHARED_KEYS)),
                _ => format!("key {}", self.log.len()),
            };
            let writer = self.any_node();
            assert!(
                self.write(&writer, &key, false).await,
                "{}",
                self.log.join("\n")
            );
            keys.push(key);
        }

        // Writes without a common holder are ordered by their clocks.
        self.network.suspend(HOUR / 4);
        self.network.sleep(MINUTE).await;
        keys
    }

    /// Puts the last key, and then puts or deletes the other keys.
    async fn write_all(&mut self, node: &Node, keys: &[String]) {
        for (index, key) in keys.iter().rev().enumerate() {
            let is_deletion = index > 0 && self.rng.random_bool(0.5);
            self.write(node, key, is_deletion).await;
        }
    }

    async fn run(&mut self, event: Event) {
        self.log
            .push(format!("{event:?} among {} nodes", self.nodes.len()));
        let keys = self.prepare_keys().await;
        match event {
            Event::Partition => self.partition(&keys).await,
            Event::FullStore => self.fill_a_store(&keys).await,
            Event::WrongClock => self.set_a_wrong_clock(&keys).await,
            Event::Absence => self.stop_a_node(&keys).await,
            Event::Laptop => self.delete_the_pairs_of_a_laptop().await,
            Event::Growth => self.grow().await,
            Event::Replacement => self.replace_a_node().await,
        }

        self.network.suspend(HOUR / 4);
        self.network.sleep(2 * MINUTE).await;
        repair(&self.nodes).await;
    }

    async fn partition(&mut self, keys: &[String]) {
        self.nodes.shuffle(&mut self.rng);
        let side = self.rng.random_range(1..=self.nodes.len().div_ceil(3));
        self.network.partition(&self.nodes[..side]);
        self.write_all(&self.nodes[0].clone(), keys).await;
        self.network.heal();

        // The two sides of an open network have forgotten each other, and rejoin slowly.
        for node in &self.nodes[..side] {
            for peer in &self.nodes[side..] {
                let _ = node.ping(peer.local().clone()).await;
            }
        }
    }

    async fn fill_a_store(&mut self, keys: &[String]) {
        let node = self.take_node();
        let full = self
            .network
            .restart_with(&node, |builder| builder.max_storage(1))
            .await
            .unwrap();
        self.write_all(&full, keys).await;
        self.write(&full, &format!("key {}", self.log.len()), false)
            .await;

        let restart = self
            .network
            .restart_with(&full, |builder| builder.max_storage(1 << 30));
        self.nodes.push(restart.await.unwrap());
    }

    async fn set_a_wrong_clock(&mut self, keys: &[String]) {
        let node = self.any_node();
        let lease = format!("key {}", self.log.len());
        self.write(&node, &lease, false).await;

        let mut errors =
            [4 * MINUTE, 2 * HOUR, 30 * DAY, 365 * DAY].map(|error| error.as_secs().cast_signed());
        errors.shuffle(&mut self.rng);
        for offset in [errors[0], -errors[1], errors[2], errors[3]] {
            self.log.push(format!("offset {offset}"));
            self.network.set_clock_offset(&node, offset);
            self.write_all(&node, keys).await;
            self.network.sleep(MINUTE).await;
        }
        self.network.set_clock_offset(&node, 0);

        for key in keys {
            let writer = self.any_node();
            assert!(
                self.write(&writer, key, false).await,
                "{}",
                self.log.join("\n")
            );
        }
    }

    async fn stop_a_node(&mut self, keys: &[String]) {
        let absent = self.take_node();
        self.write(&absent, &format!("key {}", self.log.len()), false)
            .await;
        pass(&self.network, self.rng.random_range(4..8) * DAY).await;
        self.network.crash(&absent).await;

        if self.nodes.len() >= 2 {
            let writer = self.any_node();
            self.write_all(&writer, keys).await;
        }
        if self.kind == NetworkKind::Cluster {
            self.network.suspend(100 * DAY);
        }
        pass(&self.network, 2 * DAY).await;
        if self.nodes.len() >= 2 {
            self.check().await;
        }
        self.nodes
            .push(self.network.restart(&absent).await.unwrap());
    }

    /// A client writes many pairs, and is online for only a minute a day after their deletion.
    async fn delete_the_pairs_of_a_laptop(&mut self) {
        let mut laptop = self
            .network
            .start(Node::builder().mode(ModePolicy::Client))
            .await
            .unwrap();
        let keys = Vec::from_iter((0..40).map(|number| format!("laptop {number}")));
        for key in &keys {
            self.write(&laptop, key, false).await;
        }
        self.network.crash(&laptop).await;

        let server = self.any_node();
        for key in &keys {
            self.write(&server, key, true).await;
        }
        for _ in 0..8 {
            self.network.crash(&laptop).await;
            self.network.suspend(DAY);
            laptop = self.network.restart(&laptop).await.unwrap();
            self.network.sleep(MINUTE + MINUTE / 2).await;
        }
    }

    async fn grow(&mut self) {
        let count = self.rng.random_range(1..=self.nodes.len().clamp(1, 10));
        let started = self
            .network
            .start_many(count, self.builder())
            .await
            .unwrap();
        self.nodes.extend(started);
    }

    /// Only the pairs of a cluster outlast their writer for good.
    async fn replace_a_node(&mut self) {
        if self.kind != NetworkKind::Cluster {
            return;
        }
        let old = self.take_node();
        self.nodes
            .push(self.network.start(self.builder()).await.unwrap());
        self.network.sleep(2 * MINUTE).await;
        old.cluster().leave(drop).await.unwrap();
        old.shutdown().await.unwrap();
    }

    async fn check(&mut self) {
        for (key, permitted) in self.permitted.clone() {
            let value = value_of(&self.any_node(), &key).await;
            assert!(
                permitted.contains(&value),
                "{}\n{key} is {value:?}, not one of {permitted:?}",
                self.log.join("\n")
            );
        }
    }
}

#[allow(clippy::print_stdout, reason = "a failure shows its seed")]
fn check_history(seed: u64, kind: NetworkKind, size: usize) {
    println!("seed {seed}: {size} nodes, {kind}");
    testing::run(seed, async |network| {
        network.set_latency(Duration::from_millis(10)..=Duration::from_millis(80));
        let nodes = network
            .start_many(size, Node::builder().network_kind(kind))
            .await
            .unwrap();
        network.sleep(2 * MINUTE).await;
        let mut history = History {
            network: network.clone(),
            kind,
            rng: StdRng::seed_from_u64(seed),
            nodes,
            permitted: BTreeMap::new(),
            log: Vec::new(),
        };

        let mut events = [
            Event::Partition,
            Event::FullStore,
            Event::WrongClock,
            Event::Absence,
            Event::Laptop,
            Event::Growth,
            Event::Replacement,
        ];
        events.shuffle(&mut history.rng);
        for event in events {
            history.run(event).await;
        }

        pass(&network, 9 * DAY).await;
        history.check().await;
    });
}

#[test]
#[ignore = "slow: .ci/run"]
fn three_histories_lose_no_pair_and_revive_none() {
    for (seed, kind) in (1..).zip(KINDS) {
        check_history(seed, kind, 4);
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn histories_of_up_to_25_nodes_lose_no_pair_and_revive_none() {
    let networks = [1, 2, 3, 5, 25]
        .into_iter()
        .flat_map(|size| KINDS.map(|kind| (kind, size)));
    for (seed, (kind, size)) in (10..).zip(networks) {
        check_history(seed, kind, size);
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn histories_of_100_nodes_lose_no_pair_and_revive_none() {
    check_history(100, NetworkKind::Cluster, 100);
    check_history(101, NetworkKind::Open, 100);
}
