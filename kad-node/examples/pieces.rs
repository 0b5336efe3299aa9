//! Pieces of a history, as in Autonomys: each node keeps the pieces that are close to its id in a
//! cache of its own. No record announces them. A reader asks the nodes on the way to the key of a
//! piece, and stops at the first valid answer.
//!
//! `cargo run -p kad-node --example pieces`

#![allow(clippy::print_stdout)] // Examples print their results.

use std::collections::HashMap;
use std::error::Error;
use std::future::ready;
use std::sync::{Arc, RwLock};

use futures::TryStreamExt as _;
use kad_node::net::WireAddress;
use kad_node::{Builder, Bytes, CallError, Key, Node, PeerAnswer, Protocol};

/// The nodes that keep each piece.
const REPLICAS: usize = 3;

pub(crate) fn protocol() -> Protocol {
    Protocol::new("example.org/pieces/1").expect("the name is valid")
}

pub(crate) fn key_of(piece: &[u8]) -> Key {
    Key::from_bytes(blake3::hash(piece).into())
}

/// The pieces of one node.
#[derive(Clone, Default)]
pub(crate) struct Cache(Arc<RwLock<HashMap<Key, Bytes>>>);

impl Cache {
    pub(crate) fn insert(&self, key: Key, piece: Bytes) {
        self.0.write().expect("no holder panics").insert(key, piece);
    }

    fn get(&self, key: Key) -> Option<Bytes> {
        self.0.read().expect("no holder panics").get(&key).cloned()
    }
}

/// A node that serves the pieces of its cache. The key of a query says which piece is wanted.
pub(crate) fn builder(cache: &Cache) -> Builder {
    let cache = cache.clone();
    Node::builder().handler(protocol(), move |call| {
        ready(call.key.and_then(|key| cache.get(key)))
    })
}

/// Stands for the farmers, which all see each new piece, and keep it if its key is close.
pub(crate) fn distribute(farmers: &[(Node, Cache)], piece: Bytes) -> Key {
    let key = key_of(&piece);
    let mut closest = Vec::from_iter(farmers);
    closest.sort_by_key(|(node, _)| node.id().distance(key));
    for (_, cache) in closest.into_iter().take(REPLICAS) {
        cache.insert(key, piece.clone());
    }
    key
}

/// Finds a piece at another node. Dropping the stream of answers ends the lookup.
pub(crate) async fn find(node: &Node, key: Key) -> Result<Option<PeerAnswer>, CallError> {
    let mut answers = node.query(key, &protocol(), "");
    while let Some(answer) = answers.try_next().await? {
        // Any node on the way may answer, and may lie.
        if key_of(&answer.payload) == key {
            return Ok(Some(answer));
        }
    }
    Ok(None)
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let mut farmers: Vec<(Node, Cache)> = Vec::new();
    for _ in 0..6 {
        let cache = Cache::default();
        let mut builder = builder(&cache).listen("127.0.0.1:0".parse()?);
        if let Some((first, _)) = farmers.first() {
            builder = builder.bootstrap(first.local().address.sockets()[0]);
        }
        let node = builder.spawn().await?;
        if !farmers.is_empty() {
            node.joined().await?;
        }
        farmers.push((node, cache));
    }

    let (reader, _) = &farmers[5];
    for number in 0..3 {
        let key = distribute(&farmers, format!("piece {number}").into());
        let answer = find(reader, key).await?.ok_or("a piece was not found")?;
        println!("{} from {}", answer.payload.escape_ascii(), answer.from.id);
    }
    Ok(())
}
