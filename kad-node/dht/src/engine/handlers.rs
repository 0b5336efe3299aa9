//! Runs the application's handlers for the calls and queries of peers.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kad_core::limits::Source;
use kad_core::protocol::{CallAnswer, MAX_CALL_BYTES};
use kad_core::{Key, NodeId};
use kad_net::admission::Gate;
use kad_net::quic::Protocol;
use kad_net::semaphore::{FairSemaphore, Permit};
use tokio::time::timeout;

/// The time that a handler has for a call.
pub(crate) const CALL_DEADLINE: Duration = Duration::from_secs(10);

/// The time that a handler has for a query: half of the time for which a lookup waits.
const QUERY_DEADLINE: Duration = Duration::from_secs(2);

/// Requests of one protocol that are handled and answered concurrently, shared fairly between
/// subnets. They take 64 MiB at most. Full: the request is answered as busy.
pub(super) const MAX_RUNNING: usize = 128;

/// A request of a peer, as its [handler](crate::Builder::handler) gets it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Call {
    /// The proven id of the caller, which this node has admitted at least as a client.
    pub from: NodeId,
    /// The metadata of the caller, if it has introduced itself.
    pub metadata: Option<Bytes>,
    /// The key of a [query](crate::Node::query); `None` for a [call](crate::Node::call).
    pub key: Option<Key>,
    /// The request; at most 256 KiB.
    pub payload: Bytes,
}

type HandlerFn = Arc<dyn Fn(Call) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// The handlers of a builder.
#[derive(Clone, Default)]
pub(crate) struct HandlerList(BTreeMap<Protocol, HandlerFn>);

impl HandlerList {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn insert<F>(
        &mut self,
        protocol: Protocol,
        handler: impl Fn(Call) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Option<Bytes>> + Send + 'static,
    {
        self.0
            .insert(protocol, Arc::new(move |call| handler(call).boxed()));
    }
}

impl fmt::Debug for HandlerList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// The handlers of a running node.
pub(crate) struct Handlers {
    by_protocol: BTreeMap<String, Handler>,
    gate: Gate,
}

struct Handler {
    run: HandlerFn,
    /// Each protocol has its own permits, so that a hanging handler delays no other protocol.
    permits: Arc<FairSemaphore>,
    has_failed: AtomicBool,
}

/// A request that has its place at its handler, or its answer already.
pub(crate) struct AdmittedCall {
    handlers: Arc<Handlers>,
    from: NodeId,
    call: kad_core::protocol::Call,
    permit: Result<Permit, CallAnswer>,
}

impl Handlers {
    pub(crate) fn new(list: &HandlerList, gate: Gate) -> Self {
        let handler = |(protocol, run): (&Protocol, &HandlerFn)| {
            let handler = Handler {
                run: run.clone(),
                permits: FairSemaphore::new(MAX_RUNNING),
                has_failed: AtomicBool::new(false),
            };
            (protocol.to_string(), handler)
        };
        Self {
            by_protocol: list.0.iter().map(handler).collect(),
            gate,
        }
    }

    /// Takes a permit for a request. Keep the result until the answer is sent.
    pub(crate) fn admit(
        self: &Arc<Self>,
        from: NodeId,
        source: Source,
        call: kad_core::protocol::Call,
    ) -> AdmittedCall {
        let permit = match self.by_protocol.get(&call.protocol) {
            Some(handler) => handler.permits.take(source).ok_or(CallAnswer::Busy),
            None => Err(CallAnswer::NoHandler),
        };
        AdmittedCall {
            handlers: self.clone(),
            from,
            call,
            permit,
        }
    }
}

impl AdmittedCall {
    /// Whether the request counts against the limit of its handler.
    pub(crate) const fn has_permit(&self) -> bool {
        self.permit.is_ok()
    }

    /// Runs the handler. Logs only its first failure, as peers can cause any number of them.
    pub(crate) async fn answer(&self) -> CallAnswer {
        if let Err(answer) = &self.permit {
            // A node without a handler still routes the lookup of a query.
            if *answer == CallAnswer::Busy || self.call.key.is_none() {
                tracing::debug!(peer = ?self.from, protocol = ?self.call.protocol, reason = ?answer, "this node has refused a call");
            }
            return answer.clone();
        }
        let kad_core::protocol::Call {
            protocol,
            key,
            payload,
        } = &self.call;
        let handler = &self.handlers.by_protocol[protocol];
        let call = Call {
            from: self.from,
            metadata: self.handlers.gate.metadata(self.from),
            key: *key,
            payload: payload.clone(),
        };
        let deadline = key.map_or(CALL_DEADLINE, |_| QUERY_DEADLINE);
        // The call is inside the future, so that its panic is caught too.
        let running = AssertUnwindSafe(async { (handler.run)(call).await }).catch_unwind();
        let problem = match timeout(deadline, running).await {
            Ok(Ok(None)) => return CallAnswer::Nothing,
            Ok(Ok(Some(payload))) if payload.len() <= MAX_CALL_BYTES => {
                return CallAnswer::Payload(payload);
            }
            Ok(Ok(Some(_))) => "has returned more than 256 KiB",
            Ok(Err(_)) => "has panicked",
            Err(_) => "has missed its deadline",
        };
        if !handler.has_failed.swap(true, Ordering::Relaxed) {
            tracing::error!(protocol, peer = %self.from, "a handler {problem}; further failures are not logged");
        }
        CallAnswer::Failed
    }
}
