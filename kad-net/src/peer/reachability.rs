//! Reachability of this node (AutoNAT) and relaying (Circuit Relay v2).
//!
//! ```text
//!   probes, inbound connections ◄── sideband        NAT requests ◄── peers
//!                    │                                   │
//!                    └────────────►  service  ◄──────────┘──► answers
//!                                     │  │
//!                   standing ◄────────┘  └──► requests to peers, over pooled connections
//! ```
//!
//! One task drives the [`Agent`](crate::nat::agent::Agent), which makes all decisions (`service.rs`). `circuits.rs` has
//! the ends of relayed circuits.

pub(crate) mod circuits;
pub(crate) mod client;
mod config;
mod report;
pub(crate) mod service;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{Notify, mpsc, watch};

pub use self::config::ReachConfig;
pub use self::report::NetworkReport;

use self::circuits::{RelayNotification, Sessions};
use crate::mutex::Mutex;
use crate::nat::agent::LocalNetwork;
use crate::nat::reachability::Role;
use crate::wire::Scope;

/// Interface addresses and port mappings that are accepted; further ones are ignored.
const MAX_LOCAL_ADDRESSES: usize = 16;

/// The reachability of a node.
pub struct Reach {
    network_report: watch::Sender<NetworkReport>,
    local_network: Mutex<LocalNetwork>,
    /// Wakes the service after a change of addresses or connections.
    wakeup: Notify,
    /// Whether newly dialled nodes are asked at once.
    is_eager: AtomicBool,
    /// Whether this node is in a private network, as far as it knows.
    is_private: AtomicBool,
    /// Set by `presume_reachable`, until the service has seen it.
    presumes_reachable: AtomicBool,
    sessions: Sessions,
}

impl Reach {
    pub(crate) fn new(role: Role) -> Self {
        Self {
            network_report: watch::Sender::new(NetworkReport::new(role)),
            local_network: Mutex::default(),
            wakeup: Notify::new(),
            is_eager: AtomicBool::new(false),
            // Until the service knows more.
            is_private: AtomicBool::new(true),
            presumes_reachable: AtomicBool::new(false),
            sessions: Sessions::new(),
        }
    }

    /// The reachability and its changes. The channel closes with the transport.
    #[must_use]
    pub fn network_report(&self) -> watch::Receiver<NetworkReport> {
        self.network_report.subscribe()
    }

    /// Sets the addresses that routers forward to this node, at most 16. They count once unsolicited packets have
    /// arrived there.
    pub fn set_mapped(&self, mut mapped: Vec<SocketAddr>) {
        mapped.truncate(MAX_LOCAL_ADDRESSES);
        self.update(|network| network.mapped = mapped);
    }

    /// Sets the interface addresses, at most 16. From the second call on, observed addresses, proofs and the role are
    /// checked again.
    pub fn network_changed(&self, mut lan: Vec<IpAddr>) {
        lan.truncate(MAX_LOCAL_ADDRESSES);
        self.update(|network| {
            network.lan = lan;
            network.changes += 1;
        });
    }

    /// Makes this node the first of its network, as [`ReachConfig::alone`] does at the start: it is a server until
    /// checks show that it is unreachable, or its network changes. Has no effect with a fixed role.
    pub fn presume_reachable(&self) {
        self.presumes_reachable.store(true, Ordering::Relaxed);
        self.wakeup.notify_one();
    }

    /// A pooled connection has ended.
    pub(crate) fn on_disconnected(&self) {
        self.wakeup.notify_one();
    }

    /// This node has dialled a host.
    pub(crate) fn on_dialled(&self, host: IpAddr) {
        let leaves = self.is_private.load(Ordering::Relaxed) && Scope::Global.admits_host(host);
        if leaves || self.is_eager.load(Ordering::Relaxed) {
            self.wakeup.notify_one();
        }
    }

    /// Notifications of relays. Only the first call returns them.
    pub(crate) fn arrivals(&self) -> Option<mpsc::Receiver<RelayNotification>> {
        self.sessions.arrivals()
    }

    fn update(&self, update: impl FnOnce(&mut LocalNetwork)) {
        update(&mut self.local_network.lock());
        self.wakeup.notify_one();
    }

    fn local_network(&self) -> LocalNetwork {
        self.local_network.lock().clone()
    }
}

impl std::fmt::Debug for Reach {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reach")
            .field("standing", &*self.network_report.borrow())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(crate) mod tests;
