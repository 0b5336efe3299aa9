//! Common parts of the checks: nodes, recognisable frames, echo servers and the timeout.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use kad_core::protocol::Failure;
use kad_core::{Contact, Keypair};

use super::Factory;
use crate::{Answer, Inbound, Reply, Transport, TransportError};

/// The result of a check; the error describes the observed behaviour.
pub(super) type Outcome<T = ()> = Result<T, String>;

/// Two new nodes for one check.
pub(super) struct Fixture<'a, F: Factory> {
    pub(super) factory: &'a F,
    pub(super) keys: &'a Keys,
    pub(super) a: F::Transport,
    pub(super) b: F::Transport,
}

impl<'a, F: Factory> Fixture<'a, F> {
    pub(super) async fn open(factory: &'a F, keys: &'a Keys) -> Self {
        let a = factory.open(keys.next()).await;
        let b = factory.open(keys.next()).await;
        Self {
            factory,
            keys,
            a,
            b,
        }
    }

    pub(super) async fn close(self) {
        self.a.close().await;
        self.b.close().await;
    }

    /// Awaits a future with the timeout of the factory.
    pub(super) async fn with_timeout<T>(
        &self,
        what: &str,
        future: impl Future<Output = T>,
    ) -> Outcome<T> {
        let result = tokio::time::timeout(self.factory.timeout(), future).await;
        result.map_err(|_| format!("{what} timed out"))
    }

    /// Checks that one request from `client` arrives unchanged at `server` and is answered. Returns
    /// the sender that `server` reports.
    pub(super) async fn exchange<T: Transport>(
        &self,
        client: &T,
        server: &T,
        to: &Contact<T::Address>,
    ) -> Outcome<Contact<T::Address>> {
        let frame = numbered(2, 100);
        let serve = async {
            let inbound = accepted(server).await?;
            ensure(
                inbound.frame == frame,
                "another request arrived than the one sent",
            )?;
            inbound.reply.send(inbound.frame).await;
            Ok(inbound.from)
        };
        let both = async { tokio::try_join!(echoed(client, to, frame.clone()), serve) };
        Ok(self.with_timeout("an exchange", both).await??.1)
    }

    /// Runs `client` within the timeout, while `b` echoes requests.
    pub(super) async fn with_echo<T>(
        &self,
        what: &str,
        client: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        self.with_timeout(what, echoing(&self.b, |_| Ok(()), client))
            .await?
    }
}

/// Generates distinct identities.
#[derive(Default)]
pub(super) struct Keys(AtomicU64);

impl Keys {
    pub(super) fn next(&self) -> Keypair {
        let mut secret = [0xc0; 32];
        secret[..8].copy_from_slice(&self.0.fetch_add(1, Relaxed).to_be_bytes());
        Keypair::from_secret(&secret)
    }
}

pub(super) fn ensure(holds: bool, violation: impl Display) -> Outcome {
    if holds {
        Ok(())
    } else {
        Err(violation.to_string())
    }
}

/// Checks that the request `what` failed in the expected way.
pub(super) fn failed(
    what: &str,
    result: Result<Answer, impl TransportError>,
    expected: Failure,
) -> Outcome {
    match result.map_err(|error| error.failure()) {
        Ok(_) => Err(format!("{what} was answered")),
        Err(failure) => ensure(
            failure == expected,
            format_args!("{what} failed as {failure:?}"),
        ),
    }
}

/// A frame that reveals truncation, extension and mixing with others: each byte depends on number
/// and length.
pub(super) fn numbered(number: usize, length: usize) -> Bytes {
    let seed = number.wrapping_mul(31) ^ length.wrapping_mul(7) ^ (length >> 8);
    (0..length)
        .map(|at| (seed ^ at ^ (at >> 8)) as u8)
        .collect()
}

/// Whether this is the complete frame with that number.
pub(super) fn is_numbered(frame: &[u8], number: usize) -> bool {
    numbered(number, frame.len()) == frame
}

/// Checks and echoes requests until `client` is done.
pub(super) async fn echoing<T: Transport, O>(
    server: &T,
    check: impl Fn(&[u8]) -> Outcome,
    client: impl Future<Output = Outcome<O>>,
) -> Outcome<O> {
    let serve = async {
        loop {
            let inbound = accepted(server).await?;
            check(&inbound.frame)?;
            inbound.reply.send(inbound.frame).await;
        }
    };
    tokio::select! {
        biased;
        violation = serve => violation,
        outcome = client => outcome,
    }
}

/// Sends a request and checks that the answer echoes it.
pub(super) async fn echoed<T: Transport>(
    client: &T,
    to: &Contact<T::Address>,
    frame: Bytes,
) -> Outcome<Answer> {
    let answer = client.request(to, frame.clone()).await;
    let answer = answer.map_err(|error| format!("a request failed: {error}"))?;
    ensure(answer.frame == frame, "an answer differs from the one sent")?;
    Ok(answer)
}

/// The next request, or an error if the transport reports that it is closed.
pub(super) async fn accepted<T: Transport>(server: &T) -> Outcome<Inbound<T::Address, T::Reply>> {
    Ok(server
        .accept()
        .await
        .ok_or("accept ended on an open transport")?)
}
