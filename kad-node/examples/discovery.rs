//! Service discovery: workers announce a topic and accept connections; a client finds them and calls each by its id.
//!
//! `cargo run -p kad-node --example discovery`

#![allow(clippy::print_stdout)] // Examples print their results.

use std::error::Error;

use kad_node::{Listener, Node, Protocol, PutOptions, WireAddress as _, topic_key};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const TOPIC: &str = "shouting";

/// Answers each stream with its text in capital letters.
async fn work(requests: Listener) {
    while let Some(connection) = requests.accept().await {
        tokio::spawn(async move {
            while let Ok(mut stream) = connection.accept().await {
                let mut text = String::new();
                stream.read_to_string(&mut text).await?;
                stream.write_all(text.to_uppercase().as_bytes()).await?;
                stream.shutdown().await?;
            }
            std::io::Result::Ok(())
        });
    }
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let (here, protocol) = ("127.0.0.1:0".parse()?, Protocol::new("shouting/1")?);
    let first = Node::builder().listen(here).spawn().await?;
    let known = first.local().address.sockets()[0];
    let mut workers = Vec::new();
    for _ in 0..2 {
        let worker = Node::builder().listen(here).bootstrap(known).spawn().await?;
        tokio::spawn(work(worker.listen(protocol.clone())?));
        let (own_key, options) = (worker.keypair(), PutOptions::default());
        worker.provide(own_key, topic_key(TOPIC), b"", options).await?;
        workers.push(worker);
    }

    let client = Node::builder().listen(here).bootstrap(known).spawn().await?;
    for provider in client.providers(topic_key(TOPIC), workers.len()).await? {
        let connection = client.connect(&provider, protocol.clone()).await?;
        let mut stream = connection.open().await?;
        stream.write_all(b"hello").await?;
        stream.shutdown().await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        println!("{}: {answer}", provider.id);
    }
    Ok(())
}
