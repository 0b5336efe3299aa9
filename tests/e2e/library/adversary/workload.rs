//! The honest operations of one round, with their expected results.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use futures::future::join_all;
use kad_core::record::{Content, immutable_key};
use kad_node::{Change, Key, Kind, Node, NodeError, signed_key, topic_key};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::library::operations::drivers::{KINDS, Read, Write, describe, get, owner, put};
use crate::support::{HOUR, MINUTE};

/// The keys under test and the hostile ids begin with this number of zero bits.
pub(super) const ZERO_BITS: u32 = 8;

/// The time of each operation, or its wrong result.
pub(super) type Outcomes = BTreeMap<String, Result<Duration, String>>;

/// A name whose key is next to the hostile ids.
pub(super) fn attacked_name(stem: &str, key_of: impl Fn(&str) -> Key) -> String {
    let mut names = (0..u32::MAX).map(|number| format!("{stem} {number}"));
    names
        .find(|name| key_of(name).to_limbs()[0].leading_zeros() >= ZERO_BITS)
        .unwrap()
}

pub(super) struct Workload<'a> {
    writer: &'a Node,
    reader: &'a Node,
    /// The name of all records but the signed records.
    pub(super) name: String,
    has_replays: bool,
    outcomes: Mutex<Outcomes>,
}

impl<'a> Workload<'a> {
    pub(super) fn new(writer: &'a Node, reader: &'a Node, round: usize, has_replays: bool) -> Self {
        Self {
            writer,
            reader,
            name: attacked_name(&round.to_string(), |name| topic_key(name)),
            has_replays,
            outcomes: Mutex::default(),
        }
    }

    /// The newcomer is a client that has just begun to join.
    pub(super) async fn run(self, newcomer: &Node) -> Outcomes {
        tokio::join!(
            join_all(KINDS.map(|kind| self.write_and_delete(kind))),
            self.compare_and_swap(),
            self.write_a_batch(),
            self.watch(),
            self.find_nodes(),
            self.transfer_a_large_value(),
            self.join(newcomer),
        );
        self.outcomes.into_inner()
    }

    async fn check<T: Debug + PartialEq, E: Debug>(
        &self,
        label: &str,
        expected: T,
        operation: impl Future<Output = Result<T, E>>,
    ) {
        let began = Instant::now();
        let outcome = match timeout(5 * MINUTE, operation).await {
            Ok(Ok(result)) if result == expected => Ok(began.elapsed()),
            wrong => Err(format!("{wrong:?}")),
        };
        self.outcomes.lock().insert(label.to_owned(), outcome);
    }

    fn salt(&self, purpose: &str) -> String {
        let id = owner().node_id();
        attacked_name(&format!("{} {purpose}", self.name), |salt| {
            signed_key(id, salt.as_bytes())
        })
    }

    async fn write_and_delete(&self, kind: Kind) {
        let name = if kind == Kind::Signed {
            &self.salt("put")
        } else {
            &self.name
        };
        let read = async |step, node, expected| {
            self.check(&format!("{kind}: {step}"), expected, get(node, kind, name))
                .await;
        };
        let write = async |step, node, value: &str| {
            let write = Write {
                value: value.to_owned(),
                ..Write::new(kind, name)
            };
            let written = async { put(node, write).await.map(drop) };
            self.check(&format!("{kind}: {step}"), (), written).await;
        };

        read("get of an absent key", self.reader, Read::Absent).await;
        write("put", self.writer, name).await;
        read("get", self.reader, Read::confirmed(name)).await;
        if kind == Kind::Immutable {
            return;
        }

        write("second put", self.reader, "second").await;
        read("second get", self.writer, Read::confirmed("second")).await;
        if matches!(kind, Kind::Application(_)) {
            return;
        }

        let deletion = async {
            let deleted = match kind {
                Kind::Signed => self.writer.signed().delete(name).owner(&owner()).await,
                Kind::Provider => {
                    self.writer
                        .providers()
                        .withdraw(topic_key(name))
                        .owner(&owner())
                        .await
                }
                _ => self.writer.delete(name).await,
            };
            deleted.map(drop).map_err(|error| describe(&error))
        };
        self.check(&format!("{kind}: delete"), (), deletion).await;
        read("get of a deleted key", self.reader, Read::Absent).await;
    }

    /// A replay that reaches holders first looks like a concurrent writer with the same record. The
    /// swap then reports that it is unconfirmed, and a read has to find its value.
    async fn compare_and_swap(&self) {
        let salt = self.salt("swap");
        let swap = async {
            match self
                .writer
                .signed()
                .put(&salt, "x")
                .owner(&owner())
                .expected(0)
                .await
            {
                Ok(_) => Ok(()),
                Err(NodeError::Unconfirmed(cause))
                    if self.has_replays && matches!(*cause, NodeError::Conflict { .. }) =>
                {
                    Ok(())
                }
                Err(error) => Err(error),
            }
        };
        self.check("compare-and-swap", (), swap).await;

        let read = get(self.reader, Kind::Signed, &salt);
        self.check("get after a swap", Read::confirmed("x"), read)
            .await;
    }

    async fn write_a_batch(&self) {
        let pairs = ["a", "b"].map(|suffix| (self.other_name(suffix), suffix));
        let batch = async {
            self.writer
                .put_many(pairs)
                .ttl(HOUR)
                .await
                .map(|report| report.failed)
        };
        self.check("put_many", 0, batch).await;
    }

    /// Holders fetch a value of this size from each other.
    async fn transfer_a_large_value(&self) {
        let key_of = |value: &str| immutable_key(Content::PLAIN, value.as_bytes());
        let value = attacked_name(&format!("{:5000}", self.name), key_of);

        let written = async { self.writer.immutable().put(&value).await.map(drop) };
        self.check("put of a large value", (), written).await;

        let read = async {
            self.reader
                .immutable()
                .get(key_of(&value))
                .await
                .map(|found| found.is_some())
        };
        self.check("get of a large value", true, read).await;
    }

    async fn join(&self, newcomer: &Node) {
        let name = self.other_name("join");
        self.check("join", (), async { newcomer.joined().await.map(drop) })
            .await;

        let written = async { newcomer.put(&name, "x").await.map(drop) };
        self.check("put of a newcomer", (), written).await;

        let read = get(self.reader, Kind::KeyValue, &name);
        self.check("get after a newcomer", Read::confirmed("x"), read)
            .await;
    }

    async fn watch(&self) {
        let name = self.other_name("watch");
        let mut watch = self.reader.watch(&name).unwrap();
        let written = async { self.writer.put(&name, "x").await.map(drop) };
        self.check("put of a watched key", (), written).await;

        let is_written = |change: Change<kad_node::Pair>| matches!(change, Change::Written(pair) if pair.value == "x");
        self.check("watch", true, async {
            watch.next().await.unwrap().map(is_written)
        })
        .await;
    }

    async fn find_nodes(&self) {
        let closest = async { self.reader.closest(topic_key(&self.name)).await.map(drop) };
        self.check("closest", (), closest).await;

        let found = async {
            self.reader
                .find_node(self.writer.id())
                .await
                .map(|found| found.is_some())
        };
        self.check("find_node", true, found).await;
    }

    fn other_name(&self, purpose: &str) -> String {
        attacked_name(&format!("{} {purpose}", self.name), |name| topic_key(name))
    }
}
