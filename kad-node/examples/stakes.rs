//! A network that admits peers by their stake, as a proof-of-stake chain does. Each node reads the
//! stakes from its own view of the chain, and has its peers judged again when they change.
//!
//! `cargo run -p kad-node --example stakes`

#![allow(clippy::print_stdout)] // Examples print their results.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use kad_node::net::WireAddress;
use kad_node::peers::{Access, Applicant, PeerRule};
use kad_node::{Builder, Keypair, Node, NodeError, NodeId, QueryError, identity};
use tokio::sync::watch;

/// The stake with which a peer may route lookups and hold records.
pub(crate) const FULL_STAKE: u64 = 1000;

/// Stands for the state of the chain: the stake of each node.
#[derive(Clone, Default)]
pub(crate) struct Stakes(watch::Sender<HashMap<NodeId, u64>>);

impl Stakes {
    pub(crate) fn set(&self, id: NodeId, stake: u64) {
        self.0.send_modify(|stakes| {
            stakes.insert(id, stake);
        });
    }
}

impl PeerRule for Stakes {
    async fn judge(&self, peer: Applicant) -> Access {
        // The transport has proven the id. The metadata is only the peer's own claim.
        match self.0.borrow().get(&peer.id) {
            Some(FULL_STAKE..) => Access::Full,
            Some(1..) => Access::Client,
            _ => Access::Refused,
        }
    }
}

pub(crate) fn builder(stakes: &Stakes, keypair: Keypair) -> Builder {
    Node::builder()
        .keypair(keypair)
        .metadata("stakes/1.0")
        .admit_peers(stakes.clone())
}

/// Applies each change of the stakes to the peers of a node, until the node stops.
pub(crate) async fn follow(node: Node, stakes: Stakes) -> Result<(), NodeError> {
    let mut changes = stakes.0.subscribe();
    loop {
        node.peers().recheck().await?;
        tokio::select! {
            _ = changes.changed() => {}
            () = node.stopped() => return Ok(()),
        }
    }
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let stakes = Stakes::default();
    let mut nodes: Vec<Node> = Vec::new();
    for _ in 0..4 {
        let keypair = identity::generate()?;
        stakes.set(keypair.node_id(), FULL_STAKE);
        let mut builder = builder(&stakes, keypair).listen("127.0.0.1:0".parse()?);
        if let Some(first) = nodes.first() {
            builder = builder.bootstrap(first.local().address.sockets()[0]);
        }
        let node = builder.spawn().await?;
        if !nodes.is_empty() {
            node.joined().await?;
        }
        tokio::spawn(follow(node.clone(), stakes.clone()));
        nodes.push(node);
    }
    let first = nodes[0].local().clone();
    for peer in nodes[3].peers().list().await? {
        let version = peer.metadata.unwrap_or_default();
        println!("{} runs {}", peer.contact.id, version.escape_ascii());
    }

    stakes.set(nodes[3].id(), 0);
    // `follow` does that too, but this call returns when the verdicts apply.
    nodes[0].peers().recheck().await?;
    let refused = nodes[3].ping(first.clone()).await;
    println!("without a stake: {}", refused.err().ok_or("not refused")?);

    stakes.set(nodes[3].id(), FULL_STAKE);
    let mut pong = nodes[3].ping(first.clone()).await;
    // A refusal from before the change may still be in flight, and closes the shared connection.
    if matches!(pong, Err(NodeError::Query(QueryError::NotAdmitted))) {
        tokio::time::sleep(Duration::from_secs(1)).await;
        pong = nodes[3].ping(first).await;
    }
    println!("with a stake again: an answer in {:.1?}", pong?.rtt);
    Ok(())
}
