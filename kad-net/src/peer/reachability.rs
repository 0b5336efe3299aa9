//! Reachability of this node (AutoNAT) and relaying (Circuit Relay v2).
//!
//! ```text
//!   probes, inbound connections ──► service ◄──► NAT requests and answers, over pooled connections
//!                                      │
//!                                      └──► NetworkReport ──► the peer record
//! ```
//!
//! One task, the `service`, drives the [`Agent`](crate::nat::agent::Agent), which makes all
//! decisions. [`ReachabilityHandle`] is the handle of that task.

pub(crate) mod circuits;
mod client;
pub(crate) mod firewall;
mod prober;
mod report;
pub(crate) mod service;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub use self::report::NetworkReport;

use crate::nat::agent::LocalNetwork;
use crate::nat::reachability::{Mode, ModePolicy};
use crate::wire::Scope;

/// Interface addresses and port mappings that are accepted; further ones are ignored.
const MAX_LOCAL_ADDRESSES: usize = 16;

/// The reachability of a node.
pub struct ReachabilityHandle {
    network_report: watch::Sender<NetworkReport>,
    local_network: Mutex<LocalNetwork>,
    /// Wakes the service after a change of addresses or connections.
    wakeup: Notify,
    /// Whether each newly dialled node is queried immediately.
    needs_servers: AtomicBool,
    /// Set by `assume_reachable`, until the service has seen it.
    is_first_node: AtomicBool,
    /// Set by `set_mode`, until the service has seen it.
    new_policy: Mutex<Option<ModePolicy>>,
}

impl ReachabilityHandle {
    pub(crate) fn new(mode: Mode, scope: Scope) -> Self {
        Self {
            network_report: watch::Sender::new(NetworkReport::new(mode, scope)),
            local_network: Mutex::default(),
            wakeup: Notify::new(),
            needs_servers: AtomicBool::new(false),
            is_first_node: AtomicBool::new(false),
            new_policy: Mutex::default(),
        }
    }

    /// The reachability and its changes. The channel closes with the transport.
    #[must_use]
    pub fn network_report(&self) -> watch::Receiver<NetworkReport> {
        self.network_report.subscribe()
    }

    /// Sets the addresses that routers forward to this node, at most 16. They count once
    /// unsolicited packets have arrived there.
    pub fn set_mapped(&self, mut mapped: Vec<SocketAddr>) {
        mapped.truncate(MAX_LOCAL_ADDRESSES);
        self.update(|network| network.mapped = mapped);
    }

    /// Sets the interface addresses, at most 16. From the second call on, observed addresses,
    /// proofs and the mode are checked again.
    pub fn network_changed(&self, mut lan: Vec<IpAddr>) {
        lan.truncate(MAX_LOCAL_ADDRESSES);
        self.update(|network| {
            network.lan = lan;
            network.changes += 1;
        });
    }

    /// Presumes that this node is reachable, as
    /// [`is_first_node`](crate::nat::NatConfig::is_first_node) does at the start: it is a server
    /// until checks show that it is unreachable, or its network changes. Has no effect with a fixed
    /// mode.
    pub fn assume_reachable(&self) {
        self.is_first_node.store(true, Ordering::Relaxed);
        self.wakeup.notify_one();
    }

    /// Changes how the mode is chosen. Relaying and reservations follow the mode.
    pub fn set_mode(&self, policy: ModePolicy) {
        *self.new_policy.lock() = Some(policy);
        self.wakeup.notify_one();
    }

    /// A pooled connection has ended.
    pub(crate) fn on_disconnected(&self) {
        self.wakeup.notify_one();
    }

    /// This node has dialled a host.
    pub(crate) fn on_dialled(&self, host: IpAddr) {
        let scope = self.network_report.borrow().scope;
        let leaves_private_network = scope == Scope::Any && Scope::Global.admits_host(host);
        if leaves_private_network || self.needs_servers.load(Ordering::Relaxed) {
            self.wakeup.notify_one();
        }
    }

    fn update(&self, update: impl FnOnce(&mut LocalNetwork)) {
        update(&mut self.local_network.lock());
        self.wakeup.notify_one();
    }
}

impl std::fmt::Debug for ReachabilityHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReachabilityHandle")
            .field("network_report", &*self.network_report.borrow())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(crate) mod tests;
