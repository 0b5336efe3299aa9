//! The state of one node in the network.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use kad_core::Contact;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::MemoryReply;
use crate::access_link::{AccessLink, Queues};
use crate::{Inbound, TransportStats};

/// Peers that count as connected, as many as in the pool of a real transport. When full, the least
/// recently used connection is dropped.
const MAX_CONNECTIONS: usize = 128;

/// The time after which an unused connection needs a new handshake, as with QUIC by default.
const IDLE_TIMEOUT: Duration = Duration::from_mins(65);

/// Whether a node can be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Up,
    /// Everything that it sends or should receive is lost.
    Disconnected,
    Closed,
}

#[derive(Debug)]
pub(super) struct Host {
    pub(super) contact: Contact<SocketAddr>,
    /// Distinguishes nodes that had the same address one after another.
    pub(super) number: u64,
    pub(super) inbox: mpsc::Sender<Inbound<SocketAddr, MemoryReply>>,
    state: watch::Sender<State>,
    connections: Mutex<Connections>,
    pub(super) queues: Mutex<Queues>,
}

#[derive(Debug, Default)]
struct Connections {
    /// The number of each peer and the last use of its connection, the oldest first.
    connected: VecDeque<(u64, Instant)>,
    stats: TransportStats,
}

impl Host {
    pub(super) fn new(
        contact: Contact<SocketAddr>,
        number: u64,
        inbox: mpsc::Sender<Inbound<SocketAddr, MemoryReply>>,
        link: AccessLink,
    ) -> Self {
        Self {
            contact,
            number,
            inbox,
            state: watch::Sender::new(State::Up),
            connections: Mutex::default(),
            queues: Mutex::new(Queues::new(link)),
        }
    }

    pub(super) fn state(&self) -> State {
        *self.state.borrow()
    }

    pub(super) fn is_up(&self) -> bool {
        self.state() == State::Up
    }

    /// Marks the node as closed, which is final.
    pub(super) fn close(&self) {
        self.state.send_replace(State::Closed);
    }

    /// Changes the state from `from` to `to`. Returns whether it was `from`.
    pub(super) fn transition(&self, from: State, to: State) -> bool {
        self.state.send_if_modified(|state| {
            let matches = *state == from;
            if matches {
                *state = to;
            }
            matches
        })
    }

    /// Waits for a state; returns immediately if it is already reached.
    pub(super) async fn wait_for(&self, wanted: State) {
        // The sender is a field of `self`, so waiting cannot fail.
        let _ = self
            .state
            .subscribe()
            .wait_for(|&state| state == wanted)
            .await;
    }

    /// Records the use of a connection to the node with this number. Returns whether it is new.
    pub(super) fn add_connection(&self, number: u64) -> bool {
        let is_new = !self.is_connected_to(number);
        let now = Instant::now();
        let connected = &mut self.connections.lock().connected;
        connected.retain(|&(other, _)| other != number);
        if connected.len() >= MAX_CONNECTIONS {
            connected.pop_front();
        }
        connected.push_back((number, now));
        is_new
    }

    pub(super) fn link(&self) -> AccessLink {
        *self.queues.lock().link()
    }

    /// Whether the node with this number counts as connected.
    pub(super) fn is_connected_to(&self, number: u64) -> bool {
        let connected = &self.connections.lock().connected;
        let found = connected.iter().rfind(|&&(other, _)| other == number);
        found.is_some_and(|(_, used)| used.elapsed() < IDLE_TIMEOUT)
    }

    pub(super) fn count(&self, update: impl FnOnce(&mut TransportStats)) {
        update(&mut self.connections.lock().stats);
    }

    pub(super) fn stats(&self) -> TransportStats {
        let connections = self.connections.lock();
        let open = connections
            .connected
            .iter()
            .filter(|(_, used)| used.elapsed() < IDLE_TIMEOUT);
        TransportStats {
            connections: open.count() as u64,
            ..connections.stats
        }
    }
}
