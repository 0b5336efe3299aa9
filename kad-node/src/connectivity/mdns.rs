//! Discovery of nodes in the local network over mDNS, which can replace a bootstrap node.
//!
//! Each node announces its id and its network. A node dials the announced servers, each at most once a minute until it
//! answers. If the id is right, an empty routing table is bootstrapped from it, and otherwise it becomes one more
//! contact. [`connect`](crate::Node::connect) also tries the announced addresses.
//!
//! Limits: only local addresses are accepted, and the numbers of dials at a time and of remembered nodes are bounded;
//! see [`local_peers`].

mod dial;
mod local_peers;
mod service;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Instant, NodeId};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

pub(crate) use self::dial::Host;
pub(crate) use self::local_peers::{LocalPeer, LocalPeers};
pub(crate) use self::service::Announcement;
use self::service::{Daemon, MdnsEvent};
use crate::connectivity::role::Role;
use crate::engine::membership::TableState;

/// The port of mDNS (RFC 6762, section 2).
const PORT: u16 = 5353;

/// The pause before the next attempt after mDNS could not be started.
const RESTART_DELAY: Duration = Duration::from_secs(30);

/// Makes a contact of a neighbour; returns whether it answered with the announced id.
pub(crate) trait Dial: Clone + Send + Sync + 'static {
    fn dial(&self, peer: LocalPeer) -> impl Future<Output = bool> + Send;
}

/// The known peers, shared with connections of applications.
type SharedPeers = Arc<Mutex<LocalPeers>>;

/// The task that runs mDNS.
pub(crate) struct Discovery {
    task: JoinHandle<()>,
    end: oneshot::Sender<()>,
    shared_peers: SharedPeers,
}

impl Discovery {
    /// Announces the node and dials its neighbours until it is closed. A change of role is announced.
    pub(crate) fn start(
        announcement: Announcement,
        role: watch::Receiver<Role>,
        table_state: watch::Receiver<TableState>,
        dial: impl Dial,
    ) -> Self {
        Self::with(PORT, announcement, role, table_state, dial)
    }

    fn with(
        port: u16,
        announcement: Announcement,
        role: watch::Receiver<Role>,
        table_state: watch::Receiver<TableState>,
        dial: impl Dial,
    ) -> Self {
        let peers = LocalPeers::new(announcement.id, announcement.is_loopback());
        let shared_peers = Arc::new(Mutex::new(peers));
        let (end, ended) = oneshot::channel();
        let task = Task {
            port,
            announcement,
            shared_peers: shared_peers.clone(),
            dial,
            began: tokio::time::Instant::now(),
        };
        Self {
            task: tokio::spawn(task.run(role, table_state, ended)),
            end,
            shared_peers,
        }
    }

    /// Returns the addresses of a neighbour; none if it is unknown.
    pub(crate) fn addresses(&self) -> impl Fn(&NodeId) -> Vec<SocketAddr> + Send + Sync + 'static {
        let shared_peers = self.shared_peers.clone();
        move |id| {
            let peers = shared_peers.lock().unwrap_or_else(PoisonError::into_inner);
            peers.addresses(id)
        }
    }

    /// Withdraws the announcement, within half a second.
    pub(crate) async fn close(self) {
        // The task may have ended already.
        let _ = self.end.send(());
        let _ = self.task.await;
    }
}

struct Task<M> {
    port: u16,
    announcement: Announcement,
    shared_peers: SharedPeers,
    dial: M,
    began: tokio::time::Instant,
}

impl<M: Dial> Task<M> {
    async fn run(
        mut self,
        mut role: watch::Receiver<Role>,
        mut table_state: watch::Receiver<TableState>,
        mut end: oneshot::Receiver<()>,
    ) {
        self.announcement.is_server = *role.borrow_and_update() == Role::Server;
        loop {
            match Daemon::start(&self.announcement, self.port) {
                Ok(mut mdns) => {
                    let ended = self
                        .listen(&mut mdns, &mut role, &mut table_state, &mut end)
                        .await;
                    mdns.close().await;
                    if ended {
                        return;
                    }
                }
                Err(error) => tracing::debug!(%error, "mDNS is not available"),
            }
            tokio::select! {
                _ = &mut end => return,
                () = tokio::time::sleep(RESTART_DELAY) => {}
            }
        }
    }

    /// Runs until shutdown, which returns true, or until mDNS fails.
    async fn listen(
        &mut self,
        mdns: &mut Daemon,
        role: &mut watch::Receiver<Role>,
        table_state: &mut watch::Receiver<TableState>,
        end: &mut oneshot::Receiver<()>,
    ) -> bool {
        let mut dials = FuturesUnordered::new();
        loop {
            while let Some(peer) = self.peers(|peers, now| peers.dial(now)) {
                let dial = self.dial.clone();
                dials.push(async move { (peer.id, dial.dial(peer).await) });
            }
            let due = self.peers(|peers, now| peers.due().map(|due| due.since(now)));
            tokio::select! {
                biased;
                _ = &mut *end => return true,
                Some((id, has_answered)) = dials.next() => self.ended(id, has_answered),
                Ok(()) = role.changed() => {
                    self.announcement.is_server = *role.borrow_and_update() == Role::Server;
                    if let Err(error) = mdns.announce(&self.announcement) {
                        tracing::debug!(%error, "the announcement could not be changed");
                    }
                }
                Ok(()) = table_state.changed() => {
                    if *table_state.borrow_and_update() == TableState::Empty {
                        self.peers(|peers, now| peers.redial_answered(now));
                    }
                }
                heard = mdns.next() => match heard {
                    Some(MdnsEvent::Discovered(peer)) => {
                        tracing::debug!(id = %peer.id, addresses = ?peer.addresses, "a node of the local network was announced");
                        self.peers(|peers, now| peers.discovered(now, peer));
                    }
                    Some(MdnsEvent::Expired(id)) => self.peers(|peers, _| peers.expired(id)),
                    None => return false,
                },
                () = tokio::time::sleep(due.unwrap_or(RESTART_DELAY)) => {}
            }
        }
    }

    fn ended(&self, id: NodeId, has_answered: bool) {
        self.peers(|peers, now| peers.dial_finished(now, id, has_answered));
        match has_answered {
            true => tracing::info!(%id, "found a node in the local network"),
            false => tracing::debug!(%id, "a node of the local network does not answer"),
        }
    }

    fn peers<T>(&self, with: impl FnOnce(&mut LocalPeers, Instant) -> T) -> T {
        let now = Instant::ZERO + self.began.elapsed();
        // No code panics while it holds the lock.
        let mut peers = (self.shared_peers.lock()).unwrap_or_else(PoisonError::into_inner);
        with(&mut peers, now)
    }
}
