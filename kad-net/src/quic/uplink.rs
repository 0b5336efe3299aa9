//! Paces large requests with one congestion window for all connections, so that they do not fill
//! the uplink's queue.
//!
//! QUIC gives each connection a window of its own. A value that is stored at 20 nodes would fill
//! the queue in front of the uplink with 20 windows, and each lookup would wait behind them. Here
//! the bytes of large frames are written to QUIC only as fast as earlier ones are acknowledged, so
//! that the queuing delay stays near [`TARGET_DELAY`]. The window is delay-based like that of
//! LEDBAT (RFC 6817), but belongs to the node and not to a connection. Small frames are not paced.
//!
//! One frame at a time holds the [`SendPermit`], until its last byte is written or its peer grants
//! no more credit. A peer that acknowledges nothing while others do blocks them for at most
//! [`PEER_SILENCE_TIMEOUT`].
//!
//! One recipient must not slow the frames of other recipients (`uplink/recipients.rs`). So subnets
//! take turns for the permit, and the window ignores congestion that only one subnet reports. A
//! frame that takes much longer than the frames of other subnets leaves the window, and the
//! congestion control of its connection paces the rest. A subnet sends one such frame at a time.
//!
//! Answers are left to the congestion control of their connection. Any peer can ask for one, and
//! could otherwise fill the shared window, or shrink it with losses.

mod recipients;

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::Mutex;
use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn::{Connection, SendStream, StoppedError, VarInt, WriteError};
use quinn_proto::RttEstimator;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::{sleep, timeout};

pub(super) use self::recipients::Recipient;
use self::recipients::{CongestionReport, Deliveries, Delivery};

/// Frames with more bytes are paced. Two packets: messages of lookups have one or two.
pub(super) const LARGE_FRAME: usize = 2400;

/// Target queuing delay. RFC 6817 allows at most 100 ms; with a tenth of it, lookups over a line
/// with a round trip of 15 ms take less than twice their usual time.
const TARGET_DELAY: Duration = Duration::from_millis(10);

/// Four packets, of which two are acknowledged together.
const MIN_WINDOW: u64 = 4 * 1200;

/// The initial window of QUIC (RFC 9002, section 7.2).
const INITIAL_WINDOW: u64 = 10 * 1200;

/// 100 ms of a line with 5 Gbit/s.
const MAX_WINDOW: u64 = 64 * 1024 * 1024;

/// Outside slow start, the window grows once in a round of this length, or in two round trips if
/// that is longer.
const ROUND_DURATION: Duration = Duration::from_millis(200);

/// Consecutive packets with a delay above [`TARGET_DELAY`] that indicate a queue. A queue delays
/// all packets, a busy processor or delayed acknowledgements only some.
const QUEUE_PACKETS: u32 = 8;

/// The window shrinks once a queue has lasted this long, or for a round trip if that is longer.
/// QUIC delays acknowledgements for up to 25 ms (RFC 9000, section 18.2).
const QUEUE_DURATION: Duration = Duration::from_millis(40);

/// If a peer has acknowledged nothing for this long while others have, the rest of its frame is
/// written immediately. QUIC holds it back until the peer answers.
const PEER_SILENCE_TIMEOUT: Duration = Duration::from_millis(250);

/// Replaces [`PEER_SILENCE_TIMEOUT`] if no peer has acknowledged anything, as the uplink may be
/// down for a moment.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// A frame is abandoned if it takes longer than the average by this factor, so that the next
/// candidate gets the record.
const SLOW_FACTOR: u32 = 10;

/// The shortest time after which a frame is abandoned as slow.
pub(super) const MIN_SLOW_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval of reports that the uplink makes progress: a third of the time for which the state
/// machine waits for one.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Why a frame was not delivered.
#[derive(Debug)]
pub(super) enum SendError {
    /// The stream or its connection has ended.
    Write(WriteError),
    /// The peer reads too slowly.
    Slow,
}

impl From<WriteError> for SendError {
    fn from(error: WriteError) -> Self {
        Self::Write(error)
    }
}

/// The error for a stream that has ended before the peer had its whole frame.
fn stopped_error(stopped: Result<Option<VarInt>, StoppedError>) -> SendError {
    SendError::Write(match stopped {
        Ok(Some(code)) => WriteError::Stopped(code),
        Ok(None) => WriteError::ClosedStream,
        Err(error) => error.into(),
    })
}

/// The congestion window for large frames, in bytes.
#[derive(Debug)]
struct Window {
    size: u64,
    in_flight: u64,
    /// Whether the window doubles in each round trip, as there is no queuing delay.
    in_slow_start: bool,
    /// `None` if the delay of the latest packet was within [`TARGET_DELAY`].
    delayed: Option<DelayedPackets>,
    round: Round,
    /// Smoothed delivery time of large frames; zero before the first.
    average_delivery: Duration,
    report: Option<CongestionReport>,
}

/// Consecutive packets with a queuing delay above [`TARGET_DELAY`].
#[derive(Debug)]
struct DelayedPackets {
    /// When the first packet was acknowledged.
    since: Instant,
    count: u32,
    /// The bytes of the later packets, each multiplied by the round trip that it would have had
    /// with the target delay.
    byte_seconds: f64,
}

impl DelayedPackets {
    /// The window that causes the target delay. While there is a queue, packets are acknowledged at
    /// the rate of the line, and the window is that rate times the round trip (Little's law).
    fn fitting_window(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(self.since);
        (self.byte_seconds / elapsed.as_secs_f64()) as u64
    }
}

/// The measurements of one round.
#[derive(Debug)]
struct Round {
    start: Instant,
    min_delay: Duration,
    min_rtt: Duration,
    /// Whether the window was in use; otherwise the round does not show that a larger one would
    /// fit.
    was_full: bool,
    /// Whether packets have queued. An upload with pauses also has packets without any delay.
    had_queue: bool,
}

impl Round {
    const fn new(start: Instant) -> Self {
        Self {
            start,
            min_delay: Duration::MAX,
            min_rtt: Duration::MAX,
            was_full: false,
            had_queue: false,
        }
    }
}

impl Window {
    const fn new(now: Instant) -> Self {
        Self {
            size: INITIAL_WINDOW,
            in_flight: 0,
            in_slow_start: true,
            delayed: None,
            round: Round::new(now),
            average_delivery: Duration::ZERO,
            report: None,
        }
    }

    const fn available(&self) -> u64 {
        self.size.saturating_sub(self.in_flight)
    }

    /// Applies a measurement of one recipient, unless other recipients have disproved its congestion.
    /// Returns whether it was applied.
    fn measure(&mut self, from: Recipient, now: Instant, apply: impl FnOnce(&mut Self)) -> bool {
        if self
            .report
            .is_some_and(|report| report.is_disproved_for(from, now))
        {
            return false;
        }

        let size = self.size;
        let was_in_slow_start = self.in_slow_start;
        apply(self);
        if self.size < size || was_in_slow_start && !self.in_slow_start {
            self.report = Some(CongestionReport::new(from));
        }
        true
    }

    /// Records the acknowledgement of `bytes` of large frames in a packet with this queuing delay.
    fn on_ack(&mut self, now: Instant, bytes: u64, delay: Duration, min_rtt: Duration) {
        let is_full = 2 * self.in_flight >= self.size;
        self.in_flight = self.in_flight.saturating_sub(bytes);
        let round = &mut self.round;
        round.was_full |= is_full;
        round.min_delay = round.min_delay.min(delay);
        round.min_rtt = round.min_rtt.min(min_rtt);
        let round_duration = ROUND_DURATION.max(2 * round.min_rtt);
        if delay > TARGET_DELAY {
            self.on_delayed(now, bytes, min_rtt);
        }
        // A pause would count as time in the queue.
        if delay <= TARGET_DELAY || self.in_flight == 0 {
            self.delayed = None;
        }
        if self.in_slow_start {
            if is_full {
                self.size = (self.size + bytes).min(MAX_WINDOW);
            }
        } else if now.saturating_duration_since(self.round.start) >= round_duration {
            self.end_round(now);
        }
    }

    /// Ends the slow start if packets queue, and shrinks the window if the queue lasts.
    fn on_delayed(&mut self, now: Instant, bytes: u64, min_rtt: Duration) {
        let Some(delayed) = &mut self.delayed else {
            self.delayed = Some(DelayedPackets {
                since: now,
                count: 1,
                byte_seconds: 0.0,
            });
            return;
        };
        delayed.count = delayed.count.saturating_add(1);
        delayed.byte_seconds += bytes as f64 * (min_rtt + TARGET_DELAY).as_secs_f64();
        if delayed.count < QUEUE_PACKETS {
            return;
        }
        if self.in_slow_start {
            self.in_slow_start = false;
            self.round = Round::new(now);
        }
        self.round.had_queue = true;
        if now.saturating_duration_since(delayed.since) >= QUEUE_DURATION.max(min_rtt) {
            let fitting = delayed.fitting_window(now).clamp(self.size / 2, self.size);
            self.size = fitting.max(MIN_WINDOW);
            self.delayed = None;
        }
    }

    /// Enlarges a window that was in use without causing a queue.
    fn end_round(&mut self, now: Instant) {
        let round = std::mem::replace(&mut self.round, Round::new(now));
        if !round.was_full || round.had_queue {
            return;
        }
        self.in_slow_start = round.min_delay < TARGET_DELAY / 2;
        // Scaled by this factor, the window would cause the target delay.
        let rtt = (round.min_rtt + round.min_delay).as_secs_f64().max(1e-6);
        let factor = (round.min_rtt + TARGET_DELAY).as_secs_f64() / rtt;
        self.size = ((self.size as f64 * factor.clamp(1.0, 1.25)) as u64).min(MAX_WINDOW);
    }

    /// A loss means that the queue is shorter than the target. The window shrinks once in a round
    /// trip.
    fn on_loss(&mut self, now: Instant, sent: Instant) {
        if sent >= self.round.start || self.in_slow_start {
            self.in_slow_start = false;
            self.size = (self.size / 4 * 3).max(MIN_WINDOW);
            self.round = Round::new(now);
        }
    }

    fn on_delivered(&mut self, elapsed: Duration) {
        self.average_delivery = match self.average_delivery {
            Duration::ZERO => elapsed,
            average_delivery => average_delivery / 8 * 7 + elapsed / 8,
        };
    }

    fn is_slow(&self, elapsed: Duration) -> bool {
        !self.average_delivery.is_zero()
            && elapsed > (self.average_delivery * SLOW_FACTOR).max(MIN_SLOW_TIMEOUT)
    }
}

/// The window and the queue that all DHT connections of a node share.
#[derive(Debug)]
pub(crate) struct Uplink {
    window: Mutex<Window>,
    /// Wakes the holder of the permit when bytes have left the window.
    released: Notify,
    permit: tokio::sync::Mutex<()>,
    /// Locked by the one frame of each recipient that waits for the permit, or is being written.
    queues: Mutex<BTreeMap<Recipient, Weak<tokio::sync::Mutex<()>>>>,
    deliveries: Mutex<Deliveries>,
    /// Bytes of large frames that peers have acknowledged.
    acknowledged: AtomicU64,
    /// Whether frames to this machine are paced as well.
    limits_loopback: bool,
    /// The time of the last acknowledgement of any peer.
    last_ack: Mutex<Instant>,
}

impl Uplink {
    pub(super) fn new(limits_loopback: bool) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            window: Mutex::new(Window::new(now)),
            released: Notify::new(),
            permit: tokio::sync::Mutex::default(),
            queues: Mutex::default(),
            deliveries: Mutex::default(),
            acknowledged: AtomicU64::new(0),
            limits_loopback,
            last_ack: Mutex::new(now),
        })
    }

    /// Whether a frame of this size to this peer needs a [`SendPermit`].
    pub(super) fn is_paced(&self, connection: &Connection, size: usize) -> bool {
        size > LARGE_FRAME
            && (self.limits_loopback
                || !connection
                    .remote_address()
                    .ip()
                    .to_canonical()
                    .is_loopback())
    }

    /// Waits for the permit to send a large frame.
    pub(super) async fn acquire(&self, recipient: Recipient) -> SendPermit<'_> {
        let of_recipient = self.queue_of(recipient).lock_owned().await;
        let is_slow = self.deliveries.lock().is_slow(recipient);
        let shared = if is_slow {
            None
        } else {
            Some(self.permit.lock().await)
        };

        SendPermit {
            uplink: self,
            recipient,
            of_recipient: Some(of_recipient),
            shared,
        }
    }

    fn queue_of(&self, recipient: Recipient) -> Arc<tokio::sync::Mutex<()>> {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);

        let queue = queues
            .get(&recipient)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        queues.insert(recipient, Arc::downgrade(&queue));
        queue
    }

    /// Waits for the permit or for a transfer, and reports while peers acknowledge bytes. Those
    /// bytes may belong to another state machine, so that of the request would otherwise consider
    /// the uplink stalled.
    pub(super) async fn with_progress<T>(
        &self,
        waiting: impl Future<Output = T>,
        advanced: impl Fn(),
    ) -> T {
        let mut waiting = std::pin::pin!(waiting);
        loop {
            let before = self.acknowledged.load(Relaxed);
            match timeout(PROGRESS_INTERVAL, &mut waiting).await {
                Ok(result) => return result,
                Err(_) if self.acknowledged.load(Relaxed) != before => advanced(),
                Err(_) => {}
            }
        }
    }

    /// Waits until some of the `remaining` bytes of a frame may be written, and returns how many.
    async fn grant(&self, flow: &Flow, remaining: usize) -> usize {
        loop {
            let released = self.released.notified();
            {
                let mut window = self.window.lock();
                let available = usize::try_from(window.available()).unwrap_or(usize::MAX);
                // Tiny writes would each become a packet (silly window syndrome, RFC 813).
                if available >= remaining.min(MIN_WINDOW as usize / 2) {
                    let granted = available.min(remaining);
                    window.in_flight += granted as u64;
                    flow.in_flight.fetch_add(granted as u64, Relaxed);
                    return granted;
                }
            }
            if timeout(PEER_SILENCE_TIMEOUT / 2, released).await.is_err() {
                if flow.is_silent() {
                    return remaining;
                }
                // The peers whose bytes fill the window may be dead.
                if self.last_ack.lock().elapsed() > OUTAGE_TIMEOUT / 2 {
                    self.window.lock().in_flight = 0;
                }
            }
        }
    }
}

/// The exclusive right to write a large frame.
pub(super) struct SendPermit<'a> {
    uplink: &'a Uplink,
    recipient: Recipient,
    of_recipient: Option<OwnedMutexGuard<()>>,
    /// `None` if the frame has been written, or does not use the shared window.
    shared: Option<tokio::sync::MutexGuard<'a, ()>>,
}

impl SendPermit<'_> {
    /// Writes `header` and `frame`, and waits until the peer has acknowledged all of it or is
    /// silent.
    pub(super) async fn send(
        mut self,
        connection: &Connection,
        stream: &mut SendStream,
        header: Bytes,
        frame: Bytes,
    ) -> Result<(), SendError> {
        let bytes = frame.len();
        let flow = Flow::of(connection, self.recipient);
        let mut transfer = Transfer {
            started: Instant::now(),
            allowance: self
                .uplink
                .deliveries
                .lock()
                .allowance(self.recipient, bytes),
            active: flow
                .clone()
                .filter(|_| self.shared.is_some())
                .map(ActiveFrame::new),
            flow,
        };

        self.write(&mut transfer, stream, header, frame).await?;
        if transfer.active.is_some() {
            self.pass_on();
        }
        // An error shows in `stopped`.
        let _ = stream.finish();
        let is_delivered = self.wait_for_ack(&mut transfer, stream).await;

        let elapsed = transfer.started.elapsed();
        if matches!(is_delivered, Ok(true) | Err(SendError::Slow)) {
            let recipient = self.recipient;
            self.uplink.deliveries.lock().insert(Delivery {
                recipient,
                bytes,
                elapsed,
            });
        }
        if is_delivered? {
            if transfer.active.is_some() {
                self.uplink.window.lock().on_delivered(elapsed);
            } else {
                self.uplink.acknowledged.fetch_add(bytes as u64, Relaxed);
            }
        }
        Ok(())
    }

    /// Lets the next frame begin.
    fn pass_on(&mut self) {
        self.shared = None;
        self.of_recipient = None;
    }

    async fn write(
        &mut self,
        transfer: &mut Transfer,
        stream: &mut SendStream,
        mut header: Bytes,
        mut frame: Bytes,
    ) -> Result<(), SendError> {
        let mut stopped = std::pin::pin!(stream.stopped());
        let mut overdue = std::pin::pin!(sleep(transfer.allowance));
        while !frame.is_empty() {
            let granted = match &transfer.active {
                Some(ActiveFrame(flow)) if self.shared.is_some() => tokio::select! {
                    biased;
                    // A peer that has ended acknowledges nothing more, and others wait for the
                    // permit.
                    stopped = &mut stopped => return Err(stopped_error(stopped)),
                    () = &mut overdue => {
                        transfer.active = None;
                        self.shared = None;
                        frame.len()
                    }
                    granted = self.uplink.grant(flow, frame.len()) => granted,
                },
                _ => frame.len(),
            };

            let mut parts = [std::mem::take(&mut header), frame.split_to(granted)];
            let mut write = std::pin::pin!(stream.write_all_chunks(&mut parts));
            match write.as_mut().now_or_never() {
                Some(written) => written?,
                None => {
                    // The peer grants no credit, so these bytes are not on the uplink.
                    if self.shared.is_some()
                        && let Some(ActiveFrame(flow)) = &transfer.active
                    {
                        flow.release(granted as u64);
                    }
                    self.pass_on();
                    timeout(MIN_SLOW_TIMEOUT, write)
                        .await
                        .map_err(|_| SendError::Slow)??;
                }
            }
        }
        Ok(())
    }

    /// Returns true once the peer has acknowledged the whole frame, and false if it is silent.
    async fn wait_for_ack(
        &self,
        transfer: &mut Transfer,
        stream: &SendStream,
    ) -> Result<bool, SendError> {
        let mut stopped = std::pin::pin!(stream.stopped());
        loop {
            match timeout(PEER_SILENCE_TIMEOUT / 2, &mut stopped).await {
                Ok(Ok(None)) => return Ok(true),
                Ok(stopped) => return Err(stopped_error(stopped)),
                Err(_) => {}
            }

            let elapsed = transfer.started.elapsed();
            if transfer.flow.as_ref().is_none_or(|flow| flow.is_silent()) {
                return Ok(false);
            }
            if self.uplink.window.lock().is_slow(elapsed) {
                return Err(SendError::Slow);
            }
            if elapsed > transfer.allowance {
                transfer.active = None;
            }
        }
    }
}

/// The progress of one large frame.
struct Transfer {
    started: Instant,
    /// How long the frame may use the shared window.
    allowance: Duration,
    /// `None` if the frame does not use the shared window.
    active: Option<ActiveFrame>,
    flow: Option<Arc<Flow>>,
}

/// The share of one connection in the window.
#[derive(Debug)]
struct Flow {
    uplink: Arc<Uplink>,
    /// Set by the first large frame.
    recipient: OnceLock<Recipient>,
    /// Unacknowledged bytes of large frames. Changed only under the lock of the window.
    in_flight: AtomicU64,
    /// Large frames that are being sent.
    frames: AtomicUsize,
    /// The time of the last acknowledgement of the peer, or of the start of a frame.
    last_ack: Mutex<Instant>,
}

impl Flow {
    /// The flow of a connection on which a frame begins; `None` if the connection has another
    /// congestion controller.
    fn of(connection: &Connection, recipient: Recipient) -> Option<Arc<Self>> {
        let controller = connection.congestion_state().into_any();
        let flow = controller.downcast::<ReportingController>().ok()?.flow;
        flow.recipient.get_or_init(|| recipient);
        *flow.last_ack.lock() = Instant::now();
        Some(flow)
    }

    /// Whether the peer has not acknowledged anything for a while, although the uplink works.
    fn is_silent(&self) -> bool {
        let silent = self.last_ack.lock().elapsed();
        silent > OUTAGE_TIMEOUT
            || (silent > PEER_SILENCE_TIMEOUT
                && self.uplink.last_ack.lock().elapsed() < PEER_SILENCE_TIMEOUT / 2)
    }

    /// Takes up to this many of its bytes out of the window.
    fn release(&self, bytes: u64) {
        let mut window = self.uplink.window.lock();
        let released = self.in_flight.load(Relaxed).min(bytes);
        self.in_flight.fetch_sub(released, Relaxed);
        window.in_flight = window.in_flight.saturating_sub(released);
        drop(window);
        self.uplink.released.notify_one();
    }

    /// The recipient, while a frame to it uses the window. Other peers have no influence on the window.
    fn active_recipient(&self) -> Option<Recipient> {
        self.recipient
            .get()
            .copied()
            .filter(|_| self.frames.load(Relaxed) > 0)
    }

    fn on_ack(&self, now: Instant, bytes: u64, delay: Duration, min_rtt: Duration) {
        // `now` is when the packet was received, which can be much earlier on a busy machine.
        let processed_at = Instant::now();
        *self.last_ack.lock() = processed_at;
        *self.uplink.last_ack.lock() = processed_at;
        let Some(recipient) = self.active_recipient() else {
            return;
        };

        let mut window = self.uplink.window.lock();
        let released = self.in_flight.load(Relaxed).min(bytes);
        self.in_flight.fetch_sub(released, Relaxed);
        self.uplink.acknowledged.fetch_add(released, Relaxed);
        if delay <= TARGET_DELAY
            && let Some(report) = &mut window.report
        {
            report.on_timely_packet(recipient, now);
        }
        let is_applied = window.measure(recipient, now, |window| {
            window.on_ack(now, released, delay, min_rtt);
        });
        if !is_applied {
            window.in_flight = window.in_flight.saturating_sub(released);
        }
        drop(window);
        self.uplink.released.notify_one();
    }
}

/// A large frame that uses the window.
struct ActiveFrame(Arc<Flow>);

impl ActiveFrame {
    fn new(flow: Arc<Flow>) -> Self {
        flow.frames.fetch_add(1, Relaxed);
        Self(flow)
    }
}

impl Drop for ActiveFrame {
    /// The last frame releases the rest of the flow's bytes. The count is inexact: acknowledgements
    /// include headers and retransmissions, and abandoned bytes are never acknowledged.
    fn drop(&mut self) {
        if self.0.frames.fetch_sub(1, Relaxed) == 1 {
            self.0.release(u64::MAX);
        }
    }
}

impl ControllerFactory for Uplink {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(ReportingController {
            inner: Arc::new(CubicConfig::default()).build(now, current_mtu),
            flow: Arc::new(Flow {
                uplink: self,
                in_flight: AtomicU64::new(0),
                recipient: OnceLock::new(),
                frames: AtomicUsize::new(0),
                last_ack: Mutex::new(now),
            }),
        })
    }
}

/// quinn's CUBIC, which also reports acknowledgements and losses to the uplink.
struct ReportingController {
    inner: Box<dyn Controller>,
    flow: Arc<Flow>,
}

impl Controller for ReportingController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
        let delay = now
            .saturating_duration_since(sent)
            .saturating_sub(rtt.min());
        self.flow.on_ack(now, bytes, delay, rtt.min());
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest: Option<u64>,
    ) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        self.inner
            .on_congestion_event(now, sent, is_persistent, lost_bytes);
        if let Some(recipient) = self.flow.active_recipient() {
            let mut window = self.flow.uplink.window.lock();
            window.measure(recipient, now, |window| window.on_loss(now, sent));
        }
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
            flow: self.flow.clone(),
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

    /// Simulates the window on a line. Returns the bytes delivered in the third second, and the
    /// longest queuing delay in it.
    fn line(bytes_per_second: u64, round_trip: Duration, buffer: Duration) -> (u64, Duration) {
        const PACKET: u64 = 1200;
        const WARM: Duration = Duration::from_secs(2);
        let takes = Duration::from_nanos(PACKET * 1_000_000_000 / bytes_per_second);
        let origin = Instant::now();
        let mut window = Window::new(origin);
        let mut now = Duration::ZERO;
        let mut free = Duration::ZERO;
        let mut acks: VecDeque<(Duration, Duration, Duration)> = VecDeque::new();
        let mut delivered = 0;
        let mut longest = Duration::ZERO;
        while now < WARM + Duration::from_secs(1) {
            while window.available() >= PACKET {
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
            let Some((due, _, wait)) = acks.pop_front() else {
                break;
            };
            now = now.max(due);
            window.on_ack(origin + now, PACKET, wait, round_trip + takes);
            if now > WARM {
                delivered += PACKET;
                longest = longest.max(wait);
            }
        }
        (delivered, longest)
    }

    #[test]
    fn the_window_saturates_any_link_and_keeps_its_queue_short() {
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
            let packets = Duration::from_secs_f64(MIN_WINDOW as f64 / rate as f64);
            assert!(
                delivered * 10 >= rate * 8,
                "{megabits} Mbit/s: {delivered} bytes in a second"
            );
            assert!(
                wait <= 2 * TARGET_DELAY + packets,
                "{megabits} Mbit/s: {wait:?}"
            );
        }
    }

    #[test]
    fn pauses_of_an_upload_do_not_lengthen_the_queue() {
        const PACKET: u64 = 1200;
        // A line of 10 Mbit/s.
        const TRANSMISSION: Duration = Duration::from_micros(960);
        const ROUND_TRIP: Duration = Duration::from_millis(15);
        let mut now = Instant::now();
        let mut window = Window::new(now);
        for burst in 0..20 {
            let mut unsent = 200;
            let mut free = now;
            let mut acks = VecDeque::new();
            let mut longest = Duration::ZERO;
            loop {
                while unsent > 0 && window.available() >= PACKET {
                    unsent -= 1;
                    window.in_flight += PACKET;
                    let wait = free.saturating_duration_since(now);
                    free = free.max(now) + TRANSMISSION;
                    acks.push_back((free + ROUND_TRIP, wait));
                }
                let Some((due, wait)) = acks.pop_front() else {
                    break;
                };
                now = due;
                longest = longest.max(wait);
                window.on_ack(now, PACKET, wait, ROUND_TRIP + TRANSMISSION);
            }
            // The slow start of the first burst overshoots. Later bursts begin with a whole window.
            assert!(
                burst == 0 || longest <= TARGET_DELAY + ROUND_TRIP + TRANSMISSION,
                "burst {burst}: {longest:?}"
            );
            now += Duration::from_millis(40);
        }
    }

    #[test]
    fn a_link_with_a_shallow_buffer_is_more_than_half_utilised() {
        let ms = Duration::from_millis;
        let (delivered, _) = line(1_250_000, ms(15), ms(10));
        assert!(delivered * 2 >= 1_250_000, "{delivered}");
    }

    #[test]
    fn repeated_losses_shrink_the_window_only_if_another_recipient_has_losses_too() {
        let [lossy, other] = [1, 2].map(Recipient::Subnet);
        let now = Instant::now();
        let mut window = Window::new(now);
        let shrinks = |window: &mut Window, recipient| {
            let size = window.size;
            window.measure(recipient, now, |window| window.on_loss(now, now));
            window.size < size
        };

        assert!(shrinks(&mut window, lossy));
        window.report.as_mut().unwrap().on_timely_packet(other, now);
        assert!(!shrinks(&mut window, lossy));
        assert!(shrinks(&mut window, other));
        assert!(shrinks(&mut window, lossy));
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_reports_only_while_peers_acknowledge_bytes() {
        let uplink = Uplink::new(false);
        let reports = AtomicU64::new(0);
        let first = uplink.acquire(Recipient::Subnet(1)).await;
        let others = async {
            tokio::time::sleep(PROGRESS_INTERVAL * 5 / 2).await;
            assert_eq!(reports.load(Relaxed), 0);
            drop(first);
        };
        let second = async {
            let _turn = uplink.acquire(Recipient::Subnet(1)).await;
            uplink.acknowledged.fetch_add(1200, Relaxed);
            tokio::time::sleep(3 * PROGRESS_INTERVAL).await;
        };
        let third = uplink.with_progress(uplink.acquire(Recipient::Subnet(1)), || {
            reports.fetch_add(1, Relaxed);
        });
        drop(tokio::join!(others, second, third));
        assert_eq!(reports.load(Relaxed), 1);
    }
}
