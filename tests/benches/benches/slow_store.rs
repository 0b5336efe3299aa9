//! How long a node takes to answer a PING while it reads from a slow database: 40 concurrent gets,
//! whose reads take 5 ms each. Reads run on threads of their own, so only the processor time of the
//! gets should delay PINGs.
//!
//! ```text
//! cargo bench -p kad-benches --bench slow_store
//! ```
#![expect(clippy::print_stdout, reason = "a report is what this is for")]

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future;
use kad_core::Key;
use kad_node::net::WireAddress as _;
use kad_node::{ModePolicy, Node};
use kad_store::{Backend, Commit, MemoryBackend, Pair, StoreError, Table};

const GETS: usize = 40;
const PINGS: usize = 200;
const READ: Duration = Duration::from_millis(5);

/// Records in memory, with reads that block for [`READ`].
#[derive(Default)]
struct Slow(MemoryBackend);

impl Backend for Slow {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        std::thread::sleep(READ);
        self.0.get(table, keys)
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        std::thread::sleep(READ);
        self.0.range(table, range, limit)
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.0.version()
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        self.0.commit(commit)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let builder = || Node::builder().network("bench").listen(listen);
    let server = builder().store(Slow::default()).spawn().await?;
    let address = server.local().address.sockets()[0];
    let client = || {
        builder()
            .mode(ModePolicy::Client)
            .bootstrap(address)
            .spawn()
    };
    let reader = client().await?;
    let pinger = client().await?;
    reader.joined().await?;
    pinger.joined().await?;
    let mut keys = Vec::new();
    for number in 0..GETS {
        keys.push(reader.immutable().put(number.to_be_bytes()).await?.key);
    }

    println!("{PINGS} PINGs, ms     median     p90     p99    most");
    report("idle", pings(&server, &pinger).await?);
    let mut read = 0;
    let began = Instant::now();
    let reading = async {
        loop {
            read += get_all(&reader, &keys).await;
        }
    };
    let times = tokio::select! {
        times = pings(&server, &pinger) => times?,
        () = reading => unreachable!("it has no end"),
    };
    report("40 concurrent gets", times);
    println!(
        "{:.0} gets a second",
        f64::from(read) / began.elapsed().as_secs_f64()
    );
    for node in [reader, pinger, server] {
        node.shutdown().await?;
    }
    Ok(())
}

/// Reads all values concurrently, and returns how many were found.
async fn get_all(reader: &Node, keys: &[Key]) -> u32 {
    let found = future::join_all(keys.iter().map(|&key| reader.immutable().get(key))).await;
    found
        .iter()
        .map(|found| u32::from(matches!(found, Ok(Some(_)))))
        .sum()
}

/// The times of PINGs that follow each other, in ascending order.
async fn pings(server: &Node, pinger: &Node) -> Result<Vec<Duration>, kad_node::NodeError> {
    let mut times = Vec::with_capacity(PINGS);
    for _ in 0..PINGS {
        times.push(pinger.ping(server.local().clone()).await?.rtt);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    times.sort_unstable();
    Ok(times)
}

fn report(what: &str, times: Vec<Duration>) {
    let ms = |share: usize| times[(times.len() - 1) * share / 100].as_secs_f64() * 1000.0;
    println!(
        "{what:<16}  {:>6.2}  {:>6.2}  {:>6.2}  {:>6.2}",
        ms(50),
        ms(90),
        ms(99),
        ms(100)
    );
}
