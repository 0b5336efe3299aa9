//! Discovery over real multicast, on loopback and on random ports.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use kad_core::{Keypair, NetworkId, NodeId, Parameters};
use tokio::sync::{mpsc, watch};

use super::local_peers::LocalPeer;
use super::{Announcement, Dial, Discovery};
use crate::connectivity::mode::Mode;
use crate::engine::join_state::TableState;
use crate::tasks::Tasks;

/// Timeout, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

struct Recorder(mpsc::Sender<LocalPeer>);

impl Dial for Recorder {
    async fn dial(&self, peer: LocalPeer) -> bool {
        self.0.try_send(peer).is_ok()
    }
}

struct TestNode {
    id: NodeId,
    discovery: Discovery,
    dialled: mpsc::Receiver<LocalPeer>,
    mode: watch::Sender<Mode>,
    _table_state: watch::Sender<TableState>,
}

fn node(n: u8, network: &str, port: u16, listens: u16) -> TestNode {
    let id = Keypair::from_secret(&[n; 32]).node_id();
    let listens = vec![SocketAddr::from(([127, 0, 0, 1], listens))];
    let announcement = Announcement {
        id,
        network: NetworkId::new(network, &Parameters::default()),
        listen: listens.clone(),
        bound: listens,
        announces: true,
    };
    let (dialled, dials) = mpsc::channel(64);
    let (mode, mode_receiver) = watch::channel(Mode::Server);
    let (table_state, table_states) = watch::channel(TableState::Empty);
    TestNode {
        id,
        discovery: Discovery::start(
            port,
            announcement,
            mode_receiver,
            table_states,
            Recorder(dialled),
            &Tasks::default(),
        ),
        dialled: dials,
        mode,
        _table_state: table_state,
    }
}

/// A free port, so that parallel tests do not find each other's nodes.
fn free_port() -> u16 {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.local_addr().unwrap().port()
}

async fn dialled(node: &mut TestNode) -> LocalPeer {
    let dialled = tokio::time::timeout(TIMEOUT, node.dialled.recv()).await;
    dialled.expect("a peer should have been found").unwrap()
}

#[tokio::test]
async fn nodes_find_each_other_only_within_their_network() {
    let port = free_port();
    let mut outsider = node(1, "another network", port, 5001);
    let mut one = node(2, "this network", port, 5002);
    let mut two = node(3, "this network", port, 5003);
    let discovered = dialled(&mut one).await;
    assert_eq!(discovered.id, two.id);
    assert_eq!(
        discovered.addresses,
        [SocketAddr::from(([127, 0, 0, 1], 5003))]
    );
    assert_eq!(dialled(&mut two).await.id, one.id);
    let peers = one.discovery.peers.clone();
    assert_eq!(peers.lock().addresses(&two.id).len(), 1);
    assert!(peers.lock().addresses(&outsider.id).is_empty());
    // The third node belongs to another network.
    assert!(outsider.dialled.try_recv().is_err());
    // A withdrawn announcement is removed.
    two.discovery.close().await;
    let expired = async {
        while !peers.lock().addresses(&two.id).is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, expired)
        .await
        .expect("the announcement should have been withdrawn");
    one.discovery.close().await;
    outsider.discovery.close().await;
}

#[tokio::test]
async fn a_client_that_becomes_a_server_is_dialled() {
    let port = free_port();
    let one = node(4, "this network", port, 5004);
    one.mode.send_replace(Mode::Client);
    let mut two = node(5, "this network", port, 5005);
    let mut one = one;
    assert_eq!(dialled(&mut one).await.id, two.id);
    one.mode.send_replace(Mode::Server);
    assert_eq!(dialled(&mut two).await.id, one.id);
}
