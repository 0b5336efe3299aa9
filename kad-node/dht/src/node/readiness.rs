//! Whether a node can serve reads and writes now. Unlike its health, this asks no peer.

use std::sync::Arc;

use kad_store::StoreError;

use super::Diagnostics;
use crate::JoinError;
use crate::diagnostics::JoinState;
use crate::peer::{PeerError, PeerErrorKind};

/// Why a node is not [ready](Diagnostics::ready).
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum NotReady {
    /// The first attempt to join is running.
    #[error("the node is joining")]
    Joining,
    /// The node has no contact, because joining has failed.
    #[error("the node has no peers")]
    NotJoined(#[source] JoinError),
    /// Fewer than a majority of the storing nodes answer.
    #[error("too few storing nodes answer for a quorum")]
    NoQuorum,
    /// The store fails.
    #[error("the store fails")]
    Store(#[source] Arc<StoreError>),
    /// The node is leaving, or has stopped.
    #[error("the node is leaving or stopping")]
    Stopping,
}

impl Diagnostics<'_> {
    /// Checks that the node should get requests: it has joined or is the first node, its store works,
    /// and a majority of the storing nodes has answered their latest requests. A node that is
    /// [degraded](super::HealthState::Degraded) or full can be ready.
    ///
    /// A new node whose bootstrap names have no address counts as the first node, as a DNS name may
    /// list only the ready nodes. Its writes fail until the names have addresses. While the node has
    /// not joined, a call ends the pause before its next attempt.
    ///
    /// # Errors
    /// [`NotReady`].
    pub async fn ready(self) -> Result<(), NotReady> {
        let node = self.node;
        if let Some(error) = node.local_store().error() {
            return Err(NotReady::Store(error));
        }
        let engine = &node.inner.engine;
        let state = engine.inspect(|machine| (machine.is_leaving(), machine.has_majority()));
        let Ok((false, has_majority)) = state.await else {
            return Err(NotReady::Stopping);
        };

        match node.join_state() {
            JoinState::Joining => Err(NotReady::Joining),
            _ if has_majority => Ok(()),
            JoinState::Failed(error) => {
                engine.needs_peers.notify_waiters();
                if node.is_storing() && is_first_node(&error) {
                    Ok(())
                } else {
                    Err(NotReady::NotJoined(error))
                }
            }
            JoinState::Joined | JoinState::Alone => Err(NotReady::NoQuorum),
        }
    }
}

/// Whether the node remembers no contact, and no bootstrap name leads to another node.
fn is_first_node(error: &JoinError) -> bool {
    let names_no_peer = |error: &PeerError| {
        matches!(
            error.kind,
            PeerErrorKind::Unresolved(_) | PeerErrorKind::ThisNode
        )
    };
    matches!(error, JoinError::Unreachable { bootstrap, lookup: None } if bootstrap.iter().all(names_no_peer))
}
