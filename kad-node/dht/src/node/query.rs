//! One request of the application to the nodes on the way to a key.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream};
use kad_core::outcome::{self, QueryStats};
use kad_core::protocol::CallAnswer;
use kad_core::{Command, Contact, Key, QueryError};
use kad_net::admission::Gate;
use kad_net::quic::{NodeAddress, Protocol};
use tokio::sync::mpsc;

use super::{CallError, Node};
use crate::NodeError;

/// Answers that wait to be read, 32 MiB at most. A lookup among honest peers asks a third as many
/// nodes. Full: the query ends with [`CallError::Unread`].
const MAX_UNREAD: usize = 128;

/// The answer of one node to a [query](Node::query).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerAnswer {
    /// The node, whose id is proven. A [call](Node::call) to it needs no lookup.
    pub from: Contact<NodeAddress>,
    /// Its [metadata](crate::Builder::metadata), if it is known.
    pub metadata: Option<Bytes>,
    /// What its handler has returned. Any node may answer, so verify it.
    pub payload: Bytes,
}

/// The answers to a [query](Node::query), as a stream in the order of their arrival. An error is the
/// last item. Dropping the stream ends the query.
///
/// A stream is empty only if no node had an answer. If handlers were busy, have failed or have
/// returned too many bytes, and no other node has answered, the stream ends with their error.
#[must_use = "a query starts when its stream is polled"]
pub struct Answers {
    /// `None` once the lookup has ended.
    lookup: Option<BoxFuture<'static, Result<QueryStats, CallError>>>,
    answers: mpsc::Receiver<(Contact<NodeAddress>, CallAnswer)>,
    gate: Gate,
    /// The error of the lookup, which follows the answers.
    error: Option<CallError>,
    stats: Option<QueryStats>,
    failed_handlers: usize,
    has_answer: bool,
    /// The latest failure of a handler, which is the result of a query without any answer.
    handler_error: Option<CallError>,
}

impl Answers {
    /// The requests and the time that the lookup took; `None` until it has ended without an error.
    #[must_use]
    pub const fn stats(&self) -> Option<QueryStats> {
        self.stats
    }

    /// The nodes so far whose handler was busy or has failed. Like the nodes that did not
    /// [respond](QueryStats::failures), they may have had an answer.
    #[must_use]
    pub const fn failed_handlers(&self) -> usize {
        self.failed_handlers
    }
}

impl Stream for Answers {
    type Item = Result<PeerAnswer, CallError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if let Some(lookup) = &mut this.lookup
            && let Poll::Ready(result) = lookup.poll_unpin(context)
        {
            this.lookup = None;
            this.stats = result.as_ref().ok().copied();
            this.error = result.err();
            this.answers.close();
        }
        while let Some((from, answer)) = ready!(this.answers.poll_recv(context)) {
            let CallAnswer::Payload(payload) = answer else {
                this.failed_handlers += 1;
                this.handler_error = Some(match answer {
                    CallAnswer::Busy => CallError::Busy,
                    _ => CallError::HandlerFailed,
                });
                continue;
            };
            this.has_answer = true;
            let metadata = this.gate.metadata(from.id);
            return Poll::Ready(Some(Ok(PeerAnswer {
                from,
                metadata,
                payload,
            })));
        }

        let handler_error = this.handler_error.take().filter(|_| !this.has_answer);
        Poll::Ready(this.error.take().or(handler_error).map(Err))
    }
}

impl fmt::Debug for Answers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answers")
            .field("stats", &self.stats)
            .finish_non_exhaustive()
    }
}

impl Node {
    /// Sends a request of at most 256 KiB to the [handlers](crate::Builder::handler) of the nodes on
    /// the way to a key, and returns their answers. It costs the requests of one lookup, and ends once
    /// the k closest nodes have responded, or after 60 s.
    ///
    /// Nodes without a handler or an answer only route the lookup. This node's own handler is not
    /// asked. A handler that takes much longer than a round trip makes the lookup ask further nodes.
    ///
    /// ```
    /// # use kad_dht as kad_node;
    /// # use futures::TryStreamExt as _;
    /// # use kad_node::{Bytes, CallError, Key, Node, Protocol};
    /// async fn find(node: &Node, pieces: &Protocol, key: Key) -> Result<Option<Bytes>, CallError> {
    ///     let mut answers = node.query(key, pieces, "");
    ///     while let Some(answer) = answers.try_next().await? {
    ///         if blake3::hash(&answer.payload) == key.to_bytes() {
    ///             return Ok(Some(answer.payload));
    ///         }
    ///     }
    ///     Ok(None)
    /// }
    /// ```
    ///
    /// # Errors
    /// The stream ends with [`CallError::TooLarge`], with [`CallError::Unread`], or with
    /// [`CallError::Node`] if no node is known or none has responded.
    pub fn query(&self, key: Key, protocol: &Protocol, payload: impl Into<Bytes>) -> Answers {
        let (sender, answers) = mpsc::channel(MAX_UNREAD);
        let engine = self.inner.engine.with_peer_answers(sender);
        let protocol = protocol.to_string();
        let payload = payload.into();
        let lookup = async move {
            CallError::check_size(&payload)?;
            let command = Command::Query {
                key,
                protocol,
                payload,
            };
            match engine.ask::<outcome::Closest<NodeAddress>>(command).await {
                Ok((_, stats)) => Ok(stats),
                Err(NodeError::Query(QueryError::Incomplete)) => Err(CallError::Unread),
                Err(error) => Err(error.into()),
            }
        };
        Answers {
            lookup: Some(lookup.boxed()),
            answers,
            gate: self.inner.gate.clone(),
            error: None,
            stats: None,
            failed_handlers: 0,
            has_answer: false,
            handler_error: None,
        }
    }
}
