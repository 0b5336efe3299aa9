//! Whole nodes in a deterministic simulation, for the tests of an application.
//!
//! A [`Network`] starts real [`Node`]s with your own [`Builder`] settings, on a transport in
//! memory. A test sets latency and loss, makes and heals partitions, crashes nodes, moves their
//! clocks, and lets days pass. Time advances whenever all tasks wait, so a test takes only the time
//! of its computations.
//!
//! ```
//! # use kad_dht as kad_node;
//! use std::time::Duration;
//!
//! use kad_node::{Node, testing};
//!
//! const HOUR: Duration = Duration::from_secs(3600);
//!
//! testing::run(7, async |network| {
//!     network.set_latency(Duration::from_millis(20)..=Duration::from_millis(80));
//!     let nodes = network.start_many(10, Node::builder()).await?;
//!
//!     let note = nodes[0].immutable().put("for an hour").ttl(HOUR).await?;
//!     let leased = nodes[0].immutable().put("for good").ttl(HOUR).republish().await?;
//!
//!     // The writer loses its power for a while, and returns with its store.
//!     network.crash(&nodes[0]).await;
//!     network.sleep(HOUR / 2).await;
//!     assert!(nodes[1].immutable().get(note.key).await?.is_some());
//!     network.restart(&nodes[0]).await?;
//!
//!     // Two days later, only the leased value is left.
//!     network.sleep(48 * HOUR).await;
//!     assert!(nodes[1].immutable().get(note.key).await?.is_none());
//!     assert!(nodes[1].immutable().get(leased.key).await?.is_some());
//!     Ok::<_, Box<dyn std::error::Error>>(())
//! })?;
//! # Ok::<_, Box<dyn std::error::Error>>(())
//! ```
//!
//! Turn on the feature `testing` in your `dev-dependencies`. In your own code, take the time from
//! [`Node::now`] and from `tokio::time`. Days pass several times faster with `opt-level = 2` in
//! `[profile.dev.package."*"]` of your workspace.
//!
//! Virtual time has no end: nodes always have a next timer, so a test that waits for something that
//! never happens runs forever. Wrap such a wait in `tokio::time::timeout`.
//!
//! # Repeating a run
//! The seed determines the keys and addresses of the nodes, all their random numbers, and the
//! delays and losses. Tokio also draws random numbers, in `select!` and when it wakes tasks, and
//! accepts a seed for these only in a build with `RUSTFLAGS="--cfg tokio_unstable"`. With that
//! flag, two calls of [`run`] with one seed have the same [messages](Network::observe) at the same
//! times. Without it, they differ in the order of simultaneous events.
//!
//! # What is not simulated
//! - QUIC, and so NATs, connections between applications, and services.
//! - The checks of the handshake: nodes connect even if their [network names](Builder::network) or
//!   their parameters differ, or if they have the same key.
//! - Packets: whole requests and answers are lost, and fail after a timeout.
//! - Disks: a store is in memory, and answers immediately. [`Builder::data`] has no effect. Packing
//!   a directory and saving a download use the real file system and real threads, which time waits
//!   for, and whose order does not repeat.
//! - The time of computations.

mod machine;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kad_core::{Keypair, NodeId, UnixTime};
pub use kad_net::access_link::AccessLink;
pub use kad_net::memory::Delivery;
use kad_net::memory::{self, Conditions, MemoryTransport};
use kad_net::{Transport, WireAddress as _};
use kad_store::MemoryBackend;
use parking_lot::{Mutex, MutexGuard};

use self::machine::{Disk, Machine, START, WallClock};
use crate::environment::Environment;
use crate::{Builder, Node, SpawnError};

/// The running nodes through which a new node joins, unless its builder has bootstrap nodes.
const BOOTSTRAP_NODES: usize = 3;

/// Runs a test by deterministic simulation, on a new runtime with one thread, and returns its
/// result.
///
/// # Panics
/// If the test panics, or if it is called within another runtime.
pub fn run<T>(seed: u64, test: impl AsyncFnOnce(Network) -> T) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = runtime
        .build()
        .expect("a runtime without I/O needs nothing from the system");
    runtime.block_on(async { test(Network::new(seed)).await })
}

/// A network of nodes in a deterministic simulation. It has no latency and no loss at first. Clones
/// refer to the same network.
///
/// A node runs until it is shut down or crashed, or until the last clone of its network and the
/// last of its handles are dropped. A method that takes a node panics if the node is from another
/// network.
#[derive(Clone)]
pub struct Network(Arc<Shared>);

struct Shared {
    seed: u64,
    clock: Arc<WallClock>,
    transport: memory::Network,
    /// The nodes by their addresses.
    entries: Mutex<BTreeMap<SocketAddr, Entry>>,
    /// Held while a node starts, so that the next node can join through it.
    starting: tokio::sync::Mutex<()>,
}

/// All that outlasts a crash of a node, and its latest process.
#[derive(Clone)]
struct Entry {
    /// The number of nodes that were started before.
    number: usize,
    builder: Builder,
    keypair: Keypair,
    link: AccessLink,
    machine: Arc<Machine>,
    disk: Disk,
    /// `None` while the node starts, and after a crash.
    node: Option<Node>,
}

impl Network {
    /// An empty network on the current runtime, for a test with
    /// `#[tokio::test(start_paused = true)]`. Unlike with [`run`], tokio gets no seed. If the time
    /// of the runtime is not paused, the network runs in real time.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Shared {
            seed,
            clock: Arc::new(WallClock::new()),
            transport: memory::Network::new(seed, Conditions::default()),
            entries: Mutex::default(),
            starting: tokio::sync::Mutex::default(),
        }))
    }

    /// Starts a node, and waits until it has joined, has failed to join, or knows no other node.
    ///
    /// The node gets a public address in a subnet of its own. Unless the builder has them, it also
    /// gets a key, a store in memory, and the three oldest running nodes as bootstrap nodes. A
    /// [store](Builder::store) of the builder is called on the thread of the test, and must not
    /// wait for a task.
    ///
    /// # Errors
    /// As for [`Builder::spawn_with`].
    pub async fn start(&self, builder: Builder) -> Result<Node, SpawnError> {
        self.start_behind(builder, AccessLink::IDEAL).await
    }

    /// Like [`start`](Self::start), behind an access link with limited bandwidth.
    ///
    /// # Errors
    /// As for [`Builder::spawn_with`].
    pub async fn start_behind(
        &self,
        builder: Builder,
        link: AccessLink,
    ) -> Result<Node, SpawnError> {
        let address = self.add_entry(None, builder, link);
        self.boot_and_join(address).await
    }

    /// Starts a node at a chosen address, for tests of subnets, of private addresses or of joining.
    ///
    /// Unlike [`start`](Self::start), it adds no bootstrap nodes, and returns before the node has
    /// [joined](Node::joined). An earlier node at this address is [crashed](Self::crash), and no
    /// longer belongs to the network.
    ///
    /// # Errors
    /// As for [`Builder::spawn_with`].
    pub async fn spawn_at(
        &self,
        address: SocketAddr,
        builder: Builder,
    ) -> Result<Node, SpawnError> {
        self.replace_entry(address, builder).await;
        self.boot(address, Vec::new(), Builder::spawn_with).await
    }

    /// Like [`spawn_at`](Self::spawn_at), on the transport that `wrap` makes of the node's
    /// transport. The wrapper can drop, change or forge the messages of a faulty node. It does not
    /// outlast a [restart](Self::restart).
    ///
    /// # Errors
    /// As for [`Builder::spawn_with`].
    pub async fn spawn_wrapped<T: Transport<Address = SocketAddr>>(
        &self,
        address: SocketAddr,
        builder: Builder,
        wrap: impl FnOnce(MemoryTransport) -> T,
    ) -> Result<Node, SpawnError> {
        self.replace_entry(address, builder).await;
        let spawn =
            |builder: Builder, keypair, transport| builder.spawn_with(keypair, wrap(transport));
        self.boot(address, Vec::new(), spawn).await
    }

    /// [Starts](Self::start) nodes with the same settings, one after the other. The builder should
    /// have neither a key nor a store, as all nodes would share them.
    ///
    /// # Errors
    /// As for [`Builder::spawn_with`]. The nodes before keep running.
    pub async fn start_many(
        &self,
        count: usize,
        builder: Builder,
    ) -> Result<Vec<Node>, SpawnError> {
        let mut nodes = Vec::with_capacity(count);
        for _ in 0..count {
            nodes.push(self.start(builder.clone()).await?);
        }
        Ok(nodes)
    }

    /// Stops a node as a loss of power does: it notifies no peer, and writes nothing more. Its
    /// store keeps the acknowledged records. All handles of the node then report that it has
    /// stopped.
    pub async fn crash(&self, node: &Node) {
        let address = self.address(node);
        let running = self.with_entry(node, |entry| {
            entry.disk.cut_power();
            entry.node.take()
        });
        self.0.transport.disconnect(address);
        if let Some(running) = running {
            // The node may have stopped before.
            let _ = running.stop().await;
        }
    }

    /// Starts a node again with its settings, key, address, clock and store, and returns the new
    /// handle. A running node is [crashed](Self::crash) first. It waits as
    /// [`start`](Self::start) does.
    ///
    /// # Errors
    /// As for [`Builder::spawn_with`].
    pub async fn restart(&self, node: &Node) -> Result<Node, SpawnError> {
        self.restart_with(node, |builder| builder).await
    }

    /// Like [`restart`](Self::restart), with other settings from now on, even if this start fails.
    /// `change` gets the current settings. A new store replaces the old store. A new key needs a new
    /// store, as a store belongs to one node.
    ///
    /// # Errors
    /// As for [`Builder::spawn_with`].
    pub async fn restart_with(
        &self,
        node: &Node,
        change: impl FnOnce(Builder) -> Builder,
    ) -> Result<Node, SpawnError> {
        self.crash(node).await;
        let builder = change(self.with_entry(node, |entry| entry.builder.clone()));
        self.with_entry(node, |entry| {
            entry.disk = match builder.given_backend() {
                Some(backend) => Disk::new(backend),
                None => entry.disk.with_power(),
            };
            if let Some(keypair) = builder.given_keypair() {
                entry.keypair = keypair.clone();
            }
            entry.builder = builder;
        });
        self.boot_and_join(self.address(node)).await
    }

    /// The address of a node, as [`spawn_at`](Self::spawn_at) and a [`Delivery`] name it.
    #[must_use]
    pub fn address(&self, node: &Node) -> SocketAddr {
        self.with_entry(node, |_| socket_of(node))
    }

    /// Lets virtual time pass, while the nodes and all other tasks run.
    pub async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    /// Lets time pass at no cost, as if all machines were suspended: their wall clocks and the
    /// [correct time](Self::now) jump ahead, and no timer fires. The nodes notice the jump within 10 s.
    ///
    /// Trusted nodes check each other every 10 s, so each day of [`sleep`](Self::sleep) takes them
    /// seconds of processor time.
    pub fn suspend(&self, duration: Duration) {
        *self.0.clock.suspended.lock() += duration;
    }

    /// The virtual time since the network was created, without the time of [`suspend`](Self::suspend).
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.0.clock.started.elapsed()
    }

    /// The time on a correct clock. Each network begins on 1 January 2030.
    #[must_use]
    pub fn now(&self) -> UnixTime {
        START + self.0.clock.elapsed()
    }

    /// Sets the wall clock of a node to this number of seconds ahead of the [correct
    /// time](Self::now), or behind it if negative. The timers of the node do not change.
    pub fn set_clock_offset(&self, node: &Node, seconds: i64) {
        self.with_entry(node, |entry| entry.machine.set_clock_offset(seconds));
    }

    /// Sets the one-way delay, which is drawn from this range for each request and each answer.
    ///
    /// # Panics
    /// If the range is empty.
    pub fn set_latency(&self, delay: RangeInclusive<Duration>) {
        assert!(!delay.is_empty(), "the range of delays {delay:?} is empty");
        let transport = &self.0.transport;
        transport.set_conditions(Conditions {
            delay,
            ..transport.conditions()
        });
    }

    /// Sets the share of requests and of answers that are lost.
    ///
    /// # Panics
    /// Unless `loss` is from 0 to 1.
    pub fn set_loss(&self, loss: f64) {
        assert!(
            (0.0..=1.0).contains(&loss),
            "the loss must be from 0 to 1, not {loss}"
        );
        let transport = &self.0.transport;
        transport.set_conditions(Conditions {
            loss,
            ..transport.conditions()
        });
    }

    /// Separates these nodes from all other nodes until [`heal`](Self::heal), also across their
    /// restarts. A second call replaces the first.
    pub fn partition(&self, nodes: impl IntoIterator<Item: AsRef<Node>>) {
        let addresses = nodes.into_iter().map(|node| self.address(node.as_ref()));
        self.0.transport.partition(addresses);
    }

    /// Ends the [`partition`](Self::partition). Messages that were in flight across it stay lost.
    pub fn heal(&self) {
        self.0.transport.heal();
    }

    /// Separates a node from all other nodes until [`reconnect`](Self::reconnect) or its restart.
    /// The node keeps running.
    pub fn disconnect(&self, node: &Node) {
        self.0.transport.disconnect(self.address(node));
    }

    /// Reverts [`disconnect`](Self::disconnect).
    pub fn reconnect(&self, node: &Node) {
        self.0.transport.reconnect(self.address(node));
    }

    /// Calls `observer` with the [`elapsed`](Self::elapsed) time for each request and each answer
    /// that arrives from now on. A network has one observer; later calls have no effect.
    pub fn observe(&self, observer: impl Fn(Duration, Delivery<'_>) + Send + Sync + 'static) {
        let started = self.0.clock.started;
        self.0
            .transport
            .observe(move |delivery| observer(started.elapsed(), delivery));
    }

    /// Adds a transport without a node, for a test that plays a peer itself. Its address must not
    /// be that of a node.
    #[must_use]
    pub fn add_transport(&self, id: NodeId, address: SocketAddr) -> MemoryTransport {
        self.0.transport.join(id, address)
    }

    /// Adds an entry at the chosen address, or else at a free public address.
    fn add_entry(
        &self,
        chosen: Option<SocketAddr>,
        builder: Builder,
        link: AccessLink,
    ) -> SocketAddr {
        let mut entries = self.entries();
        let last = entries.values().map(|entry| entry.number).max();
        let number = last.map_or(0, |last| last + 1);
        let machine = Arc::new(Machine::new(self.0.seed, number, self.0.clock.clone()));
        let secret = Environment::new(machine.clone()).random();
        let keypair = builder.given_keypair().cloned();
        let backend = builder.given_backend();
        let entry = Entry {
            number,
            keypair: keypair.unwrap_or_else(|| Keypair::from_secret(&secret)),
            disk: Disk::new(backend.unwrap_or_else(|| Arc::new(MemoryBackend::default()))),
            builder,
            link,
            machine,
            node: None,
        };
        let address = chosen.unwrap_or_else(|| {
            let mut addresses = (number..).map(address_of);
            let free = addresses.find(|address| !entries.contains_key(address));
            free.expect("a network has fewer nodes than addresses")
        });
        entries.insert(address, entry);
        address
    }

    /// Adds an entry in place of the entry at an address, and crashes the node of that entry.
    async fn replace_entry(&self, address: SocketAddr, builder: Builder) {
        let earlier = self
            .entries()
            .get(&address)
            .and_then(|entry| entry.node.clone());
        if let Some(earlier) = earlier {
            self.crash(&earlier).await;
        }
        self.add_entry(Some(address), builder, AccessLink::IDEAL);
    }

    /// Starts the process of an entry, and waits for its first attempt to join.
    async fn boot_and_join(&self, address: SocketAddr) -> Result<Node, SpawnError> {
        let starting = self.0.starting.lock().await;
        let node = self
            .boot(address, self.oldest_running(), Builder::spawn_with)
            .await?;
        drop(starting);
        // A node that cannot join keeps trying.
        let _ = node.joined().await;
        let _ = node.wait_until_settled(Duration::from_secs(10)).await;
        Ok(node)
    }

    /// Starts the process of an entry. Bootstrap nodes of its builder replace `default_bootstrap`.
    async fn boot<F: Future<Output = Result<Node, SpawnError>>>(
        &self,
        address: SocketAddr,
        default_bootstrap: Vec<SocketAddr>,
        spawn: impl FnOnce(Builder, Keypair, MemoryTransport) -> F,
    ) -> Result<Node, SpawnError> {
        let entry = self.entries()[&address].clone();
        let mut builder = entry
            .builder
            .with_environment(Environment::new(entry.machine))
            .store(entry.disk);
        builder.promotion_delay.get_or_insert(Duration::ZERO);
        if !builder.has_bootstrap_nodes() {
            for address in default_bootstrap {
                builder = builder.bootstrap(address);
            }
        }
        let transport = self
            .0
            .transport
            .join_over(entry.keypair.node_id(), address, entry.link);
        let node = spawn(builder, entry.keypair, transport).await?;
        self.with_entry(&node, |entry| entry.node = Some(node.clone()));
        Ok(node)
    }

    /// The addresses of the first servers that still run.
    fn oldest_running(&self) -> Vec<SocketAddr> {
        let entries = self.entries();
        let is_usable = |node: &Node| !node.is_client() && node.stopped().now_or_never().is_none();
        let mut running = Vec::from_iter(
            entries
                .iter()
                .filter(|(_, entry)| entry.node.as_ref().is_some_and(is_usable)),
        );
        running.sort_by_key(|(_, entry)| entry.number);
        running
            .iter()
            .take(BOOTSTRAP_NODES)
            .map(|(address, _)| **address)
            .collect()
    }

    fn with_entry<T>(&self, node: &Node, change: impl FnOnce(&mut Entry) -> T) -> T {
        let mut entries = self.entries();
        let entry = entries
            .get_mut(&socket_of(node))
            .filter(|entry| node.inner.environment.is_of(&*entry.machine));
        change(entry.expect("the node must belong to this network"))
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Entry>> {
        self.0.entries.lock()
    }
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Network")
            .field("seed", &self.0.seed)
            .field("nodes", &self.entries().len())
            .finish_non_exhaustive()
    }
}

/// The one socket of a node on the transport in memory.
fn socket_of(node: &Node) -> SocketAddr {
    node.local().address.sockets()[0]
}

/// A public address. The first 20,480 nodes have a /16 of their own, and further nodes a /24.
fn address_of(number: usize) -> SocketAddr {
    let second = (number % 256) as u8;
    let first = 11 + (number / 256 % 80) as u8;
    let third = (number / 256 / 80) as u8;
    (Ipv4Addr::new(first, second, third, 1), 4000).into()
}
