//! All sessions of an adapter, their tasks, and the limits that they share.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use kad_core::NodeId;
use kad_core::limits::eviction_victim;
use kad_core::wire::Scope;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tracing::Instrument as _;

use super::quotas::{MAX_INBOUND, Quotas};
use super::session::{AdapterReply, Context, Counters, Session};
use super::{AdapterError, Channel, Presence};
use crate::quic::NodeAddress;
use crate::{Inbound, TransportStats};

/// Sessions in all. Each may be receiving one frame, so they take 272 MiB at most. Full: the subnet with
/// the most sessions loses its least recently used session.
const MAX_SESSIONS: usize = 1024;

/// Sessions with one peer: both ends may dial, through a relay and directly. Full: the worst is dropped.
const MAX_SESSIONS_PER_PEER: usize = 4;

/// How long an ended session still confirms the address from which its last answers came.
const AFTERMATH: Duration = Duration::from_secs(2);

pub(super) struct Sessions {
    pub(super) presence: watch::Sender<Presence>,
    pub(super) quotas: Arc<Quotas>,
    /// `None` once the adapter is closed.
    state: Mutex<Option<State>>,
    /// The stack may call from a thread without a runtime.
    runtime: Handle,
    counters: Arc<Counters>,
    dialled: AtomicU64,
    accepted: AtomicU64,
}

struct State {
    /// The sessions of each peer, oldest first.
    peers: HashMap<NodeId, Vec<Entry>>,
    tasks: JoinSet<()>,
    context: Context,
}

/// Ends its session when it is dropped.
struct Entry {
    session: Arc<Session>,
    task: AbortHandle,
}

impl Sessions {
    /// Also returns the requests of peers, which end after [`close`](Self::close).
    pub(super) fn new(
        presence: Presence,
    ) -> (
        Arc<Self>,
        mpsc::Receiver<Inbound<NodeAddress, AdapterReply>>,
    ) {
        let (sender, inbound) = mpsc::channel(MAX_INBOUND);
        let presence = watch::Sender::new(presence);
        let counters = Arc::<Counters>::default();
        let quotas = Arc::new(Quotas::new());
        let state = State {
            peers: HashMap::new(),
            tasks: JoinSet::new(),
            context: Context {
                inbound: sender,
                quotas: quotas.clone(),
                presence: presence.subscribe(),
                counters: counters.clone(),
            },
        };

        let sessions = Self {
            presence,
            quotas,
            state: Mutex::new(Some(state)),
            runtime: Handle::current(),
            counters,
            dialled: AtomicU64::new(0),
            accepted: AtomicU64::new(0),
        };
        (Arc::new(sessions), inbound)
    }

    /// Starts the session of a new channel.
    pub(super) fn add(
        self: &Arc<Self>,
        channel: Channel,
        is_dialled: bool,
    ) -> Result<Arc<Session>, AdapterError> {
        if is_dialled && (channel.path)().scope() == Scope::Global {
            self.presence.send_if_modified(|presence| {
                !std::mem::replace(&mut presence.has_left_private_network, true)
            });
        }

        let mut state = self.state.lock();
        let state = state.as_mut().ok_or(AdapterError::Closed)?;
        let (session, running) = Session::new(channel, state.context.clone())?;
        let opened = if is_dialled {
            &self.dialled
        } else {
            &self.accepted
        };
        opened.fetch_add(1, Relaxed);
        state.make_space_for(session.peer);

        let sessions = self.clone();
        let ended = session.clone();
        let task = state.spawn(&self.runtime, async move {
            running.await;
            sleep(AFTERMATH).await;
            if let Some(state) = &mut *sessions.state.lock() {
                state.remove(&ended);
            }
        });
        let entry = Entry {
            session: session.clone(),
            task,
        };
        state.peers.entry(session.peer).or_default().push(entry);
        Ok(session)
    }

    /// The session that takes the requests to a peer.
    pub(super) fn open(&self, peer: NodeId) -> Option<Arc<Session>> {
        let state = self.state.lock();
        let entries = state.as_ref()?.peers.get(&peer)?.iter();
        let open = entries.filter(|entry| entry.session.is_open());
        Some(
            open.max_by_key(|entry| entry.session.is_direct())?
                .session
                .clone(),
        )
    }

    /// The session that knows most about the address of a peer. It may have just ended.
    pub(super) fn best(&self, peer: NodeId) -> Option<Arc<Session>> {
        let state = self.state.lock();
        let entries = state.as_ref()?.peers.get(&peer)?.iter();
        Some(
            entries
                .max_by_key(|entry| entry.session.rank())?
                .session
                .clone(),
        )
    }

    /// Like [`open`](Self::open), for the name of a peer in the stack.
    pub(super) fn named(&self, name: &[u8]) -> Option<Arc<Session>> {
        let state = self.state.lock();
        let has_name = |session: &&Arc<Session>| session.is_open() && *session.name == *name;
        let named = state.as_ref()?.sessions().filter(has_name);
        named.max_by_key(|session| session.is_direct()).cloned()
    }

    /// Ends the sessions with a peer, which still gets the refusals of its requests in flight.
    pub(super) fn finish(&self, peer: NodeId) {
        let state = self.state.lock();
        let entries = state.as_ref().and_then(|state| state.peers.get(&peer));
        for entry in entries.into_iter().flatten() {
            entry.session.finish();
        }
    }

    /// Runs a task until the adapter is closed.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(state) = &mut *self.state.lock() {
            state.spawn(&self.runtime, task);
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_none()
    }

    /// Fails all requests, and returns the tasks, which end when they are dropped.
    pub(super) fn close(&self) -> JoinSet<()> {
        let Some(state) = self.state.lock().take() else {
            return JoinSet::new();
        };
        for session in state.sessions() {
            session.end(&AdapterError::Closed);
        }
        state.tasks
    }

    pub(super) fn stats(&self) -> TransportStats {
        let state = self.state.lock();
        let sessions = state.iter().flat_map(State::sessions);
        TransportStats {
            connections: sessions.filter(|session| session.is_open()).count() as u64,
            dialled: self.dialled.load(Relaxed),
            accepted: self.accepted.load(Relaxed),
            requests_refused: self.counters.requests_refused.load(Relaxed),
            bytes_sent: self.counters.bytes_sent.load(Relaxed),
            bytes_received: self.counters.bytes_received.load(Relaxed),
            ..TransportStats::default()
        }
    }
}

impl State {
    fn sessions(&self) -> impl Iterator<Item = &Arc<Session>> + Clone {
        self.peers.values().flatten().map(|entry| &entry.session)
    }

    fn spawn(
        &mut self,
        runtime: &Handle,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        // The panic hook has logged the message of a panic.
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn_on(task.in_current_span(), runtime)
    }

    fn make_space_for(&mut self, peer: NodeId) {
        let of_peer = self.peers.get(&peer).map_or(&[][..], Vec::as_slice);
        let victim = if of_peer.len() >= MAX_SESSIONS_PER_PEER {
            of_peer
                .iter()
                .map(|entry| &entry.session)
                .min_by_key(|session| session.rank())
        } else if self.sessions().count() >= MAX_SESSIONS {
            eviction_victim(self.sessions().map(|session| {
                (
                    session,
                    self.context.quotas.source(&session.contact()),
                    session.disuse(),
                )
            }))
        } else {
            None
        };

        if let Some(victim) = victim.cloned() {
            self.remove(&victim);
        }
    }

    fn remove(&mut self, session: &Arc<Session>) {
        let Some(entries) = self.peers.get_mut(&session.peer) else {
            return;
        };
        entries.retain(|entry| !Arc::ptr_eq(&entry.session, session));
        if entries.is_empty() {
            self.peers.remove(&session.peer);
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.session.end(&AdapterError::Lost);
        self.task.abort();
    }
}
