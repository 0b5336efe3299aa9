//! Lookups, puts and gets in a test network, each checked against the known result.

use std::fmt;
use std::time::Instant;

use futures::future::LocalBoxFuture;
use futures::stream::{self, StreamExt as _};
use kad_core::record::{Content, immutable_key};
use kad_core::{Key, NodeId, Parameters, ReplicaClass};
use kad_node::{Node, PutOptions};
use serde::Serialize;

use crate::cli::format::millis;

/// Puts and gets in flight.
const CONCURRENCY: usize = 32;

/// Size of a value.
const VALUE_BYTES: usize = 1024;

/// The results of operations of one kind.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    count: usize,
    pub(super) failed: usize,
    p50_ms: f64,
    p99_ms: f64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (count, p50, p99) = (self.count, self.p50_ms, self.p99_ms);
        let correct = count - self.failed;
        write!(
            f,
            "{correct} of {count} correct, p50 {p50:.0} ms, p99 {p99:.0} ms"
        )
    }
}

/// Lookups, one at a time. Each has to return exactly the k closest of the other nodes.
pub(super) async fn lookups(nodes: &[Node], count: usize) -> Summary {
    let lookup = async |number: usize| {
        let (node, target) = (&nodes[number % nodes.len()], key(number));
        let mut closest: Vec<NodeId> = nodes.iter().map(Node::id).filter(|id| *id != node.id()).collect();
        closest.sort_unstable_by_key(|id| id.distance(target));
        closest.truncate(Parameters::default().k.into());
        let found = node.closest(target).await;
        found.is_ok_and(|found| found.contacts.iter().map(|contact| contact.id).eq(closest))
    };
    measure(count, 1, &|number| Box::pin(lookup(number))).await
}

/// Stores `count` values, and then reads them at other nodes.
pub(super) async fn puts_then_gets(nodes: &[Node], count: usize) -> (Summary, Summary) {
    let puts = measure(count, CONCURRENCY, &|number| put(nodes, number)).await;
    let gets = measure(count, CONCURRENCY, &|number| get(nodes, number)).await;
    (puts, gets)
}

/// Stores `count` new values while it reads those of [`puts_then_gets`], so that both run into freshly killed nodes.
pub(super) async fn puts_among_gets(nodes: &[Node], count: usize) -> (Summary, Summary) {
    let (put, get) = (|number| put(nodes, count + number), |number| get(nodes, number));
    tokio::join!(
        measure(count, CONCURRENCY / 2, &put),
        measure(count, CONCURRENCY / 2, &get)
    )
}

/// Resolves to whether the result was correct.
type Operation<'a> = LocalBoxFuture<'a, bool>;

fn put(nodes: &[Node], number: usize) -> Operation<'_> {
    let node = &nodes[number % nodes.len()];
    Box::pin(async move { node.put(value(number), PutOptions::default()).await.is_ok() })
}

fn get(nodes: &[Node], number: usize) -> Operation<'_> {
    let node = &nodes[(number + nodes.len() / 2) % nodes.len()];
    Box::pin(
        async move { matches!(node.get(key(number)).await, Ok(Some(found)) if found.bytes == value(number)) },
    )
}

fn value(number: usize) -> Vec<u8> {
    format!("{number:VALUE_BYTES$}").into_bytes()
}

fn key(number: usize) -> Key {
    immutable_key(Content::Plain(ReplicaClass::All), &value(number))
}

/// Runs operations number 0 to `count`, which is at least 1.
async fn measure<'a>(count: usize, concurrency: usize, start: &dyn Fn(usize) -> Operation<'a>) -> Summary {
    let timed = stream::iter(0..count).map(async |number| {
        let started_at = Instant::now();
        let is_correct = start(number).await;
        (started_at.elapsed(), is_correct)
    });
    let mut results: Vec<_> = timed.buffer_unordered(concurrency).collect().await;
    results.sort_unstable();
    let percentile = |percent: usize| millis(results[(count * percent).div_ceil(100) - 1].0);
    Summary {
        count,
        failed: results.iter().filter(|(_, is_correct)| !is_correct).count(),
        p50_ms: percentile(50),
        p99_ms: percentile(99),
    }
}
