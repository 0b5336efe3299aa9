//! Chooses the best path of a session, and detects silent ones.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use kad_core::NodeId;

use super::path::{Path, PathKind, PathReport};
use super::{Inner, PeerSession, SIMULTANEOUS};
use crate::mutex::Mutex;
use crate::quic::address::canonical;
use crate::quic::error::code;

/// An open path.
pub(crate) struct LivePath {
    pub(crate) connection: quinn::Connection,
    /// Unique within the session.
    pub(crate) number: u64,
    path: Path,
    /// The reason in reports; it can be refined later.
    why: Mutex<Arc<str>>,
    /// The kind reported by the dialling end.
    kind: AtomicU8,
    opened: Instant,
    /// Connections that use it.
    attached: AtomicUsize,
    /// Since when it is unused beside a better one.
    idle_since: Mutex<Option<Instant>>,
    suspect: AtomicBool,
    /// Datagrams received when it became suspect.
    heard: AtomicU64,
    silence: Mutex<Silence>,
}

/// State of the silence detection at the last check.
struct Silence {
    /// Datagrams received.
    heard: u64,
    /// When this number was first seen.
    heard_at: Instant,
    /// Ack-eliciting frames sent by then.
    asked: u64,
    /// Since when more of them were sent without any answer.
    since: Option<Instant>,
    /// Stream frames in both directions at the last ping.
    flowed: u64,
    /// Whether it was pinged for missing keep-alives since the last packet.
    missed: bool,
}

/// Silence after recent stream data before the peer is pinged. Only a sender notices that a path is dead, and the last
/// sender may be the other end.
const ASKED_AFTER: Duration = Duration::from_secs(1);

/// The same without stream data; the dialling end sends a keep-alive every 5 s.
const MISSED_AFTER: Duration = Duration::from_secs(6);

/// Time without an expected answer after which a path is suspect, or three probe timeouts if these are longer (RFC
/// 9002, section 6.2).
const SILENT: Duration = Duration::from_secs(2);

/// Longest delay of acknowledgements (RFC 9000, section 18.2: default of `max_ack_delay`).
const ACK_DELAY: Duration = Duration::from_millis(25);

impl LivePath {
    pub(crate) fn new(connection: quinn::Connection, path: Path, number: u64) -> Self {
        Self {
            connection,
            number,
            kind: AtomicU8::new(path.kind.number()),
            why: Mutex::new(path.why.clone()),
            path,
            opened: Instant::now(),
            attached: AtomicUsize::new(0),
            idle_since: Mutex::new(None),
            suspect: AtomicBool::new(false),
            heard: AtomicU64::new(0),
            silence: Mutex::new(Silence {
                heard: 0,
                heard_at: Instant::now(),
                asked: 0,
                since: None,
                flowed: 0,
                missed: false,
            }),
        }
    }

    pub(crate) fn kind(&self) -> PathKind {
        PathKind::from_number(self.kind.load(Ordering::Relaxed)).unwrap_or(self.path.kind)
    }

    /// Sets the kind that the dialling peer reports. Whether a relay is in between, this node knows better.
    pub(crate) fn set_kind(&self, kind: PathKind) {
        let relayed = self.path.kind == PathKind::Relayed;
        if !self.path.dialled && relayed == (kind == PathKind::Relayed) {
            self.kind.store(kind.number(), Ordering::Relaxed);
            if !relayed && kind != PathKind::Punched {
                *self.why.lock() = "the peer dialled".into();
            }
        }
    }

    /// The destination of packets on this path.
    pub(crate) fn target(&self) -> SocketAddr {
        canonical(self.connection.remote_address())
    }

    /// Marks the path as in use until the guard is dropped.
    pub(crate) fn attach(self: &Arc<Self>, session: &Arc<PeerSession>) -> PathUse {
        self.attached.fetch_add(1, Ordering::AcqRel);
        PathUse {
            path: self.clone(),
            session: session.clone(),
        }
    }

    pub(crate) fn mark_suspect(&self) {
        let heard = self.connection.stats().udp_rx.datagrams;
        self.heard.store(heard, Ordering::Relaxed);
        self.suspect.store(true, Ordering::Relaxed);
    }

    /// Marks the path as suspect if there was no answer for too long, for example because a router changed its address.
    /// It stays in use while there is no better one, and recovers with the next packet. Returns whether it became
    /// suspect now.
    pub(crate) fn detect_silence(&self, now: Instant, flow: [u64; 3]) -> bool {
        let stats = self.connection.stats();
        let (heard, sent) = (stats.udp_rx.datagrams, stats.frame_tx);
        // Traffic of applications uses the attached paths.
        let [also_heard, also_asked, flowed] = if self.is_attached() { flow } else { [0; 3] };
        let heard = heard + also_heard;
        // Only ack-eliciting frames count. Retransmissions count again, which can only delay the detection.
        let asked = sent.ping + sent.stream + sent.datagram + sent.reset_stream + sent.stop_sending;
        let asked = asked + also_asked;
        let mut silence = self.silence.lock();
        if heard != silence.heard {
            *silence = Silence {
                heard,
                heard_at: now,
                asked,
                since: None,
                flowed: silence.flowed,
                missed: false,
            };
            return false;
        }
        let silent_for = now.duration_since(silence.heard_at);
        let has_flowed = silent_for >= ASKED_AFTER && flowed != silence.flowed;
        let is_missed = silent_for >= MISSED_AFTER && !silence.missed;
        if self.is_attached() && (has_flowed || is_missed) {
            (silence.flowed, silence.missed) = (flowed, silence.missed || is_missed);
            self.ping();
        }
        if asked == silence.asked {
            return false;
        }
        let since = *silence.since.get_or_insert(now);
        drop(silence);
        // quinn does not report the variance; QUIC begins with half a round trip.
        let probe_timeout = 3 * stats.path.rtt + ACK_DELAY;
        let is_new = now.duration_since(since) >= SILENT.max(3 * probe_timeout) && !self.is_suspect();
        if is_new {
            self.mark_suspect();
        }
        is_new
    }

    /// Sends an empty datagram, which has no meaning but is acknowledged.
    pub(crate) fn ping(&self) {
        // A peer without datagram support sends keep-alives itself.
        let _ = self.connection.send_datagram(Bytes::new());
    }

    /// Whether a connection uses it.
    pub(crate) fn is_attached(&self) -> bool {
        self.attached.load(Ordering::Acquire) > 0
    }

    /// A path is suspect until the next packet arrives.
    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
            && self.connection.stats().udp_rx.datagrams == self.heard.load(Ordering::Relaxed)
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    fn is_better_than(&self, other: &Self, local: NodeId, peer: NodeId) -> bool {
        let rank = |path: &Self| (path.is_suspect(), path.kind());
        if rank(self) != rank(other) {
            return rank(self) < rank(other);
        }
        let newer = self.number > other.number;
        let apart = if newer {
            self.opened.duration_since(other.opened)
        } else {
            other.opened.duration_since(self.opened)
        };
        if self.path.dialled != other.path.dialled && apart <= SIMULTANEOUS {
            return self.path.dialled == (local < peer);
        }
        newer
    }

    /// When it has to be closed, if it is unused.
    pub(crate) fn unused(&self, is_best: bool, now: Instant, linger: Duration) -> Option<Instant> {
        let mut since = self.idle_since.lock();
        if is_best || self.is_attached() {
            *since = None;
            return None;
        }
        Some(*since.get_or_insert(now) + linger)
    }

    fn report(&self, changes: u64) -> PathReport {
        PathReport {
            kind: Some(self.kind()),
            remote: Some(self.path.remote),
            relay: self.path.relay,
            rtt: Some(self.connection.rtt()),
            why: self.why.lock().clone(),
            changes,
        }
    }
}

/// The use of a path by a connection.
pub(crate) struct PathUse {
    pub(crate) path: Arc<LivePath>,
    session: Arc<PeerSession>,
}

impl Drop for PathUse {
    fn drop(&mut self) {
        if self.path.attached.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.session.wake();
        }
    }
}

impl Inner {
    pub(crate) fn drop_dead(&mut self) {
        self.paths.retain(|path| !path.is_dead());
    }

    fn best(&self, local: NodeId, peer: NodeId) -> Option<&Arc<LivePath>> {
        let mut paths = self.paths.iter();
        let first = paths.next()?;
        Some(
            paths.fold(first, |best, path| match path.is_better_than(best, local, peer) {
                true => path,
                false => best,
            }),
        )
    }

    /// Closes the oldest unused path. Returns whether there was one.
    pub(crate) fn make_room(&mut self, best: Option<&Arc<LivePath>>) -> bool {
        let idle =
            |path: &&Arc<LivePath>| !path.is_attached() && best.is_none_or(|best| best.number != path.number);
        let Some(oldest) = self
            .paths
            .iter()
            .filter(idle)
            .min_by_key(|path| path.number)
            .cloned()
        else {
            return false;
        };
        oldest.connection.close(code::UNUSED, b"");
        self.drop_dead();
        true
    }
}

impl PeerSession {
    /// Refines the reason in reports, for example why there is no better path.
    pub(crate) fn explain(&self, connection: &quinn::Connection, why: &str) {
        let why: Arc<str> = why.into();
        let inner = self.inner.lock();
        let same = |path: &&Arc<LivePath>| path.connection.stable_id() == connection.stable_id();
        let Some(path) = inner.paths.iter().find(same) else {
            return;
        };
        *path.why.lock() = why.clone();
        // The best path cannot change while the lock is held.
        if self
            .best
            .borrow()
            .as_ref()
            .is_some_and(|best| best.number == path.number)
        {
            self.report
                .send_if_modified(|report| std::mem::replace(&mut report.why, why.clone()) != why);
        }
    }

    /// Chooses the best path, and reports a change.
    pub(crate) fn choose(&self) {
        let mut inner = self.inner.lock();
        inner.drop_dead();
        let best = inner.best(self.all.local, self.peer).cloned();
        // Sent under the lock, so that the latest value is the last one.
        let changed = self.best.send_if_modified(|reported| {
            let same = reported.as_ref().map(|path| path.number) == best.as_ref().map(|path| path.number);
            if !same {
                reported.clone_from(&best);
            }
            !same
        });
        let healthy = best.as_ref().is_some_and(|best| !best.is_suspect());
        self.healthy
            .send_if_modified(|reported| std::mem::replace(reported, healthy) != healthy);
        let kind_told = best
            .as_ref()
            .is_none_or(|best| self.report.borrow().kind == Some(best.kind()));
        if !changed && kind_told {
            return;
        }
        self.report.send_modify(|report| {
            *report = match &best {
                Some(best) => best.report(report.changes + u64::from(changed)),
                None => PathReport::of_none("the last path is lost: looking for another", report.changes),
            };
        });
    }
}
