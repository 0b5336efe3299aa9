//! Tracks the tasks of a transport, so that closing it can wait for them.

use tokio::sync::watch;

/// Held by everything that must end before the transport is closed.
#[derive(Clone)]
pub(crate) struct TaskToken(watch::Receiver<bool>);

/// Issues tokens and waits until all are dropped. The value of the channel is whether the transport
/// is closed.
#[derive(Clone)]
pub(crate) struct TaskTracker(watch::Sender<bool>);

impl TaskTracker {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(false))
    }

    /// A new token; `None` once the transport is closed.
    pub(crate) fn token(&self) -> Option<TaskToken> {
        Some(TaskToken(self.0.subscribe())).filter(|token| !*token.0.borrow())
    }

    /// Spawns a task that holds a token. Drops it instead if the transport is closed.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(token) = self.token() {
            tokio::spawn(async move {
                task.await;
                drop(token);
            });
        }
    }

    /// Issues no more tokens.
    pub(crate) fn close(&self) {
        self.0.send_replace(true);
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.0.borrow()
    }

    /// Resolves when no token is left.
    pub(crate) async fn wait(&self) {
        self.0.closed().await;
    }
}
