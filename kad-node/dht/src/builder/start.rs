//! Starts a node: opens its data, chooses its network, and binds its transport.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use kad_core::{ErrorChain, Keypair, NetworkId, NetworkKind};
use kad_net::adapter::Adapter;
use kad_net::nat::{reachability::ReachabilityConfig, relay::RelayConfig};
use kad_net::quic::{BindError, NatConfig, QuicConfig, QuicTransport};
use kad_net::wire::Scope;
use kad_net::{BoxFuture, Transport, WireAddress as _};
use kad_store::Deadlines;
use tracing::{Instrument as _, Span};

use super::assemble::Network;
use super::bootstrap::BootstrapAddresses;
use super::local_network::{Mdns, is_loopback};
use super::mainline::MainlineSettings;
use super::open_store::{KeyOrigin, OpenStore};
use super::recorded::Recorded;
use super::{Builder, missing_store, network_kind};
use crate::connectivity::mode::Reachability;
use crate::connectivity::saved_contacts;
use crate::node::Applications;
use crate::storage::data_directory::DataDirectory;
use crate::storage::saved_state::{Document, SavedState};
use crate::transport::DynTransport;
use crate::{ModePolicy, Node, SpawnError, identity, spans};

/// What carries the requests of a node.
enum Carrier {
    Quic,
    Custom(Keypair, DynTransport),
    Adapter(Keypair, Adapter),
}

impl Builder {
    /// Starts a node with the QUIC transport, and returns while it joins the network. Queries wait
    /// for the first contact, and [`Node::joined`] until the closest nodes know this one.
    ///
    /// # Errors
    /// [`SpawnError`]; no file was overwritten.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn spawn(self) -> Result<Node, SpawnError> {
        self.spawn_boxed(Carrier::Quic).await
    }

    /// Starts a node with another transport, which must belong to `keypair` and to the network of
    /// this builder. The listening addresses, the data directory and everything else that concerns
    /// QUIC and the local network have no effect.
    ///
    /// # Errors
    /// [`SpawnError::OtherIdentity`] and [`SpawnError::OtherNetwork`] if it does not,
    /// [`SpawnError::Store`] if the store cannot be read.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn spawn_with(
        self,
        keypair: Keypair,
        transport: impl Transport,
    ) -> Result<Node, SpawnError> {
        let transport = DynTransport::new(Arc::new(transport));
        self.spawn_boxed(Carrier::Custom(keypair, transport)).await
    }

    /// Starts a node on the connections of an application. `kad_iroh::spawn` and `kad_libp2p::spawn` call
    /// this method; the adapter must belong to `keypair` and to the [network](Self::network_id) of this
    /// builder.
    ///
    /// The network needs a [name](Self::network), and its founder needs a [kind](Self::network_kind), as
    /// strangers may reach the application. The settings for sockets, NAT traversal and discovery have no
    /// effect.
    ///
    /// # Errors
    /// [`SpawnError`]; no file was overwritten.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn spawn_with_adapter(
        self,
        keypair: Keypair,
        adapter: Adapter,
    ) -> Result<Node, SpawnError> {
        self.spawn_boxed(Carrier::Adapter(keypair, adapter)).await
    }

    /// The body of an `async fn` is compiled in each crate that awaits it. Boxed, the whole node is
    /// compiled here once.
    #[inline(never)]
    fn spawn_boxed(mut self, carrier: Carrier) -> BoxFuture<'static, Result<Node, SpawnError>> {
        Box::pin(async move {
            let backend = self.store.0.as_ref();
            self.is_temporary |= backend.is_some_and(|backend| !backend.is_durable());

            let applications = self.create_applications()?;
            let span = spans::node();
            match carrier {
                Carrier::Adapter(keypair, adapter) => {
                    spans::set_id(&span, keypair.node_id());
                    let starting = self.start_on_adapter(keypair, adapter, applications);
                    starting.instrument(span).await
                }
                Carrier::Custom(keypair, transport) => {
                    spans::set_id(&span, transport.local().id);
                    let starting = self.start_with(keypair, transport, applications);
                    starting.instrument(span).await
                }
                Carrier::Quic => {
                    let starting = self.start_quic(applications, &span);
                    starting.instrument(span.clone()).await
                }
            }
        })
    }

    /// Resolves the remaining defaults, opens the store, binds the QUIC transport, and starts the
    /// node.
    async fn start_quic(
        mut self,
        applications: Applications,
        span: &Span,
    ) -> Result<Node, SpawnError> {
        let data = self.data.clone();
        let given_keypair = self.keypair.take();
        let open_directory = move || {
            let files = data.as_deref().map(DataDirectory::open).transpose()?;
            let key_file = files.as_ref().map(|files| files.path("key"));
            let (keypair, origin) = match (given_keypair, key_file) {
                (Some(keypair), _) => (keypair, KeyOrigin::Lasting),
                (None, Some(path)) if path.try_exists().unwrap_or(true) => {
                    (identity::read(&path)?, KeyOrigin::Lasting)
                }
                (None, Some(path)) => (identity::generate()?, KeyOrigin::New(path)),
                (None, None) => (identity::generate()?, KeyOrigin::Ephemeral),
            };
            Ok::<_, SpawnError>((files, keypair, origin))
        };
        let (files, keypair, key_origin) = self.environment.blocking(open_directory).await??;
        spans::set_id(span, keypair.node_id());

        // With a socket supplied by the application, disable the features that use the host's
        // network directly.
        if let Some(socket) = &self.socket {
            self.listen = vec![socket.local_addr()];
            self.mdns = Mdns::Off;
            self.port_mapping = false;
            self.mainline = MainlineSettings::default();
        }

        let network = self.network_id();
        let saved = self.saved_state(files).await?;
        let contacts = self
            .with_saved(&saved, move |saved| saved_contacts::load(saved, &network))
            .await?;
        let contacts: Vec<_> = contacts
            .iter()
            .flat_map(|contact| contact.address.sockets())
            .copied()
            .collect();

        let mut bootstrap = BootstrapAddresses::resolve(&self.peers, &self.mainline).await;
        if let Some(address) = &self.external_address {
            address.resolve().await;
            bootstrap.is_incomplete |= address.socket().is_none();
        }
        self.check_ports(&bootstrap)?;
        self.check_name(&bootstrap, &contacts)?;

        // Fill in the settings that were left open, from the defaults recorded by earlier runs and
        // from the addresses of the peers.
        let recorded = self.with_saved(&saved, Recorded::open).await??;
        self.check_has_store(&saved, recorded).await?;
        let kind_to_record = self.choose_network_kind(recorded, &bootstrap, &contacts)?;
        self.check_proxy()?;
        self.choose_max_storage(recorded);

        let has_default_listen = self.listen.is_empty();
        if has_default_listen {
            self.listen = self.default_listen(0).into();
        }
        if !self.mdns.is_wanted(&self.listen, &bootstrap.addresses) {
            self.mdns = Mdns::Off;
        }
        self.may_be_replacement = self.is_daemon
            && self.network_kind == Some(NetworkKind::Cluster)
            && self.closed_network.is_none()
            && !recorded.has_started()
            && !is_loopback(&self.listen);
        if self.external_address.is_some() && self.mode == ModePolicy::Auto {
            self.mode = ModePolicy::Server;
        }
        let scope = if self.scope == Some(Scope::Global)
            || bootstrap.is_public && !is_loopback(&self.listen)
        {
            Scope::Global
        } else {
            Scope::Any
        };

        let gate = self.open_gate(keypair.node_id(), &saved).await?;
        let mut config = QuicConfig::new(keypair.clone(), network, self.listen.clone());
        config.gate = gate.clone();
        config.socket = self.socket.clone();
        config.limits = self.effective_quic_limits();
        config.nat = self.nat_config(scope, !contacts.is_empty());

        // A wrong address must be refused before the store is converted. The port of a node with a
        // shared store may be in use until this node takes that store over.
        if !has_default_listen && self.socket.is_none() {
            match config.check_listen() {
                Err(BindError::PortInUse { .. }) if self.store.0.is_some() => {}
                checked => checked?,
            }
        }

        // Open the store before binding, because only the process that owns the store may use its
        // node id in the network.
        let mut store = self
            .open_store(&keypair, key_origin, saved, &applications)
            .await?;

        let bound = if has_default_listen {
            self.bind_default(&mut config, self.default_port)
        } else {
            QuicTransport::bind(config.clone()).map_err(SpawnError::from)
        };
        let transport = match bound {
            Ok(transport) => Arc::new(transport),
            Err(error) => {
                // Release the store, so that the next start does not find it still claimed.
                store.storage.close().await;
                return Err(error);
            }
        };
        self.listen = config.listen;

        // Record the start only after binding, so that a start with a wrong listen address does not
        // affect later starts.
        self.record_start(&mut store, recorded, kind_to_record)
            .await?;

        if let Some(address) = self.external_socket() {
            transport.reachability().set_mapped(vec![address]);
        }
        let reachability = self
            .nat
            .then(|| Reachability::follow(transport.reachability().network_report(), &store.tasks));
        let network = Network {
            transport: DynTransport::new(transport.clone()),
            gate,
            reachability,
            quic: Some(transport),
            adapter: None,
        };
        self.assemble(keypair, network, store, applications).await
    }

    /// Records the node's identity, and its kind of network if that is final. The store comes first, as the
    /// directory then requires it.
    pub(super) async fn record_start(
        &self,
        store: &mut OpenStore,
        mut recorded: Recorded,
        kind_to_record: Option<NetworkKind>,
    ) -> Result<(), SpawnError> {
        let has_store = store.record_identity().await;
        let storage = store.storage.clone();
        let kept_kind = recorded.network_kind();
        let kept_kind = kept_kind.filter(|_| self.standalone_key.is_none());
        // A joiner records the kind once its network has confirmed it. Discovery may find no network.
        let kind_to_record = kind_to_record.filter(|_| !self.is_newcomer || self.peers.is_empty());
        let record = move |saved: &SavedState| {
            recorded.record_start(saved, kind_to_record.or(kept_kind), has_store);
            if kind_to_record.is_some() {
                saved.write_row(&storage, Document::Defaults, &recorded);
            }
            if let Some(files) = saved.files.as_ref().filter(|_| has_store) {
                missing_store::end_permission(files);
            }
            recorded
        };
        store.recorded = Some(self.with_saved(&store.saved, record).await?);
        Ok(())
    }

    /// Takes the default limit of the embedded store from the disk that the first start has seen.
    pub(super) fn choose_max_storage(&mut self, recorded: Recorded) {
        if let (Some(kind), None, None) = (self.network_kind, self.max_storage, &self.store.0) {
            self.max_storage = recorded.max_storage(kind);
        }
    }

    /// Fails if the data directory has been used, and its store is gone.
    pub(super) async fn check_has_store(
        &self,
        saved: &Arc<SavedState>,
        recorded: Recorded,
    ) -> Result<(), SpawnError> {
        if self.is_temporary {
            return Ok(());
        }
        let backend = self.store.0.clone();
        let check = move |saved: &SavedState| {
            let Some(files) = &saved.files else {
                return Ok(());
            };
            let backend = backend.map(Deadlines::new);
            missing_store::check(
                files,
                recorded,
                backend.as_ref().map(|backend| backend as _),
            )
        };
        self.with_saved(saved, check).await?
    }

    /// Sets the kind of network, and makes the node standalone if it has no network. Returns the
    /// kind if it is final: a bootstrap name without an address may still turn out to be public.
    fn choose_network_kind(
        &mut self,
        recorded: Recorded,
        bootstrap: &BootstrapAddresses,
        contacts: &[SocketAddr],
    ) -> Result<Option<NetworkKind>, SpawnError> {
        // A recorded kind is no choice: it may trust the peers of an address that was given up since.
        if self.has_chosen_network(contacts) {
            self.standalone_key = None;
        }
        self.recorded_kind = recorded.network_kind();
        let joins = !self.peers.is_empty() || self.has_only_discovery();
        self.is_newcomer = joins && self.recorded_kind.is_none() && self.closed_network.is_none();
        self.network_kind = self.network_kind.or_else(|| recorded.network_kind());
        if self.closed_network.is_some() {
            // A later start outside of the closed network must not trust strangers.
            return Ok(None);
        }
        if let Some(key) = &self.standalone_key {
            self.local_authority = Some(key.clone());
            self.network_kind = Some(NetworkKind::Cluster);
            self.listen = vec![(Ipv4Addr::LOCALHOST, 0).into()];
            return Ok(None);
        }
        if self.network_kind.is_some() {
            return Ok(self.network_kind);
        }
        let kind = self.default_network_kind(bootstrap, contacts, &network_kind::interfaces())?;
        self.network_kind = Some(kind);
        // Only a secret lets a node adopt another kind from the public peers that it discovers.
        if kind == NetworkKind::Open && self.peers.is_empty() && self.secret.is_none() {
            self.is_newcomer = false;
        }
        let is_final = kind == NetworkKind::Open || !bootstrap.is_incomplete;
        Ok(is_final.then_some(kind))
    }

    async fn start_with(
        mut self,
        keypair: Keypair,
        transport: DynTransport,
        applications: Applications,
    ) -> Result<Node, SpawnError> {
        let keypair = self
            .closed_network
            .as_ref()
            .map_or(keypair, |network| network.keypair.clone());
        self.check_transport(&keypair, &transport)?;
        self.standalone_key = None;
        self.spawn_on(keypair, transport, None, applications).await
    }

    /// Fails unless a transport belongs to this key and to this network.
    pub(super) fn check_transport(
        &self,
        keypair: &Keypair,
        transport: &DynTransport,
    ) -> Result<(), SpawnError> {
        let local = transport.local().id;
        let own = keypair.node_id();
        if local != own {
            return Err(SpawnError::OtherIdentity {
                transport: local,
                keypair: own,
            });
        }
        if transport
            .network()
            .is_some_and(|network| network != self.network_id())
        {
            return Err(SpawnError::OtherNetwork);
        }
        Ok(())
    }

    /// The hash of the network's [name](Self::network) and [parameters](Self::parameters), by which a
    /// transport keeps networks apart.
    #[must_use]
    pub fn network_id(&self) -> NetworkId {
        match &self.closed_network {
            Some(network) => network.id,
            None => NetworkId::new(&self.network, &self.parameters),
        }
    }

    /// The reachability settings of the QUIC transport. `has_contacts` says whether the last run
    /// has saved any.
    fn nat_config(&self, scope: Scope, has_contacts: bool) -> NatConfig {
        let mut reachability = ReachabilityConfig::default();
        reachability.mode = self.mode;

        let mut nat = NatConfig::default();
        nat.scope = scope;
        nat.reachability = reachability;
        nat.relay = (self.nat && self.relay).then(RelayConfig::default);
        // With the Mainline DHT, a node is the first only after it has found no other there.
        nat.is_first_node =
            self.peers.is_empty() && !has_contacts && self.mainline.entry_points().is_empty();
        // The nodes of a closed network need neither proofs nor reservations.
        nat.is_passive = !self.nat || self.closed_network.is_some();
        nat.links_peers = self.closed_network.is_some();
        nat
    }

    /// Listens at the default addresses, and leaves the addresses that were used in `config`.
    fn bind_default(
        &self,
        config: &mut QuicConfig,
        port: u16,
    ) -> Result<QuicTransport, SpawnError> {
        config.listen = self.default_listen(port).into();
        let bound = QuicTransport::bind(config.clone()).or_else(|_| {
            // The machine may have no IPv6.
            config.listen.truncate(1);
            QuicTransport::bind(config.clone())
        });
        match bound {
            Err(error) if port != 0 => {
                tracing::warn!(error = %ErrorChain(&error), "the default port {port} cannot be used, so the node takes a free port");
                self.bind_default(config, 0)
            }
            bound => Ok(bound?),
        }
    }
}

#[cfg(test)]
mod tests {
    use kad_core::Parameters;

    use super::*;
    use crate::DEFAULT_NETWORK;

    #[test]
    fn a_node_relays_unless_relaying_or_reachability_is_off() {
        let relays = |builder: Builder| builder.nat_config(Scope::Global, false).relay.is_some();
        assert!(relays(Node::builder()));
        assert!(!relays(Node::builder().relay(false)));
        assert!(!relays(Node::builder().nat(false)));
    }

    #[tokio::test]
    async fn a_transport_of_another_key_pair_or_network_is_refused() {
        let own = Keypair::from_secret(&[1; 32]);
        let other = Keypair::from_secret(&[2; 32]);
        let spawn = async |keypair: &Keypair, network: &str| {
            let network = NetworkId::new(network, &Parameters::default());
            let listen = vec![(Ipv4Addr::LOCALHOST, 0).into()];
            let transport =
                QuicTransport::bind(QuicConfig::new(keypair.clone(), network, listen)).unwrap();
            Node::builder().spawn_with(own.clone(), transport).await
        };
        let refused = spawn(&other, DEFAULT_NETWORK).await;
        assert!(
            matches!(refused, Err(SpawnError::OtherIdentity { .. })),
            "{refused:?}"
        );
        let refused = spawn(&own, "another").await;
        assert!(
            matches!(refused, Err(SpawnError::OtherNetwork)),
            "{refused:?}"
        );
        spawn(&own, DEFAULT_NETWORK).await.unwrap();
    }
}
