//! Starts the tasks of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use kad_core::routing::table::SubnetLimits;
use kad_core::{Config, Contact, Kademlia, Keypair, NetworkKind, Rules};
use kad_net::adapter::Adapter;
use kad_net::admission::{Gate, Gated, RULE_DEADLINE};
use kad_net::quic::QuicTransport;
use kad_net::wire::{Codec, Scope};
use kad_net::{Transport, WireAddress as _};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, broadcast, mpsc, watch};

use super::Builder;
use super::adoption::{Adoption, public_peers};
use super::connectivity::Connectivity;
use super::conversion::anonymous_writer;
use super::open_store::{KeyOrigin, OpenStore};
use super::shutdown::Supervisor;
use crate::connectivity::mode::Reachability;
use crate::connectivity::presence::PresenceFollower;
use crate::connectivity::{mesh, saved_contacts};
use crate::engine::address_filter::AddressFilter;
use crate::engine::call_limits::CallLimits;
use crate::engine::call_streams;
use crate::engine::claims::Claims;
use crate::engine::driver::{Driver, DriverParts};
use crate::engine::handle::{DriverHandle, Startup};
use crate::engine::handlers::Handlers;
use crate::engine::holdings::{self, HoldingsServer};
use crate::engine::join_state::{JoinState, RecentContacts, TableState};
use crate::engine::mode_choice::ModeChoice;
use crate::engine::pairs::{self, PairsServer};
use crate::engine::postponed::repair_postponed;
use crate::engine::rpc::Rpc;
use crate::engine::versions::Versions;
use crate::engine::watchers::{ChangeFeed, Watchers};
use crate::environment::Clock;
use crate::node::{Applications, Inner, PeerConnector, RunState, Subscriptions};
use crate::subnet_stats::SubnetStats;
use crate::transport::DynTransport;
use crate::{Mode, Node, SpawnError};

/// Commands that wait for the driver; further callers wait until there is space.
const MAX_COMMANDS: usize = 256;
/// Events that are buffered for a slow receiver, which then misses the oldest ones.
const MAX_EVENTS: usize = 1024;

/// How a starting node reaches its peers.
pub(super) struct Network {
    pub(super) transport: DynTransport,
    pub(super) gate: Gate,
    /// `None` if the transport does not detect it.
    pub(super) reachability: Option<watch::Receiver<Reachability>>,
    /// `transport` with its concrete type, if it is QUIC.
    pub(super) quic: Option<Arc<QuicTransport>>,
    /// `transport` with its concrete type, if it runs in the application's stack.
    pub(super) adapter: Option<Adapter>,
}

impl Builder {
    /// Opens the store without a data directory, and starts a node on another transport than its
    /// own QUIC.
    pub(crate) async fn spawn_on(
        mut self,
        keypair: Keypair,
        transport: DynTransport,
        reachability: Option<watch::Receiver<Reachability>>,
        applications: Applications,
    ) -> Result<Node, SpawnError> {
        let saved = self.saved_state(None).await?;
        let gate = self.open_gate(keypair.node_id(), &saved).await?;
        let mut store = self
            .open_store(&keypair, KeyOrigin::Lasting, saved, &applications)
            .await?;
        store.record_identity().await;
        let network = Network {
            transport,
            gate,
            reachability,
            quic: None,
            adapter: None,
        };
        self.assemble(keypair, network, store, applications).await
    }

    /// Starts a node on a transport that belongs to `keypair`.
    pub(super) async fn assemble(
        self,
        keypair: Keypair,
        network: Network,
        store: OpenStore,
        applications: Applications,
    ) -> Result<Node, SpawnError> {
        let Network {
            transport,
            gate,
            reachability,
            quic,
            adapter,
        } = network;
        let transport = Arc::new(Gated::new(Arc::new(transport), gate.clone()));
        let id = keypair.node_id();
        let network = self.network_id();
        let rules = self.rules();
        let has_locator = transport.local().address.locator().is_some();
        let codec = Codec::new(rules.clone(), Scope::Any)
            .with_software_version(env!("CARGO_PKG_VERSION"))
            .with_locators(has_locator);
        let addresses = Arc::new(AddressFilter::new(self.scope, gate.has_secret()));
        let presence = adapter.clone().map(|adapter| PresenceFollower {
            adapter,
            is_founder: self.peers.is_empty(),
            gate: gate.clone(),
        });
        let detected = match (&reachability, &presence) {
            (Some(reachability), _) => reachability.borrow().mode,
            (None, Some(presence)) => presence.apply(self.network_kind.unwrap_or_default()),
            (None, None) => Mode::Server,
        };
        let mode_choice = ModeChoice {
            policy: self.mode,
            detected,
        };
        let initial_mode = mode_choice.mode();
        let mut config = self.core_config(initial_mode)?;
        config.founds_open_network &= adapter.is_none();
        let config = Arc::new(config);
        let environment = self.environment.clone();
        let seed = u64::from_le_bytes(environment.random());

        let OpenStore {
            storage,
            reader,
            policy,
            saved,
            hooks,
            tasks,
            recorded,
            ..
        } = store;

        let clock = Clock::new(environment.clone());
        let (command_sender, commands) = mpsc::channel(MAX_COMMANDS);
        let (events, _) = broadcast::channel(MAX_EVENTS);
        let (table_state_sender, table_state) = watch::channel(TableState::Empty);
        let (join_sender, join) = watch::channel(JoinState::Joining);
        let (mode_sender, mode) = watch::channel(initial_mode);
        let (network_kind_sender, network_kind) = watch::channel(config.network_kind);
        let was_server = Arc::new(AtomicBool::new(false));
        let repair_bytes = Arc::new(AtomicU64::new(0));
        let subnet_stats = Arc::new(SubnetStats::default());

        // The sockets of other transports may stand for anything, and do not show where a peer is.
        let sees_hosts = quic.is_some() && self.socket.is_none() || has_locator;
        let gate_of_hosts = sees_hosts.then(|| gate.clone());
        if let Some(gate) = &gate_of_hosts {
            let is_guess = config.adopts_network_kind && !config.knows_network_kind;
            // A joiner on an adapter has no addresses from which it could tell an open network.
            let may_be_trusted = config.network_kind.is_trusted() || is_guess && has_locator;
            gate.set_public_peers(public_peers(may_be_trusted, is_guess));
        }

        if config.adopts_network_kind || !config.knows_network_kind {
            let adoption = Adoption {
                initial_kind: config.network_kind,
                kinds: network_kind.clone(),
                gate: gate_of_hosts,
                storage: storage.clone(),
                policy: policy.clone(),
                saved: Arc::downgrade(&saved),
                recorded,
                environment: environment.clone(),
            };
            tasks.spawn_finite("kind of network", adoption.run());
        }

        // Load the peers that were saved by the previous run.
        let load = {
            let reader = reader.clone();
            move |saved: &_| {
                (
                    saved_contacts::load_storing_nodes(saved, &reader, &network),
                    saved_contacts::load(saved, &network),
                )
            }
        };
        let (storing_nodes, contacts) = self.with_saved(&saved, load).await?;
        let recent_contacts = RecentContacts::new(contacts);
        let link_connections = quic.as_ref().and_then(|quic| quic.link_connections());
        let links_peers = link_connections.is_some();
        if self.closed_network.is_some() || config.network_kind.has_roster() {
            // Also rejoin through the saved storing nodes. That list is saved on every change, so
            // it can be newer than the contacts, which are saved only every few minutes.
            for node in &storing_nodes {
                recent_contacts.push(Contact::clone(&node.contact));
            }
        }

        let supervisor_events = events.subscribe();
        let startup = Startup {
            table_state: table_state.clone(),
            join: join.clone(),
        };
        let engine = DriverHandle::new(command_sender, Some(startup));

        // Set up both sides of watches: `watchers` serves the watches of peers, and `subscriptions`
        // runs the watches of this node.
        let feed = || ChangeFeed::new(storage.clone(), reader.clone(), environment.clone());
        let limits = self.effective_quic_limits();
        let watchers = Watchers {
            feed: feed(),
            engine: engine.downgrade(),
            codec: codec.clone(),
            gate: gate.clone(),
            k: config.k,
            connections: limits.connections,
        };
        let subscriptions = Subscriptions::new(feed(), &limits);

        let signers: Arc<[Keypair]> = self.all_signers(&keypair).into();

        // Register the built-in call protocols alongside the application's handlers.
        let holdings = HoldingsServer {
            reader: reader.clone(),
            storage: storage.clone(),
            environment: environment.clone(),
            max_ttl: rules.max_ttl,
            stores: config.stores,
            network_kind: network_kind.clone(),
        };
        let mut handlers = self.handlers.clone();
        handlers.insert(holdings::protocol(), move |call| {
            holdings.clone().answer(call.payload)
        });
        if config.stores && rules.types.contains(kad_core::Kind::KeyValue) {
            let pairs = PairsServer {
                reader: reader.clone(),
                storage: storage.clone(),
                environment: environment.clone(),
            };
            let network_kind = network_kind.clone();
            handlers.insert(pairs::protocol(), move |call| {
                let pairs = network_kind.borrow().is_trusted().then(|| pairs.clone());
                async move { pairs?.answer(call.payload).await }
            });
        }
        let handlers = Arc::new(Handlers::new(&handlers, gate.clone()));

        // Accept calls over NAT-traversing connections only if the application has handlers. The
        // built-in protocols are served by replica holders, which can be dialled directly.
        if let Some(quic) = quic.as_ref().filter(|_| !self.handlers.is_empty()) {
            let serving =
                call_streams::serve(quic, handlers.clone(), codec.clone(), environment.clone());
            tasks.spawn_finite("calls", serving);
        }

        let is_temporary = self.is_temporary || !saved.is_persistent();

        // Start the driver, which owns the state machine and performs its I/O.
        let driver = crate::spans::spawn(Driver::run(DriverParts {
            machine: Kademlia::new(id, with_query_reserve(&config), seed, clock.now())
                .with_storing_nodes(storing_nodes)
                .with_shared_addresses(self.closed_network.is_some()),
            is_standalone: self.standalone_key.is_some(),
            is_temporary,
            mode_choice,
            mode: mode_sender,
            was_server: was_server.clone(),
            clock,
            tasks: tasks.clone(),
            rpc: Arc::new(Rpc {
                transport: transport.clone(),
                codec: codec.clone(),
                external_address: self.external_address.clone(),
                addresses: addresses.clone(),
                claims: Claims::default(),
                versions: Versions::default(),
                gate: gate.clone(),
                handlers: handlers.clone(),
                policy: policy.clone(),
                hooks: hooks.clone(),
                environment: environment.clone(),
                repair_bytes: repair_bytes.clone(),
                subnet_stats: subnet_stats.clone(),
                watchers: watchers.start(&tasks),
            }),
            storage: storage.clone(),
            reader: reader.clone(),
            commands,
            events: events.clone(),
            table_state: table_state_sender,
            network_kind: network_kind_sender,
            recent_contacts: recent_contacts.clone(),
            signers: signers.clone(),
            join: join.clone(),
        }));
        tasks.spawn_finite(
            "postponed records",
            repair_postponed(policy.postponed(), engine.downgrade()),
        );

        // Start the background tasks that join the network and keep the node reachable.
        let connectivity = Connectivity {
            builder: &self,
            keypair: &keypair,
            config: &config,
            transport: &transport,
            quic: quic.as_ref(),
            reachability: reachability.as_ref(),
            engine: &engine,
            tasks: &tasks,
            table_state: &table_state,
            join: &join,
            mode: &mode,
            recent_contacts: &recent_contacts,
        };
        let key_conflict = connectivity.detect_duplicate_key();
        if let Some(connections) = link_connections {
            let adding = mesh::add_connected_peers(connections, engine.downgrade(), id);
            tasks.spawn("connected members", adding);
        }

        let local_network = connectivity.watch_local_network();
        connectivity.join(&local_network, &saved, events.subscribe(), join_sender);
        connectivity.follow_external_name();
        let mode_policy = watch::Sender::new(self.mode);
        connectivity.follow_reachability(&mode_policy, detected);
        if let Some(presence) = presence {
            let following = presence.run(network_kind.clone(), engine.downgrade());
            tasks.spawn_finite("mode", following);
        }

        let publisher = if links_peers {
            None
        } else {
            connectivity.publish_peer_record()
        };
        let mdns_addresses = local_network
            .mdns_addresses()
            .unwrap_or_else(|| Box::new(|_| Vec::new()));
        let connector = quic
            .clone()
            .map(|quic| PeerConnector::new(quic, mdns_addresses));

        let (state_sender, state) = watch::channel(RunState::Running);
        let supervisor = Supervisor {
            environment: environment.clone(),
            tasks: tasks.clone(),
            state: state_sender,
            engine: engine.downgrade(),
            transport: transport.clone(),
            storage: storage.clone(),
            codec: codec.clone(),
            network,
            is_temporary,
            external_address: self.external_address.clone(),
            saved: saved.clone(),
        };
        let running = supervisor.start(driver, supervisor_events, local_network);

        let inner = Inner {
            engine,
            local: transport.local(),
            keypair: Arc::new(keypair),
            network,
            rules,
            config: Config::clone(&config),
            bulk_reads: Semaphore::new(config.max_queries.min(Semaphore::MAX_PERMITS)),

            mode,
            mode_policy,
            was_server,
            reachability,
            publisher,
            gate,
            handlers,
            call_limits: CallLimits::default(),
            codec,
            saved: Arc::downgrade(&saved),
            policy,
            signers,

            subscriptions,

            addresses,
            external_address: self.external_address,
            observed: Default::default(),
            network_kind,
            is_standalone: self.standalone_key.is_some(),
            is_temporary,
            is_linked: links_peers,
            is_managed: self.closed_network.is_some() || self.local_authority.is_some(),
            applications,
            store_hooks: hooks,
            environment,
            tasks,
            state,
            parameters: self.parameters,
            listen: self.listen,
            events,
            join,
            storage,
            reader,
            repair_bytes,
            subnet_stats,
            transport,
            quic,
            adapter,
            connector,

            key_conflict,
            running: Mutex::new(Some(running)),
        };
        Ok(Node::new(inner))
    }

    /// The keys with which the node republishes. The first is its own.
    pub(super) fn all_signers(&self, keypair: &Keypair) -> Vec<Keypair> {
        let mut signers = vec![keypair.clone()];
        signers.extend(self.signers.iter().cloned());
        signers.push(anonymous_writer());
        signers
    }

    /// The rules of the network, with the types of this node.
    pub(super) fn rules(&self) -> Rules {
        Rules {
            types: self.types.clone(),
            ..Rules::new(self.network_id(), &self.parameters)
        }
    }

    /// Whether the node stores nothing for others, and takes the kind of network from its peers at each
    /// start.
    pub(super) fn is_guessing_client(&self) -> bool {
        !self.is_kind_declared && (self.mode == crate::ModePolicy::Client || !self.stores)
    }

    /// The configuration of the state machine.
    pub(super) fn core_config(&self, mode: Mode) -> Result<Config, SpawnError> {
        if let Some(id) = self.duplicate_type {
            return Err(SpawnError::DuplicateType(id));
        }

        let mut config = Config::for_network(&self.parameters);
        config.optional_classes = self.types.classes();
        config.client_mode = mode == Mode::Client;
        config.stores = self.stores;
        config.chunk_replicas = self.chunk_replicas.unwrap_or(config.chunk_replicas);
        config.network_kind = self.network_kind.unwrap_or_default();
        config.adopts_network_kind =
            self.is_guessing_client() || self.is_newcomer && !self.is_kind_declared;
        config.knows_network_kind =
            self.peers.is_empty() || !self.is_newcomer && !self.is_guessing_client();

        // An invitation already says that a member is meant to stay.
        let delay_of_members = self.closed_network.as_ref().map(|_| Duration::ZERO);
        let delay = self.promotion_delay.or(delay_of_members);
        config.promotion_delay = delay.unwrap_or(config.promotion_delay);
        config.founders = self.founders.unwrap_or_else(|| self.default_founders());

        config.has_secret = self.secret.is_some();
        config.founds_open_network = !self.is_daemon || self.mainline.is_used();
        config.was_private = self.recorded_kind == Some(NetworkKind::Private);
        // Larger buckets save a first operation a hop, and with it a handshake.
        config.table.bucket_size = 2 * config.k;
        config.table.subnets = SubnetLimits::of(config.network_kind);
        if self.gate.has_rule() {
            // The first request to a peer waits for the admission rules at both ends, so allow time
            // for both.
            let timeouts = &mut config.tuning.timeouts;
            timeouts.initial += 2 * RULE_DEADLINE;
            timeouts.cap = timeouts.cap.max(timeouts.initial);
        }

        if config.k != usize::from(self.parameters.k) {
            return Err(SpawnError::Parameters("k must be 1 to 32"));
        }
        if !(1..=config.k).contains(&config.chunk_replicas) {
            return Err(SpawnError::Parameters(
                "the replicas of a chunk must be 1 to k",
            ));
        }

        // Apply `tune` last, and reject changes to settings that have their own builder method.
        if let Some(tune) = &self.tune.0 {
            let reserved = |config: &Config| {
                (
                    config.k,
                    config.chunk_replicas,
                    config.stores,
                    config.client_mode,
                    config.network_kind,
                )
            };
            let before = reserved(&config);
            tune(&mut config);
            if reserved(&config) != before {
                return Err(SpawnError::Parameters(
                    "`tune` changes a setting that has its own setter; use `parameters`, `chunk_replicas`, \
                     `stores`, `mode` or `network_kind`",
                ));
            }
        }

        Ok(config)
    }
}

/// Raises the limit on queries by a quarter. Bulk reads keep `max_queries` queries running, and
/// would otherwise starve other calls and the tasks of the node.
fn with_query_reserve(config: &Config) -> Arc<Config> {
    let mut config = config.clone();
    let reserve = config.max_queries.div_ceil(4);
    config.max_queries = config.max_queries.saturating_add(reserve);
    Arc::new(config)
}
