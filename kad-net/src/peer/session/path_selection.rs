//! Chooses the best path of a session, and detects silent ones.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kad_core::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::path::{PathInfo, PathKind, PathReport};
use super::{Inner, PeerSession, SIMULTANEOUS_DIAL_WINDOW};
use crate::quic::address::canonical;
use crate::quic::error::code;

/// An open path.
pub(crate) struct Path {
    pub(crate) connection: quinn::Connection,
    /// Unique within the session.
    pub(crate) number: u64,
    info: PathInfo,
    /// The reason in reports; it can be refined later.
    reason: Mutex<Arc<str>>,
    /// The kind reported by the dialling end.
    kind: AtomicU8,
    opened: Instant,
    /// Connections that use it.
    users: AtomicUsize,
    /// The time since which the path is unused beside a better path.
    idle_since: Mutex<Option<Instant>>,
    suspect: AtomicBool,
    /// Datagrams received when it became suspect.
    received_when_suspected: AtomicU64,
    silence: Mutex<Silence>,
}

/// The counters of QUIC connections that show whether a path works.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Traffic {
    /// Datagrams received.
    received: u64,
    /// Ack-eliciting frames sent. Retransmissions count again, which can only delay the detection
    /// of silence.
    ack_eliciting: u64,
    /// Stream frames in both directions.
    stream_frames: u64,
}

impl Traffic {
    /// Whether frames were sent since an earlier reading, and nothing has arrived.
    pub(crate) const fn is_unanswered_since(self, earlier: Self) -> bool {
        self.received == earlier.received && self.ack_eliciting != earlier.ack_eliciting
    }

    /// Adds the counters of one connection.
    pub(crate) fn plus(mut self, stats: &quinn::ConnectionStats) -> Self {
        let sent = stats.frame_tx;
        self.received += stats.udp_rx.datagrams;
        self.ack_eliciting +=
            sent.ping + sent.stream + sent.datagram + sent.reset_stream + sent.stop_sending;
        self.stream_frames += sent.stream + stats.frame_rx.stream;
        self
    }
}

/// State of the silence detection at the last check.
struct Silence {
    /// Datagrams received.
    received: u64,
    /// When this number was first seen.
    received_at: Instant,
    /// Ack-eliciting frames sent by then.
    ack_eliciting: u64,
    /// The time since which further ack-eliciting frames were sent without any answer.
    unanswered_since: Option<Instant>,
    /// Stream frames of applications at the last ping.
    stream_frames: u64,
    /// Whether it was pinged for missing keep-alives since the last packet.
    has_idle_pinged: bool,
}

/// Silence after recent stream data before the peer is pinged. Only a sender notices that a path is
/// dead, and the last sender may be the other end.
const ACTIVE_PING_DELAY: Duration = Duration::from_secs(1);

/// Silence without recent stream data before the peer is pinged. The dialling end sends a
/// keep-alive every 5 s, and an idle session is checked once a second, so the ping leaves 5 to
/// 6 s after the last packet.
const IDLE_PING_DELAY: Duration = Duration::from_millis(4500);

/// Time without an expected answer after which a path is suspect, or three probe timeouts if these
/// are longer (RFC 9002, section 6.2).
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Longest delay of acknowledgements (RFC 9000, section 18.2: default of `max_ack_delay`).
const ACK_DELAY: Duration = Duration::from_millis(25);

impl Path {
    pub(crate) fn new(connection: quinn::Connection, info: PathInfo, number: u64) -> Self {
        Self {
            connection,
            number,
            kind: AtomicU8::new(info.kind as u8),
            reason: Mutex::new(info.reason.clone()),
            info,
            opened: Instant::now(),
            users: AtomicUsize::new(0),
            idle_since: Mutex::new(None),
            suspect: AtomicBool::new(false),
            received_when_suspected: AtomicU64::new(0),
            silence: Mutex::new(Silence {
                received: 0,
                received_at: Instant::now(),
                ack_eliciting: 0,
                unanswered_since: None,
                stream_frames: 0,
                has_idle_pinged: false,
            }),
        }
    }

    pub(crate) fn kind(&self) -> PathKind {
        PathKind::from_number(self.kind.load(Ordering::Relaxed)).unwrap_or(self.info.kind)
    }

    /// Sets the kind that the dialling peer reports. A report that contradicts whether the path is
    /// relayed is ignored.
    pub(crate) fn set_kind(&self, kind: PathKind) {
        let relayed = self.info.kind == PathKind::Relayed;
        if !self.info.dialled && relayed == (kind == PathKind::Relayed) {
            self.kind.store(kind as u8, Ordering::Relaxed);
            if !relayed && kind != PathKind::Punched {
                *self.reason.lock() = "the peer dialled".into();
            }
        }
    }

    /// The destination of packets on this path.
    pub(crate) fn target(&self) -> SocketAddr {
        canonical(self.connection.remote_address())
    }

    /// Marks the path as in use until the guard is dropped.
    pub(crate) fn mark_in_use(self: &Arc<Self>, session: &Arc<PeerSession>) -> PathUse {
        self.users.fetch_add(1, Ordering::AcqRel);
        PathUse {
            path: self.clone(),
            session: session.clone(),
        }
    }

    pub(crate) fn mark_suspect(&self) {
        let received = self.connection.stats().udp_rx.datagrams;
        self.received_when_suspected
            .store(received, Ordering::Relaxed);
        self.suspect.store(true, Ordering::Relaxed);
    }

    /// Marks the path as suspect if packets have gone unanswered for too long, for example because
    /// a router changed its address. Returns whether this call marked it.
    ///
    /// A suspect path stays in use while there is no better path, and recovers as soon as a packet
    /// arrives.
    pub(crate) fn detect_silence(&self, now: Instant, applications: Traffic) -> bool {
        let stats = self.connection.stats();
        // Applications send only over paths that are in use.
        let applications = if self.is_in_use() {
            applications
        } else {
            Traffic::default()
        };
        let stream_frames = applications.stream_frames;
        let Traffic {
            received,
            ack_eliciting,
            ..
        } = applications.plus(&stats);

        let mut silence = self.silence.lock();
        if received != silence.received {
            *silence = Silence {
                received,
                received_at: now,
                ack_eliciting,
                unanswered_since: None,
                stream_frames: silence.stream_frames,
                has_idle_pinged: false,
            };
            return false;
        }

        // Nothing has arrived since the last check. Only a sender can notice that a path is dead,
        // so ping the peer: soon after recent stream data, and later if the path is idle.
        let silent_for = now.duration_since(silence.received_at);
        let was_active = silent_for >= ACTIVE_PING_DELAY && stream_frames != silence.stream_frames;
        let is_idle = silent_for >= IDLE_PING_DELAY && !silence.has_idle_pinged;
        if self.is_in_use() && (was_active || is_idle) {
            silence.stream_frames = stream_frames;
            silence.has_idle_pinged |= is_idle;
            self.ping();
        }

        // Silence is only suspicious if this end has sent a packet that requires an
        // acknowledgement.
        if ack_eliciting == silence.ack_eliciting {
            return false;
        }
        let unanswered_since = *silence.unanswered_since.get_or_insert(now);
        drop(silence);

        // Estimate the probe timeout: RTT + 4 * RTT variance + ACK delay (RFC 9002, section 6.2.1).
        // quinn does not expose the variance, so use QUIC's initial value of half the RTT.
        let probe_timeout = 3 * stats.path.rtt + ACK_DELAY;
        let is_new = now.duration_since(unanswered_since) >= SILENCE_TIMEOUT.max(3 * probe_timeout)
            && !self.is_suspect();
        if is_new {
            self.mark_suspect();
        }
        is_new
    }

    /// Whether the last check has found unanswered frames, or has sent a ping for missing
    /// keep-alives.
    pub(crate) fn expects_answer(&self) -> bool {
        let silence = self.silence.lock();
        silence.unanswered_since.is_some() || silence.has_idle_pinged
    }

    /// Sends an empty datagram, which has no meaning but is acknowledged.
    pub(crate) fn ping(&self) {
        // A peer without datagram support sends keep-alives itself.
        let _ = self.connection.send_datagram(Bytes::new());
    }

    /// Whether a connection uses it.
    pub(crate) fn is_in_use(&self) -> bool {
        self.users.load(Ordering::Acquire) > 0
    }

    /// A path is suspect until the next packet arrives.
    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
            && self.connection.stats().udp_rx.datagrams
                == self.received_when_suspected.load(Ordering::Relaxed)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    fn is_better_than(&self, other: &Self, local: NodeId, peer: NodeId) -> bool {
        let rank = |path: &Self| (path.is_suspect(), path.kind());
        if rank(self) != rank(other) {
            return rank(self) < rank(other);
        }
        let apart = self.opened.max(other.opened) - self.opened.min(other.opened);
        if self.info.dialled != other.info.dialled && apart <= SIMULTANEOUS_DIAL_WINDOW {
            return self.info.dialled == (local < peer);
        }
        self.number > other.number
    }

    /// When it has to be closed, if it is unused.
    pub(crate) fn close_deadline(
        &self,
        is_best: bool,
        now: Instant,
        linger: Duration,
    ) -> Option<Instant> {
        let mut since = self.idle_since.lock();
        if is_best || self.is_in_use() {
            *since = None;
            return None;
        }
        Some(*since.get_or_insert(now) + linger)
    }

    fn report(&self, changes: u64) -> PathReport {
        PathReport {
            kind: Some(self.kind()),
            remote: Some(self.info.remote),
            relay: self.info.relay,
            rtt: Some(self.connection.rtt()),
            reason: self.reason.lock().clone(),
            changes,
        }
    }
}

/// The use of a path by a connection.
pub(crate) struct PathUse {
    pub(crate) path: Arc<Path>,
    session: Arc<PeerSession>,
}

impl Drop for PathUse {
    fn drop(&mut self) {
        if self.path.users.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.session.wake();
        }
    }
}

impl Inner {
    pub(crate) fn remove_closed_paths(&mut self) {
        self.paths.retain(|path| !path.is_closed());
    }

    fn best(&self, local: NodeId, peer: NodeId) -> Option<&Arc<Path>> {
        self.paths.iter().reduce(|best, path| {
            if path.is_better_than(best, local, peer) {
                path
            } else {
                best
            }
        })
    }

    /// Closes the oldest unused path. Returns whether there was one.
    pub(crate) fn evict_unused_path(&mut self, best: Option<&Arc<Path>>) -> bool {
        let is_unused = |path: &&Arc<Path>| {
            !path.is_in_use() && best.is_none_or(|best| best.number != path.number)
        };
        // The paths are in the order of their numbers.
        let Some(oldest) = self.paths.iter().find(is_unused) else {
            return false;
        };
        oldest.connection.close(code::UNUSED, b"");
        self.remove_closed_paths();
        true
    }
}

impl PeerSession {
    /// Refines the reason in reports, for example why there is no better path.
    pub(crate) fn set_reason(&self, connection: &quinn::Connection, reason: &str) {
        let reason: Arc<str> = reason.into();
        let inner = self.inner.lock();
        let same = |path: &&Arc<Path>| path.connection.stable_id() == connection.stable_id();
        let Some(path) = inner.paths.iter().find(same) else {
            return;
        };
        *path.reason.lock() = reason.clone();
        // The best path cannot change while the lock is held.
        if self
            .best
            .borrow()
            .as_ref()
            .is_some_and(|best| best.number == path.number)
        {
            self.report.send_if_modified(|report| {
                std::mem::replace(&mut report.reason, reason.clone()) != reason
            });
        }
    }

    /// Chooses the best path, and reports a change.
    pub(crate) fn select_path(&self) {
        let mut inner = self.inner.lock();
        inner.remove_closed_paths();
        let best = inner.best(self.all.local, self.peer).cloned();
        // Sent under the lock, so that the latest value is the last one.
        let changed = self.best.send_if_modified(|reported| {
            let same =
                reported.as_ref().map(|path| path.number) == best.as_ref().map(|path| path.number);
            if !same {
                reported.clone_from(&best);
            }
            !same
        });
        let healthy = best.as_ref().is_some_and(|best| !best.is_suspect());
        self.healthy
            .send_if_modified(|reported| std::mem::replace(reported, healthy) != healthy);
        let is_kind_reported = best
            .as_ref()
            .is_none_or(|best| self.report.borrow().kind == Some(best.kind()));
        if !changed && is_kind_reported {
            return;
        }
        self.report.send_modify(|report| {
            *report = match &best {
                Some(best) => best.report(report.changes + u64::from(changed)),
                None => PathReport::without_path(
                    "the last path is lost: looking for another",
                    report.changes,
                ),
            };
        });
    }
}
