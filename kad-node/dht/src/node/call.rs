//! One request of the application to one peer.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kad_core::limits::Source;
use kad_core::protocol::{Call, CallAnswer, Failure, MAX_CALL_BYTES, Request, Response};
use kad_core::{Contact, NodeId};
use kad_net::Transport as _;
use kad_net::quic::{self, NodeAddress, Protocol, QuicError};
use tokio::time::timeout;

use super::{ConnectError, Destination, Node};
use crate::NodeError;
use crate::engine::call_streams;
use crate::spans;
use crate::transport::DynError;

/// The time for a call: a failed dial, a path through a relay, and the deadline of the handler.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a [call](Node::call) or a [query](Node::query) has failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The request has this number of bytes. Nothing was sent.
    #[error("the request has {0} bytes; shorten it to {MAX_CALL_BYTES}")]
    TooLarge(usize),
    /// No address of the peer was found. Nothing was sent.
    #[error("the node {0} was not found: check the id, and that the node is running")]
    NotFound(NodeId),
    /// The peer does not admit this node. Its handler has not run, unless the peer has refused this
    /// node during the call.
    #[error("the peer does not admit this node")]
    NotAdmitted,
    /// The rule or a ban of this node refuses the peer. Nothing was sent, unless the refusal came
    /// during the call.
    #[error("this node does not admit the peer")]
    Excluded,
    /// The peer has no handler for the protocol.
    #[error("the peer has no handler for this protocol")]
    NoHandler,
    /// The peer has too many requests, and its handler has not run. Without QUIC, this is also the
    /// error if the peer has refused this node while its handler was running.
    #[error("the peer is busy; try again later")]
    Busy,
    /// The handler has returned `None`.
    #[error("the handler of the peer has no answer")]
    NoAnswer,
    /// The handler has panicked, has missed its deadline, or has returned too many bytes.
    #[error("the handler of the peer has failed, has timed out, or has returned over 256 KiB")]
    HandlerFailed,
    /// No answer has arrived within 30 s. The handler may have run.
    #[error("no answer in {} seconds", CALL_TIMEOUT.as_secs())]
    Timeout,
    /// The peer was not reached, the exchange broke off, or the answer is invalid. The handler may
    /// have run.
    #[error(transparent)]
    Transport(Arc<dyn Error + Send + Sync>),
    /// A query has ended early, because 128 of its answers were waiting to be read.
    #[error("the query has ended, as its answers were not read in time")]
    Unread,
    /// A lookup has failed, or the node has stopped.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl CallError {
    fn transport(cause: impl Error + Send + Sync + 'static) -> Self {
        Self::Transport(Arc::new(cause))
    }

    pub(super) const fn check_size(payload: &Bytes) -> Result<(), Self> {
        if payload.len() > MAX_CALL_BYTES {
            return Err(Self::TooLarge(payload.len()));
        }
        Ok(())
    }

    fn of_exchange(error: DynError) -> Self {
        match error.failure {
            Failure::Refused => Self::NotAdmitted,
            Failure::Excluded => Self::Excluded,
            Failure::Busy => Self::Busy,
            _ => Self::Transport(error.cause),
        }
    }

    fn of_connect(error: ConnectError) -> Self {
        match error {
            ConnectError::NotFound { id } | ConnectError::Stopped { id } => Self::NotFound(id),
            ConnectError::Node(error) => Self::Node(error),
            ConnectError::Transport(quic::ConnectError::NotAdmitted) => Self::NotAdmitted,
            ConnectError::Transport(quic::ConnectError::Excluded) => Self::Excluded,
            ConnectError::Transport(quic::ConnectError::NotListening { .. }) => Self::NoHandler,
            ConnectError::Transport(quic::ConnectError::Busy) => Self::Busy,
            other => Self::transport(other),
        }
    }
}

impl Node {
    /// Sends a request of at most 256 KiB to the [handler](crate::Builder::handler) of one peer, and
    /// returns its answer. It takes at most 30 s.
    ///
    /// A [`Contact`], or the id of a peer that is in the routing table or connected, costs one
    /// request and no lookup. Any other id is looked up. Over QUIC, a peer that cannot be dialled is
    /// reached as by [`connect`](Node::connect), also behind a NAT. A call to this node's own id runs
    /// its own handler. At most 32 calls to one peer are in flight, and further calls wait.
    ///
    /// A request is sent again if an idle connection turns out to be dead, so a handler can rarely
    /// get one request twice.
    ///
    /// # Errors
    /// [`CallError`], whose variants say whether the handler may have run.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request. The handler may still run.
    pub async fn call(
        &self,
        peer: impl Into<Destination>,
        protocol: &Protocol,
        payload: impl Into<Bytes>,
    ) -> Result<Bytes, CallError> {
        let call = Call {
            protocol: protocol.to_string(),
            key: None,
            payload: payload.into(),
        };
        let peer = peer.into();
        let span = self.open_span(|| tracing::debug_span!("call", peer = ?peer.id, ?protocol));
        spans::run(span, self.call_in_time(peer, call)).await
    }

    async fn call_in_time(&self, peer: Destination, call: Call) -> Result<Bytes, CallError> {
        CallError::check_size(&call.payload)?;
        let answer = timeout(CALL_TIMEOUT, self.send_call(peer, call)).await;
        match answer.map_err(|_| CallError::Timeout)?? {
            CallAnswer::Payload(payload) => Ok(payload),
            CallAnswer::Nothing => Err(CallError::NoAnswer),
            CallAnswer::NoHandler => Err(CallError::NoHandler),
            CallAnswer::Busy => Err(CallError::Busy),
            CallAnswer::Failed => Err(CallError::HandlerFailed),
        }
    }

    async fn send_call(&self, peer: Destination, call: Call) -> Result<CallAnswer, CallError> {
        if peer.id == self.id() {
            let call = self.inner.handlers.admit(peer.id, Source::UNKNOWN, call);
            return Ok(call.answer().await);
        }
        if self.inner.gate.is_id_banned(peer.id) && !self.inner.gate.is_expelled() {
            return Err(CallError::Excluded);
        }
        let _permit = self.inner.call_limits.acquire(peer.id).await;
        let codec = &self.inner.codec;
        let request = Request::Call(call);
        let frame = codec.encode_request(self.now(), self.is_client(), &request);
        let answer = self
            .exchange_call(peer, frame.map_err(CallError::transport)?)
            .await?;
        match codec.decode_response::<NodeAddress>(self.now(), answer, &request) {
            Ok(Response::Called { answer, .. }) => Ok(answer),
            // Another implementation may reject all calls.
            Ok(_) => Ok(CallAnswer::NoHandler),
            Err(error) => Err(CallError::transport(error)),
        }
    }

    async fn exchange_call(&self, peer: Destination, frame: Bytes) -> Result<Bytes, CallError> {
        let id = peer.id;
        let has_quic = self.inner.quic.is_some();
        let mut contact = match peer.address {
            Some(address) => Some(Contact::new(id, address)),
            None => self.known_contact(id).await?,
        };
        if contact.is_none() && !has_quic {
            contact = self.find_node(id).await?.and_then(|found| found.contact);
        }
        if let Some(contact) = contact {
            let answer = self.inner.transport.request(&contact, frame.clone()).await;
            match answer.map_err(DynError::new) {
                // In a closed network, the request has tried all paths already.
                Err(error) if has_dial_failed(&error) && has_quic && !self.inner.is_linked => {}
                Err(error) => return Err(CallError::of_exchange(error)),
                Ok(answer) => return Ok(answer.frame),
            }
        }

        if !has_quic {
            return Err(CallError::NotFound(id));
        }
        let connection = Box::pin(self.connect(id, call_streams::protocol())).await;
        let connection = connection.map_err(CallError::of_connect)?;
        let answer = call_streams::exchange(&connection, &frame).await;
        answer.map_err(CallError::transport)
    }
}

/// Whether QUIC has not reached the peer at its address, and has sent no request.
fn has_dial_failed(error: &DynError) -> bool {
    matches!(
        error.cause.downcast_ref(),
        Some(
            QuicError::Unreachable { .. }
                | QuicError::NoSocket
                | QuicError::OtherNetwork
                | QuicError::WrongIdentity { .. }
        )
    )
}
