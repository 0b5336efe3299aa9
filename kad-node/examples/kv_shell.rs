//! A shell for the key-value store. Start it in several terminals, the later ones with the address
//! that the first one prints, and type `PUT city Paris` in one and `GET city` in another.
//!
//! `cargo run -p kad-node --example kv_shell [HOST:PORT]`

#![allow(clippy::print_stdout)] // Examples print their results.

use std::error::Error;

use kad_node::{ErrorChain, Node, NodeError};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

pub(crate) async fn execute(node: &Node, line: &str) -> Result<String, NodeError> {
    match Vec::from_iter(line.trim().splitn(3, ' '))[..] {
        ["PUT", key, value] => {
            let stored = node.put(key, value).await?;
            Ok(format!("stored with {}", stored.replicas))
        }
        ["GET", key] => Ok(match node.get(key).await? {
            Some(pair) => format!("{} (written by {})", pair.value.escape_ascii(), pair.writer),
            None => "not found".to_owned(),
        }),
        ["DELETE", key] => {
            node.delete(key).await?;
            Ok("deleted".to_owned())
        }
        _ => Ok("expected PUT KEY VALUE, GET KEY or DELETE KEY".to_owned()),
    }
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let mut builder = Node::builder()
        .network("kv_shell example")
        .listen("127.0.0.1:0".parse()?);
    if let Some(peer) = std::env::args().nth(1) {
        builder = builder.bootstrap(peer.parse::<kad_node::Peer>()?);
    }
    let node = builder.spawn().await?;
    println!("listening at {}", node.local().address);

    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        match execute(&node, &line).await {
            Ok(answer) => println!("{answer}"),
            Err(error) => println!("error: {}", ErrorChain(&error)),
        }
    }
    node.shutdown().await?;
    Ok(())
}
