//! The verdicts and the bans of one node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use kad_core::limits::Bans;
use kad_core::{Access, Address, BanTarget, Contact, Instant, NodeId, TooManyBans};
use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock, watch};

use super::known_peers::{KnownPeers, PeerGuard};
use super::rule::GuardedRule;
use super::{AdmissionError, Applicant, MAX_METADATA, MAX_PROOF, PeerRule, PublicPeers, Secret};

/// Peers that are judged concurrently by [`Gate::recheck`].
pub(super) const MAX_RECHECKS: usize = 256;

/// What a node presents to its peers, and its rule for them. Default: nothing, and no rule.
#[derive(Clone, Default)]
pub struct GateConfig {
    pub(super) metadata: Option<Bytes>,
    pub(super) proof: Option<Bytes>,
    pub(super) rule: Option<Arc<GuardedRule>>,
}

impl GateConfig {
    /// The metadata of this node, at most [`MAX_METADATA`] bytes. A node with metadata, even if it
    /// is empty, learns the metadata of each peer that it contacts.
    #[must_use]
    pub fn metadata(mut self, metadata: impl Into<Bytes>) -> Self {
        self.metadata = Some(metadata.into());
        self
    }

    /// A proof of at most [`MAX_PROOF`] bytes, which this node presents to the peers that it calls.
    /// It presents its metadata only once it has admitted the callee, whose rule has to
    /// [accept the proof](PeerRule::accepts_proof).
    #[must_use]
    pub fn proof(mut self, proof: impl Into<Bytes>) -> Self {
        self.proof = Some(proof.into());
        self
    }

    /// The rule that decides about peers which are not banned.
    #[must_use]
    pub fn rule(mut self, rule: impl PeerRule) -> Self {
        self.rule = Some(Arc::new(GuardedRule::new(rule)));
        self
    }

    /// Whether a rule is set.
    #[must_use]
    pub const fn has_rule(&self) -> bool {
        self.rule.is_some()
    }

    /// Whether nothing is set.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.metadata.is_none() && self.proof.is_none() && self.rule.is_none()
    }
}

/// Omits the metadata and the proof, which may be secret.
impl fmt::Debug for GateConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GateConfig")
            .field("has_rule", &self.rule.is_some())
            .finish_non_exhaustive()
    }
}

/// A [`GateConfig`] exceeds a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidGateConfig {
    /// The metadata has this number of bytes.
    #[error("the metadata has {0} bytes; shorten it to {MAX_METADATA}")]
    Metadata(usize),
    /// The proof has this number of bytes.
    #[error("the proof has {0} bytes; shorten it to {MAX_PROOF}")]
    Proof(usize),
}

/// The result of [`Gate::recheck`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rechecked {
    /// Peers whose access has changed.
    pub changed: usize,
    /// Peers whose access is as before.
    pub unchanged: usize,
    /// Peers about which the rule has not decided. They keep their access.
    pub undecided: usize,
}

/// The verdicts of a node on its peers, and its bans. Clones share them.
#[derive(Clone)]
pub struct Gate(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) local: NodeId,
    pub(super) config: GateConfig,
    /// The origin of the clock of bans.
    started: tokio::time::Instant,
    pub(super) state: Mutex<State>,
    /// Signals that a peer may have lost access.
    pub(super) restricted: watch::Sender<()>,
    /// Signals each verdict.
    pub(super) judged: Notify,
    /// Read-locked from the call of the rule until its verdict is recorded.
    pub(super) judging: RwLock<()>,
    /// Held during a recheck, so that the verdicts of the latest one count.
    rechecking: tokio::sync::Mutex<()>,
    /// Whether the state has a secret; each request reads this.
    pub(super) has_secret: AtomicBool,
    /// Whether the transport runs the exchange and closes connections by itself.
    is_in_transport: AtomicBool,
    /// Closes the connections of another transport to a peer.
    pub(super) disconnect: OnceLock<Box<dyn Fn(NodeId) + Send + Sync>>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) peers: KnownPeers,
    /// What this node presents.
    pub(super) metadata: Option<Bytes>,
    pub(super) secret: Option<Secret>,
    pub(super) public_peers: PublicPeers,
    /// The peers that were called under [`PublicPeers::OnlyCalled`], on a transport without its own gate.
    pub(super) called: BTreeSet<NodeId>,
    /// The latest refusal for the secret or for an address, and its time.
    pub(super) refusal: Option<(AdmissionError, tokio::time::Instant)>,
    timed: Bans,
    listed: Bans,
    /// The notice of each expelled node. The caller of [`Gate::expel`] limits their number.
    expelled: BTreeMap<NodeId, Bytes>,
}

impl Gate {
    /// The gate of the node with the id `local`.
    ///
    /// # Errors
    /// If the metadata or the proof is too long.
    pub fn new(local: NodeId, mut config: GateConfig) -> Result<Self, InvalidGateConfig> {
        let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        if length(&config.metadata) > MAX_METADATA {
            return Err(InvalidGateConfig::Metadata(length(&config.metadata)));
        }
        if length(&config.proof) > MAX_PROOF {
            return Err(InvalidGateConfig::Proof(length(&config.proof)));
        }

        let state = State {
            metadata: config.metadata.take(),
            ..State::default()
        };
        Ok(Self(Arc::new(Inner {
            local,
            config,
            started: tokio::time::Instant::now(),
            state: Mutex::new(state),
            restricted: watch::Sender::default(),
            judged: Notify::new(),
            judging: RwLock::default(),
            rechecking: tokio::sync::Mutex::default(),
            has_secret: AtomicBool::new(false),
            is_in_transport: AtomicBool::new(false),
            disconnect: OnceLock::new(),
        })))
    }

    /// A gate without metadata and rule, which admits all peers that are not banned.
    #[must_use]
    pub fn open(local: NodeId) -> Self {
        Self::new(local, GateConfig::default()).expect("the default is within the limits")
    }

    /// Whether the gate has a rule.
    #[must_use]
    pub fn has_rule(&self) -> bool {
        self.0.config.has_rule()
    }

    /// The access of a peer at this address; `None` if the peer has yet to introduce itself.
    #[must_use]
    pub fn access(&self, peer: &Contact<impl Address>) -> Option<Access> {
        self.access_at(peer.id, peer.address.hosts())
    }

    /// Whether a peer is banned, or its last verdict is a refusal. Check that before you send an
    /// answer that has waited.
    #[must_use]
    pub fn refuses(&self, peer: &Contact<impl Address>) -> bool {
        self.access(peer) == Some(Access::Refused)
    }

    pub(crate) fn access_at(
        &self,
        id: NodeId,
        hosts: impl IntoIterator<Item = IpAddr>,
    ) -> Option<Access> {
        if self.is_banned_at(id, hosts) {
            return Some(Access::Refused);
        }
        let known = self.0.state.lock().peers.get(id).map(|peer| peer.access);
        known.or_else(|| (!self.needs_introduction()).then_some(Access::Full))
    }

    /// The metadata that a peer has presented last; `None` unless the peer is known and admitted.
    #[must_use]
    pub fn metadata(&self, id: NodeId) -> Option<Bytes> {
        let mut state = self.0.state.lock();
        if id == self.0.local {
            return state.metadata.clone();
        }
        let peer = state.peers.get(id)?;
        (peer.access != Access::Refused).then(|| peer.applicant.metadata.clone())
    }

    /// Keeps the metadata and the verdict of a peer until the guard is dropped; `None` if the peer
    /// is unknown. Without a guard, the gate keeps the last 1,024 to 2,048 peers.
    #[must_use]
    pub fn guard(&self, id: NodeId) -> Option<PeerGuard> {
        Some(self.0.state.lock().peers.get(id)?.guard.clone())
    }

    /// Has the rule judge all admitted peers again, with their last metadata and address. The
    /// connections of refused peers are closed.
    ///
    /// # Cancel safety
    /// If the future is dropped, some peers keep their earlier verdicts.
    pub async fn recheck(&self) -> Rechecked {
        let mut result = Rechecked::default();
        let Some(rule) = &self.0.config.rule else {
            return result;
        };
        let _rechecking = self.0.rechecking.lock().await;
        // A verdict that is under way may be based on the old state, and has to be in the list.
        drop(self.0.judging.write().await);
        let admitted = self.admitted_peers(|_| true);
        let judge = |peer: Applicant| async move { (rule.judge(peer.clone()).await, peer) };
        let mut verdicts = stream::iter(admitted)
            .map(judge)
            .buffer_unordered(MAX_RECHECKS);
        while let Some((access, peer)) = verdicts.next().await {
            let Some(access) = access else {
                result.undecided += 1;
                continue;
            };
            // The peer may have introduced itself again meanwhile.
            let is_changed = (self.0.state.lock().peers.get(peer.id))
                .is_some_and(|known| known.applicant == peer && known.access != access);
            if is_changed {
                self.record(peer, access);
                result.changed += 1;
            } else {
                result.unchanged += 1;
            }
        }
        result
    }

    /// Signals each ban, and each verdict that lowers the access of a peer.
    #[must_use]
    pub fn restrictions(&self) -> watch::Receiver<()> {
        self.0.restricted.subscribe()
    }

    /// Bans a node or a subnet for this time, which replaces the time of an earlier ban.
    ///
    /// # Errors
    /// If the gate has [`MAX_BANS`](kad_core::MAX_BANS) timed bans.
    pub fn ban(&self, target: BanTarget, duration: Duration) -> Result<(), TooManyBans> {
        let now = self.now();
        let end = now + duration;
        self.0.state.lock().timed.insert(now, target, end)?;
        self.on_banned([target]);
        Ok(())
    }

    /// Lifts the timed ban of exactly this target. Returns whether it was in force.
    #[must_use]
    pub fn unban(&self, target: BanTarget) -> bool {
        self.0.state.lock().timed.remove(self.now(), target)
    }

    /// The timed bans, each with the time that it still lasts.
    #[must_use]
    pub fn bans(&self) -> Vec<(BanTarget, Duration)> {
        let now = self.now();
        let state = self.0.state.lock();
        let remaining = |(target, end): (_, Instant)| (target, end.since(now));
        state.timed.iter(now).map(remaining).collect()
    }

    /// Replaces the list of targets that are banned for as long as they are listed.
    pub fn set_listed_bans(&self, targets: impl IntoIterator<Item = BanTarget> + Clone) {
        self.0.state.lock().listed = targets.clone().into_iter().collect();
        self.on_banned(targets);
    }

    /// Bans a node for good; nothing lifts this ban. The node gets the first [`MAX_PROOF`] bytes of
    /// `notice` with each refusal. If this node has that id, all peers are refused with the
    /// notice.
    pub fn expel(&self, id: NodeId, mut notice: Bytes) {
        notice.truncate(MAX_PROOF);
        let is_new = self.0.state.lock().expelled.insert(id, notice).is_none();
        if is_new {
            self.on_banned([id.into()]);
        }
    }

    /// Whether the id of a contact is banned, or any host of its address.
    #[must_use]
    pub fn is_banned(&self, contact: &Contact<impl Address>) -> bool {
        self.is_banned_at(contact.id, contact.address.hosts())
    }

    /// Whether a node is banned by its id.
    #[must_use]
    pub fn is_id_banned(&self, id: NodeId) -> bool {
        self.is_banned_at(id, None)
    }

    pub(crate) fn is_banned_at(&self, id: NodeId, hosts: impl IntoIterator<Item = IpAddr>) -> bool {
        let now = self.now();
        let state = self.0.state.lock();
        let lists = [&state.timed, &state.listed];
        let is_host_banned = |ip| lists.iter().any(|bans| bans.has_host(now, ip));
        state.expelled.contains_key(&self.0.local)
            || state.expelled.contains_key(&id)
            || lists.iter().any(|bans| bans.has_id(now, id))
            || hosts.into_iter().any(is_host_banned)
    }

    /// Whether this node itself is [expelled](Self::expel).
    #[must_use]
    pub fn is_expelled(&self) -> bool {
        self.0.state.lock().expelled.contains_key(&self.0.local)
    }

    /// Whether a peer is [expelled](Self::expel).
    #[must_use]
    pub fn has_expelled(&self, peer: NodeId) -> bool {
        self.0.state.lock().expelled.contains_key(&peer)
    }

    /// The notice with which a peer is refused; usually empty.
    pub(crate) fn notice_for(&self, peer: NodeId) -> Bytes {
        let expelled = &self.0.state.lock().expelled;
        let notice = expelled.get(&self.0.local).or_else(|| expelled.get(&peer));
        notice.cloned().unwrap_or_default()
    }

    /// Whether the transport runs the exchange on its connections, and closes them, by itself.
    pub(super) fn is_in_transport(&self) -> bool {
        self.0.is_in_transport.load(Ordering::Relaxed)
    }

    pub(super) fn record(&self, peer: Applicant, access: Access) {
        let id = peer.id;
        let before = self.0.state.lock().peers.insert(peer, access);
        self.0.judged.notify_waiters();
        if before.is_some_and(|before| access < before) {
            self.0.restricted.send_replace(());
            if access == Access::Refused {
                self.disconnect(id);
            }
        }
    }

    fn admitted_peers(&self, matches: impl Fn(&Applicant) -> bool) -> Vec<Applicant> {
        let state = self.0.state.lock();
        let admitted = state
            .peers
            .iter()
            .filter(|peer| peer.access != Access::Refused);
        let applicants = admitted.map(|peer| &peer.applicant);
        applicants.filter(|peer| matches(peer)).cloned().collect()
    }

    /// An unknown peer in a banned subnet is disconnected at its next request.
    fn on_banned(&self, targets: impl IntoIterator<Item = BanTarget>) {
        self.0.restricted.send_replace(());
        let mut subnets = Vec::new();
        for target in targets {
            match target {
                BanTarget::Node(id) => self.disconnect(id),
                BanTarget::Subnet(_) => subnets.push(target),
            }
        }
        if !subnets.is_empty() {
            let subnets = Bans::from_iter(subnets);
            let now = self.now();
            for peer in self.admitted_peers(|peer| subnets.has_host(now, peer.address.ip())) {
                self.disconnect(peer.id);
            }
        }
    }

    pub(super) fn disconnect(&self, peer: NodeId) {
        if let Some(disconnect) = self.0.disconnect.get()
            && !self.is_in_transport()
        {
            disconnect(peer);
        }
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.0.started.elapsed()
    }
}

/// For a transport that applies the gate to its connections.
#[cfg(feature = "quic")]
impl Gate {
    pub(crate) fn attach_to_transport(&self) {
        self.0.is_in_transport.store(true, Ordering::Relaxed);
    }

    /// Waits until a peer or its host is refused.
    pub(crate) async fn refused(&self, peer: NodeId, host: Option<IpAddr>) {
        let mut restrictions = self.restrictions();
        while self.access_at(peer, host) != Some(Access::Refused)
            && host.is_none_or(|host| self.check_host(host).is_ok())
        {
            // `self` holds the sender.
            let _ = restrictions.changed().await;
        }
    }

    /// Waits until a peer is banned by its id.
    pub(crate) async fn banned(&self, peer: NodeId) {
        let mut restrictions = self.restrictions();
        while !self.is_id_banned(peer) {
            // `self` holds the sender.
            let _ = restrictions.changed().await;
        }
    }

    /// Waits until a peer is admitted, at least as a client.
    pub(crate) async fn admitted(&self, peer: NodeId) {
        loop {
            // Created first, so that no verdict is missed.
            let judged = self.0.judged.notified();
            if self.access_at(peer, None) >= Some(Access::Client) {
                return;
            }
            judged.await;
        }
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate")
            .field("has_rule", &self.has_rule())
            .finish_non_exhaustive()
    }
}
