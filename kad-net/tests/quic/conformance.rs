//! The QUIC transport under the suite, over real sockets of the loopback interface.

use std::net::{SocketAddr, UdpSocket};

use kad_core::{Keypair, PublicKey};
use kad_net::conformance::{self, Factory};
use kad_net::quic::{NodeAddress, QuicConfig, QuicTransport};
use kad_net::{Transport as _, WireAddress as _};
use kad_test_support::quic::{forged_credentials, key, network};

use super::identity::server_with;

struct Quic {
    /// A port that is bound but never answers.
    silent: UdpSocket,
}

impl Quic {
    fn new() -> Self {
        Self {
            silent: UdpSocket::bind(LOOPBACK).unwrap(),
        }
    }
}

impl Factory for Quic {
    type Transport = QuicTransport;

    async fn open(&self, keypair: Keypair) -> QuicTransport {
        QuicTransport::bind(QuicConfig::new(keypair, network(), vec![LOOPBACK])).unwrap()
    }

    async fn unused_address(&self) -> NodeAddress {
        self.silent.local_addr().unwrap().into()
    }

    async fn impersonate_callee(
        &self,
        claimed: PublicKey,
        on_request: impl Fn() + Send + 'static,
    ) -> Option<NodeAddress> {
        let server = server_with(forged_credentials(claimed, &key(1)));
        let address = server.local_addr().unwrap();

        tokio::spawn(async move {
            while let Some(incoming) = server.accept().await {
                let Ok(connection) = incoming.await else {
                    continue;
                };
                if let Ok(_stream) = connection.accept_bi().await {
                    on_request();
                }
            }
        });
        Some(address.into())
    }

    async fn restart(&self, node: QuicTransport, keypair: Keypair) -> QuicTransport {
        let listen = node.local().address.sockets().to_vec();
        node.blackhole();
        node.close().await;
        QuicTransport::bind(QuicConfig::new(keypair, network(), listen)).unwrap()
    }
}

#[tokio::test]
#[ignore = "slow: .ci/run"]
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
