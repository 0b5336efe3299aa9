//! Checks the reported round-trip times, which must not include the dial.

use std::time::Duration;

use tokio::time::Instant;

use super::exchange::{Bench, accepted, numbered, within};
use super::{Factory, Requirement, Violation};
use crate::{Answer, Reply, Transport};

/// How long the peer delays its answer: far above clock differences, but short.
const HOLD: Duration = Duration::from_millis(20);

/// Pairs of nodes that are tried. One pair whose time excludes the dial is sufficient, because the others may have
/// been delayed by load.
const PAIRS: usize = 4;

/// Measurements of one exchange.
struct Seen {
    answer: Answer,
    /// From the request to its answer.
    all: Duration,
    /// How long the peer delayed the answer.
    held: Duration,
}

pub(super) async fn round_trips<F: Factory>(bench: &mut Bench<'_, F>) -> Result<(), Violation> {
    let requirement = Requirement::RoundTrips;
    let mut dial = Duration::MAX;
    for _ in 0..PAIRS {
        let (a, b) = (bench.member().await, bench.member().await);
        let address = b.local().address;
        let started = Instant::now();
        let known = bench
            .in_time(requirement, "identify", a.identify(&address))
            .await?;
        dial = dial.min(started.elapsed());
        known.map_err(|error| requirement.violation(format_args!("identify failed: {error}")))?;
        a.close().await;
        b.close().await;
    }
    let mut outside = Duration::ZERO;
    for _ in 0..PAIRS {
        let (a, b) = (bench.member().await, bench.member().await);
        let cold = seen(bench, &a, &b).await?;
        outside = outside.max(cold.all.saturating_sub(cold.answer.took));
        for seen in [cold, seen(bench, &a, &b).await?] {
            let Seen { answer, all, held } = seen;
            let (took, warm) = (answer.took, answer.warm);
            requirement.check(
                held <= took,
                format_args!("took {took:?} (warm: {warm}), less than the delay of the peer, {held:?}"),
            )?;
            requirement.check(
                took <= all,
                format_args!("took {took:?} (warm: {warm}), more than the whole exchange, {all:?}"),
            )?;
        }
        a.close().await;
        b.close().await;
    }
    requirement.check(
        outside >= dial / 2,
        format_args!(
            "a dial takes {dial:?}, but only {outside:?} of a first exchange was excluded from its round trip"
        ),
    )
}

/// An exchange with a delayed answer.
async fn seen<F: Factory>(
    bench: &Bench<'_, F>,
    a: &F::Transport,
    b: &F::Transport,
) -> Result<Seen, Violation> {
    let requirement = Requirement::RoundTrips;
    let to = b.local();
    let ask = async {
        let started = Instant::now();
        let answer = a.request(&to, numbered(1, 100)).await;
        let answer =
            answer.map_err(|error| requirement.violation(format_args!("a request failed: {error}")))?;
        Ok((answer, started.elapsed()))
    };
    let hold = async {
        let inbound = accepted(requirement, b).await?;
        let began = Instant::now();
        tokio::time::sleep(HOLD).await;
        let held = began.elapsed();
        inbound.reply.send(inbound.frame).await;
        Ok(held)
    };
    let both = async { tokio::try_join!(ask, hold) };
    let ((answer, all), held) = within(bench.factory.timeout(), requirement, "an exchange", both).await??;
    Ok(Seen { answer, all, held })
}
