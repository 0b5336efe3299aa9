//! Spawns the lasting tasks of a node, and reports their failures to its supervisor.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tracing::{Instrument as _, Span};

use super::error::{NodeFailure, panic_message};

/// The lasting tasks of one node. Clones report to the same supervisor.
#[derive(Debug, Clone)]
pub struct Tasks {
    /// The first failure.
    failure: watch::Sender<Option<NodeFailure>>,
    /// The span of the node, in which the tasks run.
    span: Span,
}

/// The tasks will run in the current span.
impl Default for Tasks {
    fn default() -> Self {
        Self {
            failure: watch::Sender::default(),
            span: Span::current(),
        }
    }
}

/// Aborts its task when it is dropped.
#[derive(Debug)]
pub struct TaskGuard {
    _task: JoinSet<()>,
}

impl TaskGuard {
    /// Spawns the task on the current runtime, in the current span.
    pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self {
            _task: JoinSet::from_iter([task.in_current_span()]),
        }
    }
}

impl Tasks {
    /// Wraps a task that runs as long as the node. If it panics or ends earlier, the node stops.
    pub fn lasting(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let tasks = self.clone();
        self.finite(name, async move {
            task.await;
            tasks.fail(NodeFailure::TaskEnded { task: name });
        })
    }

    /// Wraps a task that ends once its work is done. If it panics, the node stops.
    pub fn finite(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let tasks = self.clone();
        let caught = AssertUnwindSafe(task.boxed().instrument(self.span.clone())).catch_unwind();
        Box::pin(async move {
            if let Err(panic) = caught.await {
                tasks.fail(NodeFailure::TaskPanicked {
                    task: name,
                    message: panic_message(&*panic),
                });
            }
        })
    }

    /// Spawns a [lasting](Self::lasting) task.
    pub(super) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        tokio::spawn(self.lasting(name, task))
    }

    /// Spawns a [finite](Self::finite) task.
    pub(super) fn spawn_finite(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        tokio::spawn(self.finite(name, task))
    }

    /// The span of the node.
    pub(super) const fn span(&self) -> &Span {
        &self.span
    }

    /// Lets the supervisor stop the node. A node that is stopping anyway ignores the failure.
    pub(super) fn fail(&self, failure: NodeFailure) {
        self.failure.send_modify(|first| {
            first.get_or_insert(failure);
        });
    }

    /// Waits for the first failure.
    pub(super) async fn failed(&self) -> NodeFailure {
        let mut failure = self.failure.subscribe();
        let first = failure.wait_for(Option::is_some).await;
        let first = first.expect("`self` has the sender").clone();
        first.expect("the wait ends with a failure")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_finite_task_may_end_and_no_task_may_panic() {
        let tasks = Tasks::default();
        tasks.spawn_finite("finite", async {}).await.unwrap();
        assert!(tasks.failed().now_or_never().is_none());
        tasks.spawn("first", async {}).await.unwrap();
        tasks.spawn("second", async {}).await.unwrap();
        assert_eq!(
            tasks.failed().await.to_string(),
            "the task 'first' has ended"
        );

        let tasks = Tasks::default();
        tasks.spawn_finite("finite", async { panic!("number {}", 7) });
        assert_eq!(
            tasks.failed().await.to_string(),
            "the task 'finite' has panicked: number 7"
        );
    }
}
