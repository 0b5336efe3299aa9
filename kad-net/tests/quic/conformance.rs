//! The QUIC transport under the suite, over real sockets of the loopback interface.

use std::net::{SocketAddr, UdpSocket};

use kad_core::{Keypair, NetworkId, Parameters};
use kad_net::conformance::{self, Factory};
use kad_net::quic::{NodeAddress, QuicConfig, QuicTransport};
use kad_net::{Transport as _, WireAddress as _};

struct Quic {
    network: NetworkId,
    /// A port that is bound but never answers.
    silent: UdpSocket,
}

impl Quic {
    fn new() -> Self {
        Self {
            network: NetworkId::new("conformance", &Parameters::default()),
            silent: UdpSocket::bind(LOOPBACK).unwrap(),
        }
    }
}

impl Factory for Quic {
    type Transport = QuicTransport;

    async fn open(&self, keypair: Keypair) -> QuicTransport {
        QuicTransport::bind(QuicConfig::new(keypair, self.network, vec![LOOPBACK])).unwrap()
    }

    async fn unused_address(&self) -> NodeAddress {
        self.silent.local_addr().unwrap().into()
    }

    async fn restart(&self, node: QuicTransport, keypair: Keypair) -> QuicTransport {
        let listen = node.local().address.sockets().to_vec();
        node.blackhole();
        node.close().await;
        QuicTransport::bind(QuicConfig::new(keypair, self.network, listen)).unwrap()
    }
}

#[tokio::test]
async fn the_quic_transport_conforms() {
    assert_eq!(conformance::run(&Quic::new()).await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: .ci/long slow"]
async fn the_quic_transport_conforms_on_several_threads() {
    assert_eq!(conformance::run(&Quic::new()).await, Ok(()));
}

const LOOPBACK: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);
