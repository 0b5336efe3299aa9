//! Discovery of peers in the local network over mDNS, which can replace a bootstrap node.
//!
//! Each node announces its id and its network. A node dials the announced servers, each at most
//! once a minute until it answers. If the id is right, an empty routing table is bootstrapped from
//! it, and otherwise it becomes one more contact. [`connect`](crate::Node::connect) also tries the
//! announced addresses.
//!
//! By default only known ids are dialled: see [`Mdns`](crate::net::Mdns).
//!
//! Announcements are not authenticated, so [`local_peers`] accepts only local addresses, and limits
//! peers and dials.

mod dial;
#[cfg(fuzzing)]
pub mod fuzzing;
mod local_peers;
mod service;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Instant, NodeId};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use self::dial::Dial;
pub(crate) use self::dial::Dialer;
use self::local_peers::LocalPeers;
pub(crate) use self::service::Announcement;
use self::service::{Daemon, MdnsEvent};
use crate::connectivity::mode::Mode;
use crate::engine::join_state::TableState;
use crate::environment::{Clock, Environment};
use crate::tasks::Tasks;

/// RFC 6762, section 2.
pub(crate) const MDNS_PORT: u16 = 5353;

/// The delay before the daemon is started again after a failure.
const RESTART_DELAY: Duration = Duration::from_secs(30);

/// The handle of the task that runs mDNS.
pub(crate) struct Discovery {
    task: JoinHandle<()>,
    stop: oneshot::Sender<()>,
    peers: Arc<Mutex<LocalPeers>>,
}

impl Discovery {
    /// Announces the node with its current mode, and dials local peers, until it is closed. `port`
    /// is [`MDNS_PORT`] except in tests.
    pub(crate) fn start(
        port: u16,
        announcement: Announcement,
        mode: watch::Receiver<Mode>,
        table_state: watch::Receiver<TableState>,
        dialer: impl Dial,
        tasks: &Tasks,
    ) -> Self {
        let peers = LocalPeers::new(announcement.id, announcement.is_loopback());
        let peers = Arc::new(Mutex::new(peers));
        let (stop, stopped) = oneshot::channel();
        let task = Task {
            announcement,
            mode,
            table_state,
            peers: peers.clone(),
            stopped,
            clock: Clock::new(Environment::default()),
        };
        let task = tasks.spawn("mDNS", task.run(port, dialer));
        Self { task, stop, peers }
    }

    /// Returns a function that looks up the announced addresses of a peer.
    pub(crate) fn addresses(&self) -> impl Fn(&NodeId) -> Vec<SocketAddr> + Send + Sync + 'static {
        let peers = self.peers.clone();
        move |id| peers.lock().addresses(id)
    }

    /// Withdraws the announcement, within half a second.
    pub(crate) async fn close(self) {
        // The task may have ended already.
        let _ = self.stop.send(());
        let _ = self.task.await;
    }
}

struct Task {
    announcement: Announcement,
    mode: watch::Receiver<Mode>,
    table_state: watch::Receiver<TableState>,
    peers: Arc<Mutex<LocalPeers>>,
    stopped: oneshot::Receiver<()>,
    clock: Clock,
}

impl Task {
    async fn run(mut self, port: u16, dialer: impl Dial) {
        loop {
            let mode = *self.mode.borrow_and_update();
            match Daemon::start(&self.announcement, mode, port) {
                Ok(mut daemon) => {
                    let is_stopped = self.listen(&mut daemon, &dialer).await;
                    self.peers.lock().dials_cancelled(self.now());
                    daemon.close().await;
                    if is_stopped {
                        return;
                    }
                }
                Err(error) => tracing::debug!(%error, "mDNS is not available"),
            }
            tokio::select! {
                _ = &mut self.stopped => return,
                () = sleep(RESTART_DELAY) => {}
            }
        }
    }

    /// Runs until shutdown, which returns true, or until the daemon fails.
    async fn listen(&mut self, daemon: &mut Daemon, dialer: &impl Dial) -> bool {
        let mut dials = FuturesUnordered::new();
        loop {
            while let Some(peer) = self.peers.lock().dial(self.now()) {
                dials.push(async move { (peer.id, dialer.dial(peer).await) });
            }
            let next_dial = self.peers.lock().due().map(|due| due.since(self.now()));
            tokio::select! {
                biased;
                _ = &mut self.stopped => return true,
                Some((id, has_answered)) = dials.next() => {
                    self.peers.lock().dial_finished(self.now(), id, has_answered);
                    if has_answered {
                        tracing::info!(%id, "found a node in the local network");
                    } else {
                        tracing::debug!(%id, "a node of the local network is unknown, or does not answer");
                    }
                }
                Ok(()) = self.mode.changed() => {
                    let mode = *self.mode.borrow_and_update();
                    if let Err(error) = daemon.announce(&self.announcement, mode) {
                        tracing::debug!(%error, "the announcement could not be changed");
                    }
                }
                Ok(()) = self.table_state.changed() => {
                    if *self.table_state.borrow_and_update() == TableState::Empty {
                        self.peers.lock().redial_answered(self.now());
                    }
                }
                event = daemon.next() => match event {
                    Some(MdnsEvent::Discovered(peer)) => {
                        tracing::debug!(id = %peer.id, addresses = ?peer.addresses, "a node of the local network was announced");
                        self.peers.lock().discovered(self.now(), peer);
                    }
                    Some(MdnsEvent::Expired(id)) => self.peers.lock().expired(id),
                    None => return false,
                },
                () = sleep(next_dial.unwrap_or(RESTART_DELAY)) => {}
            }
        }
    }

    fn now(&self) -> Instant {
        self.clock.now().monotonic
    }
}
