//! Shares files with iroh-blobs, and finds their providers by hash in the DHT.
//!
//! ```text
//! blobs serve [PEER]
//! blobs share PEER FILE
//! blobs fetch PEER HASH FILE
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use iroh::endpoint::presets;
use iroh::protocol::Router;
use iroh::{Endpoint, RelayMode};
use iroh_blobs::store::mem::MemStore;
use iroh_blobs::{BlobsProtocol, Hash};
use kad_node::{Key, ModePolicy, NetworkKind, Node, Peer};
use tokio::time::timeout;

const PATIENCE: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let arguments = Vec::from_iter(arguments.iter().map(String::as_str));

    // Your application has these already. With `presets::N0`, it uses the public relays.
    let mut endpoint = Endpoint::builder(presets::Minimal);
    let relay = std::env::var("RELAY");
    if let Ok(url) = &relay {
        endpoint = endpoint.relay_mode(RelayMode::custom([url.parse()?]));
    }
    let endpoint = endpoint.bind().await?;
    if relay.is_ok() {
        let online = timeout(PATIENCE, endpoint.online());
        online.await.context("the relay does not answer")?;
    }
    let store = MemStore::new();

    // The first node founds the network. Short commands are clients, and store nothing for others.
    let mut builder = Node::builder().network("blobs-example");
    builder = match arguments.get(1) {
        Some(peer) => builder.bootstrap(peer.parse::<Peer>().map_err(anyhow::Error::msg)?),
        None => builder.network_kind(NetworkKind::Open),
    };
    if arguments.first() == Some(&"fetch") {
        builder = builder.mode(ModePolicy::Client);
    }
    let (node, dht) = kad_iroh::spawn(&endpoint, builder).await?;
    let router = Router::builder(endpoint.clone())
        .accept(iroh_blobs::ALPN, BlobsProtocol::new(&store, None))
        .accept(dht.alpn(), dht)
        .spawn();
    if arguments.len() > 1 {
        node.joined().await?;
    }

    match arguments[..] {
        ["serve"] | ["serve", _] => {
            println!("{}", kad_iroh::peer(&endpoint.addr()));
            tokio::signal::ctrl_c().await?;
        }
        ["share", _, file] => {
            let hash = store.add_bytes(std::fs::read(file)?).await?.hash;
            let key = Key::from_bytes(*hash.as_bytes());
            node.providers().announce(key).republish().await?;
            println!("{hash}");
            tokio::signal::ctrl_c().await?;
            node.providers().withdraw(key).await?;
        }
        ["fetch", _, hash, file] => {
            let hash = hash.parse()?;
            fetch(&node, &endpoint, &store, hash).await?;
            std::fs::write(file, store.get_bytes(hash).await?)?;
        }
        _ => bail!("usage: blobs serve [PEER] | share PEER FILE | fetch PEER HASH FILE"),
    }

    // The router closes the endpoint, which the node needs for its shutdown.
    node.shutdown().await?;
    Ok(router.shutdown().await?)
}

/// Tries the providers of a blob in turn. Any node may announce any hash, and iroh-blobs verifies the bytes.
async fn fetch(node: &Node, endpoint: &Endpoint, store: &MemStore, hash: Hash) -> Result<()> {
    let providers = node
        .providers()
        .get(Key::from_bytes(*hash.as_bytes()))
        .await?;
    for provider in providers.iter() {
        if let Some(address) = kad_iroh::provider_addr(endpoint, provider)
            && let connecting = endpoint.connect(address, iroh_blobs::ALPN)
            && let Ok(Ok(connection)) = timeout(PATIENCE, connecting).await
            && store.remote().fetch(connection, hash).await.is_ok()
        {
            return Ok(());
        }
    }
    bail!("none of {} providers has sent the blob", providers.len())
}
