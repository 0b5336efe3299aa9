//! One check for each requirement of [`Transport`].

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use kad_core::{Contact, Failure};

use super::exchange::{Bench, accepted, echoed, echoing, is_numbered, numbered, served};
use super::{Factory, Requirement, Violation};
use crate::{MAX_FRAME, Reply, Transport, TransportError};

/// Requests in each direction in [`many_at_once`].
const MANY: usize = 64;

/// Most futures that [`cancelled_accept`] drops: many for each of its requests.
const DROPPED_ACCEPTS: usize = 4096;

pub(super) async fn proven_identities<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::ProvenIdentities;
    let keypair = bench.keypair();
    let id = keypair.node_id();
    let a = bench.factory.open(keypair).await;
    let b = bench.member().await;
    requirement.check(
        a.local().id == id,
        "local() has another id than the given keypair",
    )?;

    let to = b.local();
    let ask = async { echoed(requirement, &a, &to, numbered(1, 100)).await };
    let answer = async {
        let inbound = accepted(requirement, &b).await?;
        requirement.check(inbound.from.id == id, "a request came from another id")?;
        requirement.check(
            is_numbered(&inbound.frame, 1),
            "a request differs from the one sent",
        )?;
        inbound.reply.send(inbound.frame).await;
        Ok(inbound.from)
    };
    let both = async { tokio::try_join!(ask, answer) };
    let (_, from) = bench.in_time(requirement, "an exchange", both).await??;

    // The sender can be asked at the reported address, and the request comes from b.
    let ask = async { echoed(requirement, &b, &from, numbered(2, 100)).await };
    let answer = async {
        let inbound = accepted(requirement, &a).await?;
        requirement.check(inbound.from.id == to.id, "a request back came from another id")?;
        inbound.reply.send(inbound.frame).await;
        Ok(())
    };
    let both = async { tokio::try_join!(ask, answer) };
    bench.in_time(requirement, "an exchange back", both).await??;
    a.close().await;
    b.close().await;
    Ok(())
}

pub(super) async fn wrong_identity_refused<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::WrongIdentityRefused;
    let (a, b) = (bench.member().await, bench.member().await);
    let wrong_id = Contact::new(bench.keypair().node_id(), b.local().address);
    let (to, wrong) = (b.local(), numbered(1, 10));

    // First without a connection, then with an open one.
    for _ in 0..2 {
        let asked = bench.in_time(
            requirement,
            "a request to a wrong id",
            echoing(&b, a.request(&wrong_id, wrong.clone())),
        );
        match asked.await? {
            Some(Err(error)) => requirement.check(
                error.failure() == Failure::WrongIdentity,
                format_args!("the failure is {:?}", error.failure()),
            )?,
            _ => return Err(requirement.violation("a request to a wrong id was answered")),
        }
        let ask = async { echoed(requirement, &a, &to, numbered(2, 20)).await };
        let answer = async {
            let inbound = accepted(requirement, &b).await?;
            requirement.check(is_numbered(&inbound.frame, 2), "the wrong node saw the request")?;
            inbound.reply.send(inbound.frame).await;
            Ok(())
        };
        let both = async { tokio::try_join!(ask, answer) };
        bench
            .in_time(requirement, "a request to the right id", both)
            .await??;
    }
    a.close().await;
    b.close().await;
    Ok(())
}

pub(super) async fn impostor_refused<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::ImpostorRefused;
    let (victim, claimed) = (bench.member().await, bench.keypair().public());
    let to = victim.local();
    let attempt = async {
        tokio::select! {
            biased;
            inbound = victim.accept() => inbound.is_some(),
            () = bench.factory.impersonate(claimed, &to, numbered(1, 10)) => false,
        }
    };
    let has_arrived = bench.in_time(requirement, "an impersonation", attempt).await?;
    requirement.check(!has_arrived, "a request arrived in the name of another key")?;
    victim.close().await;
    Ok(())
}

pub(super) async fn second_dial<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::SecondDial;
    let (a, keypair) = (bench.member().await, bench.keypair());
    let b = bench.factory.open(keypair.clone()).await;
    let to = b.local();
    let before = echoing(&b, echoed(requirement, &a, &to, numbered(1, 10)));
    served(
        requirement,
        bench.in_time(requirement, "a request", before).await?,
    )?;
    let b = bench.factory.restart(b, keypair).await;
    let after = echoing(&b, echoed(requirement, &a, &to, numbered(2, 10)));
    served(
        requirement,
        bench
            .in_time(requirement, "a request after a restart", after)
            .await?,
    )?;
    a.close().await;
    b.close().await;
    Ok(())
}

pub(super) async fn identify<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::Identify;
    let (a, b) = (bench.member().await, bench.member().await);
    let work = async {
        let address = b.local().address;
        let known = a.identify(&address).await;
        let known = known.map_err(|error| requirement.violation(format_args!("identify failed: {error}")))?;
        requirement.check(known.id == b.local().id, "identify returned another id")?;
        echoed(requirement, &a, &known, numbered(1, 10)).await
    };
    let outcome = bench.in_time(requirement, "identify", echoing(&b, work)).await?;
    served(requirement, outcome)?;
    let nowhere = bench.factory.nowhere().await;
    let known = bench
        .in_time(requirement, "identify at an unused address", a.identify(&nowhere))
        .await?;
    requirement.check(known.is_err(), "identify found a node at an unused address")?;
    a.close().await;
    b.close().await;
    Ok(())
}

pub(super) async fn frame_sizes<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::FrameSizes;
    let (a, b) = (bench.member().await, bench.member().await);
    let to = b.local();
    let sizes = async {
        for length in [0, 1, 1200, 16 * 1024, MAX_FRAME] {
            echoed(requirement, &a, &to, numbered(length, length)).await?;
        }
        let too_large = a.request(&to, numbered(9, MAX_FRAME + 1)).await;
        requirement.check(too_large.is_err(), "a request larger than MAX_FRAME was answered")?;
        echoed(requirement, &a, &to, numbered(1, 10)).await
    };
    // An echo would hide that the oversized request arrived.
    let serve = async {
        loop {
            let inbound = accepted(requirement, &b).await?;
            let frame = &inbound.frame;
            let whole = is_numbered(frame, frame.len()) || is_numbered(frame, 1);
            requirement.check(
                frame.len() <= MAX_FRAME && whole,
                "a request larger than MAX_FRAME arrived",
            )?;
            inbound.reply.send(inbound.frame).await;
        }
    };
    let exchange = async {
        tokio::select! {
            biased;
            done = sizes => done,
            stopped = serve => stopped,
        }
    };
    bench.in_time(requirement, "an exchange", exchange).await??;

    let answer = async {
        let inbound = accepted(requirement, &b).await?;
        inbound.reply.send(numbered(9, MAX_FRAME + 1)).await;
        Ok(())
    };
    let both = async { tokio::join!(a.request(&to, Bytes::new()), answer) };
    let (answered, sent) = bench
        .in_time(requirement, "an answer above the maximum size", both)
        .await?;
    sent?;
    requirement.check(answered.is_err(), "an answer larger than MAX_FRAME arrived")?;
    let after = echoing(&b, echoed(requirement, &a, &to, numbered(1, 10)));
    served(
        requirement,
        bench.in_time(requirement, "the exchange after", after).await?,
    )?;
    a.close().await;
    b.close().await;
    Ok(())
}

pub(super) async fn many_at_once<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::ManyAtOnce;
    let (a, b) = (bench.member().await, bench.member().await);
    let (to_a, to_b) = (a.local(), b.local());
    let from_a = try_join_all((0..MANY).map(|n| echoed(requirement, &a, &to_b, numbered(n, 10 + 97 * n))));
    let from_b = try_join_all((0..MANY).map(|n| echoed(requirement, &b, &to_a, numbered(n, 11 + 89 * n))));
    let both = async { tokio::try_join!(from_a, from_b) };
    let served_by_both = async { echoing(&a, echoing(&b, both)).await.flatten() };
    let outcome = bench
        .in_time(requirement, "many requests at once", served_by_both)
        .await?;
    served(requirement, outcome)?;
    a.close().await;
    b.close().await;
    Ok(())
}

pub(super) async fn cancelled_request<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::CancelledRequest;
    let (a, b) = (bench.member().await, bench.member().await);
    let to = b.local();
    let cancel = async {
        // Cancels after a number of scheduler turns, then after some time: before or during the handshake, while the
        // frame is sent, or while the answer is pending. The largest frame takes many steps to send.
        for round in 0..24 {
            let moment = async {
                match round {
                    0..16 => turns(1 << (round / 2)).await,
                    _ => tokio::time::sleep(Duration::from_micros(1 << (round - 12))).await,
                }
            };
            tokio::select! {
                biased;
                () = moment => {}
                answer = a.request(&to, numbered(round, MAX_FRAME)) => {
                    let answer = answer.map_err(|error| requirement.violation(format_args!("a request failed: {error}")))?;
                    requirement.check(is_numbered(&answer.frame, round), "an answer differs from the one sent")?;
                }
            }
            echoed(requirement, &a, &to, numbered(round, 10)).await?;
        }
        Ok(())
    };
    let serve = async {
        loop {
            let inbound = accepted(requirement, &b).await?;
            let length = inbound.frame.len();
            let whole =
                (length == MAX_FRAME || length == 10) && (0..24).any(|n| is_numbered(&inbound.frame, n));
            requirement.check(
                whole,
                format_args!("{length} bytes of a dropped request arrived as a request"),
            )?;
            inbound.reply.send(inbound.frame).await;
        }
    };
    let exchange = async {
        tokio::select! {
            biased;
            violation = serve => violation,
            done = cancel => done,
        }
    };
    bench
        .in_time(requirement, "the request after a dropped one", exchange)
        .await??;
    a.close().await;
    b.close().await;
    Ok(())
}

async fn turns(count: usize) {
    for _ in 0..count {
        tokio::task::yield_now().await;
    }
}

pub(super) async fn cancelled_accept<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::CancelledAccept;
    let (a, b) = (bench.member().await, bench.member().await);
    let to = b.local();
    let ask = async {
        for n in 0..32 {
            echoed(requirement, &a, &to, numbered(n, 1000)).await?;
        }
        Ok(())
    };
    let impatient = async {
        let mut dropped = 0;
        loop {
            // Without this limit, a lost request would keep a paused clock from advancing.
            let moment = async {
                match dropped {
                    0..DROPPED_ACCEPTS => turns(dropped % 5).await,
                    _ => std::future::pending().await,
                }
            };
            let inbound = tokio::select! {
                biased;
                inbound = b.accept() => inbound,
                () = moment => {
                    dropped += 1;
                    continue;
                }
            };
            let Some(inbound) = inbound else { break };
            inbound.reply.send(inbound.frame).await;
        }
    };
    let exchange = async {
        tokio::select! {
            biased;
            done = ask => done,
            () = impatient => Err(requirement.violation("accept ended on an open transport")),
        }
    };
    bench
        .in_time(requirement, "a request after a dropped accept", exchange)
        .await??;
    a.close().await;
    b.close().await;
    Ok(())
}

pub(super) async fn dropped_reply<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::DroppedReply;
    let (a, b) = (bench.member().await, bench.member().await);
    let to = b.local();
    let drop_one = async { accepted(requirement, &b).await.map(drop) };
    let both = async { tokio::join!(a.request(&to, numbered(1, 10)), drop_one) };
    let (answer, dropped) = bench
        .in_time(requirement, "a request whose reply was dropped", both)
        .await?;
    dropped?;
    match answer {
        Ok(_) => return Err(requirement.violation("a request whose reply was dropped was answered")),
        Err(error) => requirement.check(
            error.failure() == Failure::Busy,
            format_args!("the failure is {:?}", error.failure()),
        )?,
    }
    let after = echoing(&b, echoed(requirement, &a, &to, numbered(1, 10)));
    served(
        requirement,
        bench.in_time(requirement, "the request after", after).await?,
    )?;
    a.close().await;
    b.close().await;
    Ok(())
}

pub(super) async fn nowhere<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::Nowhere;
    let a = bench.member().await;
    let to = Contact::new(bench.keypair().node_id(), bench.factory.nowhere().await);
    let asked = a.request(&to, numbered(1, 10));
    match bench
        .in_time(requirement, "a request to an unused address", asked)
        .await?
    {
        Ok(_) => return Err(requirement.violation("a request to an unused address was answered")),
        Err(error) => requirement.check(
            error.failure() == Failure::Unreachable,
            format_args!("the failure is {:?}", error.failure()),
        )?,
    }
    a.close().await;
    Ok(())
}

pub(super) async fn warmth<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::Warmth;
    let (a, b) = (bench.member().await, bench.member().await);
    let to = b.local();
    let work = async {
        let first = echoed(requirement, &a, &to, numbered(1, 10)).await?;
        let second = echoed(requirement, &a, &to, numbered(2, 10)).await?;
        requirement.check(!first.warm, "the first request reports an open connection")?;
        requirement.check(second.warm, "the second request reports a new connection")
    };
    served(
        requirement,
        bench.in_time(requirement, "a request", echoing(&b, work)).await?,
    )?;
    a.close().await;
    b.close().await;
    Ok(())
}

pub(super) async fn close<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::Close;
    let (a, b) = (bench.member().await, bench.member().await);
    let (to_a, to_b) = (a.local(), b.local());
    // Closes a while one request and one accept are pending.
    let closing = async {
        let held = accepted(requirement, &b).await?;
        a.close().await;
        Ok(held)
    };
    let all = async { tokio::join!(a.request(&to_b, numbered(1, 10)), a.accept(), closing) };
    let (asked, waited, held) = bench
        .in_time(requirement, "a pending call on a closed transport", all)
        .await?;
    let held = held?;
    requirement.check(asked.is_err(), "a request succeeded on a closed transport")?;
    requirement.check(waited.is_none(), "a closed transport accepted a request")?;
    // Sending an answer to a closed peer is not an error.
    let late = held.reply.send(Bytes::new());
    bench
        .in_time(requirement, "an answer to a closed peer", late)
        .await?;

    bench.in_time(requirement, "closing twice", a.close()).await?;
    let accepting = bench
        .in_time(requirement, "accept after close", a.accept())
        .await?;
    requirement.check(accepting.is_none(), "a closed transport accepted a request")?;
    let asked = a.request(&to_b, numbered(1, 10));
    match bench.in_time(requirement, "a request after close", asked).await? {
        Ok(_) => return Err(requirement.violation("a closed transport sent a request")),
        Err(error) => requirement.check(
            error.failure() == Failure::Local,
            format_args!("the failure of a closed transport is {:?}", error.failure()),
        )?,
    }
    let known = bench
        .in_time(requirement, "identify after close", a.identify(&to_b.address))
        .await?;
    requirement.check(known.is_err(), "identify succeeded on a closed transport")?;
    let asked = b.request(&to_a, numbered(1, 10));
    let asked = bench
        .in_time(requirement, "a request to a closed transport", asked)
        .await?;
    requirement.check(asked.is_err(), "a closed transport answered")?;
    b.close().await;
    Ok(())
}

pub(super) async fn peer_closed<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::PeerClosed;
    let (a, b) = (bench.member().await, bench.member().await);
    let to_b = b.local();
    let closing = async {
        let held = accepted(requirement, &b).await?;
        b.close().await;
        Ok(held)
    };
    let both = async { tokio::join!(a.request(&to_b, numbered(1, 10)), closing) };
    let (asked, held) = bench
        .in_time(requirement, "a request to a peer that closed", both)
        .await?;
    let _held = held?;
    requirement.check(asked.is_err(), "a closed peer answered")?;
    a.close().await;
    Ok(())
}
