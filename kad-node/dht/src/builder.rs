//! Configures, assembles and stops a node.

mod adapter;
mod adoption;
mod applications;
mod assemble;
mod bootstrap;
mod connectivity;
mod conversion;
mod gate;
mod local_network;
mod mainline;
mod missing_store;
mod network_kind;
mod open_store;
mod recorded;
mod shutdown;
mod start;
mod strangers;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kad_core::record::{RecordType, RecordTypeId, RecordTypes};
use kad_core::{Config, Keypair, NetworkKind, Parameters};
use kad_net::admission::{GateConfig, Secret};
use kad_net::quic::{DatagramSocket, QuicLimits};
use kad_net::wire::Scope;
use kad_store::store::PutRule;
use kad_store::{Backend, Limits};

pub use self::applications::{Attachment, ClosedNetwork};
pub use self::local_network::Mdns;
use self::mainline::MainlineSettings;
use crate::connectivity::given_address::GivenAddress;
use crate::connectivity::join::CHECK_TIMEOUT;
use crate::engine::handlers::{Call, HandlerList};
use crate::environment::Environment;
use crate::local_store::DenyList;
use crate::node::CatchPanics;
use crate::storage::validator::{GuardedValidator, Validator};
use crate::{ModePolicy, Node, Peer, Protocol, SpawnError};

/// The name of the default network.
pub const DEFAULT_NETWORK: &str = "nautilus";

/// The default listening addresses: a free port of both families, IPv4 first.
const DEFAULT_LISTEN: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
];

/// The function of [`Builder::tune`].
type Tune = Arc<dyn Fn(&mut Config) + Send + Sync>;

/// The function of [`attach`](crate::unstable::attach).
type CreateApplications = Arc<dyn Fn(&Environment) -> Result<Attachment, SpawnError> + Send + Sync>;

/// Implements `Debug` for a value that does not.
#[derive(Clone)]
struct Opaque<T>(Option<T>);

impl<T> fmt::Debug for Opaque<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Some" } else { "None" })
    }
}

/// A builder of nodes; see [`Node::builder`].
#[derive(Debug, Clone)]
pub struct Builder {
    keypair: Option<Keypair>,
    network: String,
    /// Whether `network` is a setting.
    is_named: bool,
    closed_network: Option<ClosedNetwork>,
    /// The key of the standalone node that this node is, or joins.
    local_authority: Option<Keypair>,
    network_kind: Option<NetworkKind>,
    /// Whether `network_kind` is a setting, and neither recorded nor derived from addresses.
    is_kind_declared: bool,
    /// Whether the node has bootstrap nodes or uses discovery, and has never met its network.
    is_newcomer: bool,
    is_daemon: bool,
    is_behind_proxy: bool,
    /// At the start of the node, it is removed unless the node is standalone.
    standalone_key: Option<Keypair>,
    parameters: Parameters,
    chunk_replicas: Option<usize>,

    listen: Vec<SocketAddr>,
    default_port: u16,
    external_address: Option<GivenAddress>,
    socket: Option<Arc<dyn DatagramSocket>>,
    peers: Vec<Peer>,
    data: Option<PathBuf>,
    mode: ModePolicy,
    peer_record: bool,
    nat: bool,
    relay: bool,
    stores: bool,
    is_temporary: bool,
    pub(crate) promotion_delay: Option<std::time::Duration>,
    founders: Option<usize>,
    /// The kind of network of the previous start in the data directory; `None` if it was standalone.
    recorded_kind: Option<NetworkKind>,
    /// Whether the node has neither peers nor a past, and may have replaced the disk of a cluster's machine.
    may_be_replacement: bool,
    types: RecordTypes,
    /// The id of a type that was added twice.
    duplicate_type: Option<RecordTypeId>,
    signers: Vec<Keypair>,
    validator: Option<Arc<GuardedValidator>>,
    deny_list: Option<DenyList>,
    gate: GateConfig,
    secret: Option<Secret>,
    handlers: HandlerList,
    scope: Option<Scope>,
    max_subkeys: u32,
    max_storage: Option<u64>,
    store: Opaque<Arc<dyn Backend>>,
    reassign_store: bool,
    put_rule: Opaque<PutRule>,
    quic: Option<QuicLimits>,
    tune: Opaque<Tune>,
    port_mapping: bool,
    mdns: Mdns,
    mainline: MainlineSettings,
    /// How long a node waits for the check of its reachability before it joins; only tests change
    /// it.
    pub(super) reachability_timeout: Duration,
    environment: Environment,
    applications: Opaque<CreateApplications>,
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            keypair: None,
            network: DEFAULT_NETWORK.to_owned(),
            is_named: false,
            closed_network: None,
            local_authority: None,
            network_kind: None,
            is_kind_declared: false,
            is_newcomer: false,
            is_daemon: false,
            is_behind_proxy: false,
            standalone_key: None,
            parameters: Parameters::default(),
            chunk_replicas: None,

            listen: Vec::new(),
            default_port: 0,
            external_address: None,
            socket: None,
            peers: Vec::new(),
            data: None,
            mode: ModePolicy::Auto,
            peer_record: true,
            nat: true,
            relay: true,
            stores: true,
            is_temporary: false,
            promotion_delay: None,
            founders: None,
            recorded_kind: None,
            may_be_replacement: false,
            types: RecordTypes::default(),
            duplicate_type: None,
            signers: Vec::new(),
            validator: None,
            deny_list: None,
            gate: GateConfig::default(),
            secret: None,
            handlers: HandlerList::default(),
            scope: None,
            max_subkeys: Limits::default().max_subkeys,
            max_storage: None,
            store: Opaque(None),
            reassign_store: false,
            put_rule: Opaque(None),
            quic: None,
            tune: Opaque(None),
            port_mapping: true,
            mdns: Mdns::default(),
            mainline: MainlineSettings::default(),
            reachability_timeout: CHECK_TIMEOUT,
            environment: Environment::default(),
            applications: Opaque(None),
        }
    }
}

impl Node {
    /// A builder with the defaults: a memory store, and any free port. The node stays on loopback until
    /// it is given the [name of a network](Builder::network).
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl Builder {
    /// The identity. Default: the one in the data directory, which is created if necessary; without
    /// a data directory, a new one.
    #[must_use]
    pub fn keypair(mut self, keypair: Keypair) -> Self {
        self.keypair = Some(keypair);
        self
    }

    /// The name of the network; nodes with different names never connect. Without a name, the node listens
    /// on loopback in the network [`DEFAULT_NETWORK`], and refuses to start with any other address.
    #[must_use]
    pub fn network(mut self, name: impl Into<String>) -> Self {
        self.network = name.into();
        self.is_named = !self.network.trim().is_empty();
        self
    }

    /// Sets the kind of network. The kind determines whether peers can use the whole store or get
    /// quotas, whether an unreachable node still counts as a holder when a write's quorum is
    /// calculated, and whether records can be [permanent](crate::Retention). It is saved in
    /// the data directory on the first start, and after that only this setting changes it. In an open
    /// network, the permanent pairs in the store become leases of this node.
    ///
    /// A closed network defaults to [`NetworkKind::Cluster`]. Other networks default to
    /// [`NetworkKind::Private`] if you set a network name, a bootstrap node or a listening address,
    /// and all the addresses are private. A wildcard address stands for the machine's own
    /// addresses. In all other cases, and with [`spawn_with`](Self::spawn_with), the default is
    /// [`NetworkKind::Open`].
    ///
    /// That default is only a guess of a node that joins: it adopts the kind of its bootstrap nodes, or of
    /// the peers that mDNS finds. A node that stores records adopts a trusted kind only from a private
    /// address or with a [secret](Self::secret), and with `spawn_with` it adopts none. A joiner with another kind fails with [`QueryError::OtherNetworkKind`](crate::QueryError).
    #[must_use]
    pub fn network_kind(mut self, kind: NetworkKind) -> Self {
        self.network_kind = Some(kind);
        self.is_kind_declared = true;
        self
    }

    /// Takes the node for a server that is meant to stay. With private addresses and a disk, it founds a
    /// cluster. With a public address, it founds nothing until it is given a kind of network.
    #[doc(hidden)]
    #[must_use]
    pub fn daemon_defaults(mut self) -> Self {
        self.is_daemon = true;
        self
    }

    /// Whether a proxy may give strangers private source addresses. A trusted network then needs a secret,
    /// members or a rule for peers.
    #[doc(hidden)]
    #[must_use]
    pub fn behind_proxy(mut self, is_behind_proxy: bool) -> Self {
        self.is_behind_proxy = is_behind_proxy;
        self
    }

    /// Makes the node standalone, unless a setting or the data directory selects a network. A
    /// standalone node listens on loopback, uses no mDNS, and accepts only nodes that
    /// [join it](Self::join_standalone) with this key. It trusts them with its whole store, and
    /// records no kind of network. Default: such a node is in the open network [`DEFAULT_NETWORK`].
    #[doc(hidden)]
    #[must_use]
    pub fn standalone_by_default(mut self, key: Keypair) -> Self {
        self.standalone_key = Some(key);
        self
    }

    /// Connects only to the [standalone](Self::standalone_by_default) node with this key, as
    /// another process on its machine.
    #[doc(hidden)]
    #[must_use]
    pub fn join_standalone(mut self, key: Keypair) -> Self {
        self.local_authority = Some(key);
        self
    }

    /// The parameters on which all nodes of the network agree. Other parameters make another
    /// network, even under the same name.
    #[must_use]
    pub fn parameters(mut self, parameters: Parameters) -> Self {
        self.parameters = parameters;
        self
    }

    /// The replicas of each record of the class [`Chunk`](crate::local_store::ReplicaClass::Chunk),
    /// the parts of large objects, from 1 to k. Default: a quarter of k, so 5. Give all nodes of a
    /// network the same number. Keys do not depend on it: after an increase, repair makes the
    /// missing replicas, and after a decrease, the surplus replicas expire.
    ///
    /// The replication factor of all other records is [`Parameters::k`].
    #[must_use]
    pub fn chunk_replicas(mut self, replicas: usize) -> Self {
        self.chunk_replicas = Some(replicas);
        self
    }

    /// Adds a UDP address to listen at, at most one for each address family. Default `0.0.0.0:0`
    /// and `[::]:0`: a free port of each family that the machine supports. On the internet, a
    /// server needs a port from 1024 on: see
    /// [`SpawnError::SystemPort`](crate::SpawnError::SystemPort).
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen.push(address);
        self
    }

    /// The UDP port of a node without a [listening address](Self::listen). Unlike an address, it
    /// selects no network. If the port is in use, the node logs a warning and takes a free port.
    /// Default 0: any free port.
    #[doc(hidden)]
    #[must_use]
    pub fn default_port(mut self, port: u16) -> Self {
        self.default_port = port;
        self
    }

    /// The address at which peers reach this node, if a router or a container host forwards it to
    /// the listening address. Peers list the node there, [`ModePolicy::Auto`] becomes server mode,
    /// and no port mapping is requested. Default: peers list the source address of the node's
    /// packets.
    ///
    /// A [`Peer`] may have a host name, which the node resolves every 10 s. Its id is ignored.
    #[must_use]
    pub fn external_address(mut self, address: impl Into<Peer>) -> Self {
        self.external_address = Some(GivenAddress::new(address.into()));
        self
    }

    fn external_socket(&self) -> Option<SocketAddr> {
        self.external_address.as_ref()?.socket()
    }

    /// Runs QUIC over this socket in place of UDP; `examples/unix_datagrams.rs` has one. The
    /// addresses of [`listen`](Self::listen), mDNS, port mapping and the Mainline DHT then have no
    /// effect. Default: none.
    #[must_use]
    pub fn socket(mut self, socket: impl DatagramSocket) -> Self {
        self.socket = Some(Arc::new(socket));
        self
    }

    /// Adds a bootstrap node. Each address of a host name counts as a bootstrap node, and each attempt
    /// to join resolves the name again.
    #[must_use]
    pub fn bootstrap(mut self, peer: impl Into<Peer>) -> Self {
        self.peers.push(peer.into());
        self
    }

    /// A directory for the identity, the records and the contacts, which is created if
    /// necessary. Default: all of them are in memory.
    ///
    /// A directory that has been used needs its store, also a [custom](Self::store) one: see
    /// [`SpawnError::MissingStore`].
    #[must_use]
    pub fn data(mut self, directory: impl Into<PathBuf>) -> Self {
        self.data = Some(directory.into());
        self
    }

    /// Server or client mode. A client is in no routing table, and stores nothing for others.
    /// Default
    /// [`ModePolicy::Auto`]: the node is a server while nodes that it has never contacted can reach it, or while it has
    /// a public address that no firewall filters. In private networks it is a server until it dials
    /// a public address, and with a transport that does not detect reachability always.
    /// [`Node::set_mode`] changes the policy of a running node.
    #[must_use]
    pub fn mode(mut self, choice: ModePolicy) -> Self {
        self.mode = choice;
        self
    }

    /// Whether the node publishes a peer record with its addresses and relays. Default true.
    /// Without it, other nodes do not find a client.
    #[must_use]
    pub fn peer_record(mut self, peer_record: bool) -> Self {
        self.peer_record = peer_record;
        self
    }

    /// Whether the node detects how others can reach it, reserves slots at relays while they cannot
    /// dial it, and relays for others in server mode. Default true. Short-lived clients can turn it
    /// off; they then publish no peer record.
    #[must_use]
    pub fn nat(mut self, nat: bool) -> Self {
        self.nat = nat;
        self
    }

    /// Whether the node relays for others in server mode: peers that cannot be dialled reserve
    /// slots at it, and their connections pass through it until they are direct. Default true.
    /// `RelayConfig` has the limits.
    #[must_use]
    pub fn relay(mut self, relay: bool) -> Self {
        self.relay = relay;
        self
    }

    /// Whether the node stores records for others. Default true. Otherwise it takes no place in a
    /// replica set, still routes, and stores its leased records. A network of such nodes stores nothing
    /// (`docs/reference/security.md`).
    #[must_use]
    pub fn stores(mut self, stores: bool) -> Self {
        self.stores = stores;
        self
    }

    /// Whether the store of the node is deleted after the node has stopped. Its
    /// [shutdown](Node::shutdown) then hands its records over, and the other machines stop counting it.
    /// Default false; a node whose store is not [durable](Backend::is_durable) is always temporary.
    #[must_use]
    pub fn temporary(mut self, is_temporary: bool) -> Self {
        self.is_temporary = is_temporary;
        self
    }

    /// The uptime after which this node becomes a voter of a [cluster](crate::cluster) that already has
    /// three voters. Default 10 min, so that short jobs never count for quorums; zero for a member, and
    /// in a test network.
    #[must_use]
    pub fn promotion_delay(mut self, delay: std::time::Duration) -> Self {
        self.promotion_delay = Some(delay);
        self
    }

    /// The fewest storing nodes, this node included, that found a [cluster](crate::cluster). Default 3 if
    /// a bootstrap node is a DNS name, or if the node relies on discovery; otherwise 1. All bootstrap
    /// nodes have to answer in any case.
    #[must_use]
    pub fn founders(mut self, count: usize) -> Self {
        self.founders = Some(count);
        self
    }

    /// Adds a type of record, which this node then holds, repairs, and reads and writes with
    /// [`Node::records`]. Nodes of one network need not have the same types. A panic of the type
    /// fails only its record.
    #[must_use]
    pub fn record_type<T: RecordType>(mut self, record_type: T) -> Self {
        if !self.types.insert(CatchPanics(record_type)) {
            self.duplicate_type = Some(T::ID);
        }
        self
    }

    /// Whether the node has the [key-value store](Node::put), which any peer may write. Default
    /// true. Otherwise it holds no pairs, and still routes their lookups.
    #[must_use]
    pub fn key_value(mut self, is_enabled: bool) -> Self {
        self.types.set_key_value(is_enabled);
        self
    }

    /// Adds a key with which the node republishes [leased](crate::Put::republish) records,
    /// besides its own key. Add it at each start, as the node does not save it.
    #[must_use]
    pub fn signer(mut self, keypair: Keypair) -> Self {
        self.signers.push(keypair);
        self
    }

    /// Decides which records this node stores, writes and reads. Default: all valid ones.
    #[must_use]
    pub fn validator(mut self, validator: impl Validator) -> Self {
        self.validator = Some(GuardedValidator::new(validator));
        self
    }

    /// Serves the [calls](Node::call) and [queries](Node::query) of a protocol. A later handler of
    /// the protocol replaces this one.
    ///
    /// The handler returns at most 256 KiB, or `None` if it has no answer. It has 10 s for a call and
    /// 2 s for a query, and must not block its thread. A panic, or a missed deadline, fails only that
    /// request. Up to 128 requests run concurrently, of which one subnet gets half at most; further
    /// requests are answered as busy.
    ///
    /// ```
    /// # use kad_dht as kad_node;
    /// use kad_node::{Node, Protocol};
    ///
    /// let echo = Protocol::new("example.org/echo/1")?;
    /// let builder = Node::builder().handler(echo, |call| async move { Some(call.payload) });
    /// # Ok::<_, kad_node::net::InvalidProtocol>(())
    /// ```
    #[must_use]
    pub fn handler<F>(
        mut self,
        protocol: Protocol,
        handler: impl Fn(Call) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Option<Bytes>> + Send + 'static,
    {
        self.handlers.insert(protocol, handler);
        self
    }

    /// Keys and publishers whose records this node refuses, and peers that it bans. Stored records
    /// are removed before the node starts. Default none.
    /// [`LocalStore::set_deny_list`](crate::local_store::LocalStore::set_deny_list) replaces the
    /// list.
    #[must_use]
    pub fn deny_list(mut self, list: DenyList) -> Self {
        self.deny_list = Some(list);
        self
    }

    /// The addresses that this node accepts from all peers. Default: [`Scope::Any`] from a peer at
    /// a private address, and [`Scope::Global`] from a peer at a public address.
    /// [`Diagnostics::ignored_addresses`](crate::diagnostics::Diagnostics::ignored_addresses) lists
    /// what is refused.
    #[must_use]
    pub fn scope(mut self, scope: Scope) -> Self {
        self.scope = Some(scope);
        self
    }

    /// The providers that the store accepts for one key, and the subkeys of each type. Default 256.
    #[must_use]
    pub fn max_subkeys(mut self, subkeys: u32) -> Self {
        self.max_subkeys = subkeys;
        self
    }

    /// The space for all records, leased ones included, in bytes. The default is recorded when the
    /// data directory is created: half of the free disk, and at most 5 GB in an open network.
    /// Without a data directory, or with another [`store`](Self::store), it is 1 GB.
    #[must_use]
    pub fn max_storage(mut self, bytes: u64) -> Self {
        self.max_storage = Some(bytes);
        self
    }

    /// The database for the records. It also keeps the contacts, the kind of network and the rows
    /// of applications, so a node with a [`keypair`](Self::keypair) needs no data directory. The
    /// start fails if the store belongs to another node or network.
    ///
    /// Unless the backend is [exclusive](Backend::is_exclusive), its calls have
    /// [time limits](Backend#time-limits), and the node claims it with a commit each second:
    ///
    /// - The start fails while another node uses the store. If that node was killed, the start
    ///   takes 15 s.
    /// - A node whose commits have failed for 10 s answers no peer until a commit succeeds.
    /// - A node [stops](Node::stopped) when it finds that another node has taken over its store.
    #[must_use]
    pub fn store(mut self, backend: impl Backend) -> Self {
        self.store = Opaque(Some(Arc::new(backend)));
        self
    }

    /// Whether to accept a store of another node or network, and to record this node and network in
    /// it: after the loss of a key, or to move to another network. Default false. The store of a
    /// member always needs a membership.
    ///
    /// The start then carries the records over with their versions. Those of the old key pass to the
    /// new key. The signed records and announcements of other owners are
    /// [set aside](Node::set_aside) in another network, unless their key is a
    /// [`signer`](Self::signer). `docs/operating.md` has the details.
    #[must_use]
    pub fn reassign_store(mut self, reassign: bool) -> Self {
        self.reassign_store = reassign;
        self
    }

    /// Another rule for which records the store accepts, for tests with nodes that violate the
    /// protocol.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn put_rule(mut self, rule: PutRule) -> Self {
        self.put_rule = Opaque(Some(rule));
        self
    }

    /// The limits of the QUIC transport for this machine: [`QuicLimits::for_memory`] with the
    /// memory of the machine or container on Linux, and [`QuicLimits::default`] elsewhere.
    #[must_use]
    pub fn default_quic_limits() -> QuicLimits {
        Environment::default().quic_limits()
    }

    /// The limits of the QUIC transport. Default
    /// [`default_quic_limits`](Self::default_quic_limits); many nodes in one process should use
    /// [`QuicLimits::default`].
    #[must_use]
    pub fn quic_limits(mut self, limits: QuicLimits) -> Self {
        self.quic = Some(limits);
        self
    }

    fn effective_quic_limits(&self) -> QuicLimits {
        self.quic
            .clone()
            .unwrap_or_else(|| self.environment.quic_limits())
    }

    /// Changes intervals, limits and timeouts of the state machine. `tune` gets the [`Config`] that
    /// the other settings have selected, and may be called more than once. A later call replaces
    /// it.
    ///
    /// The start fails if `tune` changes what has a setter of its own: `k`, `chunk_replicas`,
    /// `stores`, `client_mode` or `network_kind`.
    ///
    /// ```
    /// # use kad_dht as kad_node;
    /// # use std::time::Duration;
    /// let builder = kad_node::Node::builder().tune(|config| {
    ///     config.republish_interval = Duration::from_secs(600);
    /// });
    /// ```
    #[must_use]
    pub fn tune(mut self, tune: impl Fn(&mut Config) + Send + Sync + 'static) -> Self {
        self.tune = Opaque(Some(Arc::new(tune)));
        self
    }

    /// Whether to request a port mapping from the router, so that others can reach a node behind a
    /// NAT. Default true. It applies only to nodes with public peers that listen at a private
    /// address or at all addresses, and needs the feature `port-mapping`.
    #[must_use]
    pub fn port_mapping(mut self, port_mapping: bool) -> Self {
        self.port_mapping = port_mapping;
        self
    }

    /// Whether to announce the node in the local network, and which nodes found there to dial.
    /// Default [`Mdns::Auto`]. Needs the feature `mdns`.
    #[must_use]
    pub fn mdns(mut self, mdns: Mdns) -> Self {
        self.mdns = mdns;
        self
    }

    /// Whether to find peers through BitTorrent's Mainline DHT when no known node answers, and to
    /// announce this node there. Default false: firewalls of offices take this traffic for file
    /// sharing, and anyone who knows the name of a network without certificates learns the
    /// addresses of its nodes. `docs/nat.md` has the details.
    #[cfg(feature = "mainline")]
    #[must_use]
    pub fn mainline(mut self, mainline: bool) -> Self {
        self.mainline.announces = mainline;
        self
    }

    /// Adds a bootstrap node by its public key: a server with [`mainline`](Self::mainline) on,
    /// whose signed peer record is read from the Mainline DHT. This alone announces nothing there.
    #[cfg(feature = "mainline")]
    #[must_use]
    pub fn mainline_bootstrap(mut self, key: kad_core::PublicKey) -> Self {
        self.mainline.operators.push(key);
        self
    }

    /// Adds a node of the Mainline DHT to ask first, in place of the public entry points such as
    /// `dht.libtorrent.org`.
    #[cfg(feature = "mainline")]
    #[must_use]
    pub fn mainline_entry(mut self, entry_point: impl Into<Peer>) -> Self {
        self.mainline.entry_points.push(entry_point.into());
        self
    }

    pub(crate) fn with_applications(mut self, create: CreateApplications) -> Self {
        self.applications = Opaque(Some(create));
        self
    }
}

/// The hooks for nodes in a simulation.
#[cfg(feature = "testing")]
impl Builder {
    pub(crate) fn with_environment(self, environment: Environment) -> Self {
        Self {
            environment,
            ..self
        }
    }

    pub(crate) const fn given_keypair(&self) -> Option<&Keypair> {
        self.keypair.as_ref()
    }

    pub(crate) fn given_backend(&self) -> Option<Arc<dyn Backend>> {
        self.store.0.clone()
    }

    pub(crate) const fn has_bootstrap_nodes(&self) -> bool {
        !self.peers.is_empty()
    }
}
