//! An honest peer, which measures the latency of its requests during an attack.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kad_core::Contact;
use kad_net::Transport as _;
use kad_net::quic::{NodeAddress, QuicError};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use super::attackers::{answer_honestly, find_node, member, ping};

/// A 99th percentile up to this always passes, as in `tests/netns/test_attacks.py`. A multiple of
/// the latency at rest would measure the scheduler. The daemon must be optimised, as it is in
/// `.ci/long slow`: otherwise a flood of handshakes can queue a second of work at its socket.
pub(crate) const FLOOR: Duration = Duration::from_millis(250);

/// Between two requests. The rate does not depend on answers, so that a slow one does not hide the
/// latency of others.
const PACE: Duration = Duration::from_millis(4);

/// Requests of one connection that a daemon always accepts (`QuicLimits::inbound_requests`).
/// Further ones may be refused as Busy, also without an attack: if the machine pauses for 20 ms,
/// five requests wait.
const SHARE: usize = 2;

/// Requests before the attack: enough for a 99th percentile.
const QUIET: usize = 400;

/// Runs on its own thread, so that it does not wait for the attacker. Stops when dropped.
pub(crate) struct Honest {
    stop: Arc<AtomicBool>,
    took: mpsc::Receiver<Result<Duration, QuicError>>,
    thread: Option<JoinHandle<()>>,
}

/// The results of some requests.
pub(crate) struct Requests {
    pub(crate) count: usize,
    /// Refused as Busy.
    pub(crate) busy: usize,
    /// Failed in any other way.
    pub(crate) failed: usize,
    pub(crate) p99: Duration,
    slowest: Duration,
    /// The first error.
    why: Option<QuicError>,
}

impl fmt::Display for Requests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            count,
            busy,
            failed,
            p99,
            slowest,
            why,
        } = self;
        write!(
            f,
            "p99 {p99:?} (slowest {slowest:?}) of {count} requests, {busy} busy, {failed} failed"
        )?;
        why.as_ref().map_or(Ok(()), |why| write!(f, ": {why}"))
    }
}

/// Capacity for unread results: more than a minute of requests.
const MAX_SAMPLES: usize = 16_384;

impl Honest {
    pub(crate) fn start(to: Contact<NodeAddress>) -> Self {
        let (sender, took) = mpsc::channel(MAX_SAMPLES);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime
                .unwrap()
                .block_on(ask_steadily(to, &stopped, sender));
        });
        Self {
            stop,
            took,
            thread: Some(thread),
        }
    }

    /// Measures the 99th percentile without an attack.
    pub(crate) async fn quiet(&mut self) -> Duration {
        while self.took.try_recv().is_ok() {}
        let mut all = Vec::new();
        while all.len() < QUIET {
            all.push(self.took.recv().await.expect("it sends requests"));
        }
        let quiet = Requests::of(all);
        assert_eq!(quiet.failed + quiet.busy, 0, "{quiet}");
        quiet.p99
    }

    /// Number of results since the last call.
    pub(crate) fn asked(&self) -> usize {
        self.took.len()
    }

    /// All results since the last call.
    pub(crate) async fn so_far(&mut self) -> Requests {
        let mut all = Vec::new();
        while let Ok(one) = self.took.try_recv() {
            all.push(one);
        }
        // One more request, after the attack.
        all.push(self.took.recv().await.expect("it sends requests"));
        Requests::of(all)
    }
}

impl Drop for Honest {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let ended = self.thread.take().map(JoinHandle::join);
        assert!(
            thread::panicking() || matches!(ended, Some(Ok(()))),
            "the honest peer panicked"
        );
    }
}

impl Requests {
    fn of(all: Vec<Result<Duration, QuicError>>) -> Self {
        let count = all.len();
        let mut busy = 0;
        let mut why = None;
        let mut took = Vec::with_capacity(count);
        for one in all {
            match one {
                Ok(one) => took.push(one),
                Err(QuicError::Busy) => busy += 1,
                Err(error) => why = why.or(Some(error)),
            }
        }
        took.sort_unstable();
        Self {
            count,
            busy,
            failed: count - busy - took.len(),
            p99: took.get(took.len() * 99 / 100).copied().unwrap_or_default(),
            slowest: took.last().copied().unwrap_or_default(),
            why,
        }
    }
}

/// Sends PING and FIND_NODE in turns, and answers requests.
async fn ask_steadily(
    to: Contact<NodeAddress>,
    stop: &AtomicBool,
    took: mpsc::Sender<Result<Duration, QuicError>>,
) {
    let node = Arc::new(member(0));
    let answering = answer_honestly(&node);
    let mut pace = tokio::time::interval(PACE);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let in_flight = Arc::new(AtomicUsize::new(0));
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        pace.tick().await;
        number += 1;
        let node = node.clone();
        let to = to.clone();
        let took = took.clone();
        let in_flight = in_flight.clone();
        tokio::spawn(async move {
            let before = in_flight.fetch_add(1, Ordering::Relaxed);
            let started = Instant::now();
            let frame = if number % 2 == 0 {
                ping()
            } else {
                find_node(number)
            };
            let answer = node.request(&to, frame).await;
            in_flight.fetch_sub(1, Ordering::Relaxed);
            if before < SHARE || !matches!(answer, Err(QuicError::Busy)) {
                // The test may have ended.
                let _ = took.send(answer.map(|_| started.elapsed())).await;
            }
        });
    }
    node.close().await;
    answering.await.unwrap();
}
