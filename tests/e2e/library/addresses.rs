//! Which addresses from peers a node uses, and the default space of its store.

use std::net::SocketAddr;

use kad_core::Key;
use kad_node::local_store::DiskSpace;
use kad_node::net::Scope;
use kad_node::testing::{self, Network};
use kad_node::{Builder, NetworkKind, Node};

use crate::support::socket;

const PUBLIC: [u8; 4] = [8, 8, 8, 8];
const PRIVATE: [u8; 4] = [10, 0, 0, 1];

async fn start(network: &Network, ip: [u8; 4], builder: Builder) -> Node {
    let node = network.spawn_at((ip, 4000).into(), builder).await.unwrap();
    // The first node has no bootstrap node.
    let _ = node.joined().await;
    node
}

#[test]
fn a_public_peer_cannot_direct_a_node_at_a_private_address_unless_that_is_allowed() {
    testing::run(1, async |network| {
        let through_public = || Node::builder().bootstrap(SocketAddr::from((PUBLIC, 4000)));
        let public = start(&network, PUBLIC, Node::builder()).await;
        let private = start(&network, PRIVATE, through_public()).await;
        public.ping(private.local().clone()).await.unwrap();
        let finds_private = async |node: &Node| {
            let closest = node.closest(Key::default()).await.unwrap();
            closest.contacts.contains(private.local())
        };

        let careful = start(
            &network,
            [10, 0, 0, 2],
            through_public().mode(kad_node::ModePolicy::Client),
        )
        .await;
        assert!(!finds_private(&careful).await);
        let ignored: Vec<_> = careful
            .diagnostics()
            .ignored_addresses()
            .iter()
            .map(|it| (it.address, it.returned_by))
            .collect();
        assert_eq!(ignored, [(socket(&private), socket(&public))]);

        let trusting = start(&network, [10, 0, 0, 3], through_public().scope(Scope::Any)).await;
        assert!(finds_private(&trusting).await);
        assert_eq!(trusting.diagnostics().ignored_addresses(), []);
    });
}

#[tokio::test]
async fn the_default_space_depends_on_the_disk_and_the_kind_of_network() {
    let dir = tempfile::tempdir().unwrap();
    let limit = async |builder: Builder| {
        let node = builder
            .listen("127.0.0.1:0".parse().unwrap())
            .spawn()
            .await
            .unwrap();
        let limit = node.diagnostics().stats().await.unwrap().storage.max_bytes;
        node.shutdown().await.unwrap();
        limit
    };
    let with_data = || Node::builder().data(dir.path());
    assert_eq!(limit(Node::builder()).await, 1_000_000_000);
    let own = limit(with_data()).await;
    // Other tests write to the disk meanwhile.
    let free = DiskSpace::of(dir.path()).unwrap().free;
    assert!((free / 3..free * 2 / 3).contains(&own), "{own} of {free}");
    assert_eq!(limit(with_data().max_storage(1234567)).await, 1234567);
    assert_eq!(limit(with_data()).await, own);
    assert_eq!(
        limit(with_data().network_kind(NetworkKind::Open)).await,
        own.min(5_000_000_000)
    );
}
