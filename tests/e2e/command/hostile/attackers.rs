//! Transports and plain QUIC clients in the network of a daemon, which can send any data.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::protocol::{Coverage, Request, Response};
use kad_core::{Contact, Key, Keypair, NetworkId, Parameters, Rules, UnixTime};
use kad_net::quic::{NodeAddress, QuicConfig, QuicTransport};
use kad_net::wire::{Codec, Scope};
use kad_net::{Reply as _, Transport as _};
use kad_node::DEFAULT_NETWORK;
use kad_test_support::{quic, soon};

use crate::command::process::Daemon;

pub(crate) const LOOPBACK: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

pub(crate) fn network() -> NetworkId {
    NetworkId::new(DEFAULT_NETWORK, &Parameters::default())
}

pub(crate) fn rules() -> Rules {
    Rules::new(network(), &Parameters::default())
}

pub(crate) fn codec() -> Codec {
    Codec::new(rules(), Scope::Any)
}

pub(crate) fn now() -> UnixTime {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    UnixTime::from_secs(since.unwrap().as_secs())
}

pub(crate) fn key(number: u64) -> Keypair {
    let mut secret = [0xa7; 32];
    secret[..8].copy_from_slice(&number.to_be_bytes());
    Keypair::from_secret(&secret)
}

pub(crate) fn member(number: u64) -> QuicTransport {
    QuicTransport::bind(QuicConfig::new(key(number), network(), vec![LOOPBACK])).unwrap()
}

pub(crate) fn target(daemon: &Daemon) -> Contact<NodeAddress> {
    Contact::new(daemon.id.parse().unwrap(), daemon.address.parse().unwrap())
}

pub(crate) fn frame(request: &Request) -> Bytes {
    codec().encode_request(now(), false, request).unwrap()
}

pub(crate) fn ping() -> Bytes {
    frame(&Request::Ping)
}

pub(crate) fn find_node(number: u64) -> Bytes {
    let target = Key::from_limbs([number.wrapping_mul(0x9e37_79b9_7f4a_7c15), 0, 0, number]);
    frame(&Request::FindNode {
        target,
        peer_record: false,
    })
}

/// The answer of an honest node without contacts and records.
pub(crate) fn honest_answer(asked: &Bytes) -> Bytes {
    let closer = Vec::new();
    let unix = now();
    let answer: Response<NodeAddress> = match codec().decode_request(unix, asked.clone()) {
        Ok(incoming) => match incoming.request {
            Request::Ping => Response::Pong {
                unix,
                observed: NodeAddress::from(SocketAddr::from(([127, 0, 0, 1], 1))),
                version: None,
                network_kind: kad_core::NetworkKind::Open,
                is_kind_guessed: false,
                stores: true,
            },
            Request::FindNode { .. } => Response::Nodes {
                closer,
                peer_record: None,
                stores: true,
            },
            Request::FindValue(_) => Response::Values {
                coverage: Coverage::Full,
                found: Vec::new(),
                next: None,
                closer,
                responder: None,
            },
            Request::Store { entries, .. } => Response::Stored {
                verdicts: vec![kad_core::Verdict::Full; entries.len()],
                closer,
                responder: None,
            },
            Request::Offer { entries } => Response::Stored {
                verdicts: vec![kad_core::Verdict::Full; entries.len()],
                closer,
                responder: None,
            },
            Request::Compare { parts } => Response::Compared {
                differences: vec![kad_core::replication::summary::Difference::Same; parts.len()],
                responder: None,
            },
            Request::Fetch { .. } => Response::Fetched {
                records: Vec::new(),
            },
            Request::Space | Request::Forget { .. } => Response::Space(kad_core::protocol::Space {
                free: u64::MAX,
                storing_nodes: 1,
            }),
            Request::Roster(_) => Response::Rejected(kad_core::protocol::Rejection::Unsupported),
            Request::Call(_) => Response::Called {
                answer: kad_core::protocol::CallAnswer::NoHandler,
                closer,
            },
        },
        Err(error) => Response::Rejected(error.rejection()),
    };
    codec().encode_response(unix, &answer).unwrap()
}

/// Answers all requests to a transport until it is closed.
pub(crate) fn answer_honestly(node: &Arc<QuicTransport>) -> tokio::task::JoinHandle<()> {
    let serving = node.clone();
    tokio::spawn(async move {
        while let Some(inbound) = serving.accept().await {
            inbound.reply.send(honest_answer(&inbound.frame)).await;
        }
    })
}

/// Sends a request, and decodes the answer.
pub(crate) async fn answer_to(
    from: &QuicTransport,
    to: &Contact<NodeAddress>,
    sent: Bytes,
    asked: &Request,
) -> Response<NodeAddress> {
    let answer = soon(from.request(to, sent)).await.unwrap();
    codec().decode_response(now(), answer.frame, asked).unwrap()
}

/// A plain QUIC client with many identities on one socket, which answers no requests.
pub(crate) struct Clients {
    endpoint: quinn::Endpoint,
    transport: Arc<quinn::TransportConfig>,
}

impl Clients {
    pub(crate) fn new(transport: quinn::TransportConfig) -> Self {
        Self {
            endpoint: quinn::Endpoint::client(LOOPBACK).unwrap(),
            transport: Arc::new(transport),
        }
    }

    /// Connects with one of them.
    pub(crate) async fn connect(
        &self,
        number: u64,
        to: &Contact<NodeAddress>,
    ) -> Result<quinn::Connection, quinn::ConnectionError> {
        let mut config = quic::client(Some(&key(number)), &format!("nkad/18/{}", network()));
        config.transport_config(self.transport.clone());
        let address = kad_net::WireAddress::sockets(&to.address)[0];
        self.endpoint
            .connect_with(config, address, "nkad")
            .unwrap()
            .await
    }
}

/// The code with which a daemon resets a stream, or the data that it sent instead.
pub(crate) async fn reset_code(recv: &mut quinn::RecvStream) -> Result<u64, Vec<u8>> {
    match soon(recv.read_to_end(kad_net::MAX_FRAME)).await {
        Ok(answer) => Err(answer),
        Err(quinn::ReadToEndError::Read(quinn::ReadError::Reset(code))) => Ok(code.into_inner()),
        Err(error) => panic!("neither an answer nor a refusal: {error}"),
    }
}
