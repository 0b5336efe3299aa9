//! Accepts connections for one protocol.

use std::fmt;
use std::sync::{Arc, Weak};

use kad_core::NodeId;
use tokio::sync::{Mutex, mpsc};

use super::admission::Admission;
use super::connection::{Connection, Protocol};

/// Established connections of one protocol that wait to be accepted. Full: the peer gets the answer
/// busy.
pub(crate) const MAX_BACKLOG: usize = 32;

pub(crate) type Rule = dyn Fn(NodeId) -> Admission + Send + Sync;

/// The part of a listener that the transport keeps.
#[derive(Clone)]
pub(crate) struct Registration {
    pub(crate) queue: mpsc::Sender<Connection>,
    /// Weak, as a rule may refer to the owner of the transport.
    rule: Weak<Rule>,
}

impl Registration {
    /// `None` once the listener is dropped.
    pub(crate) fn admission(&self, peer: NodeId) -> Option<Admission> {
        self.rule.upgrade().map(|rule| rule(peer))
    }
}

/// Accepts the connections of peers for one protocol. Dropping it closes those that wait.
pub struct Listener {
    protocol: Protocol,
    queue: Mutex<mpsc::Receiver<Connection>>,
    _rule: Arc<Rule>,
}

impl Listener {
    pub(crate) fn new(protocol: Protocol, rule: Arc<Rule>) -> (Self, Registration) {
        let (sender, queue) = mpsc::channel(MAX_BACKLOG);
        let queue = Mutex::new(queue);
        let registration = Registration {
            queue: sender,
            rule: Arc::downgrade(&rule),
        };
        (
            Self {
                protocol,
                queue,
                _rule: rule,
            },
            registration,
        )
    }

    /// The protocol.
    #[must_use]
    pub const fn protocol(&self) -> &Protocol {
        &self.protocol
    }

    /// Accepts the next connection; `None` once the transport is closed.
    ///
    /// # Cancel safety
    /// Cancel-safe: no connection is lost.
    pub async fn accept(&self) -> Option<Connection> {
        self.queue.lock().await.recv().await
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener")
            .field("protocol", &self.protocol)
            .finish_non_exhaustive()
    }
}

/// Why listening for a protocol failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ListenError {
    /// This transport is closed.
    #[error("the transport is closed")]
    Closed,
    /// The protocol has a listener already.
    #[error("there is a listener for {protocol} already; choose another protocol")]
    Taken {
        /// The protocol.
        protocol: Protocol,
    },
    /// There are too many listeners.
    #[error("too many listeners")]
    TooMany,
}
