//! The steps of the exchange at both ends. The caller of these functions carries the frames.

use std::net::SocketAddr;

use bytes::Bytes;
use kad_core::protocol::Rejection;
use kad_core::routing::Subnets;
use kad_core::{Access, Contact, NodeId};

use super::{AdmissionError, Applicant, Gate};
use crate::WireAddress;
use crate::wire::Codec;
use crate::wire::admission::{Introduce, Introduction, NO_VALID_TAG, Tagged};

/// A peer, before its metadata is known.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerAddress {
    pub(crate) id: NodeId,
    /// As [`Applicant::address`].
    pub(crate) address: SocketAddr,
    pub(crate) is_relayed: bool,
}

impl PeerAddress {
    pub(super) fn of(contact: &Contact<impl WireAddress>) -> Self {
        let is_relayed = contact.address.subnets() == Some(Subnets::UNKNOWN_HOST);
        let unspecified = ([0; 4], 0).into();
        let first = contact.address.sockets().first().filter(|_| !is_relayed);
        Self {
            id: contact.id,
            address: first.copied().unwrap_or(unspecified),
            is_relayed,
        }
    }
}

/// Its metadata is empty.
impl From<PeerAddress> for Applicant {
    fn from(peer: PeerAddress) -> Self {
        Self {
            id: peer.id,
            address: peer.address,
            is_relayed: peer.is_relayed,
            locator: None,
            metadata: Bytes::new(),
        }
    }
}

impl Applicant {
    /// A peer whose metadata is not known yet.
    pub(super) fn of(contact: &Contact<impl WireAddress>) -> Self {
        Self {
            locator: contact.address.locator().cloned(),
            ..PeerAddress::of(contact).into()
        }
    }

    pub(super) fn contact<A: WireAddress + From<SocketAddr>>(&self) -> Contact<A> {
        let address = A::from(self.address);
        match self.locator.clone() {
            Some(locator) => Contact::new(self.id, address.with_locator(locator)),
            None => Contact::new(self.id, address),
        }
    }

    const fn peer_address(&self) -> PeerAddress {
        PeerAddress {
            id: self.id,
            address: self.address,
            is_relayed: self.is_relayed,
        }
    }
}

impl Gate {
    /// Whether this node has to complete the exchange before it sends other requests.
    pub(crate) fn introduces_first(&self) -> bool {
        self.needs_introduction() || self.0.config.proof.is_some()
    }

    /// Whether the peer has introduced itself, and is admitted.
    pub(super) fn knows(&self, peer: NodeId) -> bool {
        self.metadata(peer).is_some()
    }

    /// The access of the sender of a request; `None` if it has to introduce itself, also because the
    /// rule has judged it at another host. A transport with connections has judged each of them.
    pub(super) fn access_of_sender(&self, from: &Contact<impl WireAddress>) -> Option<Access> {
        let access = self.access(from)?;
        if access == Access::Refused || !self.has_rule() || self.is_in_transport() {
            return Some(access);
        }
        let sender = PeerAddress::of(from);
        let judged_at = self.0.state.lock().peers.get(from.id)?.applicant.address;
        (sender.is_relayed || judged_at.ip() == sender.address.ip()).then_some(access)
    }

    /// The first request of a caller.
    pub(crate) fn first_request(&self, callee: NodeId) -> Bytes {
        let request = match self.0.config.proof.clone() {
            Some(proof) => Introduce::Proof(proof),
            None => Introduce::Metadata(self.own_metadata()),
        };
        encoded(request.encode_with(&self.tags_for(callee)))
    }

    /// Judges the callee by its answer to the first request. Returns the second request, if the
    /// first one was a proof.
    pub(crate) async fn on_introduction(
        &self,
        peer: Applicant,
        answer: &Bytes,
    ) -> Result<Option<Bytes>, AdmissionError> {
        let id = peer.id;
        self.check_answer(answer)?;
        let (metadata, tags) = match Introduction::decode_tagged(answer) {
            Ok(Tagged {
                message: Introduction::Metadata(metadata),
                tags,
            }) => (metadata, tags),
            // An implementation without the exchange has no metadata.
            _ if Codec::rejection_in(answer) == Some(Rejection::Unsupported) => Default::default(),
            _ => return Err(AdmissionError::Malformed),
        };
        self.judge(peer, metadata, tags).await?;

        let second = || {
            let request = Introduce::Metadata(self.own_metadata());
            encoded(request.encode_with(&self.tags_for(id)))
        };
        Ok(self.0.config.proof.is_some().then(second))
    }

    /// Judges a caller by its request, and returns the answer with the metadata of this node.
    pub(crate) async fn on_introduce(
        &self,
        peer: Applicant,
        request: Tagged<Introduce>,
    ) -> Result<Bytes, AdmissionError> {
        let id = peer.id;
        let Tagged { message, tags } = request;
        match message {
            Introduce::Metadata(metadata) => self.judge(peer, metadata, tags).await?,
            Introduce::Proof(proof) => self.judge_proof(peer.peer_address(), proof, &tags).await?,
        }

        let answer = Introduction::Metadata(self.own_metadata());
        Ok(encoded(answer.encode_with(&self.tags_for(id))))
    }

    /// The answer to a peer that is not admitted.
    pub(super) fn refusal_for(&self, peer: NodeId, cause: AdmissionError) -> Bytes {
        let refusal = Introduction::NotAdmitted(self.notice_for(peer));
        encoded(match cause {
            AdmissionError::OtherSecret => refusal.encode_with(NO_VALID_TAG),
            _ => refusal.encode(),
        })
    }

    /// Fails if the answer to any request is a refusal.
    pub(super) fn check_answer(&self, answer: &Bytes) -> Result<(), AdmissionError> {
        if !Introduction::is_refusal(answer) {
            return Ok(());
        }
        if let Ok(Tagged { message, tags }) = Introduction::decode_tagged(answer)
            && let Introduction::NotAdmitted(notice) = message
        {
            self.on_notice(&notice);
            if tags == NO_VALID_TAG {
                return Err(AdmissionError::OtherSecret);
            }
        }
        Err(AdmissionError::Refused)
    }

    /// Fails if a request must not be sent to this peer. A client gets only the requests that make
    /// it neither a result nor a holder.
    pub(crate) fn check_request(&self, peer: NodeId, frame: &[u8]) -> Result<(), AdmissionError> {
        let is_for_clients = Codec::is_direct_call(frame) || Introduce::is_kind_of(frame);
        match self.access_at(peer, None) {
            Some(Access::Full) => Ok(()),
            Some(Access::Client) if is_for_clients => Ok(()),
            Some(Access::Client | Access::Refused) => Err(self.ban_error()),
            None => Err(AdmissionError::Undecided),
        }
    }

    /// Applies the notice in a refusal, if the rule accepts it.
    pub(crate) fn on_notice(&self, notice: &[u8]) {
        if let Some(rule) = &self.0.config.rule
            && !notice.is_empty()
            && let Some(id) = rule.verify_notice(notice)
        {
            self.expel(id, Bytes::copy_from_slice(notice));
        }
    }

    async fn judge(
        &self,
        applicant: Applicant,
        metadata: Bytes,
        tags: Bytes,
    ) -> Result<(), AdmissionError> {
        let peer = applicant.peer_address();
        self.check_bans(peer)?;
        self.check_tags(peer, &tags)?;
        self.apply_rule(Applicant {
            metadata,
            ..applicant
        })
        .await?;

        if let Some(known) = self.0.state.lock().peers.get(peer.id) {
            known.tags = tags.clone();
        }
        // The secret may have changed while the rule decided.
        self.check_tags(peer, &tags)
    }

    async fn apply_rule(&self, applicant: Applicant) -> Result<(), AdmissionError> {
        if self.has_verdict_on(&applicant) {
            return Ok(());
        }
        let _judging = self.0.judging.read().await;
        let access = match &self.0.config.rule {
            Some(rule) => rule.judge(applicant.clone()).await,
            None => Some(Access::Full),
        };
        let access = access.ok_or(AdmissionError::Undecided)?;
        self.record(applicant, access);
        match access {
            Access::Refused => Err(AdmissionError::Excluded),
            Access::Client | Access::Full => Ok(()),
        }
    }

    /// Whether the peer is admitted with this metadata and host. The host that a relay reports does
    /// not change a verdict, as the relay may lie.
    fn has_verdict_on(&self, peer: &Applicant) -> bool {
        let mut state = self.0.state.lock();
        state.peers.get(peer.id).is_some_and(|known| {
            let is_same_host =
                !known.applicant.is_relayed && known.applicant.address.ip() == peer.address.ip();
            known.access != Access::Refused
                && known.applicant.metadata == peer.metadata
                && (is_same_host || peer.is_relayed)
        })
    }

    async fn judge_proof(
        &self,
        peer: PeerAddress,
        proof: Bytes,
        tags: &[u8],
    ) -> Result<(), AdmissionError> {
        self.check_bans(peer)?;
        self.check_tags(peer, tags)?;
        let Some(rule) = &self.0.config.rule else {
            return Ok(());
        };
        match rule.accepts_proof(peer.id, proof).await {
            Some(true) => Ok(()),
            Some(false) => Err(AdmissionError::Excluded),
            None => Err(AdmissionError::Undecided),
        }
    }

    pub(crate) fn check_bans(&self, peer: PeerAddress) -> Result<(), AdmissionError> {
        if self.is_banned_at(peer.id, [peer.address.ip()]) {
            return Err(self.ban_error());
        }
        self.check_host(peer.address.ip())
    }

    /// The error of a request to a banned peer. An expelled node must not conclude that it is the
    /// only node left.
    pub(crate) fn ban_error(&self) -> AdmissionError {
        if self.is_expelled() {
            AdmissionError::Refused
        } else {
            AdmissionError::Excluded
        }
    }
}

fn encoded(frame: Result<Bytes, crate::wire::EncodeError>) -> Bytes {
    frame.expect("the gate has checked the lengths of its metadata, proof and notices")
}
