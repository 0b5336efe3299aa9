//! The latency of lookups, first of an idle node and then while the same node stores a file. `tests/root/lines` runs it
//! over a rate-limited link.
//!
//! `cargo run -p kad-node --example over_a_line -- --bootstrap 127.0.0.1:4001 FILE`
//!
//! Prints one line of JSON.

#![allow(clippy::print_stdout)] // Examples print their results.

use std::error::Error;
use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;
use kad_core::Key;
use kad_node::files::PutFileOptions;
use kad_node::{Mdns, ModePolicy, Node, Peer, PutOptions};
use serde_json::{Value, json};

/// Lookups of an idle node.
const IDLE_LOOKUPS: usize = 200;

/// The pause between two lookups.
const PAUSE: Duration = Duration::from_millis(20);

/// Measures lookups during an upload.
#[derive(Debug, Parser)]
struct Args {
    /// The file that is stored.
    file: PathBuf,
    /// The name of the network.
    #[arg(long, default_value = "public")]
    network: String,
    /// Bootstrap nodes.
    #[arg(long, required = true, value_name = "[ID@]HOST:PORT")]
    bootstrap: Vec<Peer>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let builder = Node::builder()
        .network(&args.network)
        .mode(ModePolicy::Client)
        .mdns(Mdns::Off)
        .port_mapping(false)
        .listen(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
    let node = args
        .bootstrap
        .into_iter()
        .fold(builder, |builder, peer| builder.bootstrap(peer))
        .spawn()
        .await?;
    node.joined().await?;
    let file = tokio::fs::read(&args.file).await?;
    println!("{}", lookups(&node, &file).await?);
    node.shutdown().await?;
    Ok(())
}

/// The latency of lookups of an idle node, and of one that stores a file.
async fn lookups(node: &Node, file: &[u8]) -> Result<Value, Box<dyn Error>> {
    let idle = look_up_until(node, tokio::time::sleep(PAUSE * IDLE_LOOKUPS as u32)).await;
    let before = node.stats().await?.core;
    let began = Instant::now();
    let mut stored = None;
    let busy = look_up_until(node, async {
        let options = PutFileOptions::default().put(PutOptions::default().wait_for_all(true));
        stored = Some(node.files().put(file, options, |_| {}).await);
    })
    .await;
    let elapsed = began.elapsed().as_secs_f64();
    let after = node.stats().await?.core;
    let stored = match stored {
        Some(Ok(stored)) => json!({ "copies": stored.min_replicas, "copies_mean": stored.mean_replicas }),
        Some(Err(error)) => json!({ "error": error.to_string() }),
        None => Value::Null,
    };
    Ok(json!({
        "idle": idle,
        "busy": busy,
        "stored": stored,
        "took_s": elapsed,
        "contacts_before": before.contacts,
        "contacts": after.contacts,
        "failures": after.failures - before.failures,
    }))
}

/// Looks up targets from the whole id space, one after another, until `end` completes.
async fn look_up_until(node: &Node, end: impl Future<Output = ()>) -> Value {
    let (mut latencies, mut failed, mut number) = (Vec::new(), 0_u32, 0_u32);
    tokio::pin!(end);
    loop {
        let target = Key::from_bytes(*blake3::hash(&number.to_be_bytes()).as_bytes());
        number += 1;
        let began = Instant::now();
        tokio::select! {
            found = node.closest(target) => match found {
                Ok(_) => latencies.push(began.elapsed()),
                Err(_) => failed += 1,
            },
            () = &mut end => break,
        }
        tokio::select! {
            () = tokio::time::sleep(PAUSE) => {}
            () = &mut end => break,
        }
    }
    latencies.sort_unstable();
    let at = |percent: usize| {
        let rank = (latencies.len() * percent).div_ceil(100).saturating_sub(1);
        latencies.get(rank).map(|latency| latency.as_secs_f64() * 1000.0)
    };
    json!({ "lookups": latencies.len(), "failed": failed, "p50_ms": at(50), "p99_ms": at(99) })
}
