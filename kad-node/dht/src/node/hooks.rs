//! The hooks of applications in a running node.

use std::any::Any;
use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use kad_core::NodeId;

use super::{ApplicationProblem, Node};
use crate::error::NodeError;
use crate::storage::hooks::StoreHooks;

/// The result of an asynchronous hook.
pub type HookFuture<'a, T> = BoxFuture<'a, Result<T, NodeError>>;

/// The state of an application on one node, with its hooks.
#[expect(unused_variables, reason = "the names document the hooks")]
pub trait Application: StoreHooks + Any {
    /// The name of the application's task in errors.
    fn name(&self) -> &'static str;

    /// The task of the application. It is dropped when the node stops, and stops the node if it
    /// panics or ends earlier. `node` does not keep the node running.
    fn run(&self, node: Node) -> BoxFuture<'static, ()>;

    /// Refuses or delays a write that has to get all its replicas.
    fn before_write<'a>(&'a self, node: &'a Node) -> HookFuture<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    /// Whether the application has fetched its state from the peers. The node is not ready before.
    fn has_caught_up<'a>(&'a self, node: &'a Node) -> HookFuture<'a, bool> {
        Box::pin(ready(Ok(true)))
    }

    /// Keeps the node from leaving, after it has handed over its records.
    fn before_leave<'a>(&'a self, node: &'a Node) -> HookFuture<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    /// Runs before a health check compares the records. A problem that makes the node unhealthy
    /// ends the check. Another problem is reported if the check finds nothing else.
    fn before_health_check<'a>(
        &'a self,
        node: &'a Node,
    ) -> HookFuture<'a, Option<ApplicationProblem>> {
        Box::pin(ready(Ok(None)))
    }

    /// Adds problems to a health check. Unless `is_degraded`, the check has found that all records of
    /// this node have their replicas.
    fn check_health<'a>(
        &'a self,
        node: &'a Node,
        is_degraded: bool,
    ) -> HookFuture<'a, Vec<ApplicationProblem>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    /// The data that would be lost if the peer `id` were gone for good.
    fn check_loss_of<'a>(
        &'a self,
        node: &'a Node,
        id: NodeId,
    ) -> HookFuture<'a, Option<ApplicationProblem>> {
        Box::pin(ready(Ok(None)))
    }
}

/// The applications of a node, in the order in which their hooks are called.
pub(crate) type Applications = Vec<Arc<dyn Application>>;
