//! The [`Node`] handle, through which an application uses a running node.

mod announcer;
mod call;
mod capacity;
mod connect;
mod damage;
mod diagnostics;
mod extend_ttl;
mod external_address;
mod handover;
mod health;
pub(super) mod holders;
pub(super) mod hooks;
mod keep;
mod leave;
mod local;
mod locate;
mod many;
pub(super) mod operations;
pub(super) mod pairs;
mod peers;
mod query;
mod readiness;
mod records;
mod results;
mod roster;
mod set_aside;
mod settings;
mod signed;
mod stale;
mod survey;
mod typed;
mod watch;
mod write;

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kad_core::driver::QUERY_TIMEOUT;
use kad_core::outcome::{self};
use kad_core::{
    Command, Config, Contact, Event, Key, Keypair, NetworkId, NetworkKind, NodeId, Parameters,
    Rules, Stats, UnixTime,
};
use kad_net::adapter::Adapter;
use kad_net::admission::Gate;
use kad_net::nat::reachability::{Mode, ModePolicy};
use kad_net::quic::{NodeAddress, QuicTransport};
use kad_net::wire::{Codec, Scope};
use kad_net::{BoxFuture, Transport as _, TransportStats};
use kad_store::{Reader, StoreError};
use parking_lot::Mutex;
use tokio::sync::watch::{Receiver, Sender};
use tokio::sync::{Semaphore, broadcast};

pub use self::call::CallError;
pub(crate) use self::connect::PeerConnector;
pub use self::connect::{ConnectError, Destination};
pub use self::diagnostics::Diagnostics;
pub use self::extend_ttl::Extended;
use self::external_address::ObservedAddresses;
pub use self::handover::Handover;
pub use self::health::{ApplicationProblem, Health, HealthProblem, HealthState};
pub(super) use self::hooks::Applications;
pub use self::keep::Kept;
pub use self::leave::{Cluster, ForgetError, LeaveError, LeaveProgress};
pub use self::local::{LocalRecord, LocalStore, Revalidated};
pub use self::locate::NodeLocation;
pub use self::many::{BatchReport, KeyOutcome};
pub use self::peers::{Ban, Peers};
pub use self::query::{Answers, PeerAnswer};
pub use self::readiness::NotReady;
pub(crate) use self::records::ReadOptions;
pub use self::records::topic_key;
pub use self::results::{
    Closest, Page, Pair, PeerContacts, PeerInfo, Pong, Provider, SignedValue, Stored, Value,
};
pub use self::roster::{RecoverError, Roster};
pub use self::set_aside::{SetAside, SetAsideRecord};
pub use self::stale::Stale;
pub(super) use self::typed::CatchPanics;
pub use self::watch::Change;
pub(crate) use self::watch::Subscriptions;
use crate::connectivity::duplicate::Conflict;
use crate::connectivity::given_address::GivenAddress;
use crate::connectivity::mode::Reachability;
use crate::connectivity::peer_record::PublisherHandle;
use crate::engine::address_filter::AddressFilter;
use crate::engine::call_limits::CallLimits;
use crate::engine::driver::DriverCommand;
use crate::engine::handle::DriverHandle;
use crate::engine::handlers::Handlers;
use crate::engine::join_state::JoinState;
use crate::environment::Environment;
use crate::error::{JoinError, NodeError, NodeFailure};
use crate::peer::Peer;
use crate::storage::hooks::AllStoreHooks;
use crate::storage::policy::Policy;
use crate::storage::saved_state::SavedState;
use crate::storage::{Storage, StorageStats};
use crate::subnet_stats::SubnetStats;
use crate::tasks::{TaskGuard, Tasks};
use crate::transport::NodeTransport;
pub use kad_core::operation::{DEFAULT_TTL, PutOptions};
pub use kad_core::quorum::ReplicaCount;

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
    pub(super) keypair: Arc<Keypair>,
    pub(super) network: NetworkId,
    pub(super) rules: Rules,
    /// The configuration of the state machine, without its reserve of queries.
    pub(super) config: Config,
    /// One permit for each key that bulk reads may query concurrently. It is never closed.
    pub(super) bulk_reads: Semaphore,

    pub(super) mode: Receiver<Mode>,
    pub(super) mode_policy: Sender<ModePolicy>,
    /// Whether the node has become a client with records, of which it may still have the only replicas.
    pub(super) was_server: Arc<AtomicBool>,
    /// `None` if the transport does not detect how the node can be reached.
    pub(super) reachability: Option<Receiver<Reachability>>,
    /// `None` if the node publishes no peer record.
    pub(super) publisher: Option<PublisherHandle>,
    pub(super) subscriptions: Subscriptions,
    /// The keys that sign republications of leased records.
    pub(super) signers: Arc<[Keypair]>,
    pub(super) policy: Arc<Policy>,
    pub(super) gate: Gate,
    pub(super) handlers: Arc<Handlers>,
    pub(super) call_limits: CallLimits,
    pub(super) codec: Codec,
    /// Weak, as it holds the lock of the data directory, which ends with the running node.
    pub(super) saved: Weak<SavedState>,
    pub(super) addresses: Arc<AddressFilter>,
    /// The external address that the user has given.
    pub(super) external_address: Option<GivenAddress>,
    /// Whether the records end with the process.
    pub(super) is_temporary: bool,
    /// The addresses at which contacts have last seen this node.
    pub(super) observed: ObservedAddresses,
    pub(super) network_kind: Receiver<NetworkKind>,
    pub(super) is_standalone: bool,
    /// Whether the transport keeps a path to each node of a closed network.
    pub(super) is_linked: bool,
    /// Whether the node is a member or standalone, and so has a fixed mode and its own metadata.
    pub(super) is_managed: bool,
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
    pub(super) subnet_stats: Arc<SubnetStats>,
    pub(super) transport: Arc<NodeTransport>,
    /// `transport` with its concrete type, if it is QUIC.
    pub(super) quic: Option<Arc<QuicTransport>>,
    /// `transport` with its concrete type, if it runs in the application's stack.
    pub(super) adapter: Option<Adapter>,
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
    /// What has become of records that end with the process. `None` if the store outlasts the process,
    /// or if the node stores nothing for others.
    pub handover: Option<Handover>,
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
    /// How long the most overdue leased record has been due for republishing.
    pub republish_delay: Duration,
}

impl Node {
    /// Starts the tasks that need a handle: those of the applications, the update of announcements,
    /// and the restoring of damaged records.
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
        let restoring = node.clone().keep_restoring();
        let restoring = TaskGuard::spawn(node.inner.tasks.finite("restoring", restoring));
        node.application_tasks = Some(tasks.chain([announcing, restoring]).collect());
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

    /// Opens the span of an operation, under the current span and within a span of this node.
    fn open_span(&self, open: impl FnOnce() -> tracing::Span) -> tracing::Span {
        let caller = tracing::Span::current();
        crate::spans::node_within(&caller, self.inner.tasks.span(), self.id()).in_scope(open)
    }

    /// The id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.inner.local.id
    }

    /// The id and the listening address of this node. Of a wildcard address such as `0.0.0.0`, only
    /// the port is useful. On an adapter, it is the address at the start; [`contact`](Self::contact) has
    /// the present address.
    #[must_use]
    pub fn local(&self) -> &Contact<NodeAddress> {
        &self.inner.local
    }

    /// The id and the present address of this node. On an adapter, the address has the relays that the
    /// application has found since the start.
    #[must_use]
    pub fn contact(&self) -> Contact<NodeAddress> {
        self.inner.transport.local()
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

    pub(crate) fn is_storing(&self) -> bool {
        self.inner.config.stores && !self.is_client()
    }

    pub(crate) fn network_kind(&self) -> NetworkKind {
        *self.inner.network_kind.borrow()
    }

    pub(crate) fn scope(&self) -> Scope {
        self.inner.addresses.record_scope()
    }

    /// The key pair of this node, which is the default [owner](crate::Put::owner) of its records.
    #[must_use]
    pub fn keypair(&self) -> &Keypair {
        &self.inner.keypair
    }

    /// The rules of the network for records.
    #[must_use]
    pub fn rules(&self) -> &Rules {
        &self.inner.rules
    }

    pub(crate) fn join_state(&self) -> JoinState {
        self.inner.join.borrow().clone()
    }

    /// Waits until the node has joined. A new machine of a cluster then waits up to 2 s for its vote, if
    /// that is due.
    ///
    /// # Errors
    /// If an attempt failed, with the error of each bootstrap node, or if no node is known. The
    /// node retries by itself, so a caller can wait again.
    pub async fn joined(&self) -> Result<(), JoinError> {
        let mut join = self.inner.join.clone();
        let state = join.wait_for(|state| *state != JoinState::Joining).await;
        let state = state.map(|state| state.clone());
        match state {
            Ok(JoinState::Joined) => {
                let settled = self.wait_until_settled(roster::JOIN_TIMEOUT).await;
                settled.map_err(|_| JoinError::Stopped)
            }
            Ok(JoinState::Alone) => Err(JoinError::NoBootstrapNodes),
            Ok(JoinState::Failed(error)) => Err(error),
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

    /// Joins again through the known contacts and these peers: looks up the node's own id, and one
    /// contact for each empty bucket. Returns the number of contacts. The buckets are then filled
    /// in the background.
    ///
    /// # Errors
    /// [`NodeError::Peer`] if a peer cannot be used, [`NodeError::Query`] if no peer answers.
    pub async fn bootstrap(&self, peers: &[Peer]) -> Result<usize, NodeError> {
        let found =
            futures::future::try_join_all(peers.iter().map(|peer| self.peers().identify(peer)))
                .await?;
        self.inner.engine.bootstrap(found).await
    }

    /// The k nodes closest to `target`, closest first, without this one.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered.
    pub async fn closest(&self, target: Key) -> Result<Closest, NodeError> {
        let (outcome::Closest(contacts), stats) =
            self.inner.engine.ask(Command::FindNode { target }).await?;
        let with_metadata =
            |contact: &Contact<NodeAddress>| Some((contact.id, self.peers().metadata(contact.id)?));
        let metadata = contacts.iter().filter_map(with_metadata).collect();
        Ok(Closest {
            contacts,
            metadata,
            stats,
        })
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

    /// Events from now on. A receiver that falls more than 1024 events behind misses the oldest
    /// ones, and gets their number.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event<NodeAddress>> {
        self.inner.events.subscribe()
    }

    /// Stops the node once its acknowledged writes have sent their remaining replicas, which takes
    /// 60 s at most.
    ///
    /// The node withdraws its peer record, which takes a second at most, refuses new work,
    /// cancels queries, flushes the store, saves the contacts, and closes the connections. It waits
    /// at most 5 s for the store.
    ///
    /// A server whose store is in memory or [temporary](crate::Builder::temporary) first hands its
    /// records over to the nodes that stay, for at most 7 s: see [`ShutdownReport::handover`]. Any
    /// other node that will not return should [`leave`](Cluster::leave) first.
    ///
    /// # Errors
    /// [`NodeError::HandoverIncomplete`] if no other node was found to hold some of those records,
    /// unless this node was the [last](Handover::was_last_node) of its network. The node has stopped
    /// all the same. [`NodeError::Stopped`] if it was called before.
    pub async fn shutdown(&self) -> Result<ShutdownReport, NodeError> {
        // Other handles may keep writing, so the wait has a limit.
        let _ = tokio::time::timeout(QUERY_TIMEOUT, self.background_writes_ended()).await;
        let handover = self.hand_over().await;
        let report = ShutdownReport {
            handover,
            ..self.stop().await?
        };
        if handover.is_some_and(Handover::has_failed) {
            return Err(NodeError::HandoverIncomplete(Box::new(report)));
        }
        Ok(report)
    }

    /// Stops the node without waiting for its writes.
    pub(crate) async fn stop(&self) -> Result<ShutdownReport, NodeError> {
        // Another process with this key still needs the record.
        if let Some(publisher) = &self.inner.publisher
            && !self.diagnostics().has_duplicate_key()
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
