//! One check for each requirement of [`Transport`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use kad_core::Contact;
use kad_core::protocol::Failure;
use tokio::time::{Instant, sleep};

use super::Factory;
use super::fixture::{
    Fixture, Outcome, accepted, echoed, echoing, ensure, failed, is_numbered, numbered,
};
use crate::{MAX_FRAME, Reply, Transport};

/// Concurrent requests in each direction.
const CONCURRENT_REQUESTS: usize = 64;

/// Futures of `accept` that are dropped at most: many for each request.
const DROPPED_ACCEPTS: usize = 4096;

/// How long the peer delays an answer whose round-trip time is checked: far above clock
/// differences, but short.
const ANSWER_DELAY: Duration = Duration::from_millis(20);

/// Pairs of nodes whose round-trip times are checked. One whose time excludes the dial is
/// sufficient, because the others may have been delayed by load.
const PAIRS: usize = 4;

impl<F: Factory> Fixture<'_, F> {
    pub(super) async fn authentication(&self) -> Outcome {
        let keypair = self.keys.next();
        let id = keypair.node_id();
        let client = self.factory.open(keypair).await;
        let to = self.b.local();
        ensure(
            client.local().id == id,
            "local() has another id than the keypair",
        )?;
        let from = self.exchange(&client, &self.b, &to).await?;
        ensure(from.id == id, "a request came from another id")?;
        // The sender accepts requests at the reported address.
        let from = self.exchange(&self.b, &client, &from).await?;
        client.close().await;
        ensure(from.id == to.id, "a request back came from another id")
    }

    pub(super) async fn wrong_identity_refused(&self) -> Outcome {
        let to = self.b.local();
        let what = "a request to a wrong id";
        let wrong = Contact::new(self.keys.next().node_id(), to.address.clone());
        // First without a connection, then with an open one.
        for _ in 0..2 {
            let request = async { Ok(self.a.request(&wrong, numbered(1, 10)).await) };
            failed(
                what,
                self.with_echo(what, request).await?,
                Failure::WrongIdentity,
            )?;
            // Fails if the wrong request arrives late.
            self.exchange(&self.a, &self.b, &to).await?;
        }
        Ok(())
    }

    pub(super) async fn impostor_refused(&self) -> Outcome {
        let to = self.b.local();
        let claimed = self.keys.next().public();
        let attempt = async {
            tokio::select! {
                biased;
                inbound = self.b.accept() => inbound.is_some(),
                () = self.factory.impersonate(claimed, &to, numbered(1, 10)) => false,
            }
        };
        let has_arrived = self.with_timeout("an impersonation", attempt).await?;
        ensure(!has_arrived, "a request arrived in the name of another key")
    }

    pub(super) async fn impostor_not_called(&self) -> Outcome {
        let claimed = self.keys.next();
        let has_arrived = Arc::new(AtomicBool::new(false));
        let on_request = {
            let has_arrived = has_arrived.clone();
            move || has_arrived.store(true, Ordering::SeqCst)
        };
        let starting = self
            .factory
            .impersonate_callee(claimed.public(), on_request);
        let Some(address) = self
            .with_timeout("the start of an impostor", starting)
            .await?
        else {
            return Ok(());
        };
        let to = Contact::new(claimed.node_id(), address);

        let request = self.a.request(&to, numbered(1, 10));
        let answer = self
            .with_timeout("a request to an impostor", request)
            .await?;
        ensure(answer.is_err(), "a request to an impostor was answered")?;

        // The second node has no memory of the failed dial.
        let identifying = self.b.identify(&to.address);
        let found = self
            .with_timeout("identify at an impostor", identifying)
            .await?;
        ensure(
            !has_arrived.load(Ordering::SeqCst),
            "an impostor received a request",
        )?;
        ensure(
            !found.is_ok_and(|found| found.id == to.id),
            "identify returned the id that an impostor claims",
        )
    }

    pub(super) async fn identify(&self) -> Outcome {
        let to = self.b.local();
        let client = async {
            let found = self.a.identify(&to.address).await;
            let found = found.map_err(|error| format!("identify failed: {error}"))?;
            ensure(found.id == to.id, "identify returned another id")?;
            echoed(&self.a, &found, numbered(1, 10)).await
        };
        self.with_echo("identify", client).await?;
        let unused = self.factory.unused_address().await;
        let found = self.a.identify(&unused);
        let found = self
            .with_timeout("identify at an unused address", found)
            .await?;
        ensure(found.is_err(), "identify found a node at an unused address")
    }

    pub(super) async fn frame_sizes(&self) -> Outcome {
        let a = &self.a;
        let b = &self.b;
        let to = self.b.local();
        let client = async {
            for length in [0, 1, 1200, 16 * 1024, MAX_FRAME] {
                echoed(a, &to, numbered(length, length)).await?;
            }
            let too_large = a.request(&to, numbered(9, MAX_FRAME + 1)).await;
            ensure(
                too_large.is_err(),
                "a request larger than MAX_FRAME was answered",
            )?;
            echoed(a, &to, numbered(1, 10)).await
        };
        // An echo alone would hide that the oversized request arrived.
        let check = |frame: &[u8]| {
            let is_whole = is_numbered(frame, frame.len()) || is_numbered(frame, 1);
            let is_valid = is_whole && frame.len() <= MAX_FRAME;
            ensure(is_valid, "a request larger than MAX_FRAME arrived")
        };
        self.with_timeout("an exchange", echoing(b, check, client))
            .await??;

        let serve = async {
            accepted(b)
                .await?
                .reply
                .send(numbered(9, MAX_FRAME + 1))
                .await;
            Outcome::Ok(())
        };
        let both = async { tokio::join!(a.request(&to, Bytes::new()), serve) };
        let (answer, served) = self
            .with_timeout("an answer above the maximum size", both)
            .await?;
        served?;
        ensure(answer.is_err(), "an answer larger than MAX_FRAME arrived")?;
        let next = echoed(a, &to, numbered(1, 10));
        self.with_echo("the next request", next).await.map(drop)
    }

    pub(super) async fn concurrent_requests(&self) -> Outcome {
        let to_a = self.a.local();
        let to_b = self.b.local();
        let from_a = try_join_all(
            (0..CONCURRENT_REQUESTS).map(|n| echoed(&self.a, &to_b, numbered(n, 10 + 97 * n))),
        );
        let from_b = try_join_all(
            (0..CONCURRENT_REQUESTS).map(|n| echoed(&self.b, &to_a, numbered(n, 11 + 89 * n))),
        );
        let both = echoing(&self.a, |_| Ok(()), async {
            tokio::try_join!(from_a, from_b)
        });
        self.with_echo("many concurrent requests", both)
            .await
            .map(drop)
    }

    pub(super) async fn cancelled_request(&self) -> Outcome {
        let to = self.b.local();
        let client = async {
            // Cancels after a number of yields, then after some time: before or during the
            // handshake, while the frame is sent, or while the answer is pending. The largest frame
            // takes many steps to send.
            for round in 0..24 {
                let cancel = async {
                    match round {
                        0..16 => yield_times(1 << (round / 2)).await,
                        _ => sleep(Duration::from_micros(1 << (round - 12))).await,
                    }
                };
                tokio::select! {
                    biased;
                    () = cancel => {}
                    answer = echoed(&self.a, &to, numbered(round, MAX_FRAME)) => drop(answer?),
                }
                echoed(&self.a, &to, numbered(round, 10)).await?;
            }
            Ok(())
        };
        let check = |frame: &[u8]| {
            let length = frame.len();
            ensure(
                (length == MAX_FRAME || length == 10) && (0..24).any(|n| is_numbered(frame, n)),
                format_args!("{length} bytes of a dropped request arrived as a request"),
            )
        };
        let exchanges = echoing(&self.b, check, client);
        self.with_timeout("the request after a dropped one", exchanges)
            .await?
    }

    pub(super) async fn cancelled_accept(&self) -> Outcome {
        let to = self.b.local();
        let client = async {
            for n in 0..32 {
                echoed(&self.a, &to, numbered(n, 1000)).await?;
            }
            Ok(())
        };
        let server = async {
            let mut dropped = 0;
            loop {
                tokio::select! {
                    biased;
                    inbound = accepted(&self.b) => {
                        let inbound = inbound?;
                        inbound.reply.send(inbound.frame).await;
                    }
                    // Without this limit, a lost request would keep a paused clock from advancing.
                    () = yield_times(dropped % 5), if dropped < DROPPED_ACCEPTS => dropped += 1,
                }
            }
        };
        let both = async {
            tokio::select! {
                biased;
                outcome = client => outcome,
                violation = server => violation,
            }
        };
        self.with_timeout("a request after a dropped accept", both)
            .await?
    }

    pub(super) async fn dropped_reply(&self) -> Outcome {
        let to = self.b.local();
        let what = "a request whose reply was dropped";
        let serve = async { accepted(&self.b).await.map(drop) };
        let both = async { tokio::join!(self.a.request(&to, numbered(1, 10)), serve) };
        let (answer, served) = self.with_timeout(what, both).await?;
        served?;
        failed(what, answer, Failure::Busy)?;
        let next = echoed(&self.a, &to, numbered(1, 10));
        self.with_echo("the next request", next).await.map(drop)
    }

    pub(super) async fn unused_address(&self) -> Outcome {
        let to = Contact::new(
            self.keys.next().node_id(),
            self.factory.unused_address().await,
        );
        let what = "a request to an unused address";
        let answer = self
            .with_timeout(what, self.a.request(&to, numbered(1, 10)))
            .await?;
        failed(what, answer, Failure::Unreachable)
    }

    pub(super) async fn connection_reuse(&self) -> Outcome {
        let to = self.b.local();
        let client = async {
            let first = echoed(&self.a, &to, numbered(1, 10)).await?;
            let second = echoed(&self.a, &to, numbered(2, 10)).await?;
            ensure(
                !first.reused,
                "the first request reports an open connection",
            )?;
            ensure(second.reused, "the second request reports a new connection")
        };
        self.with_echo("a request", client).await
    }

    pub(super) async fn round_trip_time(&self) -> Outcome {
        let mut dial = Duration::MAX;
        let mut excluded = Duration::ZERO;
        for _ in 0..PAIRS {
            let pair = Self::open(self.factory, self.keys).await;
            let address = pair.b.local().address;
            let started = Instant::now();
            let found = self
                .with_timeout("identify", pair.a.identify(&address))
                .await?;
            dial = dial.min(started.elapsed());
            found.map_err(|error| format!("identify failed: {error}"))?;
            pair.close().await;
        }
        for _ in 0..PAIRS {
            let pair = Self::open(self.factory, self.keys).await;
            excluded = excluded.max(pair.delayed_exchange().await?);
            pair.delayed_exchange().await?;
            pair.close().await;
        }
        ensure(
            excluded >= dial / 2,
            format_args!(
                "a dial takes {dial:?}, but the first round trip excludes only {excluded:?}"
            ),
        )
    }

    /// Checks the round-trip time of a delayed answer. Returns the time of the exchange that it
    /// excludes.
    async fn delayed_exchange(&self) -> Outcome<Duration> {
        let to = self.b.local();
        let client = async {
            let started = Instant::now();
            let answer = echoed(&self.a, &to, numbered(1, 100)).await?;
            Outcome::Ok((answer, started.elapsed()))
        };
        let server = async {
            let inbound = accepted(&self.b).await?;
            let started = Instant::now();
            sleep(ANSWER_DELAY).await;
            let delay = started.elapsed();
            inbound.reply.send(inbound.frame).await;
            Ok(delay)
        };
        let both = async { tokio::try_join!(client, server) };
        let (exchange, delay) = self.with_timeout("an exchange", both).await??;
        let (answer, total) = exchange;
        let rtt = answer.rtt;
        let reused = answer.reused;
        ensure(
            (delay..=total).contains(&rtt),
            format_args!(
                "the round trip is {rtt:?} (reused: {reused}), not between {delay:?} and {total:?}"
            ),
        )?;
        Ok(total - rtt)
    }

    pub(super) async fn redial(&self) -> Outcome {
        let keypair = self.keys.next();
        let server = self.factory.open(keypair.clone()).await;
        let to = server.local();
        self.exchange(&self.a, &server, &to).await?;
        let server = self.factory.restart(server, keypair).await;
        let request = echoing(&server, |_| Ok(()), echoed(&self.a, &to, numbered(1, 10)));
        self.with_timeout("a request after a restart", request)
            .await??;
        server.close().await;
        Ok(())
    }

    pub(super) async fn closed(&self) -> Outcome {
        let a = &self.a;
        let b = &self.b;
        let to_a = a.local();
        let to_b = b.local();
        // Closes a while one request and one accept are pending.
        let close = async {
            let held = accepted(b).await?;
            a.close().await;
            Outcome::Ok(held)
        };
        let all = async { tokio::join!(a.request(&to_b, numbered(1, 10)), a.accept(), close) };
        let (answer, inbound, held) = self
            .with_timeout("a pending call on a closed transport", all)
            .await?;
        let late = held?.reply.send(Bytes::new());
        ensure(answer.is_err(), "a request succeeded on a closed transport")?;
        ensure(inbound.is_none(), "a closed transport accepted a request")?;
        self.with_timeout("an answer to a closed peer", late)
            .await?;

        self.with_timeout("closing twice", a.close()).await?;
        let inbound = self.with_timeout("accept after close", a.accept()).await?;
        ensure(inbound.is_none(), "a closed transport accepted a request")?;
        let what = "a request after close";
        let answer = self
            .with_timeout(what, a.request(&to_b, numbered(1, 10)))
            .await?;
        failed(what, answer, Failure::Local)?;
        let found = a.identify(&to_b.address);
        let found = self.with_timeout("identify after close", found).await?;
        ensure(found.is_err(), "identify succeeded on a closed transport")?;
        let answer = b.request(&to_a, numbered(1, 10));
        let answer = self
            .with_timeout("a request to a closed transport", answer)
            .await?;
        ensure(answer.is_err(), "a closed transport answered")
    }

    pub(super) async fn peer_closed(&self) -> Outcome {
        let to = self.b.local();
        let close = async {
            let held = accepted(&self.b).await?;
            self.b.close().await;
            Outcome::Ok(held)
        };
        let both = async { tokio::join!(self.a.request(&to, numbered(1, 10)), close) };
        let (answer, held) = self
            .with_timeout("a request to a peer that closed", both)
            .await?;
        held?;
        ensure(answer.is_err(), "a closed peer answered")
    }
}

/// Yields to the scheduler `count` times.
async fn yield_times(count: usize) {
    for _ in 0..count {
        tokio::task::yield_now().await;
    }
}
