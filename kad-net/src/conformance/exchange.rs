//! Common parts of the checks: new nodes, recognisable frames, and the timeout.

use std::time::Duration;

use bytes::Bytes;
use kad_core::{Contact, Keypair};

use super::{Factory, Requirement, Violation};
use crate::{Answer, Inbound, Reply, Transport};

/// The state of a test run.
pub(super) struct Bench<'a, F> {
    pub(super) factory: &'a F,
    opened: u64,
}

impl<'a, F: Factory> Bench<'a, F> {
    pub(super) const fn new(factory: &'a F) -> Self {
        Self { factory, opened: 0 }
    }

    /// Opens a node with a new identity.
    pub(super) async fn member(&mut self) -> F::Transport {
        let keypair = self.keypair();
        self.factory.open(keypair).await
    }

    pub(super) fn keypair(&mut self) -> Keypair {
        self.opened += 1;
        let mut secret = [0xc0; 32];
        secret[..8].copy_from_slice(&self.opened.to_be_bytes());
        Keypair::from_secret(&secret)
    }

    /// Awaits a future with the timeout of the factory.
    pub(super) async fn in_time<T>(
        &self,
        requirement: Requirement,
        what: &str,
        future: impl Future<Output = T>,
    ) -> Result<T, Violation> {
        within(self.factory.timeout(), requirement, what, future).await
    }
}

pub(super) async fn within<T>(
    timeout: Duration,
    requirement: Requirement,
    what: &str,
    future: impl Future<Output = T>,
) -> Result<T, Violation> {
    tokio::time::timeout(timeout, future)
        .await
        .map_err(|_| requirement.violation(format_args!("{what} timed out")))
}

/// A frame that reveals truncation, extension and mixing with others: each byte depends on number and length.
pub(super) fn numbered(number: usize, length: usize) -> Bytes {
    (0..length).map(|at| mark(number, length, at)).collect()
}

/// Whether this is the complete frame with that number.
pub(super) fn is_numbered(frame: &[u8], number: usize) -> bool {
    let length = frame.len();
    let right = |(at, &byte): (usize, &u8)| byte == mark(number, length, at);
    frame.iter().enumerate().all(right)
}

const fn mark(number: usize, length: usize, at: usize) -> u8 {
    (number.wrapping_mul(31) ^ length.wrapping_mul(7) ^ (length >> 8) ^ at ^ (at >> 8)) as u8
}

/// Echoes requests until the other future is done.
pub(super) async fn echoing<T: Transport, O>(server: &T, client: impl Future<Output = O>) -> Option<O> {
    let echo = async {
        while let Some(inbound) = server.accept().await {
            inbound.reply.send(inbound.frame).await;
        }
    };
    tokio::select! {
        biased;
        output = client => Some(output),
        () = echo => None,
    }
}

/// Sends a request and checks that the answer echoes it.
pub(super) async fn echoed<T: Transport>(
    requirement: Requirement,
    requester: &T,
    to: &Contact<T::Address>,
    frame: Bytes,
) -> Result<Answer, Violation> {
    let answer = requester.request(to, frame.clone()).await;
    let answer = answer.map_err(|error| requirement.violation(format_args!("a request failed: {error}")))?;
    requirement.check(answer.frame == frame, "an answer differs from the one sent")?;
    Ok(answer)
}

/// The next request, or an error if the transport reports that it is closed.
pub(super) async fn accepted<T: Transport>(
    requirement: Requirement,
    server: &T,
) -> Result<Inbound<T::Address, T::Reply>, Violation> {
    let inbound = server.accept().await;
    inbound.ok_or_else(|| requirement.violation("accept ended on an open transport"))
}

/// The output of [`echoing`], or an error if the server stopped early.
pub(super) fn served<O>(
    requirement: Requirement,
    outcome: Option<Result<O, Violation>>,
) -> Result<O, Violation> {
    outcome.unwrap_or_else(|| Err(requirement.violation("accept ended on an open transport")))
}
