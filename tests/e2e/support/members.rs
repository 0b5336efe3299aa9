//! Networks of members for tests of the library.

use std::net::{Ipv4Addr, SocketAddr};

use kad_node::members::JoinFile;
use kad_node::net::WireAddress as _;
use kad_node::{AppNode, Apps, Builder, Keypair, Node};

use crate::support::apps::SpawnApp as _;

/// The authority of the network "family".
pub(crate) fn authority() -> Keypair {
    Keypair::from_secret(&[0xa0; 32])
}

/// The join file of a member. A name always has the same key.
pub(crate) fn join_file(name: &str, stores: bool) -> JoinFile {
    let keypair = Keypair::from_secret(blake3::hash(name.as_bytes()).as_bytes());
    let [network, name] = ["family", name].map(|name| name.parse().expect("a valid name"));
    JoinFile::new(&authority(), network, name, keypair, stores)
}

/// A member on loopback, which joins through these nodes.
pub(crate) fn builder(file: JoinFile, through: &[AppNode]) -> Builder {
    let builder = Node::builder().listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let addresses = through.iter().map(|node| node.local().address.sockets()[0]);
    let builder = addresses.fold(builder.port_mapping(false), Builder::bootstrap);
    Apps::new().membership(file).attach(builder)
}

/// Storing members that have joined.
pub(crate) async fn network<const N: usize>(names: [&str; N]) -> [AppNode; N] {
    let mut nodes = Vec::new();
    for name in names {
        let node = builder(join_file(name, true), &nodes)
            .spawn_app()
            .await
            .expect("a member starts");
        if !nodes.is_empty() {
            node.joined().await.expect("a member joins");
        }
        nodes.push(node);
    }
    nodes.try_into().expect("a node for each name")
}
