//! Starts the tasks that keep a node connected to its network.

use std::sync::Arc;

use kad_core::{Config, Event, Keypair, Rules};
use kad_net::quic::{NodeAddress, QuicTransport};
use kad_net::wire::{Codec, Scope};
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};

use super::Builder;
use super::local_network::LocalNetwork;
use crate::connectivity::duplicate::{self, Conflict};
use crate::connectivity::join::{
    BootstrapNodes, Joiner, ReachabilityCheck, greet_at_reassigned_addresses, heal_after_losses,
    wait_for_latecomers,
};
#[cfg(feature = "mainline")]
use crate::connectivity::mainline::{Dht, Rendezvous, Search};
#[cfg(feature = "mdns")]
use crate::connectivity::mdns::Dialer;
use crate::connectivity::mode::{Reachability, update_mode};
use crate::connectivity::peer_record::{MIN_WRITE_INTERVAL, PeerRecordPublisher, PublisherHandle};
use crate::connectivity::{dynamic_dns, firewall};
use crate::engine::handle::DriverHandle;
use crate::engine::join_state::{JoinState, RecentContacts, TableState};
use crate::storage::saved_state::SavedState;
use crate::tasks::Tasks;
use crate::transport::NodeTransport;
use crate::{Mode, ModePolicy, Peer};

/// The parts of a starting node that these tasks need.
pub(super) struct Connectivity<'a> {
    pub(super) builder: &'a Builder,
    pub(super) keypair: &'a Keypair,
    pub(super) config: &'a Config,
    pub(super) transport: &'a Arc<NodeTransport>,
    /// `transport` with its concrete type, if it is QUIC.
    pub(super) quic: Option<&'a Arc<QuicTransport>>,
    /// `None` if the transport does not detect it.
    pub(super) reachability: Option<&'a watch::Receiver<Reachability>>,
    pub(super) engine: &'a DriverHandle,
    pub(super) tasks: &'a Tasks,
    pub(super) table_state: &'a watch::Receiver<TableState>,
    pub(super) join: &'a watch::Receiver<JoinState>,
    pub(super) mode: &'a watch::Receiver<Mode>,
    pub(super) recent_contacts: &'a RecentContacts,
}

impl Connectivity<'_> {
    /// Reports whether another process uses this node's key.
    pub(super) fn detect_duplicate_key(&self) -> watch::Receiver<Conflict> {
        let (sender, conflict) = watch::channel(Conflict::None);
        if let Some(quic) = self.quic {
            let detecting = duplicate::detect(quic.key_conflicts(), sender);
            self.tasks.spawn_finite("duplicate key", detecting);
        }
        conflict
    }

    pub(super) fn watch_local_network(&self) -> LocalNetwork {
        let Some(quic) = self.quic else {
            return LocalNetwork::default();
        };
        let network = LocalNetwork::start(self.builder, quic, self.tasks);
        #[cfg(feature = "mdns")]
        let network = network.with_mdns(
            self.builder,
            quic,
            self.mdns_dialer(),
            self.mode,
            self.tasks,
        );
        network
    }

    #[cfg(feature = "mdns")]
    fn mdns_dialer(&self) -> Dialer {
        Dialer {
            transport: self.transport.clone(),
            engine: self.engine.downgrade(),
            only_known: (!self.builder.discovers_by_mdns()).then(|| self.recent_contacts.clone()),
            table_state: self.table_state.clone(),
        }
    }

    /// Joins the network, and reports the progress to `state`.
    #[cfg_attr(
        not(feature = "mainline"),
        expect(unused_variables, reason = "`saved` is for Mainline")
    )]
    pub(super) fn join(
        &self,
        local_network: &LocalNetwork,
        saved: &SavedState,
        events: broadcast::Receiver<Event<NodeAddress>>,
        state: watch::Sender<JoinState>,
    ) {
        #[cfg(feature = "mainline")]
        let bootstrap_failed = self.search_mainline(local_network, saved, &state);
        #[cfg(not(feature = "mainline"))]
        let bootstrap_failed = None;

        let bootstrap = Arc::new(self.bootstrap_nodes());
        if !bootstrap.peers.is_empty() {
            let healing = heal_after_losses(events.resubscribe(), bootstrap.clone());
            self.tasks.spawn("partitions", healing);
        }
        let greeting =
            greet_at_reassigned_addresses(events, bootstrap.clone(), self.recent_contacts.clone());
        self.tasks.spawn("reassigned addresses", greeting);
        if !bootstrap.peers.is_empty() && self.recent_contacts.latest_first().is_empty() {
            let waiting = wait_for_latecomers(bootstrap.clone(), state.subscribe());
            self.tasks.spawn_finite("silent bootstrap nodes", waiting);
        }

        let joiner = Joiner {
            asks_for_kind: !self.config.knows_network_kind,
            may_be_replacement: self.builder.may_be_replacement,
            started: tokio::time::Instant::now(),
            transport: self.transport.clone(),
            engine: self.engine.downgrade(),
            table_state: self.table_state.clone(),
            bootstrap,
            uses_mdns: local_network.mdns_addresses().is_some() && self.builder.discovers_by_mdns(),
            reachability: self.reachability.cloned(),
            recent_contacts: self.recent_contacts.clone(),
            needs_peers: self.engine.needs_peers.clone(),
            state,
            bootstrap_failed,
        };
        let joining = joiner.run(self.reachability_check(), local_network.changes());
        self.tasks.spawn("joining", joining);
    }

    fn bootstrap_nodes(&self) -> BootstrapNodes {
        BootstrapNodes {
            peers: self.builder.peers.clone(),
            transport: self.transport.clone(),
            engine: self.engine.downgrade(),
            environment: self.builder.environment.clone(),
            ids: Mutex::default(),
        }
    }

    /// Only a client that may become a server has to check its reachability before it joins. A
    /// server becomes such a client if a bootstrap name resolves to a public address after the
    /// start.
    fn reachability_check(&self) -> Option<ReachabilityCheck> {
        let builder = self.builder;
        let has_name = builder.peers.iter().any(Peer::is_name);
        let may_be_client = self.config.client_mode || has_name;
        if builder.mode != ModePolicy::Auto || !may_be_client {
            return None;
        }
        Some(ReachabilityCheck {
            reachability: self.reachability?.clone(),
            codec: Codec::new(self.rules(), builder.scope.unwrap_or(Scope::Global)),
            timeout: builder.reachability_timeout,
            environment: builder.environment.clone(),
        })
    }

    /// Returns the sender with which the joining task starts the search; `None` if the node does
    /// not use the Mainline DHT.
    #[cfg(feature = "mainline")]
    fn search_mainline(
        &self,
        local_network: &LocalNetwork,
        saved: &SavedState,
        state: &watch::Sender<JoinState>,
    ) -> Option<watch::Sender<bool>> {
        let builder = self.builder;
        let quic = self.quic?;
        let entry_points = builder.mainline.entry_points();
        if entry_points.is_empty() {
            return None;
        }
        let scope = quic.reachability().network_report().borrow().scope;
        let socket = quic.krpc_socket().expect("the transport is new");
        let file = saved
            .files
            .as_ref()
            .map(|files| files.path("mainline.json"));
        let seed = builder
            .closed_network
            .as_ref()
            .map(|network| network.mainline_seed);
        let search = Search {
            dht: Dht::start(
                socket,
                scope,
                entry_points,
                file,
                &builder.environment,
                self.tasks,
            ),
            environment: builder.environment.clone(),
            rendezvous: Rendezvous::new(builder.network_id(), seed),
            announces: builder.mainline.announces,
            operators: builder.mainline.operators.clone(),
            keypair: builder.peer_record.then(|| self.keypair.clone()),
            scope,
            mode_policy: builder.mode,
            transport: quic.clone(),
            engine: self.engine.downgrade(),
            table_state: self.table_state.clone(),
            join: state.clone(),
        };
        let (sender, bootstrap_failed) = watch::channel(false);
        let searching = search.run(bootstrap_failed, self.mode.clone(), local_network.changes());
        self.tasks.spawn_finite("Mainline search", searching);
        Some(sender)
    }

    /// Reports to the driver whether other nodes can reach this node. It has started with `detected`.
    pub(super) fn follow_reachability(&self, policy: &watch::Sender<ModePolicy>, detected: Mode) {
        let Some(reachability) = self.reachability else {
            return;
        };
        let engine = self.engine.downgrade();
        let updating = update_mode(reachability.clone(), engine, policy.subscribe(), detected);
        self.tasks.spawn("mode", updating);
        if let Some(quic) = self.quic {
            let testing = firewall::test_while_client(
                Arc::downgrade(quic),
                self.engine.downgrade(),
                self.mode.clone(),
                policy.subscribe(),
                self.join.clone(),
            );
            self.tasks.spawn("firewall", testing);
        }
    }

    pub(super) fn follow_external_name(&self) {
        if let (Some(address), Some(quic)) = (&self.builder.external_address, self.quic)
            && address.is_name()
        {
            let following = dynamic_dns::follow(
                address.clone(),
                Arc::downgrade(quic),
                self.engine.downgrade(),
            );
            self.tasks.spawn("external address", following);
        }
    }

    /// `None` if the node publishes no peer record.
    pub(super) fn publish_peer_record(&self) -> Option<PublisherHandle> {
        if !self.builder.peer_record {
            return None;
        }
        let publisher = PeerRecordPublisher {
            keypair: self.keypair.clone(),
            rules: self.rules(),
            environment: self.builder.environment.clone(),
            reachability: self.reachability?.clone(),
            join: self.join.clone(),
            engine: self.engine.downgrade(),

            min_interval: MIN_WRITE_INTERVAL,
        };
        Some(publisher.start(self.tasks))
    }

    fn rules(&self) -> Rules {
        Rules::new(self.builder.network_id(), &self.builder.parameters)
    }
}
