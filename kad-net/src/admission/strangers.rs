//! How a gate keeps strangers out: by the secret of the network, or else by their addresses.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

use kad_core::wire::Scope;
use kad_core::{Access, NodeId};
use tokio::time::Instant;

use super::exchange::PeerAddress;
use super::known_peers::KnownPeer;
use super::{AdmissionError, Applicant, Gate, Secret};

/// How long [`Gate::recent_refusal`] reports a refusal. Peers retry more often.
const REFUSAL_MEMORY: Duration = Duration::from_secs(120);

/// The called peers that a gate remembers. A node calls only its bootstrap nodes until it knows its network.
const MAX_CALLED: usize = 1024;

/// What a gate without a secret and without a rule does with peers at public or unknown addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PublicPeers {
    /// They are admitted.
    #[default]
    Admitted,
    /// This node may call them, but accepts no connection of theirs.
    OnlyCalled,
    /// They are refused.
    Refused,
}

impl Gate {
    /// Admits only peers that prove this secret, and pass the rule if there is one. Call it before the gate
    /// is used. A gate in use changes its secret with [`Gated::change_secret`](super::Gated::change_secret).
    pub fn require_secret(&self, secret: Secret) {
        self.0.state.lock().secret = Some(secret);
        self.0.has_secret.store(true, Ordering::Relaxed);
    }

    /// Whether peers have to prove a secret.
    #[must_use]
    pub fn has_secret(&self) -> bool {
        self.0.has_secret.load(Ordering::Relaxed)
    }

    /// Sets what a gate without a secret and without a rule does with peers at public addresses.
    pub fn set_public_peers(&self, policy: PublicPeers) {
        let mut state = self.0.state.lock();
        state.public_peers = policy;
        state.called.clear();
        drop(state);
        self.0.restricted.send_replace(());
    }

    /// The mistake in the settings for which this node or a peer has refused the other within the last
    /// minutes, if any.
    #[must_use]
    pub fn recent_refusal(&self) -> Option<AdmissionError> {
        let (cause, at) = self.0.state.lock().refusal?;
        (at.elapsed() < REFUSAL_MEMORY).then_some(cause)
    }

    /// Logs and remembers a refusal that is likely to be a mistake in the settings. `refuser` is the
    /// beginning of the message.
    pub(crate) fn on_refusal(&self, refuser: &str, cause: AdmissionError, address: SocketAddr) {
        let remedy = match cause {
            AdmissionError::OtherSecret => "give all nodes the same secret",
            AdmissionError::PublicAddress => {
                "give all nodes a secret, or the network kind `open` to let anybody join"
            }
            _ => return,
        };
        tracing::warn!(%address, "{refuser}: {cause}; {remedy}");
        self.0.state.lock().refusal = Some((cause, Instant::now()));
    }

    /// Whether a peer has to introduce itself before it is served.
    pub(crate) fn needs_introduction(&self) -> bool {
        self.has_rule() || self.has_secret()
    }

    /// Fails if a peer at this host is refused, whichever id it has.
    pub(crate) fn check_host(&self, host: IpAddr) -> Result<(), AdmissionError> {
        self.check_public(host, PublicPeers::Refused)
    }

    /// Fails if a peer at this host must not call this node.
    #[cfg(feature = "quic")]
    pub(crate) fn check_caller(&self, host: IpAddr) -> Result<(), AdmissionError> {
        self.check_public(host, PublicPeers::OnlyCalled)
    }

    pub(super) fn on_calling(&self, peer: NodeId) {
        let mut state = self.0.state.lock();
        if state.public_peers == PublicPeers::OnlyCalled && state.called.len() < MAX_CALLED {
            state.called.insert(peer);
        }
    }

    /// Fails if the request of a peer must not be served. A peer that was not called may be admitted later.
    pub(super) fn check_sender(&self, peer: PeerAddress) -> Result<(), AdmissionError> {
        let host = peer.address.ip();
        self.check_host(host)?;
        if self.check_public(host, PublicPeers::OnlyCalled).is_err()
            && !self.0.state.lock().called.contains(&peer.id)
        {
            return Err(AdmissionError::Undecided);
        }
        Ok(())
    }

    /// A peer whose host is unknown may be anywhere.
    fn check_public(&self, host: IpAddr, refusing: PublicPeers) -> Result<(), AdmissionError> {
        if (host.is_unspecified() || Scope::Global.admits_host(host))
            && !self.needs_introduction()
            && self.0.state.lock().public_peers >= refusing
        {
            return Err(AdmissionError::PublicAddress);
        }
        Ok(())
    }

    /// The tags that this node presents to a peer.
    pub(super) fn tags_for(&self, peer: NodeId) -> Vec<u8> {
        let secret = self.0.state.lock().secret.clone();
        secret.map_or_else(Vec::new, |secret| secret.tags(self.0.local, peer))
    }

    /// Fails unless these tags prove the secret, if there is one.
    pub(super) fn check_tags(&self, peer: PeerAddress, tags: &[u8]) -> Result<(), AdmissionError> {
        let secret = self.0.state.lock().secret.clone();
        if secret.is_some_and(|secret| !secret.is_proven_by(tags, peer.id, self.0.local)) {
            return Err(AdmissionError::OtherSecret);
        }
        Ok(())
    }

    /// The admitted peers in use whose last tags do not prove the present secret. Such peers that are not in
    /// use are forgotten, and so introduce themselves again.
    pub(super) fn outdated_peers(&self) -> Vec<Applicant> {
        let mut state = self.0.state.lock();
        let Some(secret) = state.secret.clone() else {
            return Vec::new();
        };
        let is_outdated = |peer: &KnownPeer| {
            peer.access != Access::Refused
                && !secret.is_proven_by(&peer.tags, peer.applicant.id, self.0.local)
        };

        state
            .peers
            .retain(|peer| peer.is_guarded() || !is_outdated(peer));
        let outdated = state.peers.iter().filter(|peer| is_outdated(peer));
        outdated.map(|peer| peer.applicant.clone()).collect()
    }
}
