//! Nodes in a deterministic simulation, and clients that write and read one record through them and
//! record the history.

use std::sync::Arc;

use futures::future::join_all;
use kad_core::{Distance, Duration, Keypair, Parameters};
use kad_node::Node;
use kad_node::testing::Network;
use kad_store::store::PutRule;

use crate::history::check::History;
use crate::history::client::{Client, key_of};
use crate::support::socket;

/// Holders of a record: 5 of them must acknowledge, and a read asks 5.
const K: u16 = 8;

/// Rounds of reads after which all must read the same.
const MAX_ROUNDS: usize = 30;

/// A network, and the history of one record of it.
pub(crate) struct World {
    pub(crate) network: Network,
    pub(crate) nodes: Vec<Node>,
    pub(crate) history: Arc<History>,
    owner: Keypair,
}

impl World {
    /// The given number of nodes. A node that breaks the rules has its own put rule.
    pub(crate) async fn new(
        network: Network,
        count: usize,
        put_rule: impl Fn() -> Option<PutRule>,
    ) -> Self {
        // The messages of concurrent operations overtake each other.
        network.set_latency(Duration::from_millis(1)..=Duration::from_millis(20));
        let mut world = Self {
            network,
            nodes: Vec::new(),
            history: Arc::default(),
            owner: Keypair::from_secret(&[1; 32]),
        };
        for _ in 0..count {
            world.add(put_rule()).await;
        }
        world
    }

    /// Starts one more node.
    pub(crate) async fn add(&mut self, put_rule: Option<PutRule>) {
        let parameters = Parameters::default().with_k(K);
        let mut builder = Node::builder().parameters(parameters).tune(|config| {
            // Peers are asked again soon after a partition.
            config.tuning.failed_peer_timeout = Duration::from_secs(1);
            // Concurrent writers write as fast as they can.
            config.tuning.rewrite_interval = Duration::ZERO;
        });
        if let Some(put_rule) = put_rule {
            builder = builder.put_rule(put_rule);
        }
        self.nodes.push(self.network.start(builder).await.unwrap());
    }

    /// A client that acts through one of the nodes.
    pub(crate) fn client(&self, node: usize) -> Client {
        Client::new(node, &self.nodes[node], &self.owner, &self.history)
    }

    /// How far a node is from the key of the record.
    pub(crate) fn distance(&self, node: usize) -> Distance {
        self.nodes[node].id().distance(key_of(&self.owner))
    }

    /// Makes a node join again through another one.
    pub(crate) async fn rejoin(&self, node: usize, other: usize) {
        self.nodes[node]
            .bootstrap(&[socket(&self.nodes[other]).into()])
            .await
            .unwrap();
    }

    /// Reads through each of the nodes until two rounds agree, and returns when the last round
    /// began. If they never agree, returns 0, so that the checker compares all reads.
    pub(crate) async fn converge(&self, nodes: impl Iterator<Item = usize>) -> u64 {
        // Each read reaches only some of the holders and repairs in the background, so it may take
        // more than one.
        let clients: Vec<Client> = nodes.map(|node| self.client(node)).collect();
        let mut before = Vec::new();
        for _ in 0..MAX_ROUNDS {
            let quiescent_from = self.history.now();
            let round = join_all(clients.iter().map(Client::read)).await;
            let round: Vec<_> = round
                .into_iter()
                .map(|found| found.expect("reads succeed in a quiescent network"))
                .collect();
            if round == before && round.iter().all(|found| *found == round[0]) {
                return quiescent_from;
            }
            before = round;
        }
        0
    }
}
