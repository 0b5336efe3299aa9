//! On iroh, a peer has only an IP address at which it has proven that it receives.

use std::net::SocketAddr;
use std::time::Duration;

use iroh::EndpointAddr;
use iroh::protocol::Router;
use kad_adapter_tests::on_iroh::Iroh;
use kad_adapter_tests::{Access, Stack as _, key, until};
use kad_node::Node;
use kad_node::kad_net::Transport as _;
use kad_node::kad_net::adapter::Adapter;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The source address of packets, at which nothing is delivered.
const FORGED: &str = "127.9.9.9";

struct End {
    adapter: Adapter,
    router: Router,
}

impl End {
    async fn new(iroh: &Iroh, number: usize, access: Access) -> Self {
        let endpoint = iroh.endpoint(key(number), access, 0).await;
        let (adapter, dht) = kad_iroh::adapter(&endpoint, Node::builder().network_id());
        let router = Router::builder(endpoint).accept(dht.alpn(), dht).spawn();
        Self { adapter, router }
    }

    fn socket(&self) -> SocketAddr {
        self.router.endpoint().bound_sockets()[0]
    }

    fn without_address(&self) -> EndpointAddr {
        self.router.endpoint().id().into()
    }

    /// Empty for a relayed peer, and `None` without a channel.
    fn sockets_of(&self, peer: &Self) -> Option<Vec<SocketAddr>> {
        let contact = self.adapter.connected(peer.adapter.local().id)?;
        Some(contact.address.ip_sockets().to_vec())
    }

    async fn dial(&self, address: &EndpointAddr) -> bool {
        let contact = kad_iroh::contact(address);
        self.adapter.establish(&contact).await.is_ok()
    }
}

/// The sockets of a NAT in front of the dialler.
struct Nat {
    inside: UdpSocket,
    outside: UdpSocket,
    forged: UdpSocket,
}

impl Nat {
    async fn new() -> Self {
        Self {
            inside: UdpSocket::bind("127.0.0.1:0").await.unwrap(),
            outside: UdpSocket::bind("127.0.0.2:0").await.unwrap(),
            forged: UdpSocket::bind((FORGED, 0)).await.unwrap(),
        }
    }

    /// Sends the dialler's first packet after the handshake from the forged address, in one burst with the end of the handshake.
    async fn forge_dialler(self, server: SocketAddr) {
        let (mut up, mut down) = (vec![0; 65_536], vec![0; 65_536]);
        let (mut dialler, mut is_answered, mut is_done) = (None, false, false);
        let mut held = Vec::new();
        loop {
            tokio::select! {
                Ok((length, from)) = self.inside.recv_from(&mut up) => {
                    dialler = Some(from);
                    let packet = up[..length].to_vec();
                    if !is_answered || is_done {
                        self.outside.send_to(&packet, server).await.unwrap();
                    } else if is_of_handshake(&packet) {
                        held.push(packet);
                    } else {
                        is_done = true;
                        for packet in held.drain(..) {
                            self.outside.send_to(&packet, server).await.unwrap();
                        }
                        self.forged.send_to(&packet, server).await.unwrap();
                    }
                }
                Ok(length) = self.outside.recv(&mut down) => {
                    is_answered = true;
                    self.inside.send_to(&down[..length], dialler.unwrap()).await.unwrap();
                }
            }
        }
    }

    /// Sends all packets of the server from the forged address.
    async fn forge_server(self, server: SocketAddr) {
        let (mut up, mut down) = (vec![0; 65_536], vec![0; 65_536]);
        let mut dialler = None;
        loop {
            tokio::select! {
                Ok((length, from)) = self.inside.recv_from(&mut up) => {
                    dialler = Some(from);
                    self.outside.send_to(&up[..length], server).await.unwrap();
                }
                Ok(length) = self.outside.recv(&mut down) => {
                    self.forged.send_to(&down[..length], dialler.unwrap()).await.unwrap();
                }
            }
        }
    }
}

/// Whether a datagram begins with a long header of QUIC.
fn is_of_handshake(datagram: &[u8]) -> bool {
    datagram[0] & 0x80 != 0
}

/// iroh reports the forged address in about one of five connections.
#[tokio::test(flavor = "multi_thread")]
async fn a_dialler_gets_no_address_by_moving_its_path() {
    let iroh = Iroh::new().await;
    let server = End::new(&iroh, 0, Access::Direct).await;
    for number in 1..=40 {
        let dialler = End::new(&iroh, number, Access::Direct).await;
        let nat = Nat::new().await;
        let inside = nat.inside.local_addr().unwrap();
        let outside = nat.outside.local_addr().unwrap();
        let _nat = JoinSet::from_iter([nat.forge_dialler(server.socket())]);

        let address = server.without_address().with_ip_addr(inside);
        let channel = async || server.sockets_of(&dialler).is_some();
        tokio::select! {
            _ = dialler.dial(&address) => {}
            () = until("the server has a channel", channel) => {}
        }
        if timeout(Duration::from_secs(1), until("a channel", channel))
            .await
            .is_ok()
        {
            assert_eq!(server.sockets_of(&dialler).unwrap(), [outside]);
        }
    }
    assert!(server.adapter.stats().accepted > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_gets_no_address_by_answering_from_it() {
    let iroh = Iroh::new().await;
    let server = End::new(&iroh, 0, Access::Direct).await;
    let dialler = End::new(&iroh, 1, Access::Direct).await;
    let nat = Nat::new().await;
    let inside = nat.inside.local_addr().unwrap();
    let _nat = JoinSet::from_iter([nat.forge_server(server.socket())]);

    dialler
        .dial(&server.without_address().with_ip_addr(inside))
        .await;
    let sockets = dialler.sockets_of(&server).unwrap_or_default();
    assert!(sockets.iter().all(|it| it.ip().to_string() != FORGED));
}

#[tokio::test(flavor = "multi_thread")]
async fn both_ends_get_an_address_when_a_relayed_connection_becomes_direct() {
    let iroh = Iroh::new().await;
    let server = End::new(&iroh, 0, Access::Both).await;
    for number in 1..=10 {
        let dialler = End::new(&iroh, number, Access::Both).await;
        let relayed = server.without_address().with_relay_url(iroh.relay.clone());
        assert!(dialler.dial(&relayed).await);

        until("both ends have an address", async || {
            dialler.sockets_of(&server) == Some(vec![server.socket()])
                && server.sockets_of(&dialler) == Some(vec![dialler.socket()])
        })
        .await;
    }
}
