//! Two nodes: one stores a value, the other finds it.
//!
//! `cargo run -p kad-node --example two_nodes`

#![allow(clippy::print_stdout)] // Examples print their results.

use kad_node::Node;
use kad_node::net::WireAddress;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let here = "127.0.0.1:0".parse()?;
    let ada = Node::builder()
        .network("two_nodes example")
        .listen(here)
        .spawn()
        .await?;
    let there = ada.local().address.sockets()[0];
    let ben = Node::builder()
        .network("two_nodes example")
        .listen(here)
        .bootstrap(there)
        .spawn()
        .await?;
    ben.joined().await?;

    let stored = ada.immutable().put("Hello, Ben!").await?;
    let value = ben.immutable().get(stored.key).await?.ok_or("not found")?;
    println!("{}: {}", stored.key, String::from_utf8_lossy(&value.bytes));

    ben.shutdown().await?;
    ada.shutdown().await?;
    Ok(())
}

#[test]
fn two_nodes_exchange_a_value() {
    main().unwrap();
}
