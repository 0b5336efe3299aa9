//! Service discovery: workers announce a topic and accept connections; a client finds them and
//! calls each by its id.
//!
//! `cargo run -p kad-node --example discovery`

#![allow(clippy::print_stdout)] // Examples print their results.

use std::error::Error;
use std::time::Duration;

use kad_node::net::{Listener, WireAddress as _};
use kad_node::{ErrorChain, Node, Protocol, Provider, topic_key};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

const TOPIC: &str = "shouting";

/// A worker republishes its leased announcement while it runs. After a crash, it stays listed for
/// at most this time.
const TTL: Duration = Duration::from_secs(20);

/// Without a deadline, a call to a worker that has crashed can wait for two minutes.
const DEADLINE: Duration = Duration::from_secs(10);

/// Answers each stream with its text in capital letters.
async fn work(requests: Listener) {
    while let Some(connection) = requests.accept().await {
        tokio::spawn(async move {
            while let Ok(mut stream) = connection.accept().await {
                let mut text = String::new();
                timeout(DEADLINE, (&mut stream).take(1024).read_to_string(&mut text)).await??;
                stream.write_all(text.to_uppercase().as_bytes()).await?;
                stream.shutdown().await?;
            }
            std::io::Result::Ok(())
        });
    }
}

async fn call(
    client: &Node,
    worker: &Provider,
    protocol: Protocol,
) -> Result<String, Box<dyn Error>> {
    let connection = client.connect(worker, protocol).await?;
    let mut stream = connection.open().await?;
    let mut answer = String::new();
    stream.write_all(b"hello").await?;
    stream.shutdown().await?;
    stream.take(1024).read_to_string(&mut answer).await?;
    Ok(answer)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let here = "127.0.0.1:0".parse()?;
    let protocol = Protocol::new("shouting/1")?;
    let first = Node::builder()
        .network("discovery example")
        .listen(here)
        .spawn()
        .await?;
    let known = first.local().address.sockets()[0];
    let mut workers = Vec::new();
    for _ in 0..3 {
        let worker = Node::builder()
            .network("discovery example")
            .listen(here)
            .bootstrap(known)
            .spawn()
            .await?;
        tokio::spawn(work(worker.listen(protocol.clone())?));
        worker
            .providers()
            .announce(topic_key(TOPIC))
            .ttl(TTL)
            .republish()
            .await?;
        workers.push(worker);
    }
    // This worker ends without `stop_providing`, so the client still finds it.
    workers[0].shutdown().await?;

    let client = Node::builder()
        .network("discovery example")
        .listen(here)
        .bootstrap(known)
        .spawn()
        .await?;
    let mut answers = Vec::new();
    for worker in client.providers().get(topic_key(TOPIC)).await? {
        match timeout(DEADLINE, call(&client, &worker, protocol.clone())).await {
            Ok(Ok(answer)) => answers.push(answer),
            Ok(Err(error)) => println!("{} is skipped: {}", worker.id, ErrorChain(&*error)),
            Err(_) => println!("{} is skipped: no answer within {DEADLINE:?}", worker.id),
        }
    }
    println!("{answers:?}");
    assert_eq!(answers, ["HELLO", "HELLO"]);
    Ok(())
}

#[test]
fn a_client_finds_workers_by_topic_and_calls_them() {
    main().unwrap();
}
