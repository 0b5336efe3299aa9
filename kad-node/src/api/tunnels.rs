//! The states of the tunnels that clients of the API have opened.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};

use super::types::Tunnel;

/// Open tunnels: as many as a service can have. Full: the request is refused.
const MAX_OPEN: usize = crate::services::MAX_CONNECTIONS as usize;

/// Responses that follow a tunnel: half of the connections of a listener. Full: the request is
/// refused.
const MAX_FOLLOWED: usize = 1024;

/// The state of an ended tunnel is kept until this many tunnels were opened after its end, as its
/// client may ask later.
const KEPT: u64 = 1024;

pub(super) struct Tunnels {
    pub(super) open: Arc<Semaphore>,
    pub(super) followed: Arc<Semaphore>,
    states: Mutex<BTreeMap<u64, Entry>>,
}

struct Entry {
    state: watch::Receiver<Tunnel>,
    /// The number of the latest tunnel that was opened before this tunnel ended.
    open_at: u64,
}

impl Default for Tunnels {
    fn default() -> Self {
        Self {
            open: Arc::new(Semaphore::new(MAX_OPEN)),
            followed: Arc::new(Semaphore::new(MAX_FOLLOWED)),
            states: Mutex::default(),
        }
    }
}

impl Tunnels {
    /// The number of a new tunnel, and the sender of its state.
    pub(super) fn insert(&self) -> (u64, watch::Sender<Tunnel>) {
        let mut states = self.states();
        let (sender, state) = watch::channel(Tunnel::default());
        let number = states.last_key_value().map_or(1, |(last, _)| last + 1);
        states.retain(|_, entry| {
            if entry.state.has_changed().is_ok() {
                entry.open_at = number;
            }
            entry.open_at + KEPT > number
        });
        states.insert(
            number,
            Entry {
                state,
                open_at: number,
            },
        );
        (number, sender)
    }

    pub(super) fn get(&self, number: u64) -> Option<watch::Receiver<Tunnel>> {
        self.states().get(&number).map(|entry| entry.state.clone())
    }

    fn states(&self) -> MutexGuard<'_, BTreeMap<u64, Entry>> {
        // Nothing panics while it is locked.
        self.states.lock()
    }
}
