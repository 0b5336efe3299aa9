//! The spans that say which node an event belongs to.
//!
//! The tasks of a node run in its span. An operation runs in the span of its caller instead, so a
//! second span with the same name and field stands between the caller and the operation. Either way,
//! an event is within `node{id=…}`. `kad-core` opens the spans of the operations that it runs.

use std::error::Error;

use futures::FutureExt as _;
use kad_core::{ErrorChain, NodeId};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{Instrument as _, Span, debug_span, error_span, field};

/// The span of a starting node, which gets its id from [`set_id`]. Its level enables it whenever any
/// event of the node is logged.
pub(crate) fn node() -> Span {
    error_span!("node", id = field::Empty)
}

pub(crate) fn set_id(node: &Span, id: NodeId) {
    node.record("id", field::debug(id));
}

/// The parent for the span of an operation that `caller` starts at the node with this id and span.
pub(crate) fn node_within(caller: &Span, node: &Span, id: NodeId) -> Span {
    if caller.is_none() || caller == node {
        return node.clone();
    }
    debug_span!(parent: caller, "node", ?id)
}

/// Runs an operation that bypasses the state machine in its span, and logs its closing event.
// The future of an `async fn` would have space for two copies of the operation.
pub(crate) fn run<T, E: Error>(
    span: Span,
    operation: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, E>> {
    let began = Instant::now();
    let log_end = move |result: &Result<T, E>| {
        let error = result.as_ref().err();
        let outcome = if error.is_some() { "failed" } else { "ended" };
        tracing::debug!(
            elapsed = ?began.elapsed(),
            error = error.map(|error| field::display(ErrorChain(error))),
            "the operation has {outcome}"
        );
    };
    operation.inspect(log_end).instrument(span)
}

/// Spawns a task in the current span.
pub(crate) fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(task.in_current_span())
}
