//! Timers of a session: closes unused paths, fails connections without a path, and ends unused
//! sessions.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::connection::{ConnectionError, ConnectionState};
use super::path_selection::Traffic;
use super::{Inner, PeerSession};
use crate::quic::error::code;
use crate::quic::tasks::TaskToken;

/// How long an unused path stays open beside a better one, as the peer's streams and last
/// acknowledgements may still use it.
pub(super) const LINGER: Duration = Duration::from_secs(2);

/// How long an unused path stays open if it is suspect, or at the end with the higher id, which
/// leaves the closing to the other end.
const LONG_LINGER: Duration = Duration::from_secs(30);

/// Interval of checks while a session has connections or expects an answer: an eighth of the time
/// after which a silent path is suspect.
const ACTIVE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The result of checking the timers.
struct Due {
    /// Connections without a path for too long.
    failed: Vec<Arc<ConnectionState>>,
    next: Instant,
    end: bool,
}

impl PeerSession {
    /// Maintains the session until it was unused for a while or the transport closes.
    pub(crate) async fn maintain(self: Arc<Self>, _alive: TaskToken) {
        let mut was_woken = false;
        loop {
            let now = Instant::now();
            let has_fallen_silent = self.detect_silence(now);
            self.select_path();
            if has_fallen_silent {
                self.all.report_silence();
            }
            let due = self.due(now, was_woken);
            for state in due.failed {
                let waited = self.all.limits.path_timeout;
                self.close_connection(&state, ConnectionError::NoPath { waited });
            }
            if due.end {
                break;
            }
            was_woken = tokio::select! {
                () = self.wakeup.notified() => true,
                () = tokio::time::sleep_until(due.next) => false,
            };
        }
        self.all.remove(&self);
    }

    /// Whether a path has fallen silent. If it was in use, the unused ones have to answer before
    /// they replace it: the same cause may have ended them, and finding that out by use takes two
    /// more seconds.
    fn detect_silence(&self, now: Instant) -> bool {
        let traffic = self.traffic();
        let paths = &self.inner.lock().paths;
        let silent: Vec<_> = paths
            .iter()
            .filter(|path| path.detect_silence(now, traffic))
            .collect();
        if silent.iter().any(|path| path.is_in_use()) {
            for unused in paths.iter().filter(|path| !path.is_in_use()) {
                unused.mark_suspect();
                unused.ping();
            }
        }
        !silent.is_empty()
    }

    /// The traffic of all connections.
    fn traffic(&self) -> Traffic {
        let all: Vec<_> = self.inner.lock().connections.values().cloned().collect();
        let stats = all.iter().filter_map(|state| state.stats());
        stats.fold(Traffic::default(), |sum, stats| sum.plus(&stats))
    }

    /// The next check of an idle session: the next full second of the transport. So a node wakes up
    /// once for all its peers.
    fn next_idle_check(&self, now: Instant) -> Instant {
        let started = self.all.started;
        started + Duration::from_secs(now.duration_since(started).as_secs() + 1)
    }

    /// Closes unused paths, and returns the remaining work that is due. `was_woken` is true if an
    /// event triggered this check, such as a ping that is about to be sent.
    fn due(&self, now: Instant, was_woken: bool) -> Due {
        let mut inner = self.inner.lock();

        let expects_answer = was_woken || inner.paths.iter().any(|path| path.expects_answer());
        let is_in_use = inner.paths.iter().any(|path| path.is_in_use());
        let mut next = if is_in_use && (expects_answer || !inner.connections.is_empty()) {
            now + ACTIVE_CHECK_INTERVAL
        } else {
            self.next_idle_check(now)
        };

        // The end with the lower id closes unused paths. The other end waits longer, as a fallback.
        let linger = if self.all.local < self.peer {
            LINGER
        } else {
            LONG_LINGER
        };
        let best = self.best.borrow().clone();
        // A handshake cannot move to another path (RFC 9000, section 9), and the accepting end does
        // not know which path the peer uses for it. So overdue paths are closed at a later check.
        let may_close = !inner.has_inbound_handshake();
        for path in &inner.paths {
            let is_best = best.as_ref().is_some_and(|best| best.number == path.number);
            // Keep a suspect path longer, so that it can either recover or time out.
            let linger = if path.is_suspect() {
                LONG_LINGER
            } else {
                linger
            };
            match path.close_deadline(is_best, now, linger) {
                Some(when) if when > now => next = next.min(when),
                Some(_) if may_close => path.connection.close(code::UNUSED, b""),
                _ => {}
            }
        }
        inner.remove_closed_paths();

        // Connections survive without a path for `path_timeout`, and then fail.
        let mut failed = Vec::new();
        if inner.paths.is_empty() {
            let since = *inner.pathless_since.get_or_insert(now);
            let until = since + self.all.limits.path_timeout;
            if until <= now {
                failed.extend(inner.connections.values().cloned());
            } else {
                next = next.min(until);
            }
        } else {
            inner.pathless_since = None;
        }

        let end = inner.expire(now, self.all.limits.path_linger, &mut next);
        let needs_path = !inner.connections.is_empty() && !inner.ended;
        // Publish the value while holding the lock, so that a stale value cannot overwrite a newer
        // one.
        self.needs_path
            .send_if_modified(|reported| std::mem::replace(reported, needs_path) != needs_path);
        drop(inner);
        Due { failed, next, end }
    }

    /// Ends the session: fails its connections and closes its paths.
    pub(crate) fn end(&self, error: &ConnectionError, code: quinn::VarInt) {
        let mut inner = self.inner.lock();
        inner.ended = true;
        let connections: Vec<_> = inner.connections.drain().map(|(_, state)| state).collect();
        for path in inner.paths.drain(..) {
            path.connection.close(code, b"");
        }
        // Nothing is accepted any more, so these values are final.
        drop(inner);
        for state in connections {
            state.end(error.clone());
        }
        self.best.send_replace(None);
        self.healthy.send_replace(false);
        self.needs_path.send_replace(false);
        self.wake();
    }
}

impl Inner {
    /// Whether an inbound connection waits for its QUIC handshake, which it does for at most
    /// `QuicLimits::stream_deadline`.
    fn has_inbound_handshake(&self) -> bool {
        self.connections
            .values()
            .any(|state| !state.dialled && state.current_quic().is_none())
    }

    /// Ends the session if it was unused for `linger`, or brings `next` forward to that time.
    /// Returns whether it has ended.
    fn expire(&mut self, now: Instant, linger: Duration, next: &mut Instant) -> bool {
        if self.ended {
            return true;
        }
        if self.guards > 0 || !self.connections.is_empty() {
            self.unused_since = None;
            return false;
        }
        let until = *self.unused_since.get_or_insert(now) + linger;
        if until > now {
            *next = (*next).min(until);
            return false;
        }
        self.ended = true;
        for path in self.paths.drain(..) {
            path.connection.close(code::UNUSED, b"");
        }
        true
    }

    /// Sort key for removal: sessions unused for longest come first, newly created ones last.
    /// `None` if it is in use.
    pub(crate) fn eviction_key(&self) -> Option<(bool, Option<Instant>)> {
        let is_unused = self.guards == 0 && self.connections.is_empty();
        is_unused.then_some((self.unused_since.is_none(), self.unused_since))
    }
}
