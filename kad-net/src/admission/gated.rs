//! A transport that exchanges requests only with admitted peers.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use futures::stream::{self, StreamExt as _};
use kad_core::limits::Source;
use kad_core::protocol::Failure;
use kad_core::{Access, Contact, NetworkId, NodeId};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::Instrument as _;

use super::exchange::PeerAddress;
use super::gate::MAX_RECHECKS;
use super::{AdmissionError, Applicant, Gate, InvalidGateConfig, Secret};
use crate::semaphore::FairSemaphore;
use crate::wire::admission::Introduce;
use crate::{Answer, Inbound, Reply as _, Transport, TransportError, TransportStats, WireAddress};

/// Introductions and refusals that are answered concurrently, shared fairly between subnets.
/// Full: the request is refused as busy.
const MAX_ANSWERS: usize = 256;

/// How long an answer waits for the metadata that was requested at the same time.
const METADATA_DELAY: Duration = Duration::from_millis(500);

/// How long a peer may take to prove a new secret, or to judge new metadata.
const REINTRODUCTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Peers outside of the routing table that get new metadata concurrently.
const MAX_OTHER_INTRODUCTIONS: usize = 32;

/// An exchange that concurrent requests share; set once it has succeeded.
type Exchange = OnceCell<()>;

/// The callback of [`Transport::request_with_progress`].
type Progress<'a> = &'a (dyn Fn(bool) + Sync);

/// Why a request over a [`Gated`] transport failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GatedError<E> {
    /// The inner transport has failed.
    #[error(transparent)]
    Transport(E),
    /// One end does not admit the other.
    #[error(transparent)]
    Admission(#[from] AdmissionError),
}

impl<E: TransportError> TransportError for GatedError<E> {
    fn failure(&self) -> Failure {
        match self {
            Self::Transport(error) => error.failure(),
            Self::Admission(error) => error.failure(),
        }
    }

    fn into_cause(self) -> Arc<dyn std::error::Error + Send + Sync> {
        match self {
            Self::Transport(error) => error.into_cause(),
            Self::Admission(error) => Arc::new(error),
        }
    }
}

/// Applies a [`Gate`] to a transport: runs the exchange, and passes on only the requests of admitted
/// peers. Its user has to treat a sender with [`Access::Client`] as one in client mode.
///
/// Unlike other transports, it reads the kind of each frame, and so carries only frames of the protocol.
pub struct Gated<T: Transport> {
    transport: Arc<T>,
    gate: Gate,
    /// The exchanges that this node has begun; at most one for each of its requests.
    exchanges: Mutex<HashMap<Contact<T::Address>, Weak<Exchange>>>,
    permits: Arc<FairSemaphore>,
    answers: Mutex<JoinSet<()>>,
}

impl<T: Transport> Gated<T> {
    /// Wraps a transport. A gate belongs to one transport.
    pub fn new(transport: Arc<T>, gate: Gate) -> Self {
        let weak = Arc::downgrade(&transport);
        gate.0.disconnect.get_or_init(|| {
            Box::new(move |peer| {
                if let Some(transport) = weak.upgrade() {
                    transport.disconnect(peer);
                }
            })
        });
        Self {
            transport,
            gate,
            exchanges: Mutex::default(),
            permits: FairSemaphore::new(MAX_ANSWERS),
            answers: Mutex::default(),
        }
    }

    /// The gate of this transport.
    #[must_use]
    pub const fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Replaces the [secret](Gate::require_secret). Peers that have proven none of its lines are asked for
    /// a new proof, so that they stay connected. Returns the number of those that are refused instead.
    ///
    /// # Cancel safety
    /// If the future is dropped, peers with the old secret keep their connections.
    pub async fn change_secret(&self, secret: Secret) -> usize
    where
        T::Address: From<SocketAddr>,
    {
        self.gate.require_secret(secret);
        self.introduce_again(self.gate.outdated_peers(), MAX_RECHECKS)
            .await;

        let refused = self.gate.outdated_peers();
        let count = refused.len();
        for peer in refused {
            self.gate.record(peer, Access::Refused);
        }
        count
    }

    /// Replaces the [metadata](super::GateConfig::metadata) of this node, and presents it to the known
    /// peers. A peer that does not answer within 5 s sees it with the next request.
    ///
    /// # Errors
    /// If the metadata is too long. Nothing has changed.
    pub async fn set_metadata(&self, metadata: Bytes) -> Result<(), InvalidGateConfig>
    where
        T::Address: From<SocketAddr>,
    {
        // Any stranger may be among the other peers, and its dial may hang.
        let (in_use, others) = self.gate.replace_metadata(metadata)?;
        let others = timeout(
            REINTRODUCTION_TIMEOUT,
            self.introduce_again(others, MAX_OTHER_INTRODUCTIONS),
        );
        let _ = tokio::join!(self.introduce_again(in_use, MAX_RECHECKS), others);
        Ok(())
    }

    /// Repeats the exchange with these peers. The gate has the results.
    async fn introduce_again(&self, peers: Vec<Applicant>, concurrency: usize)
    where
        T::Address: From<SocketAddr>,
    {
        let introduce = |peer: Applicant| async move {
            let _ = timeout(REINTRODUCTION_TIMEOUT, self.introduce(&peer.contact())).await;
        };
        stream::iter(peers)
            .for_each_concurrent(concurrency, introduce)
            .await;
    }

    /// A contact with the address that the transport has proven, if it knows a better address.
    fn confirmed(&self, to: &Contact<T::Address>) -> Contact<T::Address> {
        let confirmed = self.transport.confirmed_address(to);
        Contact::new(to.id, confirmed.unwrap_or_else(|| to.address.clone()))
    }

    /// Whether a direct path leads to a peer. It connects to a peer with a locator, to find that out.
    ///
    /// # Errors
    /// If the peer cannot be reached.
    pub async fn has_host(&self, to: &Contact<T::Address>) -> Result<bool, GatedError<T::Error>> {
        let has_host = || !PeerAddress::of(&self.confirmed(to)).is_relayed;
        if to.address.locator().is_none() || has_host() {
            return Ok(true);
        }
        self.transport
            .establish(to)
            .await
            .map_err(GatedError::Transport)?;
        Ok(has_host())
    }

    /// Fails if the host of a peer is refused. A locator says nothing about the host that a dial reaches.
    fn check_located(&self, to: &Contact<T::Address>) -> Result<(), AdmissionError> {
        if to.address.locator().is_none() {
            return Ok(());
        }
        self.gate.check_bans(PeerAddress::of(&self.confirmed(to)))
    }

    /// Fails if a peer must not call this node from its host.
    fn check_sender(&self, from: &Contact<T::Address>) -> Result<(), AdmissionError> {
        if self.gate.is_in_transport() {
            return Ok(());
        }
        self.gate.check_sender(PeerAddress::of(from))
    }

    /// Whether the exchange with a peer has to come before the next request.
    fn must_introduce_to(&self, peer: NodeId) -> bool {
        self.gate.introduces_first() && !self.gate.is_in_transport() && !self.gate.knows(peer)
    }

    /// Runs the exchange. Concurrent calls share it.
    async fn introduce(&self, to: &Contact<T::Address>) -> Result<(), GatedError<T::Error>> {
        let shared = {
            let mut exchanges = self.exchanges.lock();
            exchanges.retain(|_, exchange| exchange.strong_count() > 0);
            let running = exchanges.get(to).and_then(Weak::upgrade);
            let shared = running.unwrap_or_default();
            exchanges.insert(to.clone(), Arc::downgrade(&shared));
            shared
        };
        let exchange = || async {
            let metadata = self.gate.own_metadata();
            let answer = self
                .send(to, self.gate.first_request(to.id), &|_| ())
                .await?;
            let peer = Applicant::of(&self.confirmed(to));
            if let Some(second) = self.gate.on_introduction(peer, &answer.frame).await? {
                self.send(to, second, &|_| ()).await?;
            }
            self.gate.on_presented(to.id, &metadata);
            Ok(())
        };
        shared.get_or_try_init(exchange).await.copied()
    }

    async fn introduce_and_send(
        &self,
        to: &Contact<T::Address>,
        frame: Bytes,
        progress: Progress<'_>,
    ) -> Result<Answer, GatedError<T::Error>> {
        self.introduce(to).await?;
        self.gate.check_request(to.id, &frame)?;
        self.send(to, frame, progress).await
    }

    /// Runs the exchange beside the request, so that the metadata costs no round trip.
    async fn send_while_introducing(
        &self,
        to: &Contact<T::Address>,
        frame: Bytes,
        progress: Progress<'_>,
    ) -> Result<Answer, GatedError<T::Error>> {
        let exchange = pin!(self.introduce(to));
        let request = pin!(self.send(to, frame, progress));
        match select(exchange, request).await {
            Either::Left((_, request)) => request.await,
            Either::Right((answer, exchange)) => {
                let answer = answer?;
                // The next request repeats a failed exchange.
                let _ = timeout(METADATA_DELAY, exchange).await;
                Ok(answer)
            }
        }
    }

    async fn send(
        &self,
        to: &Contact<T::Address>,
        frame: Bytes,
        progress: Progress<'_>,
    ) -> Result<Answer, GatedError<T::Error>> {
        if to.address.locator().is_some() {
            self.gate.on_calling(to.id);
            Box::pin(self.has_host(to)).await?;
            self.check_located(to)?;
        }

        let answer = self.transport.request_with_progress(to, frame, progress);
        let answer = answer.await.map_err(GatedError::Transport)?;
        self.gate.check_answer(&answer.frame)?;
        // A second dial may have found another path.
        self.check_located(to)?;
        Ok(answer)
    }

    /// Whether a peer may have refused a request only because it has no verdict on this node.
    fn may_lack_verdict(&self, error: &GatedError<T::Error>) -> bool {
        match error {
            GatedError::Admission(error) => *error == AdmissionError::Refused,
            GatedError::Transport(error) => {
                error.failure() == Failure::Refused && !self.gate.is_in_transport()
            }
        }
    }

    /// Answers an introduction, or refuses a request, in a task of its own.
    fn answer(&self, inbound: Inbound<T::Address, T::Reply>) {
        let Inbound { from, frame, reply } = inbound;
        let Some(permit) = self.permits.take(Source::of(&from)) else {
            return;
        };
        let request = self
            .check_sender(&from)
            .map(|()| Introduce::decode_tagged(&frame));
        let gate = self.gate.clone();
        let mut answers = self.answers.lock();
        // The panic hook has logged the message of a panic.
        while answers.try_join_next().is_some() {}
        let answering = async move {
            let _permit = permit;
            let result = match request {
                Ok(Ok(request)) => gate.on_introduce(Applicant::of(&from), request).await,
                // The peer introduces itself, and repeats the request.
                Ok(Err(_)) if gate.access_of_sender(&from).is_none() => {
                    let refusal = gate.refusal_for(from.id, AdmissionError::Excluded);
                    return reply.send(refusal).await;
                }
                Ok(Err(_)) => Err(AdmissionError::Malformed),
                Err(cause) => Err(cause),
            };
            if let Err(error) = &result {
                tracing::debug!(peer = ?from.id, address = ?from.address, reason = %error, "this node has refused a peer");
            }
            match result {
                Ok(introduction) => reply.send(introduction).await,
                // The dropped reply answers *busy*.
                Err(AdmissionError::Undecided) => {}
                Err(cause) => {
                    let address = PeerAddress::of(&from).address;
                    gate.on_refusal("this node has refused a peer", cause, address);
                    reply.send(gate.refusal_for(from.id, cause)).await;
                    // Closing the connection could lose a notice.
                    if gate.notice_for(from.id).is_empty() {
                        gate.disconnect(from.id);
                    }
                }
            }
        };
        answers.spawn(answering.in_current_span());
    }
}

impl<T: Transport> Transport for Gated<T> {
    type Address = T::Address;
    type Reply = T::Reply;
    type Error = GatedError<T::Error>;

    fn local(&self) -> Contact<T::Address> {
        self.transport.local()
    }

    fn network(&self) -> Option<NetworkId> {
        self.transport.network()
    }

    async fn identify(&self, address: &T::Address) -> Result<Contact<T::Address>, Self::Error> {
        let contact = self.transport.identify(address).await;
        let contact = contact.map_err(GatedError::Transport)?;
        if self.gate.is_banned(&contact) {
            return Err(self.gate.ban_error().into());
        }
        if contact.id == self.local().id {
            return Ok(contact);
        }

        self.check_located(&contact)?;
        if self.must_introduce_to(contact.id) {
            self.introduce(&contact).await?;
        }
        Ok(contact)
    }

    async fn request(&self, to: &Contact<T::Address>, frame: Bytes) -> Result<Answer, Self::Error> {
        self.request_with_progress(to, frame, &|_| ()).await
    }

    async fn request_with_progress(
        &self,
        to: &Contact<T::Address>,
        frame: Bytes,
        progress: Progress<'_>,
    ) -> Result<Answer, Self::Error> {
        if self.gate.is_banned(to) {
            return Err(self.gate.ban_error().into());
        }
        // The exchange is rare, and its futures would enlarge the future of each request.
        if self.must_introduce_to(to.id) {
            return Box::pin(self.introduce_and_send(to, frame, progress)).await;
        }
        if self.gate.knows(to.id) {
            self.gate.check_request(to.id, &frame)?;
        }
        let result = if self.gate.owes_metadata_to(to.id) {
            Box::pin(self.send_while_introducing(to, frame.clone(), progress)).await
        } else {
            self.send(to, frame.clone(), progress).await
        };
        match result {
            Err(error) if self.may_lack_verdict(&error) => {
                Box::pin(self.introduce_and_send(to, frame, progress)).await
            }
            result => result,
        }
    }

    async fn establish(&self, to: &Contact<T::Address>) -> Result<(), Self::Error> {
        self.transport
            .establish(to)
            .await
            .map_err(GatedError::Transport)
    }

    fn confirmed_address(&self, to: &Contact<T::Address>) -> Option<T::Address> {
        self.transport.confirmed_address(to)
    }

    fn add_confirmed_addresses(&self, contact: &mut Contact<T::Address>) {
        self.transport.add_confirmed_addresses(contact);
    }

    fn disconnect(&self, peer: NodeId) {
        self.transport.disconnect(peer);
    }

    async fn accept(&self) -> Option<Inbound<T::Address, T::Reply>> {
        loop {
            let inbound = self.transport.accept().await?;
            let is_admitted = self.gate.access_of_sender(&inbound.from) >= Some(Access::Client)
                && self.check_sender(&inbound.from).is_ok();
            if is_admitted && !Introduce::is_kind_of(&inbound.frame) {
                return Some(inbound);
            }
            self.answer(inbound);
        }
    }

    async fn close(&self) {
        let mut answers = std::mem::take(&mut *self.answers.lock());
        answers.shutdown().await;
        self.transport.close().await;
    }

    fn stats(&self) -> TransportStats {
        self.transport.stats()
    }
}

impl<T: Transport> fmt::Debug for Gated<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gated")
            .field("local", &self.local())
            .field("gate", &self.gate)
            .finish_non_exhaustive()
    }
}
