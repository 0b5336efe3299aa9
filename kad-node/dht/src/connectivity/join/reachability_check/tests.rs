//! Whole nodes on addresses in 127/8, one of which has to prove that it is reachable.

use std::net::SocketAddr;
use std::sync::Arc;

use kad_core::{Keypair, NetworkId, Parameters, Rules};
use kad_net::memory::{Conditions, MemoryTransport, Network};
use kad_net::nat::reachability::{ModePolicy, ReachabilityConfig};
use kad_net::peer_record::PeerRecord;
use kad_net::quic::{NodeAddress, QuicConfig, QuicTransport};
use kad_net::wire::Scope;

use super::*;
use crate::tasks::Tasks;
use crate::transport::{DynTransport, admitting_all};
use crate::{Builder, Node};

/// Timeout, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Servers of a network so small that a joining node contacts all of them.
const SERVERS: u8 = 11;

fn key(n: u8) -> Keypair {
    Keypair::from_secret(&[n; 32])
}

fn transport(n: u8, mode: ModePolicy) -> Arc<QuicTransport> {
    let mut reachability = ReachabilityConfig::default();
    reachability.mode = mode;
    reachability.server_delay = kad_core::Duration::from_millis(100);
    // As in the internet.
    reachability.assume_reachable = false;
    let mut config = QuicConfig::new(
        key(n),
        NetworkId::new("proof", &Parameters::default()),
        vec![SocketAddr::from(([127, 0, n, 1], 0))],
    );
    config.nat.reachability = reachability;
    Arc::new(QuicTransport::bind(config).unwrap())
}

async fn node(n: u8, transport: &Arc<QuicTransport>, builder: Builder) -> Node {
    let reachability =
        Reachability::follow(transport.reachability().network_report(), &Tasks::default());
    let builder = builder.network("proof").scope(Scope::Any);
    let node = builder.spawn_on(
        key(n),
        DynTransport::new(transport.clone()),
        Some(reachability),
        Vec::new(),
    );
    node.await.unwrap()
}

async fn identify(from: &QuicTransport, to: &QuicTransport) {
    from.identify(&to.local().address).await.unwrap();
}

/// Starts servers on separate addresses from 127.0.`first`.1 on. Each knows others that can probe.
async fn network(first: u8) -> (Vec<Arc<QuicTransport>>, Vec<Node>) {
    let transports: Vec<_> = (first..first + SERVERS)
        .map(|n| transport(n, ModePolicy::Server))
        .collect();
    for (index, one) in transports.iter().enumerate() {
        for other in transports.iter().cycle().skip(index + 1).take(5) {
            identify(one, other).await;
        }
    }
    // Waits until each has greeted the nodes that it dialled, which makes them available for
    // probes.
    let end = tokio::time::Instant::now() + TIMEOUT;
    while transports
        .iter()
        .any(|one| one.quic_stats().nat_requests < 5)
    {
        assert!(tokio::time::Instant::now() < end, "greetings are missing");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // The last transport starts the network. Each node joins through the one after it, which it has
    // dialled anyway.
    let mut nodes: Vec<Node> = Vec::new();
    for (n, transport) in (first..first + SERVERS).zip(&transports).rev() {
        let builder = Builder::default().mode(ModePolicy::Server);
        match nodes.last() {
            None => nodes.push(node(n, transport, builder).await),
            Some(previous) => {
                let builder = builder.bootstrap(previous.local().address.sockets()[0]);
                let joining = node(n, transport, builder).await;
                joining.joined().await.unwrap();
                nodes.push(joining);
            }
        }
    }
    (transports, nodes)
}

async fn newcomer(
    n: u8,
    transport: &Arc<QuicTransport>,
    bootstrap: &QuicTransport,
    timeout: Duration,
) -> Node {
    let mut builder = Builder::default().bootstrap(bootstrap.local().address.sockets()[0]);
    builder.reachability_timeout = timeout;
    node(n, transport, builder).await
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_reachable_node_becomes_a_server_although_joining_contacts_all_others() {
    let (transports, nodes) = network(60).await;
    let transport = transport(90, ModePolicy::Auto);
    let newcomer = newcomer(90, &transport, &transports[0], TIMEOUT).await;
    newcomer.joined().await.unwrap();
    let mut mode = newcomer.diagnostics().mode();
    let is_server =
        tokio::time::timeout(TIMEOUT, mode.wait_for(|mode| *mode == Mode::Server)).await;
    assert!(
        is_server.is_ok(),
        "still a client: {:?}",
        transport.reachability()
    );
    drop(nodes);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_node_without_a_proof_joins_after_the_timeout_in_client_mode() {
    let (transports, nodes) = network(110).await;
    let transport = transport(140, ModePolicy::Auto);
    // Nodes that this one has dialled could reach it through a NAT, so they prove nothing.
    for other in &transports {
        identify(&transport, other).await;
    }
    let newcomer = newcomer(140, &transport, &transports[0], Duration::from_secs(2)).await;
    let began = tokio::time::Instant::now();
    newcomer.joined().await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(2), "it did not wait");
    assert_eq!(*newcomer.diagnostics().mode().borrow(), Mode::Client);
    assert_eq!(
        transport.reachability().network_report().borrow().reachable,
        []
    );
    assert!(transport.quic_stats().socket.probes > 0);
    drop(nodes);
}

/// A joining node in virtual time, with others that it can contact.
struct Fixture {
    sender: watch::Sender<Reachability>,
    own: Arc<NodeTransport>,
    others: Vec<Contact<NodeAddress>>,
    _transports: Vec<MemoryTransport>,
}

impl Fixture {
    fn new() -> (Self, ReachabilityCheck) {
        let network = Network::new(1, Conditions::default());
        let address = |n: u8| SocketAddr::from(([10, 0, n, 1], 4000));
        let transports: Vec<_> = (2..22)
            .map(|n| network.join(key(n).node_id(), address(n)))
            .collect();
        let (sender, reachability) = watch::channel(Reachability {
            mode: Mode::Client,
            probe_progress: ProbeProgress::NoHelpers,
            peer_record: PeerRecord::default(),
        });
        let rules = Rules::new(
            NetworkId::new("proof", &Parameters::default()),
            &Parameters::default(),
        );
        let check = ReachabilityCheck {
            environment: Environment::default(),
            reachability,
            codec: Codec::new(rules, Scope::Any),
            timeout: CHECK_TIMEOUT,
        };
        let fixture = Self {
            sender,
            own: admitting_all(network.join(key(1).node_id(), address(1))),
            others: transports
                .iter()
                .map(Transport::local)
                .map(|other| Contact::new(other.id, other.address.into()))
                .collect(),
            _transports: transports,
        };
        (fixture, check)
    }

    fn probe_progress(&self, probe_progress: ProbeProgress) {
        self.sender
            .send_modify(|reachability| reachability.probe_progress = probe_progress);
    }

    fn proven(&self) {
        self.sender
            .send_modify(|reachability| reachability.mode = Mode::Server);
    }

    /// Runs the check after two dials. Returns whether the node was reached, the seconds until
    /// then, and further dials.
    async fn wait(&self, check: ReachabilityCheck) -> (bool, u64, usize) {
        let began = Instant::now();
        let mut count = 0;
        let candidates = self.others.iter().cloned().inspect(|_| count += 1);
        let is_reached = check.wait(&self.own, candidates, 2, 2).await;
        (is_reached, began.elapsed().as_secs(), count)
    }
}

#[tokio::test(start_paused = true)]
async fn without_arriving_probes_a_node_joins_after_five_seconds() {
    let (fixture, check) = Fixture::new();
    fixture.probe_progress(ProbeProgress::NoProbe);
    assert_eq!(fixture.wait(check).await, (false, 5, 2));
}

#[tokio::test(start_paused = true)]
async fn a_node_waits_longer_while_there_is_progress() {
    for probe_progress in [ProbeProgress::Confirmed, ProbeProgress::Pending] {
        let (fixture, check) = Fixture::new();
        fixture.probe_progress(probe_progress);
        let proven = async {
            tokio::time::sleep(Duration::from_secs(12)).await;
            fixture.proven();
        };
        assert_eq!(tokio::join!(fixture.wait(check), proven).0, (true, 12, 2));
        // Without further progress the wait ends.
        let (fixture, check) = Fixture::new();
        fixture.probe_progress(probe_progress);
        let silent = async {
            tokio::time::sleep(Duration::from_secs(12)).await;
            fixture.probe_progress(ProbeProgress::NoProbe);
        };
        assert_eq!(tokio::join!(fixture.wait(check), silent).0, (false, 12, 2));
    }
}

#[tokio::test(start_paused = true)]
async fn without_helpers_one_more_node_is_contacted_each_second_up_to_eight() {
    let (fixture, check) = Fixture::new();
    assert_eq!(fixture.wait(check).await, (false, 5, MAX_DIALS - 2));
}

#[test]
fn enough_uncontacted_nodes_are_left_or_the_check_is_skipped() {
    // Four nodes are contacted in a large network, and fewer in a small one.
    assert_eq!(dial_count(1, 20), Some(3));
    assert_eq!(dial_count(4, 20), Some(0));
    assert_eq!(dial_count(12, 20), Some(0));
    assert_eq!(dial_count(1, 5), Some(2));
    assert_eq!(dial_count(1, 4), Some(1));
    assert_eq!(dial_count(0, 5), Some(2));
    // With one contacted and three known nodes, there is one helper too few or one prober too few.
    assert_eq!(dial_count(1, 3), None);
    assert_eq!(dial_count(4, 2), None);
    assert_eq!(dial_count(0, 0), None);
}

#[test]
fn contacts_in_other_subnets_come_first_and_then_other_hosts() {
    let contact = |n: u8, address: &str| {
        let socket: SocketAddr = address.parse().unwrap();
        Contact::new(key(n).node_id(), NodeAddress::from(socket))
    };
    let dialled = [contact(1, "20.0.0.1:1")];
    let known = vec![
        contact(1, "20.0.0.1:1"),
        contact(2, "20.0.0.2:1"),
        contact(3, "20.0.0.1:2"),
        contact(4, "20.0.1.1:1"),
        contact(4, "20.0.9.1:1"),
        contact(5, "20.0.1.1:2"),
        contact(6, "20.0.1.2:1"),
        contact(7, "20.0.2.1:1"),
        contact(9, "20.0.8.1:1"),
    ];
    let others = uncontacted(key(9).node_id(), &dialled, known);
    let order: Vec<_> = by_diversity(&dialled, others)
        .into_iter()
        .map(|contact| contact.id)
        .collect();
    let expected = [4, 7, 2, 6].map(|n| key(n).node_id());
    assert_eq!(order, expected);
}
