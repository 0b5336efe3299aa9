//! Tracks the tasks of a transport, so that closing it can wait for them.

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{Instrument as _, Span};

/// Held by everything that must end before the transport is closed.
#[derive(Clone)]
pub(crate) struct TaskToken(watch::Receiver<bool>);

/// Issues tokens and waits until all are dropped.
#[derive(Clone)]
pub(crate) struct TaskTracker {
    is_closed: watch::Sender<bool>,
    /// The span in which the transport was opened. Tasks and connections run in this span, as they
    /// outlast the request that has caused them.
    pub(crate) span: Span,
}

impl TaskTracker {
    pub(crate) fn new() -> Self {
        Self {
            is_closed: watch::Sender::new(false),
            span: Span::current(),
        }
    }

    /// A new token; `None` once the transport is closed.
    pub(crate) fn token(&self) -> Option<TaskToken> {
        Some(TaskToken(self.is_closed.subscribe())).filter(|token| !*token.0.borrow())
    }

    /// Spawns a task that holds a token. Drops it instead if the transport is closed.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(token) = self.token() {
            self.spawn_untracked(async move {
                task.await;
                drop(token);
            });
        }
    }

    /// Spawns a task that has brought its own token.
    pub(crate) fn spawn_untracked<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        tokio::spawn(task.instrument(self.span.clone()))
    }

    /// Issues no more tokens.
    pub(crate) fn close(&self) {
        self.is_closed.send_replace(true);
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    /// Resolves when no token is left.
    pub(crate) async fn wait(&self) {
        self.is_closed.closed().await;
    }
}
