//! Data availability sampling, as in Avail: any node that has a block stores its cells under
//! `block:row:column`, and light clients read single cells. A third of the nodes run without the
//! type. They route the lookups, and hold no cells.
//!
//! Only a reader with the block's header can verify a cell, so holders accept junk too. Each value
//! therefore has its own subkey. With one value for each key, junk could replace the valid cell.
//!
//! `cargo run --release -p kad-node --example cells`

#![allow(clippy::print_stdout)] // Examples print their results.

use std::error::Error;
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_node::net::WireAddress;
use kad_node::{Checked, Node, NodeError, RecordType, RecordTypeId, Subkey, UnixTime};

/// The rows and the columns of a block, which has 10,000 cells.
const SIDE: u32 = 100;

const TTL: Duration = Duration::from_secs(24 * 3600);

/// A cell has 32 bytes of data, and a proof of 32 bytes.
pub(crate) struct Cell;

/// The header of a block, which writers and readers get from the chain. Holders do not have it.
struct Header {
    commitment: [u8; 32],
}

impl Header {
    fn of(block: u32) -> Self {
        let commitment = blake3::hash(&block.to_be_bytes()).into();
        Self { commitment }
    }

    /// Stands for the proof that a cell belongs to this block, such as a KZG opening.
    fn proof(&self, key: &str, data: &[u8]) -> [u8; 32] {
        blake3::keyed_hash(&self.commitment, &[key.as_bytes(), data].concat()).into()
    }

    fn verifies(&self, key: &str, cell: &[u8]) -> bool {
        cell.split_at_checked(32)
            .is_some_and(|(data, proof)| proof == self.proof(key, data))
    }
}

impl RecordType for Cell {
    const ID: RecordTypeId = RecordTypeId::new(17);

    fn check(&self, key: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        let numbers = str::from_utf8(key)
            .unwrap_or_default()
            .split(':')
            .map(str::parse::<u32>);
        if !matches!(Vec::from_iter(numbers)[..], [Ok(_), Ok(..SIDE), Ok(..SIDE)]) {
            return Err("the key must be block:row:column");
        }
        if value.len() != 64 {
            return Err("a cell must have 64 bytes");
        }

        Ok(Checked::until(now + TTL).subkey(Subkey::of(value)))
    }
}

/// The keys of the cells of a block.
fn keys(block: u32) -> impl Iterator<Item = String> {
    (0..SIDE * SIDE).map(move |index| format!("{block}:{}:{}", index / SIDE, index % SIDE))
}

/// The keys and values of the cells of a block.
pub(crate) fn cells(block: u32) -> impl Iterator<Item = (String, Vec<u8>)> {
    let header = Header::of(block);
    keys(block).map(move |key| {
        let data = *blake3::hash(key.as_bytes()).as_bytes();
        let value = [data, header.proof(&key, &data)].concat();
        (key, value)
    })
}

/// Stores the cells of a block, and returns their number.
pub(crate) async fn publish(node: &Node, block: u32) -> Result<u64, NodeError> {
    let report = node.records::<Cell>().put_many(cells(block)).await?;
    Ok(report.keys)
}

/// Reads each cell of a block, and returns how many of them were found with a valid proof.
pub(crate) async fn sample(node: &Node, block: u32) -> Result<usize, NodeError> {
    let header = &Header::of(block);
    let reads = stream::iter(keys(block)).map(async |key| {
        let found = node.records::<Cell>().get(&key).await?;
        Ok(found
            .iter()
            .any(|entry| header.verifies(&key, &entry.value)))
    });
    let count = async |count, is_found| Ok(count + usize::from(is_found));
    reads.buffer_unordered(32).try_fold(0, count).await
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let plain = Node::builder()
        .network("cells example")
        .listen("127.0.0.1:0".parse()?);
    let mut nodes = vec![plain.clone().spawn().await?];
    let known = nodes[0].local().address.sockets()[0];
    for number in 1..6 {
        let mut builder = plain.clone().bootstrap(known);
        if number % 3 != 0 {
            builder = builder.record_type(Cell);
        }
        let node = builder.spawn().await?;
        node.joined().await?;
        nodes.push(node);
    }

    // Junk from another node is stored beside the valid cell, and the reader skips it.
    nodes[2].records::<Cell>().put("7:0:0", [0xff; 64]).await?;

    let began = Instant::now();
    let stored = publish(&nodes[1], 7).await?;
    println!("stored {stored} cells in {:.1?}", began.elapsed());
    let found = sample(&nodes[5], 7).await?;
    println!("found {found} cells after {:.1?}", began.elapsed());
    assert_eq!(found, cells(7).count());
    Ok(())
}
