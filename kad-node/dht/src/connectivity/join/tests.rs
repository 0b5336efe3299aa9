use kad_core::outcome::{self, Finished, QueryStats};
use kad_core::{Command, Event, Keypair, QueryId};
use kad_net::memory::{Conditions, Network};
use tokio::sync::mpsc;

use super::*;
use crate::Peer;
use crate::engine::driver::DriverCommand;
use crate::engine::handle::DriverHandle;
use crate::environment::Environment;
use crate::transport::admitting_all;

/// A joiner whose queries the test answers. Uses virtual time.
struct Fixture {
    commands: mpsc::Receiver<DriverCommand>,
    _engine: DriverHandle,
    table_state: watch::Sender<TableState>,
    network_changes: watch::Sender<()>,
    reachability: watch::Sender<Reachability>,
    state: watch::Receiver<JoinState>,
    _network: Network,
}

fn bootstrap_nodes(
    transport: impl Transport,
    peers: Vec<Peer>,
    engine: &DriverHandle,
) -> BootstrapNodes {
    BootstrapNodes {
        peers,
        transport: admitting_all(transport),
        engine: engine.downgrade(),
        environment: Environment::default(),
        ids: Default::default(),
    }
}

fn fixture(remembers_contact: bool, uses_mdns: bool) -> Fixture {
    let network = Network::new(1, Conditions::default());
    fixture_in(network, Vec::new(), remembers_contact, uses_mdns)
}

fn fixture_in(
    network: Network,
    peers: Vec<Peer>,
    remembers_contact: bool,
    uses_mdns: bool,
) -> Fixture {
    let id = |n: u8| Keypair::from_secret(&[n; 32]).node_id();
    let transport = network.join(id(1), "10.0.0.1:4000".parse().unwrap());
    let contact = Contact::new(id(2), "10.0.0.2:4000".parse().unwrap());
    let (command_sender, commands) = mpsc::channel(8);
    let engine = DriverHandle::new(command_sender, None);
    let (table_state, table_states) = watch::channel(TableState::Empty);
    let reachability = watch::Sender::new(Reachability {
        mode: crate::Mode::Client,
        probe_progress: Default::default(),
        peer_record: Default::default(),
    });
    let (network_changes, change_receiver) = watch::channel(());
    let (sender, state) = watch::channel(JoinState::Joining);
    let recent_contacts = remembers_contact.then_some(contact);
    let bootstrap = Arc::new(bootstrap_nodes(transport, peers, &engine));
    let joiner = Joiner {
        asks_for_kind: false,
        may_be_replacement: false,
        started: tokio::time::Instant::now(),
        needs_peers: Arc::default(),
        transport: bootstrap.transport.clone(),
        engine: engine.downgrade(),
        bootstrap,
        uses_mdns,
        table_state: table_states,
        reachability: Some(reachability.subscribe()),
        recent_contacts: RecentContacts::new(recent_contacts.into_iter().collect()),
        state: sender,
        bootstrap_failed: None,
    };
    tokio::spawn(joiner.run(None, change_receiver));
    Fixture {
        commands,
        _engine: engine,
        table_state,
        network_changes,
        reachability,
        state,
        _network: network,
    }
}

impl Fixture {
    /// Waits for a command other than a PING.
    async fn next_command(&mut self) -> DriverCommand {
        loop {
            match self.commands.recv().await.unwrap() {
                DriverCommand::Query {
                    command: Command::Ping { .. },
                    ..
                } => {}
                DriverCommand::Input(kad_core::Input::SetBootstrapNodes { .. })
                | DriverCommand::Inspect(_) => {}
                other => return other,
            }
        }
    }

    /// Waits for a bootstrap query, and answers it.
    async fn answer_bootstrap(&mut self) {
        match self.next_command().await {
            DriverCommand::Query {
                command: Command::Bootstrap { contacts },
                answer,
                ..
            } => {
                self.table_state.send_replace(TableState::Joined);
                let contacts = contacts.len();
                let finished = Finished {
                    query: QueryId(0),
                    result: Ok(outcome::Bootstrapped { contacts }),
                    stats: QueryStats::default(),
                };
                answer.send(Ok(Event::Bootstrapped(finished))).unwrap();
            }
            _ => panic!("not a bootstrap query"),
        }
    }

    /// Waits for a bootstrap query, and reports after `delay` that no peer has answered.
    async fn fail_bootstrap(&mut self, delay: Duration) {
        let DriverCommand::Query { answer, .. } = self.next_command().await else {
            panic!("no query")
        };
        sleep(delay).await;
        let failed = Finished {
            query: QueryId(0),
            result: Err(QueryError::Unanswered),
            stats: QueryStats::default(),
        };
        answer.send(Ok(Event::Bootstrapped(failed))).unwrap();
    }

    async fn wait_for_state(&mut self, state: &JoinState) {
        self.state.wait_for(|now| now == state).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_bootstrap_node_does_not_delay_joining_through_another() {
    // Packets to the first bootstrap node are lost without an error.
    let network = Network::new(1, Conditions::default());
    let join = |n: u8| {
        let id = Keypair::from_secret(&[n; 32]).node_id();
        network.join(id, ([10, 0, 0, n], 4000).into())
    };
    let own = join(1);
    let silent = join(2);
    let other = join(3);
    network.partition([silent.local().address]);
    let peers = [&silent, &other].map(|peer| Peer::from(peer.local().address));
    let fixture = fixture(false, false);
    let nodes = bootstrap_nodes(own, peers.into(), &fixture._engine);
    let began = Instant::now();
    let mut round = nodes.round();
    round.dial(1, false).await;
    let ids = Vec::from_iter(round.contacts.iter().map(|contact| contact.id));
    assert_eq!(ids, [other.local().id]);
    assert!(
        began.elapsed() < Duration::from_secs(3),
        "{:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_joins_again_after_a_change_of_network_and_after_the_loss_of_all_contacts() {
    let mut fixture = fixture(true, false);
    fixture.answer_bootstrap().await;
    fixture.wait_for_state(&JoinState::Joined).await;
    fixture.network_changes.send_replace(());
    fixture.answer_bootstrap().await;
    fixture.wait_for_state(&JoinState::Joined).await;
    fixture.table_state.send_replace(TableState::Empty);
    fixture.answer_bootstrap().await;
    // Without another event the node does not join again.
    let quiet = tokio::time::timeout(Duration::from_secs(3600), fixture.commands.recv()).await;
    assert!(quiet.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_node_without_bootstrap_nodes_waits_for_mdns_before_it_is_alone() {
    let began = Instant::now();
    fixture(false, false)
        .wait_for_state(&JoinState::Alone)
        .await;
    assert_eq!(began.elapsed(), Duration::ZERO);
    fixture(false, true).wait_for_state(&JoinState::Alone).await;
    assert_eq!(began.elapsed(), MDNS_TIMEOUT);
    let mut found = fixture(false, true);
    found.table_state.send_replace(TableState::Joined);
    found.wait_for_state(&JoinState::Joined).await;
    assert_eq!(began.elapsed(), MDNS_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_new_relay_ends_the_pause_between_attempts() {
    let mut fixture = fixture(true, false);
    for _ in 0..7 {
        fixture.fail_bootstrap(Duration::ZERO).await;
    }
    let relay = Contact::new(
        kad_core::NodeId::default(),
        "10.0.0.3:4000".parse().unwrap(),
    );
    fixture
        .reachability
        .send_modify(|now| now.peer_record.relays.push(relay));
    let began = Instant::now();
    fixture.answer_bootstrap().await;
    assert_eq!(began.elapsed(), MIN_RETRY_DELAY);
}

#[tokio::test(start_paused = true)]
async fn a_running_bootstrap_node_is_asked_again_after_timeouts_but_not_after_a_refusal() {
    let timeouts = (Duration::from_secs(2), SLOW_PEER_TIMEOUT);
    let refusal = (Duration::ZERO, Duration::ZERO);
    for (delay, expected) in [timeouts, refusal] {
        let network = Network::new(1, Conditions::default());
        let id = Keypair::from_secret(&[2; 32]).node_id();
        let running = network.join(id, ([10, 0, 0, 2], 4000).into());
        let peers = vec![Peer::from(running.local().address)];
        let mut fixture = fixture_in(network, peers, false, false);
        let began = Instant::now();
        while *fixture.state.borrow() == JoinState::Joining {
            fixture.fail_bootstrap(delay).await;
            sleep(Duration::from_millis(1)).await;
        }
        let limits = expected..expected + delay + MIN_RETRY_DELAY;
        assert!(limits.contains(&began.elapsed()), "{:?}", began.elapsed());
        fixture.answer_bootstrap().await;
        fixture.wait_for_state(&JoinState::Joined).await;
    }
}
