//! Many public nodes in one process, each at its own address: the network for the NAT tests.
//!
//! `cargo run -p kad-node --example public_network -- 127.0.0.1:4001 127.0.0.1:4002 127.0.0.1:4003 127.0.0.1:4004`
//!
//! Prints one line of JSON once all have joined, with a few bootstrap nodes, and runs until standard input ends
//! or Ctrl-C. `tests/e2e/natlab` runs it in a namespace that has hundreds of public addresses.

#![allow(clippy::print_stdout)] // Examples print their results.

use std::error::Error;
use std::net::{AddrParseError, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use clap::Parser;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_core::AddressGroups;
use kad_net::WireAddress as _;
use kad_net::wire::Scope;
use kad_node::{Builder, JoinError, Mdns, ModePolicy, Node, Peer};
use serde_json::json;
use tokio::io::AsyncReadExt as _;

/// Nodes that join at once, as in `kad-node testnet`.
const PARALLEL_JOINS: usize = 8;

/// A node that failed to join is polled at this interval, for half a minute.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_POLLS: u32 = 120;

/// The number of nodes listed for bootstrapping; the lists of real networks are no longer.
const MAX_BOOTSTRAP_NODES: usize = 4;

/// Many public nodes in one process.
#[derive(Debug, Parser)]
struct Args {
    /// The name of the network.
    #[arg(long, default_value = "public")]
    network: String,
    /// Disable relaying and reachability checks.
    #[arg(long)]
    no_relay: bool,
    /// Listening addresses, one node for each. A dual-stack node has two, separated by a comma.
    #[arg(required = true, value_name = "ADDRESS:PORT[,ADDRESS:PORT]")]
    addresses: Vec<ListenAddresses>,
}

/// The addresses of one node, at most one per IP family. Port 0 is any free port.
#[derive(Debug, Clone)]
pub(crate) struct ListenAddresses(Vec<SocketAddr>);

impl FromStr for ListenAddresses {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.split(',')
            .map(str::parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let nodes = start(&args.network, &args.addresses, !args.no_relay).await?;
    // The addresses of one address group are consecutive, so choose nodes far apart.
    let step = nodes.len().div_ceil(MAX_BOOTSTRAP_NODES);
    let bootstrap = nodes.iter().step_by(step).flat_map(peers);
    let bootstrap: Vec<String> = bootstrap.map(|peer| peer.to_string()).collect();
    println!("{}", json!({ "nodes": nodes.len(), "bootstrap": bootstrap }));
    let mut stdin = tokio::io::stdin();
    let mut ignored = [0; 256];
    let ended = async { while stdin.read(&mut ignored).await.is_ok_and(|bytes| bytes > 0) {} };
    tokio::select! {
        () = ended => {}
        pressed = tokio::signal::ctrl_c() => pressed?,
    }
    stop(nodes).await;
    Ok(())
}

/// Starts a node at each address; all have joined when this returns.
pub(crate) async fn start(
    network: &str,
    addresses: &[ListenAddresses],
    relay: bool,
) -> Result<Vec<Node>, Box<dyn Error>> {
    let (first, rest) = addresses
        .split_first()
        .ok_or("there is no address to listen at")?;
    let public = addresses
        .iter()
        .flat_map(|listen| &listen.0)
        .all(|socket| AddressGroups::of_ip(socket.ip()).is_some());
    let scope = if public { Scope::Global } else { Scope::Any };
    let builder = |address| builder(network, scope, address).nat(relay);
    let mut nodes = vec![builder(first).spawn().await?];
    for some in rest.chunks(PARALLEL_JOINS) {
        let joining = some.iter().enumerate().map(|(offset, address)| {
            // Each node joins through different ones, to spread the load.
            let half = (nodes.len() + offset) / 2;
            let known = [half, half / 2].map(|index| peer(&nodes[index.min(nodes.len() - 1)]));
            let builder = known.into_iter().fold(builder(address), Builder::bootstrap);
            async move {
                let node = builder.spawn().await?;
                join(&node).await?;
                Ok::<_, Box<dyn Error>>(node)
            }
        });
        let joined = futures::future::try_join_all(joining).await?;
        nodes.extend(joined);
    }
    if nodes.len() > 1 {
        // Early nodes have few contacts, and the first one may have none.
        let next = nodes.iter().skip(1).chain(&nodes[..1]);
        let again = stream::iter(nodes.iter().zip(next)).map(|(node, next)| async move {
            let next = [peer(next)];
            node.bootstrap(&next).await
        });
        again
            .buffer_unordered(PARALLEL_JOINS)
            .try_collect::<Vec<_>>()
            .await?;
    }
    Ok(nodes)
}

/// Waits until a node has joined. The first attempt may fail when many start at once on a busy machine; the node
/// retries by itself.
async fn join(node: &Node) -> Result<(), JoinError> {
    let mut joined = node.joined().await;
    for _ in 0..MAX_POLLS {
        if !matches!(joined, Err(JoinError::Unreachable(_))) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        joined = node.joined().await;
    }
    joined
}

/// Shuts all nodes down.
pub(crate) async fn stop(nodes: Vec<Node>) {
    futures::future::join_all(nodes.iter().map(Node::shutdown)).await;
}

fn builder(network: &str, scope: Scope, listen: &ListenAddresses) -> Builder {
    // No peer exists yet to confirm that these are reachable. With mDNS, each node would receive the announcements
    // of all others at every address of the machine, which overloads 150 nodes.
    let builder = Node::builder()
        .network(network)
        .scope(scope)
        .mode(ModePolicy::Server)
        .mdns(Mdns::Off)
        .port_mapping(false);
    listen.0.iter().fold(builder, |builder, at| builder.listen(*at))
}

/// A node as a bootstrap peer, over IPv4 if possible.
fn peer(node: &Node) -> Peer {
    peers(node).remove(0)
}

/// The same, once for each of its addresses, IPv4 first.
fn peers(node: &Node) -> Vec<Peer> {
    let contact = node.local();
    let at = |socket: &SocketAddr| Peer {
        id: Some(contact.id),
        ..Peer::from(*socket)
    };
    contact.address.sockets().iter().map(at).collect()
}
