//! The [`Node`] handle, through which an application uses a running node.

mod announcer;
mod call;
mod capacity;
mod connect;
mod extend_ttl;
mod external_address;
mod health;
pub(super) mod holders;
pub(super) mod hooks;
mod key_value;
mod leasing_writes;
mod leave;
mod local;
mod locate;
mod many;
mod peers;
mod query;
mod records;
mod replicas;
mod results;
mod signed;
mod survey;
mod typed;
mod version_cache;
mod watch;
mod write;

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kad_core::limits::WriteLimits;
use kad_core::outcome::{self, QueryStats};
use kad_core::{
    Command, Config, Contact, Event, Kademlia, Key, Keypair, NetworkId, NetworkKind, NodeId,
    Parameters, Rules, Stats, UnixTime,
};
use kad_net::admission::Gate;
use kad_net::nat::reachability::Mode;
use kad_net::peer_record::PeerRecord;
use kad_net::quic::{NodeAddress, QuicTransport};
use kad_net::wire::{Codec, Scope};
use kad_net::{BoxFuture, Transport as _, TransportStats};
use kad_store::{Reader, StoreError};
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio::sync::watch::Receiver;
use tokio::time::Instant;

pub use self::call::CallError;
pub(crate) use self::connect::PeerConnector;
pub use self::connect::{ConnectError, Destination};
pub use self::extend_ttl::Extended;
pub use self::health::{ApplicationProblem, Health, HealthState, Problem};
pub(super) use self::hooks::Applications;
pub use self::key_value::{KeyValueStore, KvOptions, Pair};
pub(super) use self::leasing_writes::LeasingWrites;
pub use self::leave::{ForgetError, LeaveError, LeaveProgress};
pub use self::local::{LocalRecord, Revalidated};
pub use self::locate::NodeLocation;
pub use self::many::{BatchReport, KeyOutcome};
pub use self::peers::Ban;
pub use self::query::{Answers, PeerAnswer};
pub use self::records::topic_key;
pub use self::replicas::ReplicaCount;
pub use self::results::{
    Closest, MutableValue, PeerContacts, PeerInfo, Pong, Provider, Stored, Value,
};
pub use self::signed::MutableOptions;
pub(super) use self::typed::CatchPanics;
pub use self::typed::Records;
pub(crate) use self::version_cache::VersionCache;
pub(crate) use self::watch::Subscriptions;
pub use self::watch::{Change, Watch, WatchOptions};
pub use self::write::PutOptions;
pub(super) use self::write::RecordLocks;
use crate::connectivity::duplicate::Conflict;
use crate::connectivity::mode::Reachability;
use crate::connectivity::peer_record::PublisherHandle;
use crate::engine::address_filter::{AddressFilter, IgnoredAddress};
use crate::engine::call_limits::CallLimits;
use crate::engine::driver::DriverCommand;
use crate::engine::handle::DriverHandle;
use crate::engine::handlers::Handlers;
use crate::engine::join_state::JoinState;
use crate::environment::Environment;
use crate::error::{JoinError, NodeError, NodeFailure};
use crate::peer::{Peer, identify};
use crate::storage::deny::DenyList;
use crate::storage::hooks::AllStoreHooks;
use crate::storage::policy::Policy;
use crate::storage::saved_state::SavedState;
use crate::storage::{self, Storage, StorageStats};
use crate::tasks::{TaskGuard, Tasks};
use crate::transport::NodeTransport;

/// A handle to a running node. Clones share the node, which stops with [`shutdown`](Self::shutdown)
/// or when the last clone is dropped.
///
/// # Cancel safety
/// All methods are cancel-safe: dropping the future cancels the query and its requests in flight. A
/// cancelled put may have stored some replicas.
#[derive(Clone)]
pub struct Node {
    pub(super) inner: Arc<Inner>,
    /// The tasks of the applications, which have handles without this field. They end with the last
    /// other handle.
    application_tasks: Option<Arc<[TaskGuard]>>,
}

pub(super) struct Inner {
    pub(super) engine: DriverHandle,
    pub(super) keypair: Keypair,
    pub(super) network: NetworkId,
    pub(super) rules: Rules,
    /// The configuration of the state machine.
    pub(super) config: Config,

    pub(super) mode: Receiver<Mode>,
    /// `None` if the transport does not detect how the node can be reached.
    pub(super) reachability: Option<Receiver<Reachability>>,
    /// `None` if the node publishes no peer record.
    pub(super) publisher: Option<PublisherHandle>,
    /// The newest versions of signed records and key-value pairs that this node has read or
    /// written.
    pub(super) version_cache: Mutex<VersionCache>,
    pub(super) subscriptions: Subscriptions,
    /// The keys that sign republications of leased records.
    pub(super) signers: Arc<[Keypair]>,
    pub(super) record_locks: RecordLocks,
    pub(super) leasing_writes: LeasingWrites,
    /// The rates at which this node has written its records.
    pub(super) write_limits: Mutex<WriteLimits>,
    /// The origin of the clock of `write_limits`.
    pub(super) started: Instant,
    pub(super) policy: Arc<Policy>,
    pub(super) gate: Gate,
    pub(super) handlers: Arc<Handlers>,
    pub(super) call_limits: CallLimits,
    pub(super) codec: Codec,
    /// Weak, as it holds the lock of the data directory, which ends with the running node.
    pub(super) saved: Weak<SavedState>,
    pub(super) addresses: Arc<AddressFilter>,
    /// The external address that the user has given.
    pub(super) external_address: Option<SocketAddr>,
    pub(super) network_kind: NetworkKind,
    pub(super) is_standalone: bool,
    /// Whether the transport keeps a path to each node of a closed network.
    pub(super) is_linked: bool,
    pub(super) applications: Applications,
    pub(super) store_hooks: AllStoreHooks,
    pub(super) environment: Environment,
    pub(super) tasks: Tasks,
    pub(super) state: Receiver<RunState>,
    pub(super) parameters: Parameters,
    /// The requested listening addresses, which may be wildcards.
    pub(super) listen: Vec<SocketAddr>,
    pub(super) local: Contact<NodeAddress>,
    pub(super) events: broadcast::Sender<Event<NodeAddress>>,
    pub(super) join: Receiver<JoinState>,
    pub(super) storage: Arc<Storage>,
    pub(super) reader: Reader,
    pub(super) repair_bytes: Arc<AtomicU64>,
    pub(super) transport: Arc<NodeTransport>,
    /// `transport` with its concrete type, if it is QUIC.
    pub(super) quic: Option<Arc<QuicTransport>>,
    /// Connections of applications; only QUIC has them.
    pub(super) connector: Option<PeerConnector>,

    pub(super) key_conflict: Receiver<Conflict>,
    pub(super) running: Mutex<Option<ShutdownFn>>,
}

/// Whether a node runs, as its supervisor reports it.
#[derive(Debug, Clone)]
pub(super) enum RunState {
    Running,
    /// The driver has ended, after a failure or on request.
    Stopped(Option<NodeFailure>),
}

/// Shuts the node down in order. The first caller takes it.
pub(super) type ShutdownFn = Box<dyn FnOnce() -> BoxFuture<'static, ShutdownReport> + Send>;

/// The state of a node after its shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// Contacts in the routing table, which are saved if the node has a data directory or its own
    /// backend.
    pub contacts: usize,
    /// Records in the store.
    pub records: u64,
}

/// Counters of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStats {
    /// Counters of the state machine; [`Stats::isolated`] says whether the node has lost all
    /// contacts.
    pub core: Stats,
    /// Counters of the transport.
    pub transport: TransportStats,
    /// Counters of the store.
    pub storage: StorageStats,
    /// Bytes sent and received to compare records with other nodes and to fetch missing ones.
    pub repair_bytes: u64,
}

impl Node {
    /// Starts the tasks that need a handle: those of the applications, and the update of announcements.
    pub(super) fn new(inner: Inner) -> Self {
        let mut node = Self {
            inner: Arc::new(inner),
            application_tasks: None,
        };
        let tasks = node.inner.applications.iter().map(|application| {
            let handle = node.clone();
            let work = application.run(node.clone());
            let task = async move {
                tokio::select! {
                    biased;
                    () = handle.stopped() => {}
                    () = work => {}
                }
            };
            TaskGuard::spawn(node.inner.tasks.lasting(application.name(), task))
        });
        let announcing = node.clone().keep_announcements_current();
        let announcing = TaskGuard::spawn(node.inner.tasks.finite("announcements", announcing));
        node.application_tasks = Some(tasks.chain([announcing]).collect());
        node
    }

    /// A handle that does not keep the tasks of the applications running, for a task that ends with
    /// them.
    pub(crate) fn background_handle(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            application_tasks: None,
        }
    }

    /// The id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.inner.local.id
    }

    /// The id and the listening address of this node. Of a wildcard address such as `0.0.0.0`, only
    /// the port is useful.
    #[must_use]
    pub fn local(&self) -> &Contact<NodeAddress> {
        &self.inner.local
    }

    /// The wall clock of this node, by which it sets and checks the expiry of records. It is the
    /// clock of the system, except in a simulation.
    #[must_use]
    pub fn now(&self) -> UnixTime {
        self.inner.environment.now()
    }

    /// Whether the node is in client mode: other nodes do not route through it, and it stores
    /// nothing for them.
    #[must_use]
    pub fn is_client(&self) -> bool {
        *self.inner.mode.borrow() == Mode::Client
    }

    /// Server or client mode, now and after each change. The mode changes only with
    /// [`ModePolicy::Auto`](crate::ModePolicy); the log gives the reason.
    #[must_use]
    pub fn mode(&self) -> Receiver<Mode> {
        self.inner.mode.clone()
    }

    /// The addresses at which peers reach this node, its relays and the class of its NAT, as
    /// detected so far. `None` with a transport that does not detect them.
    #[must_use]
    pub fn reachability(&self) -> Option<PeerRecord<NodeAddress>> {
        let reachability = self.inner.reachability.as_ref()?;
        Some(reachability.borrow().peer_record.clone())
    }

    /// Whether the node stores records for others now.
    #[must_use]
    pub fn is_storing(&self) -> bool {
        self.inner.config.stores && !self.is_client()
    }

    /// Replaces the deny list, and returns the number of stored records that were removed because
    /// of it.
    ///
    /// An application may remove further records, such as those that a denied record refers to.
    /// They are not refused, so they return from nodes that do not deny that record.
    ///
    /// The new list applies immediately. Removing records reads the whole store; it continues if
    /// this future is dropped.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store could not be read or written: the list applies, but some
    /// records were not removed.
    pub async fn set_deny_list(&self, list: DenyList) -> Result<u64, NodeError> {
        self.inner.gate.set_listed_bans(list.bans());
        self.inner.policy.set_deny_list(list);
        let node = self.clone();
        let purge = tokio::spawn(async move {
            let Inner {
                storage,
                reader,
                policy,
                store_hooks,
                rules,
                environment,
                ..
            } = &*node.inner;
            storage::purge(
                storage,
                reader,
                policy.denied(),
                store_hooks,
                rules,
                environment,
            )
            .await
        });
        purge.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// The network of this node.
    #[must_use]
    pub fn network(&self) -> NetworkId {
        self.inner.network
    }

    /// Whether the network is a cluster, private or open; see
    /// [`Builder::network_kind`](crate::Builder::network_kind).
    #[must_use]
    pub fn network_kind(&self) -> NetworkKind {
        self.inner.network_kind
    }

    /// Whether the node belongs to no network; see
    /// [`Builder::standalone_by_default`](crate::Builder::standalone_by_default).
    #[must_use]
    pub fn is_standalone(&self) -> bool {
        self.inner.is_standalone
    }

    /// The addresses that this node accepts in peer records and provider records: the scope that
    /// was [chosen](crate::Builder::scope), or else [`Scope::Global`] from the first message of a
    /// peer at a public address on.
    #[must_use]
    pub fn scope(&self) -> Scope {
        self.inner.addresses.record_scope()
    }

    /// The latest addresses that peers have returned and this node does not use: at most 8, of the
    /// last two hours.
    #[must_use]
    pub fn ignored_addresses(&self) -> Vec<IgnoredAddress> {
        self.inner.addresses.ignored()
    }

    /// The key pair of this node, for [`put_mutable`](Self::put_mutable) under its own key.
    #[must_use]
    pub fn keypair(&self) -> &Keypair {
        &self.inner.keypair
    }

    /// The rules of the network for records.
    #[must_use]
    pub fn rules(&self) -> &Rules {
        &self.inner.rules
    }

    /// The progress of joining the network.
    #[must_use]
    pub fn join_state(&self) -> JoinState {
        self.inner.join.borrow().clone()
    }

    /// Waits until the node has joined.
    ///
    /// # Errors
    /// If an attempt failed, with the error of each bootstrap node, or if no node is known. The
    /// node retries by itself, so a caller can wait again.
    pub async fn joined(&self) -> Result<(), JoinError> {
        let mut join = self.inner.join.clone();
        match join
            .wait_for(|state| *state != JoinState::Joining)
            .await
            .as_deref()
        {
            Ok(JoinState::Joined) => Ok(()),
            Ok(JoinState::Alone) => Err(JoinError::NoBootstrapNodes),
            Ok(JoinState::Failed(error)) => Err(error.clone()),
            Ok(JoinState::Joining) | Err(_) => Err(JoinError::Stopped),
        }
    }

    /// Waits until this node's peer record was published for the first time: from then on, peers
    /// find a client by its id. Use a timeout, as a server that is in the routing tables of others
    /// may publish none. Returns immediately with
    /// [`Builder::peer_record`](crate::Builder::peer_record) off.
    pub async fn published(&self) {
        if let Some(publisher) = &self.inner.publisher {
            let _ = publisher
                .published
                .clone()
                .wait_for(|published| *published)
                .await;
        }
    }

    /// Waits until the node has stopped: by [`shutdown`](Self::shutdown), or after a
    /// [`failure`](Self::failure). A long-running program should then start another node, or exit.
    pub async fn stopped(&self) {
        let mut state = self.inner.state.clone();
        // The channel closes early if the runtime shuts down.
        let _ = state
            .wait_for(|state| matches!(state, RunState::Stopped(_)))
            .await;
    }

    /// Why the node has stopped by itself: one of its tasks has panicked or ended, or another node
    /// has taken over its [store](crate::Builder::store). `None` while it runs, and after a
    /// shutdown.
    #[must_use]
    pub fn failure(&self) -> Option<NodeFailure> {
        match &*self.inner.state.borrow() {
            RunState::Running => None,
            RunState::Stopped(failure) => failure.clone(),
        }
    }

    /// Waits until this node is refused, within 30 s of its start, because another running process
    /// has its key. The program should then [shut it down](Self::shutdown). Only a fresh signature of
    /// that process counts; the word of a peer is logged.
    pub async fn refused_as_duplicate(&self) {
        let mut conflict = self.inner.key_conflict.clone();
        if conflict
            .wait_for(|conflict| *conflict == Conflict::AtStart)
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
    }

    /// Whether this node has had proof of another process with its key since its start.
    #[must_use]
    pub fn has_duplicate_key(&self) -> bool {
        *self.inner.key_conflict.borrow() != Conflict::None
            || self.inner.transport.stats().has_duplicate_key
    }

    /// The reason why the store accepts no records now, for instance a full disk or a hanging
    /// database; `None` while it works.
    #[must_use]
    pub fn store_error(&self) -> Option<Arc<StoreError>> {
        self.inner.storage.error()
    }

    /// Joins again through the known contacts and these peers: looks up the node's own id, and one
    /// contact for each empty bucket. Returns the number of contacts. The buckets are then filled
    /// in the background.
    ///
    /// # Errors
    /// [`NodeError::Peer`] if a peer cannot be used, [`NodeError::Query`] if no peer answers.
    pub async fn bootstrap(&self, peers: &[Peer]) -> Result<usize, NodeError> {
        let found =
            futures::future::try_join_all(peers.iter().map(|peer| self.identify(peer))).await?;
        self.inner.engine.bootstrap(found).await
    }

    /// Finds the contact at an address.
    ///
    /// # Errors
    /// [`NodeError::Peer`] if no node answers there, or if it has another id than `peer` names, or
    /// belongs to another network.
    pub async fn identify(&self, peer: &Peer) -> Result<Contact<NodeAddress>, NodeError> {
        Ok(identify(&self.inner.transport, peer).await?)
    }

    /// The k nodes closest to `target`, closest first, without this one.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered.
    pub async fn closest(&self, target: Key) -> Result<Closest, NodeError> {
        let (outcome::Closest(contacts), stats) =
            self.inner.engine.ask(Command::FindNode { target }).await?;
        let with_metadata =
            |contact: &Contact<NodeAddress>| Some((contact.id, self.metadata_of(contact.id)?));
        let metadata = contacts.iter().filter_map(with_metadata).collect();
        Ok(Closest {
            contacts,
            metadata,
            stats,
        })
    }

    /// Like [`closest`](Self::closest), with each request of the lookup. If no node answers, the
    /// trace shows why.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known.
    pub async fn trace(
        &self,
        target: Key,
    ) -> Result<(outcome::Traced<NodeAddress>, QueryStats), NodeError> {
        self.inner.engine.ask(Command::Trace { target }).await
    }

    /// Pings a node. The answer has its clock and the address from which it sees this node.
    ///
    /// # Errors
    /// [`NodeError::Query`] if it does not answer.
    pub async fn ping(
        &self,
        contact: Contact<NodeAddress>,
    ) -> Result<Pong<NodeAddress>, NodeError> {
        Ok(self.inner.engine.ask(Command::Ping { contact }).await?.0)
    }

    /// Asks one node for the contacts that it knows closest to `target`. The answer is not verified
    /// and may name dead nodes.
    ///
    /// # Errors
    /// [`NodeError::Query`]: with [`QueryError::Unanswered`](kad_core::QueryError) if it does not answer, with
    /// `Refused` if it refuses, with `NotAsked` if the dial limit of its subnet prevented
    /// the request.
    pub async fn ask_closest(
        &self,
        contact: Contact<NodeAddress>,
        target: Key,
    ) -> Result<PeerContacts, NodeError> {
        let (answer, _) = self
            .inner
            .engine
            .ask(Command::QueryPeer { contact, target })
            .await?;
        Ok(PeerContacts::of(answer))
    }

    /// Calls `observer` with the kind (`lookup`, `read` or `write`) and the cost of each such query
    /// of the application, for example for a histogram. It must not block. A node has one observer;
    /// later calls have no effect.
    pub fn observe_queries(
        &self,
        observer: impl Fn(&'static str, QueryStats) + Send + Sync + 'static,
    ) {
        self.inner
            .engine
            .observer
            .get_or_init(|| Box::new(observer));
    }

    /// Events from now on. A receiver that falls more than 1024 events behind misses the oldest
    /// ones, and gets their number.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event<NodeAddress>> {
        self.inner.events.subscribe()
    }

    /// The contacts of the routing table, each with its bucket: the length in bits of the prefix
    /// shared with this node's id.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn contacts(&self) -> Result<Vec<(u32, Contact<NodeAddress>)>, NodeError> {
        self.inner
            .engine
            .inspect(|machine| {
                let local = machine.local_id().to_key();
                let contacts = machine
                    .table()
                    .contacts()
                    .map(|entry| entry.contact.clone());
                let with_bucket = |contact: Contact<NodeAddress>| {
                    (contact.id.distance(local).leading_zeros(), contact)
                };
                contacts.map(with_bucket).collect()
            })
            .await
    }

    /// The contacts of the routing table with their measurements and metadata.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn peers(&self) -> Result<Vec<PeerInfo>, NodeError> {
        let gate = self.inner.gate.clone();
        self.inner
            .engine
            .inspect(move |machine| {
                let entries = machine.table().contacts();
                entries
                    .map(|entry| PeerInfo {
                        contact: entry.contact.clone(),
                        rtt: entry.rtt,
                        failures: entry.failures,
                        metadata: gate.metadata(entry.contact.id),
                    })
                    .collect()
            })
            .await
    }

    /// Counters of the node, its transport and its store.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn stats(&self) -> Result<NodeStats, NodeError> {
        let core = self.inner.engine.inspect(Kademlia::stats).await?;
        Ok(NodeStats {
            core,
            transport: self.inner.transport.stats(),
            storage: self.inner.storage.stats(),
            repair_bytes: self.inner.repair_bytes.load(Ordering::Relaxed),
        })
    }

    /// Stops the node: withdraws its peer record, which takes a second at most, refuses new work,
    /// cancels queries, flushes the store, saves the contacts, and closes the connections. It hands
    /// no records over; a node that will not return should [`leave`](Self::leave) first. It waits
    /// at most 5 s for the store.
    ///
    /// # Errors
    /// [`NodeError::Stopped`] if it was called before.
    pub async fn shutdown(&self) -> Result<ShutdownReport, NodeError> {
        // Another process with this key still needs the record.
        if let Some(publisher) = &self.inner.publisher
            && !self.has_duplicate_key()
        {
            publisher.clone().withdraw().await;
        }
        // A shutdown that is cancelled before the driver gets the command can be repeated. A driver
        // that has already stopped is no error.
        let _ = self.inner.engine.send(DriverCommand::Shutdown).await;
        let stop = self.inner.running.lock().take();
        Ok(stop.ok_or(NodeError::Stopped)?().await)
    }

    /// Reads the store on a thread that may block.
    pub(crate) async fn read_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reader) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let reader = self.inner.reader.clone();
        // With a box, the blocking task is compiled once for each result type.
        let read: Box<dyn FnOnce() -> _ + Send> = Box::new(move || read(&reader));
        Ok(self.inner.environment.blocking(read).await??)
    }

    /// For tasks that a test runs besides those of the node.
    #[cfg(test)]
    pub(crate) fn for_tasks(
        &self,
    ) -> (crate::engine::handle::WeakDriverHandle, Receiver<JoinState>) {
        (self.inner.engine.downgrade(), self.inner.join.clone())
    }
}

impl AsRef<Self> for Node {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.id())
            .field("address", &self.inner.local.address)
            .finish_non_exhaustive()
    }
}

/// The default TTL of records, 24 hours (Kademlia paper, section 2.5).
pub const DEFAULT_TTL: Duration = Duration::from_secs(24 * 3600);
