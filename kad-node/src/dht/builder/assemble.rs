//! Starts the tasks of a node.

use std::io;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use kad_core::raw::{Config, Kademlia, NetworkKind};
use kad_core::table::GroupLimits;
use kad_core::{Contact, Keypair, Rules};
use kad_net::Transport;
use kad_net::quic::QuicTransport;
use kad_net::wire::{Codec, Scope};
use tokio::sync::{broadcast, mpsc, watch};

use super::Builder;
use super::local_network::LocalNetwork;
use super::open_store::OpenStore;
use super::shutdown::Supervisor;
use crate::dht::clock::Clock;
use crate::dht::connectivity::duplicate::{self, Conflict};
use crate::dht::connectivity::join::{Joiner, ReachabilityCheck};
#[cfg(feature = "mainline")]
use crate::dht::connectivity::mainline::{Dht, Rendezvous, Search};
use crate::dht::connectivity::mode::{Reachability, initial_mode, update_mode};
use crate::dht::connectivity::peer_record::{MIN_WRITE_INTERVAL, PeerRecordPublisher};
use crate::dht::connectivity::{firewall, mesh, saved_contacts};
use crate::dht::engine::address_filter::AddressFilter;
use crate::dht::engine::claims::Claims;
use crate::dht::engine::driver::{Driver, DriverParts};
use crate::dht::engine::handle::{DriverHandle, Startup};
use crate::dht::engine::join_state::{JoinState, RecentContacts, TableState};
use crate::dht::engine::rpc::Rpc;
use crate::dht::engine::watchers::{ChangeFeed, Watchers};
use crate::dht::node::{Inner, PeerConnector, Subscriptions, WithdrawRecord};
use crate::files::pins::pinner;
use crate::files::state::Transfers;
use crate::members::shared_set::gossip;
use crate::members::upkeep;
use crate::{Mode, ModePolicy, Node, SpawnError, services};

/// Commands that wait for the driver; further callers wait until there is space.
const MAX_COMMANDS: usize = 256;
/// Events that are buffered for a slow receiver, which then misses the oldest ones.
const MAX_EVENTS: usize = 1024;

impl Builder {
    /// Opens the store without a data directory, and starts a node on another transport than its
    /// own QUIC.
    pub(crate) async fn spawn_on<T: Transport>(
        mut self,
        keypair: Keypair,
        transport: Arc<T>,
        reachability: Option<watch::Receiver<Reachability<T::Address>>>,
    ) -> Result<Node<T::Address>, SpawnError> {
        let saved = self.saved_state(None).await?;
        let store = self.open_store(Some(keypair.node_id()), saved).await?;
        self.assemble(keypair, transport, store, reachability, None)
            .await
    }

    /// Starts a node on a transport that belongs to `keypair`. `reachability` is set if the
    /// transport detects it, and `quic` if the transport is QUIC.
    pub(super) async fn assemble<T: Transport>(
        self,
        keypair: Keypair,
        transport: Arc<T>,
        store: OpenStore,
        reachability: Option<watch::Receiver<Reachability<T::Address>>>,
        quic: Option<Arc<QuicTransport>>,
    ) -> Result<Node<T::Address>, SpawnError> {
        let id = keypair.node_id();
        let network = self.network_id();
        let rules = Rules::new(network, &self.parameters);
        let codec = Codec::new(rules, Scope::Any)
            .with_external_address(self.external_address)
            .with_software_version(env!("CARGO_PKG_VERSION"));
        let addresses = Arc::new(AddressFilter::new(self.scope));
        let initial_mode = initial_mode(self.mode, reachability.as_ref());
        let config = Arc::new(self.core_config(initial_mode)?);
        let seed = getrandom::u64().map_err(|error| SpawnError::System(io::Error::other(error)))?;
        store.record_identity().await;
        let OpenStore {
            storage,
            reader,
            policy,
            saved,
            membership,
            ..
        } = store;

        let (conflict_sender, key_conflict) = watch::channel(Conflict::None);
        if let Some(signs) = quic.as_ref().map(|quic| quic.key_conflicts()) {
            tokio::spawn(duplicate::detect(
                signs,
                config.network_kind,
                self.peers.clone(),
                conflict_sender,
            ));
        }

        let clock = Clock::new();
        let (command_sender, commands) = mpsc::channel(MAX_COMMANDS);
        let (events, _) = broadcast::channel(MAX_EVENTS);
        let (table_state_sender, table_state) = watch::channel(TableState::Empty);
        let (join_sender, join) = watch::channel(JoinState::Joining);
        let (mode_sender, mode) = watch::channel(initial_mode);
        let repair_bytes = Arc::new(AtomicU64::new(0));
        let storing_nodes = saved_contacts::load_storing_nodes(&saved, &network);
        let recent_contacts = RecentContacts::new(saved_contacts::load(&saved, &network));
        let member_connections = quic.as_ref().and_then(|quic| quic.member_connections());
        let links_members = member_connections.is_some();
        if links_members {
            // Storing nodes are saved at each change, and contacts only every few minutes.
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
        let feed = || ChangeFeed::new(storage.clone(), reader.clone());
        let watchers = Watchers {
            feed: feed(),
            engine: engine.downgrade(),
            codec: codec.clone(),
            k: config.k,
            connections: self.quic.connections,
        };
        let subscriptions = Subscriptions::new(feed(), &self.quic);
        let driver = tokio::spawn(Driver::run(DriverParts {
            machine: Kademlia::new(id, config.clone(), seed, clock.now())
                .with_storing_nodes(storing_nodes)
                .with_shared_addresses(links_members),
            clock,
            rpc: Arc::new(Rpc {
                transport: transport.clone(),
                codec: codec.clone(),
                addresses: addresses.clone(),
                claims: Claims::default(),
                policy: policy.clone(),
                membership: membership.clone(),
                repair_bytes: repair_bytes.clone(),
                watchers: watchers.start(),
            }),
            storage: storage.clone(),
            reader: reader.clone(),
            commands,
            events: events.clone(),
            table_state: table_state_sender,
            recent_contacts: recent_contacts.clone(),
            keypair: keypair.clone(),
        }));
        if let Some(connections) = member_connections {
            tokio::spawn(mesh::add_connected_members(
                connections,
                engine.downgrade(),
                id,
            ));
        }

        let local_network = match &quic {
            Some(quic) => LocalNetwork::start(
                &self,
                quic,
                &transport,
                engine.downgrade(),
                &table_state,
                &mode,
            ),
            None => LocalNetwork::default(),
        };
        let mdns_addresses = local_network.mdns_addresses();
        #[cfg(not(feature = "mainline"))]
        let bootstrap_failed = None;
        #[cfg(feature = "mainline")]
        let bootstrap_failed = match (&quic, self.mainline.entry_points()) {
            (Some(quic), entry_points) if !entry_points.is_empty() => {
                let scope = quic.reachability().network_report().borrow().scope;
                let socket = quic.krpc_socket().expect("the transport is new");
                let file = saved
                    .files
                    .as_ref()
                    .map(|files| files.path("mainline.json"));
                let (sender, bootstrap_failed) = watch::channel(false);
                let search = Search {
                    dht: Dht::start(socket, scope, entry_points, file)
                        .map_err(SpawnError::System)?,
                    rendezvous: Rendezvous::new(
                        network,
                        self.membership.as_ref().map(|file| file.mainline_seed),
                    ),
                    announces: self.mainline.announces,
                    operators: self.mainline.operators,
                    keypair: self.peer_record.then(|| keypair.clone()),
                    scope,
                    mode_policy: self.mode,
                    transport: quic.clone(),
                    engine: engine.downgrade(),
                    table_state: table_state.clone(),
                    join: join_sender.clone(),
                };
                tokio::spawn(search.run(bootstrap_failed, mode.clone(), local_network.changes()));
                Some(sender)
            }
            _ => None,
        };
        // Only a client that may become a server has to check its reachability before it joins. A
        // server becomes such a client if a bootstrap name resolves to a public address after the
        // start.
        let has_name = self
            .peers
            .iter()
            .any(|peer| peer.host.parse::<IpAddr>().is_err());
        let needs_check =
            self.mode == ModePolicy::Auto && (initial_mode == Mode::Client || has_name);
        let check = reachability.clone().filter(|_| needs_check);
        let check = check.map(|reachability| ReachabilityCheck {
            reachability,
            codec: Codec::new(rules, self.scope.unwrap_or(Scope::Global)),
            timeout: self.reachability_timeout,
        });
        let joiner = Joiner {
            transport: transport.clone(),
            engine: engine.downgrade(),
            table_state,
            peers: self.peers,
            uses_mdns: mdns_addresses.is_some(),
            reachability: reachability.clone(),
            recent_contacts,
            state: join_sender,
            bootstrap_failed,
        };
        tokio::spawn(joiner.run(check, local_network.changes()));
        if let (ModePolicy::Auto, Some(reachability)) = (self.mode, &reachability) {
            tokio::spawn(update_mode(
                reachability.clone(),
                engine.downgrade(),
                mode_sender,
            ));
            if let Some(quic) = &quic {
                let quic = Arc::downgrade(quic);
                let engine = engine.downgrade();
                tokio::spawn(firewall::test_while_client(
                    quic,
                    engine,
                    mode.clone(),
                    join.clone(),
                ));
            }
        }
        let publisher = reachability
            .clone()
            .filter(|_| self.peer_record && !links_members);
        let publisher = publisher.map(|reachability| PeerRecordPublisher {
            keypair: keypair.clone(),
            rules,
            reachability,
            join: join.clone(),
            engine: engine.downgrade(),
            quorum: config.write_quorum(),
            min_interval: MIN_WRITE_INTERVAL,
        });
        let publisher = publisher.map(PeerRecordPublisher::start);
        let published = publisher
            .as_ref()
            .map(|publisher| publisher.published.clone());
        let withdraw_record = publisher.map(|publisher| -> WithdrawRecord {
            Box::new(move || Box::pin(publisher.clone().withdraw()))
        });

        let mdns_addresses = mdns_addresses.unwrap_or_else(|| Box::new(|_| Vec::new()));
        let connector = quic
            .clone()
            .map(|quic| PeerConnector::new(quic, mdns_addresses));
        let supervisor = Supervisor {
            engine: engine.downgrade(),
            transport: transport.clone(),
            storage: storage.clone(),
            codec,
            network,
            saved,
        };
        let running = supervisor.start(driver, supervisor_events, local_network);
        let inner = Inner {
            engine,
            local: transport.local(),
            keypair,
            network,
            rules,
            config: Config::clone(&config),
            parity: self.parity.unwrap_or_default(),
            mode,
            reachability,
            published,
            withdraw_record,
            policy,
            transfers: Transfers::default(),
            subscriptions,
            version_cache: Mutex::default(),
            addresses,
            external_address: self.external_address,
            network_kind: config.network_kind,
            is_standalone: self.standalone_key.is_some(),
            join_file: self.membership,
            adding_member: tokio::sync::Mutex::default(),
            parameters: self.parameters,
            listen: self.listen,
            membership,
            events,
            join,
            storage,
            reader,
            repair_bytes,
            transport,
            quic,
            connector,
            services: services::State::default(),
            key_conflict,
            running: Mutex::new(Some(running)),
        };
        Ok(Node::new(inner, |node| {
            let services = services::run(&node);
            async move {
                tokio::join!(
                    services,
                    pinner::run(node.clone()),
                    gossip::run(&node),
                    upkeep::run(&node)
                );
            }
        }))
    }

    /// The configuration of the state machine.
    pub(super) fn core_config(&self, mode: Mode) -> Result<Config, SpawnError> {
        let default = || Config::for_network(&self.parameters);
        let mut config = self.config.clone().unwrap_or_else(default);
        config.client_mode = mode == Mode::Client;
        config.stores &= self.stores;
        config.chunk_replicas = self.copies.unwrap_or(config.chunk_replicas);
        config.network_kind = self.network_kind.unwrap_or_default();
        if config.network_kind == NetworkKind::Own {
            // One's own machines often share a subnet.
            config.table.groups = GroupLimits::NONE;
        }
        if config.k != usize::from(self.parameters.k) {
            return Err(SpawnError::Parameters(
                "k of the core's config is not k of the network, or is not 1 to 32",
            ));
        }
        if !(1..=config.k).contains(&config.chunk_replicas) {
            return Err(SpawnError::Parameters(
                "the copies of a chunk must be 1 to k",
            ));
        }
        Ok(config)
    }
}
