//! The uplink of this node: large frames take turns on it, and one window for all connections limits what is on its
//! way.
//!
//! QUIC gives each connection a window of its own. A value that is stored at 20 nodes would fill the queue in front of
//! the uplink with 20 windows, and each lookup would wait behind them. Here the bytes of large frames are given to QUIC
//! only as fast as earlier ones are acknowledged, so that packets wait in queues for about [`TARGET`]. The window
//! follows the delay as that of LEDBAT does (RFC 6817), with one difference: it belongs to the node and not to a
//! connection. Small frames never wait here.
//!
//! A turn is over once the last byte of a frame was given to QUIC. Requests and answers take turns with each other, so
//! that a node that stores a file still answers. A peer that acknowledges nothing while others do loses its turn after
//! [`QUIET`].

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::mutex::Mutex;
use bytes::Bytes;
use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn::{Connection, SendStream, StoppedError, VarInt, WriteError};
use quinn_proto::RttEstimator;
use tokio::sync::Notify;

/// Frames with more bytes take turns. Two packets: messages of lookups have one or two.
const LARGE: usize = 2400;

/// For how long packets may wait in queues because of large frames. RFC 6817 allows at most 100 ms; with a tenth of it,
/// lookups over a line with a round trip of 15 ms take less than twice their usual time.
const TARGET: Duration = Duration::from_millis(10);

/// The least window: four packets, of which two are acknowledged together.
const LEAST: u64 = 4 * 1200;

/// The window of a node that has not sent anything large yet: the initial window of QUIC (RFC 9002, section 7.2).
const FIRST: u64 = 10 * 1200;

/// The largest window: 100 ms of a line with 5 Gbit/s.
const MAX_WINDOW: u64 = 64 * 1024 * 1024;

/// The window is adjusted once in a round of this length, or in two round trips if that is longer. The least delay of a
/// round counts: a queue is always there, while a busy processor or a peer that collects acknowledgements delays some
/// packets only.
const ROUND: Duration = Duration::from_millis(200);

/// The window stops doubling when this number of packets in a row have waited for longer than [`TARGET`].
const DELAYED: u32 = 8;

/// A peer that has acknowledged nothing for so long, while others have, gets the rest of its frame at once: QUIC holds
/// it back until the peer answers.
const QUIET: Duration = Duration::from_millis(250);

/// The same where no peer has acknowledged anything: then the uplink may be down for a moment.
const OUTAGE: Duration = Duration::from_secs(2);

/// A frame is abandoned if it takes longer than others by this factor, and longer than [`PATIENT`], so that the next
/// candidate gets the record.
const SLOWER: u32 = 10;

/// See [`SLOWER`].
const PATIENT: Duration = Duration::from_secs(2);

/// Interval of reports that the queue advances: a third of the time for which the state machine waits for one.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Which queue a large frame waits in.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Queue {
    Requests,
    Answers,
}

/// The right to give bytes to QUIC, until it is dropped.
pub(crate) type Turn<'a> = tokio::sync::MutexGuard<'a, ()>;

/// Why a large frame was not delivered.
#[derive(Debug)]
pub(crate) enum Undelivered {
    /// The stream or its connection is over.
    Broken(WriteError),
    /// The peer takes much longer than others.
    Slow,
}

impl From<WriteError> for Undelivered {
    fn from(error: WriteError) -> Self {
        Self::Broken(error)
    }
}

/// Why a stream is over before the peer has all of its frame.
fn undelivered(stopped: Result<Option<VarInt>, StoppedError>) -> Undelivered {
    Undelivered::Broken(match stopped {
        Ok(Some(code)) => WriteError::Stopped(code),
        Ok(None) => WriteError::ClosedStream,
        Err(StoppedError::ConnectionLost(error)) => WriteError::ConnectionLost(error),
        Err(StoppedError::ZeroRttRejected) => WriteError::ZeroRttRejected,
    })
}

/// How many bytes of large frames may be on their way, and how many are. Pure state.
#[derive(Debug)]
struct Window {
    size: u64,
    in_flight: u64,
    /// No queue was seen yet, or none any more: the window doubles in each round trip, as in the slow start of TCP.
    doubling: bool,
    /// Packets in a row that waited for longer than [`TARGET`].
    delayed: u32,
    round: Round,
    /// How long large frames take, smoothed; zero before the first.
    usual: Duration,
}

/// What was seen since this instant.
#[derive(Debug)]
struct Round {
    since: Instant,
    /// The least time that a packet waited in queues.
    wait: Duration,
    /// The least round trip of a path.
    least: Duration,
    /// Whether the window was in use, so that it is known whether more would go through.
    full: bool,
}

impl Round {
    const fn new(since: Instant) -> Self {
        Self {
            since,
            wait: Duration::MAX,
            least: Duration::MAX,
            full: false,
        }
    }
}

impl Window {
    const fn new(now: Instant) -> Self {
        Self {
            size: FIRST,
            in_flight: 0,
            doubling: true,
            delayed: 0,
            round: Round::new(now),
            usual: Duration::ZERO,
        }
    }

    const fn room(&self) -> u64 {
        self.size.saturating_sub(self.in_flight)
    }

    /// Records that `bytes` of large frames were acknowledged by a packet that was queued for `wait`, on a path whose
    /// minimum round-trip time is `least`.
    fn on_ack(&mut self, now: Instant, bytes: u64, wait: Duration, least: Duration) {
        let is_full = 2 * self.in_flight >= self.size;
        self.in_flight = self.in_flight.saturating_sub(bytes);
        self.round.full |= is_full;
        self.round.wait = self.round.wait.min(wait);
        self.round.least = self.round.least.min(least);
        self.delayed = if wait > TARGET { self.delayed + 1 } else { 0 };
        if self.doubling {
            if self.delayed >= DELAYED {
                self.doubling = false;
                self.round = Round::new(now);
            } else if is_full {
                self.size = (self.size + bytes).min(MAX_WINDOW);
            }
        } else if now.saturating_duration_since(self.round.since) >= ROUND.max(2 * self.round.least) {
            self.end_round(now);
        }
    }

    fn end_round(&mut self, now: Instant) {
        let Round {
            wait, least, full, ..
        } = self.round;
        self.doubling = full && wait < TARGET / 2;
        // With this window packets would wait for the target.
        let factor = (least + TARGET).as_secs_f64() / (least + wait).as_secs_f64().max(1e-6);
        let most = if full { 1.25 } else { 1.0 };
        self.size = ((self.size as f64 * factor.clamp(0.5, most)) as u64).clamp(LEAST, MAX_WINDOW);
        self.round = Round::new(now);
    }

    /// A packet that was sent at this time was lost: the queue is shorter than the target. One cut in a round trip.
    fn on_loss(&mut self, now: Instant, sent: Instant) {
        if sent >= self.round.since || self.doubling {
            self.doubling = false;
            self.size = (self.size / 4 * 3).max(LEAST);
            self.round = Round::new(now);
        }
    }

    fn on_delivered(&mut self, took: Duration) {
        self.usual = match self.usual {
            Duration::ZERO => took,
            usual => usual / 8 * 7 + took / 8,
        };
    }

    fn is_slow(&self, took: Duration) -> bool {
        !self.usual.is_zero() && took > (self.usual * SLOWER).max(PATIENT)
    }
}

/// See the first lines of this file.
#[derive(Debug)]
pub(crate) struct Uplink {
    window: Mutex<Window>,
    /// Notifies the frame whose turn it is of acknowledgements.
    room: Notify,
    turn: tokio::sync::Mutex<()>,
    /// Counts turns.
    turns: AtomicU64,
    /// At most one frame of each queue waits for the turn.
    queues: [tokio::sync::Mutex<()>; 2],
    /// Whether frames to this machine take turns as well.
    limits_loopback: bool,
    origin: Instant,
    /// When a peer acknowledged something the last time, in milliseconds.
    heard: AtomicU64,
}

impl Uplink {
    pub(crate) fn new(limits_loopback: bool) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            window: Mutex::new(Window::new(now)),
            room: Notify::new(),
            turn: tokio::sync::Mutex::default(),
            turns: AtomicU64::new(0),
            queues: Default::default(),
            limits_loopback,
            origin: now,
            heard: AtomicU64::new(0),
        })
    }

    /// Whether a frame of this size has to wait for its turn on the way to this peer.
    pub(crate) fn is_queue_for(&self, connection: &Connection, size: usize) -> bool {
        size > LARGE
            && (self.limits_loopback || !connection.remote_address().ip().to_canonical().is_loopback())
    }

    /// Waits for the turn to send a large frame.
    pub(crate) async fn turn(&self, queue: Queue) -> Turn<'_> {
        // Dropped when the turn has come, so that the next frame of the queue waits for it.
        let _waiting = self.queues[queue as usize].lock().await;
        let turn = self.turn.lock().await;
        self.turns.fetch_add(1, Relaxed);
        turn
    }

    /// Waits for the turn of a request, and reports while other frames get theirs. They may be those of another state
    /// machine, so the one of the request would take the uplink for stalled.
    pub(crate) async fn turn_reporting(&self, advanced: impl Fn()) -> Turn<'_> {
        let mut turn = std::pin::pin!(self.turn(Queue::Requests));
        loop {
            let before = self.turns.load(Relaxed);
            match tokio::time::timeout(REPORT_EVERY, &mut turn).await {
                Ok(turn) => return turn,
                Err(_) if self.turns.load(Relaxed) != before => advanced(),
                Err(_) => {}
            }
        }
    }

    /// Sends a frame whose turn has come on a stream, and waits until the peer's host has acknowledged all of it, or is
    /// silent. `first` goes before it.
    pub(crate) async fn send(
        &self,
        connection: &Connection,
        stream: &mut SendStream,
        turn: Turn<'_>,
        queue: Queue,
        first: Option<u8>,
        mut frame: Bytes,
    ) -> Result<(), Undelivered> {
        let mut turn = Some(turn);
        let begun = Instant::now();
        let lane = Lane::of(connection).map(Lane::begin);
        let stopped = stream.stopped();
        tokio::pin!(stopped);
        let mut first = first.map(|first| Bytes::copy_from_slice(&[first]));
        while !frame.is_empty() {
            let granted = match &lane {
                Some(lane) if turn.is_some() => tokio::select! {
                    biased;
                    // A peer that has ended acknowledges nothing more, and others wait for the turn.
                    stopped = &mut stopped => return Err(undelivered(stopped)),
                    granted = self.grant(lane, frame.len()) => granted,
                },
                _ => frame.len(),
            };
            let mut parts = Vec::from_iter(first.take());
            parts.push(frame.split_to(granted));
            let write = stream.write_all_chunks(&mut parts);
            tokio::pin!(write);
            match tokio::time::timeout(QUIET, &mut write).await {
                Ok(written) => written?,
                Err(_) => {
                    // The peer does not read, so that nothing of this is on the uplink.
                    turn = None;
                    let written = tokio::time::timeout(PATIENT, write).await;
                    written.map_err(|_| Undelivered::Slow)??;
                }
            }
            if let Queue::Answers = queue
                && turn.is_some()
                && !frame.is_empty()
            {
                // All readers get some in turn, so that none of them takes this node for dead.
                drop(turn.take());
                turn = Some(self.turn(queue).await);
            }
        }
        drop(turn);
        // Dropped, a stream is finished anyway.
        let _ = stream.finish();
        loop {
            match tokio::time::timeout(QUIET / 2, &mut stopped).await {
                Ok(Ok(None)) => {
                    self.window.lock().on_delivered(begun.elapsed());
                    return Ok(());
                }
                Ok(stopped) => return Err(undelivered(stopped)),
                Err(_) if lane.as_ref().is_none_or(|lane| lane.0.is_quiet()) => return Ok(()),
                Err(_) if self.window.lock().is_slow(begun.elapsed()) => return Err(Undelivered::Slow),
                Err(_) => {}
            }
        }
    }

    /// Waits until some of the requested bytes may be given to QUIC.
    async fn grant(&self, lane: &Begun, wanted: usize) -> usize {
        loop {
            let acknowledged = self.room.notified();
            {
                let mut window = self.window.lock();
                let room = usize::try_from(window.room()).unwrap_or(usize::MAX);
                // No crumbs: each would be a packet.
                if room >= wanted.min(LEAST as usize / 2) {
                    let granted = room.min(wanted);
                    window.in_flight += granted as u64;
                    lane.0.in_flight.fetch_add(granted as u64, Relaxed);
                    return granted;
                }
            }
            if tokio::time::timeout(QUIET / 2, acknowledged).await.is_err() {
                if lane.0.is_quiet() {
                    return wanted;
                }
                // Those that hold the window may be dead.
                if self.since(&self.heard) > OUTAGE / 2 {
                    self.window.lock().in_flight = 0;
                }
            }
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn since(&self, then: &AtomicU64) -> Duration {
        Duration::from_millis(self.now().saturating_sub(then.load(Relaxed)))
    }
}

/// What one connection has of the window.
#[derive(Debug)]
struct Lane {
    uplink: Arc<Uplink>,
    /// Bytes of large frames that the peer has not acknowledged.
    in_flight: AtomicU64,
    /// Large frames that are being sent.
    frames: AtomicUsize,
    /// When the peer acknowledged something the last time, or a frame began, in milliseconds.
    heard: AtomicU64,
}

/// A large frame that is being sent on a lane.
struct Begun(Arc<Lane>);

impl Lane {
    /// The lane of a connection, if its path is measured.
    fn of(connection: &Connection) -> Option<Arc<Self>> {
        let measured = connection.congestion_state().into_any().downcast::<Measured>();
        measured.ok().map(|measured| measured.lane)
    }

    fn begin(self: Arc<Self>) -> Begun {
        self.frames.fetch_add(1, Relaxed);
        self.heard.store(self.uplink.now(), Relaxed);
        Begun(self)
    }

    /// Whether the peer has not acknowledged anything for a while, although the uplink works.
    fn is_quiet(&self) -> bool {
        let silent = self.uplink.since(&self.heard);
        silent > OUTAGE || (silent > QUIET && self.uplink.since(&self.uplink.heard) < QUIET / 2)
    }

    fn on_ack(&self, now: Instant, bytes: u64, wait: Duration, least: Duration) {
        let heard = self.uplink.now();
        self.heard.store(heard, Relaxed);
        self.uplink.heard.store(heard, Relaxed);
        let mut window = self.uplink.window.lock();
        let held = self.in_flight.load(Relaxed);
        let released = held.min(bytes);
        self.in_flight.store(held - released, Relaxed);
        window.on_ack(now, released, wait, least);
        drop(window);
        self.uplink.room.notify_one();
    }
}

impl Drop for Begun {
    /// Headers and retransmissions are counted as well when they are acknowledged, and what was given up never is.
    fn drop(&mut self) {
        let lane = &self.0;
        if lane.frames.fetch_sub(1, Relaxed) == 1 {
            let mut window = lane.uplink.window.lock();
            let left = lane.in_flight.swap(0, Relaxed);
            window.in_flight = window.in_flight.saturating_sub(left);
            drop(window);
            lane.uplink.room.notify_one();
        }
    }
}

/// Makes the congestion controllers of all connections, which are QUIC's own and report to the uplink.
pub(crate) struct MeasuredFactory(pub(crate) Arc<Uplink>);

impl ControllerFactory for MeasuredFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let heard = self.0.now();
        Box::new(Measured {
            inner: Arc::new(CubicConfig::default()).build(now, current_mtu),
            lane: Arc::new(Lane {
                uplink: self.0.clone(),
                in_flight: AtomicU64::new(0),
                frames: AtomicUsize::new(0),
                heard: AtomicU64::new(heard),
            }),
        })
    }
}

struct Measured {
    inner: Box<dyn Controller>,
    lane: Arc<Lane>,
}

impl Controller for Measured {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
        let took = now.saturating_duration_since(sent);
        self.lane
            .on_ack(now, bytes, took.saturating_sub(rtt.min()), rtt.min());
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.inner
            .on_congestion_event(now, sent, is_persistent, lost_bytes);
        self.lane.uplink.window.lock().on_loss(now, sent);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.inner.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            lane: self.lane.clone(),
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// What a line with this rate and round trip makes of the window: bytes delivered in a second after the first two,
    /// and the longest time that a packet waited then.
    fn line(bytes_per_second: u64, round_trip: Duration, buffer: Duration) -> (u64, Duration) {
        const PACKET: u64 = 1200;
        const WARM: Duration = Duration::from_secs(2);
        let takes = Duration::from_nanos(PACKET * 1_000_000_000 / bytes_per_second);
        let origin = Instant::now();
        let (mut window, mut now, mut free) = (Window::new(origin), Duration::ZERO, Duration::ZERO);
        let mut acks: VecDeque<(Duration, Duration, Duration)> = VecDeque::new();
        let (mut delivered, mut longest) = (0, Duration::ZERO);
        while now < WARM + Duration::from_secs(1) {
            while window.room() >= PACKET {
                window.in_flight += PACKET;
                let wait = free.saturating_sub(now);
                if wait > buffer {
                    // Lost, noticed a round trip later, and sent again.
                    window.on_loss(origin + now + round_trip, origin + now);
                    acks.push_back((free + takes + 2 * round_trip, now, wait));
                } else {
                    free = free.max(now) + takes;
                    acks.push_back((free + round_trip, now, wait));
                }
            }
            let Some((at, _, wait)) = acks.pop_front() else {
                break;
            };
            now = now.max(at);
            window.on_ack(origin + now, PACKET, wait, round_trip + takes);
            if now > WARM {
                delivered += PACKET;
                longest = longest.max(wait);
            }
        }
        (delivered, longest)
    }

    #[test]
    fn the_window_fills_any_line_and_leaves_its_queue_short() {
        let ms = Duration::from_millis;
        for (megabits, round_trip) in [
            (0.5, 25),
            (2.0, 25),
            (5.0, 60),
            (10.0, 15),
            (50.0, 5),
            (100.0, 100),
        ] {
            let rate = (megabits * 125_000.0) as u64;
            let (delivered, wait) = line(rate, ms(round_trip), ms(1000));
            let packets = Duration::from_secs_f64(LEAST as f64 / rate as f64);
            assert!(
                delivered * 10 >= rate * 8,
                "{megabits} Mbit/s: {delivered} bytes in a second"
            );
            assert!(wait <= 2 * TARGET + packets, "{megabits} Mbit/s: {wait:?}");
        }
    }

    #[test]
    fn a_line_that_loses_packets_before_they_wait_is_used_for_more_than_half() {
        let ms = Duration::from_millis;
        let (delivered, _) = line(1_250_000, ms(15), ms(10));
        assert!(delivered * 2 >= 1_250_000, "{delivered}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_reports_only_while_other_frames_get_their_turns() {
        let (uplink, reports) = (Uplink::new(false), AtomicU64::new(0));
        let first = uplink.turn(Queue::Requests).await;
        let others = async {
            tokio::time::sleep(REPORT_EVERY * 5 / 2).await;
            assert_eq!(reports.load(Relaxed), 0);
            drop(first);
        };
        let second = async {
            let _turn = uplink.turn(Queue::Requests).await;
            tokio::time::sleep(3 * REPORT_EVERY).await;
        };
        let third = uplink.turn_reporting(|| {
            reports.fetch_add(1, Relaxed);
        });
        drop(tokio::join!(others, second, third));
        assert_eq!(reports.load(Relaxed), 1);
    }
}
