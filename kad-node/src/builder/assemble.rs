//! Starts the tasks of a node.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use kad_core::{Config, Kademlia, Keypair, NetworkId, Rules};
use kad_net::wire::{Codec, Scope};
use kad_net::{Transport, TransportError as _};
use kad_store::{Limits, Reader, RedbBackend, RedbConfig, Store, StoreError};
use tokio::sync::{broadcast, mpsc, watch};

use super::Builder;
use super::local_network::LocalNetwork;
use super::shutdown::{Shutdown, ending};
use super::sockets::{Silence, Sockets};
use crate::clock::Clock;
use crate::connectivity::join::{Joiner, ReachabilityCheck};
#[cfg(feature = "mainline")]
use crate::connectivity::mainline::{Dht, Rendezvous, Search, Triggers};
use crate::connectivity::peer_record::{MIN_WRITE_INTERVAL, PeerRecordPublisher};
use crate::connectivity::role::{Reachability, RoleUpdater, initial_role};
use crate::connectivity::saved_contacts;
use crate::crawl::full_table::TableCrawler;
use crate::engine::driver::{Driver, DriverParts};
use crate::engine::handle::{DriverHandle, Startup};
use crate::engine::membership::{JoinState, TableState};
use crate::node::{Applications, Inner, ProxyError, TransportAccess, WithdrawRecord};
use crate::peer::identify;
use crate::storage::data_directory::DataDirectory;
use crate::storage::policy::Policy;
use crate::storage::{self, Storage};
use crate::{Node, Role, RoleChoice, SpawnError, TableMode, private};

/// Commands that wait for the driver; further callers wait until there is space.
const MAX_COMMANDS: usize = 256;
/// Events that are buffered for a slow receiver, which then misses the oldest ones.
const MAX_EVENTS: usize = 1024;

/// The parts of a node that depend on the transport.
pub(crate) struct Assembly<T: Transport> {
    /// The key pair of the transport.
    pub(crate) keypair: Keypair,
    pub(crate) transport: Arc<T>,
    pub(crate) files: Option<DataDirectory>,
    /// The reachability that the transport detects; `None` if it does not.
    pub(crate) reachability: Option<watch::Receiver<Reachability<T::Address>>>,
    /// Only with QUIC.
    pub(crate) sockets: Option<Sockets>,
}

impl Builder {
    pub(crate) async fn assemble<T: Transport>(
        self,
        assembly: Assembly<T>,
    ) -> Result<Node<T::Address>, SpawnError> {
        let Assembly {
            keypair,
            transport,
            files,
            reachability,
            sockets,
        } = assembly;
        let opening = self.opening(&keypair, files.as_ref());
        let network = NetworkId::new(&self.network, &self.parameters);
        let rules = Rules::new(network, &self.parameters);
        let mut config = self
            .config
            .unwrap_or_else(|| Config::for_network(&self.parameters));
        let role = initial_role(self.role, reachability.as_ref());
        config.client_mode = role == Role::Client;
        config.stores &= self.stores;
        let stores = config.stores;
        if config.k != usize::from(self.parameters.k) {
            return Err(SpawnError::Parameters(
                "k of the core's config is not k of the network, or is not 1 to 32",
            ));
        }
        if let TableMode::Full(full) = self.table {
            full.check()?;
            config.table = config.table.full(full.contacts);
        }
        let quorum = config.read_quorum();
        let write_quorum = config.write_quorum();
        let mut seed = [0; 8];
        getrandom::fill(&mut seed).map_err(|e| SpawnError::System(std::io::Error::other(e.to_string())))?;

        let scope = self.scope.unwrap_or(Scope::Any);
        let policy = Arc::new(Policy::new(rules, self.validator, self.deny.unwrap_or_default()));
        let judging = policy.clone();
        // Opening reads an index entry of each record, which takes a second for a million of them.
        let opened = tokio::task::spawn_blocking(move || start(opening()?, judging)).await;
        let (storage, reader) = opened.map_err(|error| SpawnError::System(error.into()))??;
        let clock = Clock::new();
        let machine = Kademlia::new(
            transport.local().id,
            Arc::new(config),
            u64::from_be_bytes(seed),
            clock.now(),
        );
        let (commands, waiting) = mpsc::channel(MAX_COMMANDS);
        let (events, _) = broadcast::channel(MAX_EVENTS);
        let (table_state, table_states) = watch::channel(TableState::Empty);
        let saved: VecDeque<_> = match &files {
            Some(files) => saved_contacts::read(&files.path("contacts.json"), &network).into(),
            None => VecDeque::new(),
        };
        let recent_contacts = Arc::new(Mutex::new(saved));
        let repair_bytes = Arc::new(AtomicU64::new(0));
        let parts = DriverParts {
            machine,
            clock,
            transport: transport.clone(),
            codec: Codec::new(rules, scope),
            client_mode: role == Role::Client,
            policy: policy.clone(),
            storage: storage.clone(),
            reader: reader.clone(),
            commands: waiting,
            events: events.clone(),
            table_state,
            recent_contacts: recent_contacts.clone(),
            keypair: keypair.clone(),
            repair_bytes: repair_bytes.clone(),
        };
        let driver = tokio::spawn(Driver::run(parts));

        let engine = DriverHandle::new(commands);
        let uses_mdns = sockets
            .as_ref()
            .is_some_and(|sockets| sockets.setting.uses_mdns());
        let (role_changes, role_receiver) = watch::channel(role);
        #[cfg(feature = "mainline")]
        let shared_port = sockets.as_ref().map(|sockets| sockets.transport.clone());
        let (quic, local_network) = match sockets {
            Some(sockets) => {
                let local_network = LocalNetwork::start(
                    sockets.setting,
                    transport.clone(),
                    engine.downgrade(),
                    table_states.clone(),
                    role_receiver.clone(),
                );
                let applications = Applications::new(sockets.transport, local_network.mdns_addresses());
                (Some((sockets.silence, applications)), Some(local_network))
            }
            None => (None, None),
        };
        let (state, join) = watch::channel(JoinState::Joining);
        // Only a node that can become a server needs a proof.
        let proves = self.role == RoleChoice::Auto && role == Role::Client;
        let proof = reachability
            .clone()
            .filter(|_| proves)
            .map(|reachability| ReachabilityCheck {
                reachability,
                codec: Codec::new(rules, scope),
                within: self.reachability_timeout,
            });
        #[cfg(not(feature = "mainline"))]
        let bootstrap_failed = None;
        #[cfg(feature = "mainline")]
        let bootstrap_failed = match (shared_port, self.mainline.entry_points()) {
            (Some(transport), entry_points) if !entry_points.is_empty() => {
                let socket = transport.krpc_socket().expect("the transport is new");
                let file = files.as_ref().map(|files| files.path("mainline.json"));
                let search = Search {
                    dht: Dht::start(socket, scope, entry_points, file).map_err(SpawnError::System)?,
                    rendezvous: Rendezvous::new(network, self.network_secret.as_ref()),
                    announces: self.mainline.announces,
                    operators: self.mainline.operators,
                    keypair: self.peer_record.then(|| keypair.clone()),
                    scope,
                    role_choice: self.role,
                    transport,
                    engine: engine.downgrade(),
                    table_state: table_states.clone(),
                    join: state.clone(),
                };
                let bootstrap_failed = watch::Sender::new(false);
                tokio::spawn(search.run(Triggers {
                    bootstrap_failed: bootstrap_failed.subscribe(),
                    role: role_receiver.clone(),
                    network_changes: local_network.as_ref().and_then(LocalNetwork::network_changes),
                }));
                Some(bootstrap_failed)
            }
            _ => None,
        };
        let joiner = Joiner {
            transport: transport.clone(),
            engine: engine.downgrade(),
            peers: self.peers,
            uses_mdns,
            reachability: reachability.clone(),
            network_changes: local_network.as_ref().and_then(LocalNetwork::network_changes),
            recent_contacts,
            state,
            proof,
            bootstrap_failed,
        };
        if let TableMode::Full(full) = self.table {
            let crawler = TableCrawler {
                own: transport.local().id,
                full,
                engine: engine.downgrade(),
                table_state: table_states.clone(),
                join: join.clone(),
            };
            tokio::spawn(crawler.run());
        }
        tokio::spawn(joiner.run(table_states.clone()));
        if let (RoleChoice::Auto, Some(reachability)) = (self.role, &reachability) {
            let publisher = RoleUpdater {
                reachability: reachability.clone(),
                engine: engine.downgrade(),
                role: role_changes,
            };
            tokio::spawn(publisher.run());
        }
        let record = reachability
            .clone()
            .filter(|_| self.peer_record)
            .map(|reachability| {
                let publisher = PeerRecordPublisher {
                    keypair: keypair.clone(),
                    rules,
                    reachability,
                    join: join.clone(),
                    engine: engine.downgrade(),
                    enough: write_quorum,
                    min_interval: MIN_WRITE_INTERVAL,
                };
                publisher.start()
            });
        let published = record.as_ref().map(|record| record.published());
        let withdraw_record = record.map(|record| -> WithdrawRecord {
            Box::new(move || {
                let record = record.clone();
                Box::pin(async move { record.withdraw().await })
            })
        });

        let engine = engine.with_startup(Startup {
            table_state: table_states,
            join: join.clone(),
        });
        let running = ending(Shutdown {
            driver,
            transport: transport.clone(),
            storage: storage.clone(),
            codec: Codec::new(rules, scope),
            network,
            files,
            local_network,
            engine: &engine,
        });
        Ok(Node::new(Inner {
            engine,
            local: transport.local(),
            keypair,
            network,
            rules,
            quorum,
            write_quorum,
            k: usize::from(self.parameters.k),
            role: role_receiver,
            presence: reachability,
            published,
            withdraw_record,
            stores,
            policy,
            seen: Mutex::default(),
            scope,
            events,
            join,
            storage,
            reader,
            repair_bytes,
            transport: transport_access(&transport, quic),
            running: Mutex::new(Some(running)),
        }))
    }
}

impl Builder {
    /// Returns a function that opens the store, and blocks.
    fn opening(
        &self,
        keypair: &Keypair,
        files: Option<&DataDirectory>,
    ) -> impl FnOnce() -> Result<Store, SpawnError> + Send + 'static {
        let limits = Limits {
            around: Some(keypair.node_id()),
            ..self.limits
        };
        let (backend, judge) = (self.store.0.clone(), self.judge.0.clone());
        let path = files.map(|files| files.path("records.redb"));
        move || {
            let store = match (backend, path) {
                (Some(backend), _) => Store::open(backend, limits)?,
                (None, Some(path)) => match RedbBackend::open(&path, &RedbConfig::default()) {
                    Err(StoreError::Io(source)) => return Err(SpawnError::Records { path, source }),
                    backend => {
                        let backend = backend?;
                        private::restrict(&path).map_err(|source| SpawnError::Records { path, source })?;
                        Store::open(backend, limits)?
                    }
                },
                (None, None) => Store::in_memory(limits),
            };
            Ok(match judge {
                Some(judge) => store.judged_by(judge),
                None => store,
            })
        }
    }
}

/// Starts the store's thread, and removes records on the deny-list. Blocks.
fn start(store: Store, policy: Arc<Policy>) -> Result<(Arc<Storage>, Reader), SpawnError> {
    let reader = store.reader();
    let storage = Storage::start(store, policy.clone()).map_err(SpawnError::System)?;
    let removed = storage::purge(&reader, &storage, &policy)?;
    if removed > 0 {
        tracing::info!(removed, "records on the deny-list were removed");
    }
    Ok((Arc::new(storage), reader))
}

fn transport_access<T: Transport>(
    transport: &Arc<T>,
    quic: Option<(Silence, Applications)>,
) -> TransportAccess<T::Address> {
    let (identifying, counting, requesting) = (transport.clone(), transport.clone(), transport.clone());
    let (silence, applications) = quic.unzip();
    TransportAccess {
        identify: Box::new(move |peer| {
            let transport = identifying.clone();
            Box::pin(async move { identify(&*transport, &peer, transport.local().id).await })
        }),
        request: Box::new(move |to, frame, progress| {
            let transport = requesting.clone();
            Box::pin(async move {
                let answer = transport.request_reporting(to, frame, progress).await;
                answer.map_err(|error| ProxyError {
                    failure: error.failure(),
                    reason: error.to_string(),
                })
            })
        }),
        stats: Box::new(move || counting.stats()),
        silence,
        applications,
    }
}
