//! Circuits at relays that are used as paths. The relay is trusted only for the observed host of the other end.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kad_core::NodeId;
use tokio::sync::mpsc;

use crate::mutex::Mutex;
use crate::nat::candidates::Meeting;
use crate::nat::relay::SessionId;
use crate::peer::PeerNetwork;
use crate::peer::reachability::circuits::Opened;
use crate::peer::session::path::{PathInfo, PathKind};

/// Queued calls to begin hole punching: one, and a repeated one.
const MAX_START_SIGNALS: usize = 2;

/// The circuits of this node, by the virtual address of the other end.
#[derive(Default)]
pub(crate) struct Circuits {
    all: Mutex<HashMap<SocketAddr, Weak<Circuit>>>,
}

impl Circuits {
    /// The relay asks this end to begin hole punching.
    pub(crate) fn go(&self, relay: NodeId, session: SessionId, wait: Duration) {
        let all = self.alive();
        let meant = all
            .iter()
            .find(|one| one.opened.relay == relay && one.opened.session == session);
        if let Some(meant) = meant {
            // If the queue is full, an earlier call says the same.
            let _ = meant.go.try_send(wait);
        }
    }

    pub(crate) fn of(&self, virtual_address: SocketAddr) -> Option<Arc<Circuit>> {
        self.all.lock().get(&virtual_address).and_then(Weak::upgrade)
    }

    /// Open circuits. They take the lock when dropped, so they must not be dropped under it.
    fn alive(&self) -> Vec<Arc<Circuit>> {
        self.all.lock().values().filter_map(Weak::upgrade).collect()
    }
}

/// A circuit, which lives as long as its path.
pub(crate) struct Circuit {
    pub(crate) opened: Opened,
    pub(crate) arrived: bool,
    go: mpsc::Sender<Duration>,
    gos: Mutex<Option<mpsc::Receiver<Duration>>>,
    /// Whether both ends have exchanged candidates.
    pub(crate) is_reported: AtomicBool,
    circuits: Arc<Circuits>,
}

impl Circuit {
    pub(crate) fn new(network: &PeerNetwork, opened: Opened, arrived: bool) -> Arc<Self> {
        let (go, gos) = mpsc::channel(MAX_START_SIGNALS);
        let circuits = network.connector.circuits.clone();
        let virtual_address = opened.route.virtual_address();
        let circuit = Arc::new(Self {
            opened,
            arrived,
            go,
            gos: Mutex::new(Some(gos)),
            is_reported: AtomicBool::new(false),
            circuits: circuits.clone(),
        });
        circuits
            .all
            .lock()
            .insert(virtual_address, Arc::downgrade(&circuit));
        circuit
    }

    pub(crate) fn path(self: &Arc<Self>, network: &PeerNetwork, dialled: bool) -> PathInfo {
        let virtual_address = self.opened.route.virtual_address();
        let resolve = network.sideband.routes().resolve(virtual_address);
        PathInfo {
            kind: PathKind::Relayed,
            relay: Some(self.opened.relay),
            remote: resolve.map_or(virtual_address, |(relay, _)| relay),
            dialled,
            why: "relayed while a direct path is looked for".into(),
            resources: Some(Box::new(self.clone())),
        }
    }

    /// Calls to begin hole punching. Only the first call returns them.
    pub(crate) fn gos(&self) -> Option<mpsc::Receiver<Duration>> {
        self.gos.lock().take()
    }

    /// Both ends as the relay sees them.
    pub(crate) fn meeting(&self, network: &PeerNetwork) -> Meeting {
        Meeting {
            scope: network.connector.scope(),
            own_host: self.opened.seen.ip(),
            peer_host: self.opened.peer_host,
        }
    }
}

impl Drop for Circuit {
    fn drop(&mut self) {
        // The route is dropped later, so no other circuit has the address yet.
        self.circuits
            .all
            .lock()
            .remove(&self.opened.route.virtual_address());
    }
}
