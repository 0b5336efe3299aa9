//! The guarantees hold while records expire and nodes restart.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join, join_all};
use futures::stream::{BoxStream, StreamExt as _};
use kad_core::{Keypair, Parameters};
use kad_node::testing::{self, Network};
use kad_node::{Change, Node, NodeError};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::history::check::{
    Action, Guarantee, History, Operation, Version, WriteResult, check, tally,
};

const NODES: usize = 12;
const ROUNDS: usize = 16;
const NAME: &[u8] = b"history";
const LONGEST: Duration = Duration::from_secs(1200);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    SignedRecord,
    Pair,
}

/// A network with one record, and the history of that record.
struct World {
    subject: Subject,
    network: Network,
    /// Each node with its number in the history. A restarted node is a new client.
    clients: Vec<(usize, Node)>,
    history: Arc<History>,
    owner: Keypair,
}

impl World {
    async fn read(&self, index: usize) -> Option<Version> {
        let (client, node) = &self.clients[index];
        let began = self.history.now();
        let found = match self.subject {
            Subject::SignedRecord => {
                let found = node.signed().get(self.owner.node_id(), NAME).await.unwrap();
                found.map(|found| Version::new(found.version, found.value))
            }
            Subject::Pair => {
                let found = node.get(NAME).await.unwrap();
                found.map(|found| Version::new(found.version, found.value))
            }
        };
        let action = Action::Read {
            found: found.clone(),
        };
        self.history.ended(*client, began, action);
        found
    }

    /// Writes a value, or a deletion for `None`. A pair without a `ttl` is republished.
    async fn write(&self, index: usize, value: Option<String>, ttl: Option<Duration>) {
        let (client, node) = &self.clients[index];
        let began = self.history.now();
        let stored = match (self.subject, &value) {
            (Subject::SignedRecord, Some(value)) => {
                node.signed()
                    .put(NAME, value)
                    .owner(&self.owner)
                    .ttl(ttl.unwrap_or(LONGEST))
                    .await
            }
            (Subject::SignedRecord, None) => node.signed().delete(NAME).owner(&self.owner).await,
            (Subject::Pair, Some(value)) => node.put(NAME, value).ttl(ttl).await,
            (Subject::Pair, None) => node.delete(NAME).await,
        };
        let stored = stored.unwrap();
        let version = stored.version;
        let version = value.map_or_else(
            || Version::deletion(version),
            |value| Version::new(version, value),
        );
        let action = Action::Write {
            version: version.clone(),
            expected: None,
            result: WriteResult::Acknowledged,
        };
        self.history.ended(*client, began, action);
        if ttl.is_none() && self.subject == Subject::Pair {
            return;
        }
        // Dates are whole seconds, so the expiry happens within two seconds.
        let left = Duration::from_secs(stored.expires.secs_since(self.network.now()));
        let history = self.history.clone();
        tokio::spawn(async move {
            tokio::time::sleep(left.saturating_sub(2 * SECOND)).await;
            history
                .expiring(&version, tokio::time::sleep(3 * SECOND))
                .await;
        });
    }

    /// The live versions that a watch reports.
    fn watch(&self, node: &Node) -> BoxStream<'static, Result<Option<u64>, NodeError>> {
        fn live<T>(change: Change<T>, version: fn(T) -> u64) -> Option<u64> {
            match change {
                Change::Written(value) => Some(version(value)),
                _ => None,
            }
        }
        match self.subject {
            Subject::SignedRecord => {
                let changes = node.signed().watch(self.owner.node_id(), NAME);
                changes
                    .map(|change| Ok(live(change?, |value| value.version)))
                    .boxed()
            }
            Subject::Pair => {
                let changes = node.watch(NAME).unwrap();
                changes
                    .map(|change| Ok(live(change?, |pair| pair.version)))
                    .boxed()
            }
        }
    }

    /// Lets writers and readers run concurrently. Only pairs have several writers.
    async fn race(&self, round: usize, rng: &mut StdRng) {
        let writers = match self.subject {
            Subject::SignedRecord => 1,
            Subject::Pair => rng.random_range(1..=3),
        };
        let first = rng.random_range(0..NODES);
        let writes = (first..first + writers).map(|index| {
            let value = rng
                .random_bool(0.8)
                .then(|| format!("{index} in round {round}"));
            let ttl = [Some(20 * SECOND), Some(300 * SECOND), None][rng.random_range(0..3)];
            let delay = Duration::from_millis(rng.random_range(0..100));
            async move {
                self.network.sleep(delay).await;
                self.write(index % NODES, value, ttl).await;
            }
        });
        let reads = (first + writers..first + writers + 3).map(async |index| {
            for _ in 0..4 {
                self.read(index % NODES).await;
            }
        });
        join(join_all(writes), join_all(reads)).await;
    }
}

/// The put of a pair that meets a concurrent write sends its value again, and reports only its last
/// version. Returns the earlier versions that readers have seen while such a put was running.
fn first_attempts(history: &[Operation]) -> Vec<Operation> {
    let attempt_seen_by = |read: &Operation| {
        let Action::Read { found: Some(found) } = &read.action else {
            return None;
        };
        let put = history.iter().find(|put| {
            let Action::Write { version, .. } = &put.action else {
                return false;
            };
            version.value == found.value && version.number > found.number && read.began < put.ended
        })?;
        let action = Action::Write {
            version: found.clone(),
            expected: None,
            result: WriteResult::Unknown,
        };
        Some(Operation {
            action,
            ..put.clone()
        })
    };
    history.iter().filter_map(attempt_seen_by).collect()
}

fn run(subject: Subject, seed: u64) {
    testing::run(seed, async |network| {
        let mut rng = StdRng::seed_from_u64(seed);
        network.set_latency(Duration::from_millis(1)..=Duration::from_millis(50));
        let builder =
            Node::builder().parameters(Parameters::default().with_k(8).with_max_ttl(LONGEST));
        let nodes = network.start_many(NODES, builder.clone()).await.unwrap();
        let watcher = network.start(builder).await.unwrap();
        let mut world = World {
            subject,
            network: network.clone(),
            clients: nodes.into_iter().enumerate().collect(),
            history: Arc::default(),
            owner: Keypair::from_secret(&[1; 32]),
        };
        let (latest, watched) = tokio::sync::watch::channel(None);
        tokio::spawn(world.watch(&watcher).for_each(move |version| {
            latest.send_replace(version.unwrap());
            async {}
        }));

        for round in 0..ROUNDS {
            // A node that is down misses the writes, and returns with its older version.
            let down = rng.random_range(0..NODES);
            let (_, node) = world.clients[down].clone();
            network.crash(&node).await;
            world.clients[down] = (NODES + 2 * round, watcher.clone());
            world.race(round, &mut rng).await;
            world.clients[down] = (NODES + 2 * round + 1, network.restart(&node).await.unwrap());

            let pause = [5, 40, 400, 1500][rng.random_range(0..4)];
            network.sleep(pause * SECOND).await;
            let before = *watched.borrow();
            let found = world.read(down).await.map(|found| found.number);
            let is_current = [before, *watched.borrow()].contains(&found);
            assert!(
                is_current || pause == 5,
                "{subject:?}, seed {seed}, round {round}: the watch has {before:?}, a read {found:?}"
            );
        }
        network.sleep(2 * LONGEST).await;
        let quiescent_from = world.history.now();
        join_all((0..NODES).map(|index| world.read(index).map(drop))).await;
        let mut history = world.history.operations();
        if subject == Subject::Pair {
            history.extend(first_attempts(&history));
        }
        let violations = check(&history, Guarantee::Unchanged, quiescent_from);
        let tally = tally(&history);
        assert_eq!(violations, [], "{subject:?}, seed {seed}: {tally:?}");
        assert!(tally.contains_key("expiry"), "{tally:?}");
    });
}

#[test]
#[ignore = "slow: .ci/run"]
fn three_histories_of_each_kind_have_no_violation() {
    for seed in 1..=3 {
        run(Subject::SignedRecord, seed);
        run(Subject::Pair, seed);
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_hundred_histories_of_signed_records_have_no_violation() {
    (4..104).for_each(|seed| run(Subject::SignedRecord, seed));
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_hundred_histories_of_pairs_have_no_violation() {
    (4..104).for_each(|seed| run(Subject::Pair, seed));
}
