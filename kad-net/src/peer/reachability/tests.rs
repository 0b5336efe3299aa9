//! Whole transports on hosts of the loopback network, each in a subnet of its own, and
//! peers that follow a script.

mod abuse;
mod circuits;
mod families;
mod modes;
mod moves;
mod reservations;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use kad_core::{Contact, Keypair, NetworkId, NodeId, Parameters};

use super::NetworkReport;
use super::circuits::{Circuit, CircuitInfo};
use super::client::ask;
use crate::nat::NatConfig;
use crate::nat::agent::NoAnswer;
use crate::nat::reachability::{ModePolicy, ReachabilityConfig};
use crate::nat::relay::RelayConfig;
use crate::peer::PeerExtension;
use crate::peer::sideband::Sideband;
use crate::quic::address::NodeAddress;
use crate::quic::clock::Clock;
use crate::quic::config::QuicLimits;
use crate::quic::counters::SocketCounters;
use crate::quic::endpoint::Setup;
use crate::quic::pool::ConnectionGuard;
use crate::quic::socket::{self, DemuxSocket};
use crate::quic::tasks::TaskTracker;
use crate::quic::{QuicConfig, QuicTransport, dial};
use crate::test_waits::{TIMEOUT, soon, wait_until};
use crate::wire::Scope;
use crate::wire::nat::{NatRequest, NatResponse};
use crate::{Transport, WireAddress};

pub(crate) fn network() -> NetworkId {
    NetworkId::new("test", &Parameters::default())
}

pub(crate) fn host(n: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, n, 1], 0))
}

pub(crate) fn key(n: u8) -> Keypair {
    Keypair::from_secret(&[n; 32])
}

/// Reachability has to be proven, with short timers.
pub(crate) fn config(mode: ModePolicy) -> NatConfig {
    NatConfig {
        reachability: ReachabilityConfig {
            mode,
            server_delay: Duration::from_millis(200),
            assume_reachable: false,
        },
        refresh_interval: Duration::from_millis(300),
        ..NatConfig::default()
    }
}

/// The node on host `n`.
pub(crate) fn node(n: u8, nat: NatConfig) -> Arc<QuicTransport> {
    let limits = QuicLimits {
        path_timeout: Duration::from_secs(30),
        ..QuicLimits::default()
    };
    let config = QuicConfig {
        nat,
        limits,
        ..QuicConfig::new(key(n), network(), vec![host(n)])
    };
    Arc::new(QuicTransport::bind(config).unwrap())
}

pub(crate) fn server(n: u8) -> Arc<QuicTransport> {
    node(n, config(ModePolicy::Server))
}

/// Servers on these hosts, each of which has dialled the next three, so that it knows targets for
/// dial-backs.
async fn servers(hosts: std::ops::Range<u8>) -> Vec<Arc<QuicTransport>> {
    let all: Vec<_> = hosts.map(server).collect();
    for (index, one) in all.iter().enumerate() {
        for other in all.iter().cycle().skip(index + 1).take(3) {
            dial(one, other).await;
        }
    }
    // A node has no peers to ask until it has exchanged HELLO with them.
    wait_until("they have exchanged HELLO", || {
        all.iter().all(|one| one.quic_stats().nat_requests >= 3)
    })
    .await;
    all
}

pub(crate) async fn dial(from: &QuicTransport, to: &QuicTransport) {
    soon(from.identify(&to.local().address)).await.unwrap();
}

/// Waits until the network report of a node meets a condition.
pub(crate) async fn wait_for_report(
    node: &QuicTransport,
    what: &str,
    predicate: impl FnMut(&NetworkReport) -> bool,
) -> NetworkReport {
    let mut network_report = node.reachability().network_report();
    let waited = tokio::time::timeout(TIMEOUT, network_report.wait_for(predicate)).await;
    match waited {
        Ok(Ok(network_report)) => network_report.clone(),
        _ => panic!("it never {what}: {:?}", node.reachability()),
    }
}

/// From now on the node accepts packets only from hosts that it has contacted, as behind most NATs.
pub(crate) fn enable_filtering(node: &QuicTransport) {
    node.peers
        .sideband
        .test_nat
        .is_filtering
        .store(true, Relaxed);
}

async fn connect(from: &QuicTransport, to: &Contact<NodeAddress>) -> ConnectionGuard {
    let dialled = soon(dial::get_or_dial(&from.state, to)).await;
    dialled.map(|(pooled, _)| pooled).unwrap()
}

async fn request_once(
    from: &QuicTransport,
    to: &Contact<NodeAddress>,
    request: &NatRequest,
) -> Result<NatResponse, NoAnswer> {
    let pooled = connect(from, to).await;
    ask(&from.peers, &pooled, request, TIMEOUT).await
}

pub(crate) fn socket_of(node: &QuicTransport) -> SocketAddr {
    node.local().address.sockets()[0]
}

/// A peer that gives scripted responses and initiates nothing.
struct Scripted {
    contact: Contact<NodeAddress>,
    sideband: Arc<Sideband>,
    endpoint: quinn::Endpoint,
    _tasks: TaskTracker,
}

/// The answer to a request from an address; `None`: the peer never answers.
type Script =
    Arc<dyn Fn(&NatRequest, SocketAddr, &Arc<Sideband>) -> Option<NatResponse> + Send + Sync>;

impl Scripted {
    fn new(n: u8, script: Script) -> Self {
        let counters = Arc::new(SocketCounters::default());
        let tasks = TaskTracker::new();
        let extension = Arc::new(PeerExtension::new(counters.clone(), Clock::new()));
        let sideband = extension.sideband.clone();
        let setup = Setup::new(&key(n), network(), &QuicLimits::default()).unwrap();
        let socket = socket::Socket::open(host(n)).unwrap();
        let socket = DemuxSocket::wrap(socket, counters, extension, tasks.token().unwrap());
        let endpoint = setup.endpoint(socket).unwrap();
        let address = NodeAddress::from(endpoint.local_addr().unwrap());
        let accepting = endpoint.clone();
        let speaking = sideband.clone();
        tokio::spawn(async move {
            while let Some(incoming) = accepting.accept().await {
                let script = script.clone();
                let sideband = speaking.clone();
                tokio::spawn(async move {
                    let connection = incoming.await.ok()?;
                    loop {
                        let (send, recv) = connection.accept_bi().await.ok()?;
                        let from = connection.remote_address();
                        tokio::spawn(one(script.clone(), sideband.clone(), from, send, recv));
                    }
                    #[expect(unreachable_code, reason = "says what the block is")]
                    Some(())
                });
            }
        });
        Self {
            contact: Contact::new(key(n).node_id(), address),
            sideband,
            endpoint,
            _tasks: tasks,
        }
    }
}

impl Drop for Scripted {
    fn drop(&mut self) {
        self.endpoint.close(0u32.into(), b"");
    }
}

async fn one(
    script: Script,
    sideband: Arc<Sideband>,
    from: SocketAddr,
    mut send: quinn::SendStream,
    mut recv: quinn::RecvStream,
) -> Option<()> {
    let mut frame = Bytes::from(recv.read_to_end(1 << 20).await.ok()?);
    if frame.split_to(1)[0] != 2 {
        return None;
    }
    let request = NatRequest::decode(&frame, Scope::Any).ok()?;
    match script(&request, from, &sideband) {
        Some(answer) => {
            send.write_all(&answer.encode(&request).ok()?).await.ok()?;
            send.finish().ok()
        }
        None => {
            send.stopped().await.ok()?;
            None
        }
    }
}

/// A server that reports each peer's true address and does not relay.
fn honest(observed: SocketAddr) -> NatResponse {
    NatResponse::Hello {
        observed,
        is_server: true,
        relays: false,
        other_address: None,
    }
}

/// The ids of the relays of a node.
pub(crate) fn relays(network_report: &NetworkReport) -> Vec<NodeId> {
    network_report.relays.iter().map(|relay| relay.id).collect()
}

async fn arrival(arrivals: &mut tokio::sync::mpsc::Receiver<Arc<Circuit>>) -> Arc<Circuit> {
    soon(arrivals.recv()).await.expect("an inbound circuit")
}
