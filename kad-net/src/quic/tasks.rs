//! Waits for the end of all tasks of a transport. Each task holds a token.

use std::convert::Infallible;

use crate::mutex::Mutex;
use tokio::sync::mpsc;

/// Held by everything that must end before the transport is closed.
#[derive(Clone)]
pub(crate) struct TaskToken(#[expect(dead_code, reason = "held, never used")] mpsc::Sender<Infallible>);

/// Creates tokens, and waits until all are dropped.
pub(crate) struct Tasks {
    token: Mutex<Option<TaskToken>>,
    gone: tokio::sync::Mutex<mpsc::Receiver<Infallible>>,
}

impl Tasks {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(1);
        Self {
            token: Mutex::new(Some(TaskToken(sender))),
            gone: tokio::sync::Mutex::new(receiver),
        }
    }

    /// A new token; `None` once the transport closes.
    pub(crate) fn token(&self) -> Option<TaskToken> {
        self.token.lock().clone()
    }

    /// Creates no more tokens.
    pub(crate) fn end(&self) {
        self.token.lock().take();
    }

    /// Resolves when no token is left, and not before [`end`](Self::end).
    pub(crate) async fn all_gone(&self) {
        let _ = self.gone.lock().await.recv().await;
    }
}
