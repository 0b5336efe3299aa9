//! The application's rule for peers.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kad_core::{Access, NodeId};
use tokio::time::timeout;

use crate::Locator;

/// The time that a [`PeerRule`] has for one decision: 2 s, so that both ends decide within the
/// timeout of a handshake.
pub const RULE_DEADLINE: Duration = Duration::from_secs(2);

/// A peer, as a [`PeerRule`] sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applicant {
    /// The id, which the transport has proven.
    pub id: NodeId,
    /// The address at which the peer has introduced itself.
    pub address: SocketAddr,
    /// Whether the peer is reached through a relay. The address is then the host that the relay
    /// reports, with port 0. On an adapter, it is `0.0.0.0:0`.
    pub is_relayed: bool,
    /// On an adapter, the locator with the proven name of the peer.
    pub locator: Option<Locator>,
    /// What the peer presents; empty if it has no metadata. Any peer can copy these bytes, so a
    /// proof in them has to name the id.
    pub metadata: Bytes,
}

/// Decides which peers a node admits. A closure `|peer: Applicant| async { .. }` is such a rule.
///
/// The rule is called when a peer is new, was refused before, or introduces itself with other
/// metadata or from another host. Otherwise its verdict holds until the application has the peers
/// [judged again](super::Gate::recheck).
///
/// A panic, or no decision within [`RULE_DEADLINE`], fails the current request, and changes no
/// earlier verdict. The rule is called from several tasks concurrently, and must not block its
/// thread.
pub trait PeerRule: Send + Sync + 'static {
    /// Decides about a peer. The future may be dropped at any time.
    fn judge(&self, peer: Applicant) -> impl Future<Output = Access> + Send;

    /// Whether a caller with this [proof](super::GateConfig::proof) may see the metadata of this
    /// node. The caller is [judged](Self::judge) afterwards. The default refuses all proofs.
    fn accepts_proof(&self, peer: NodeId, proof: Bytes) -> impl Future<Output = bool> + Send {
        let _ = (peer, proof);
        async { false }
    }

    /// Verifies the notice of an [expulsion](super::Gate::expel), with which a peer has refused this
    /// node. Returns the node that the notice expels, which the gate then bans for good. Any peer can
    /// send any bytes. The default accepts no notice.
    fn verify_notice(&self, notice: &[u8]) -> Option<NodeId> {
        let _ = notice;
        None
    }
}

impl<F, Verdict> PeerRule for F
where
    F: Fn(Applicant) -> Verdict + Send + Sync + 'static,
    Verdict: Future<Output = Access> + Send,
{
    fn judge(&self, peer: Applicant) -> impl Future<Output = Access> + Send {
        self(peer)
    }
}

/// A [`PeerRule`] as a trait object. Each call is inside its future, so that its panic is caught.
trait DynRule: Send + Sync {
    fn judge(&self, peer: Applicant) -> BoxFuture<'_, Access>;
    fn accepts_proof(&self, peer: NodeId, proof: Bytes) -> BoxFuture<'_, bool>;
    fn verify_notice(&self, notice: &[u8]) -> Option<NodeId>;
}

impl<R: PeerRule> DynRule for R {
    fn judge(&self, peer: Applicant) -> BoxFuture<'_, Access> {
        Box::pin(async move { PeerRule::judge(self, peer).await })
    }

    fn accepts_proof(&self, peer: NodeId, proof: Bytes) -> BoxFuture<'_, bool> {
        Box::pin(async move { PeerRule::accepts_proof(self, peer, proof).await })
    }

    fn verify_notice(&self, notice: &[u8]) -> Option<NodeId> {
        PeerRule::verify_notice(self, notice)
    }
}

/// A rule that never panics, and always returns in time. `None` means that it has not decided.
pub(super) struct GuardedRule {
    rule: Box<dyn DynRule>,
    has_panicked: AtomicBool,
    has_timed_out: AtomicBool,
}

impl GuardedRule {
    pub(super) fn new(rule: impl PeerRule) -> Self {
        Self {
            rule: Box::new(rule),
            has_panicked: AtomicBool::new(false),
            has_timed_out: AtomicBool::new(false),
        }
    }

    pub(super) async fn judge(&self, peer: Applicant) -> Option<Access> {
        self.decide(peer.id, self.rule.judge(peer)).await
    }

    pub(super) async fn accepts_proof(&self, peer: NodeId, proof: Bytes) -> Option<bool> {
        self.decide(peer, self.rule.accepts_proof(peer, proof))
            .await
    }

    pub(super) fn verify_notice(&self, notice: &[u8]) -> Option<NodeId> {
        // The panic hook has logged the message of a panic.
        std::panic::catch_unwind(AssertUnwindSafe(|| self.rule.verify_notice(notice))).ok()?
    }

    /// Logs the first panic and the first timeout, as peers can cause any number of them.
    async fn decide<T>(&self, peer: NodeId, deciding: BoxFuture<'_, T>) -> Option<T> {
        let deciding = AssertUnwindSafe(deciding).catch_unwind();
        let (was_logged, problem) = match timeout(RULE_DEADLINE, deciding).await {
            Ok(Ok(decision)) => return Some(decision),
            Ok(Err(_)) => (&self.has_panicked, "has panicked"),
            Err(_) => (&self.has_timed_out, "has not decided within 2 s"),
        };
        if !was_logged.swap(true, Ordering::Relaxed) {
            tracing::error!(%peer, "the rule for peers {problem}; further cases are not logged");
        }
        None
    }
}
