//! Counters of UDP datagrams.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::mutex::Mutex;

/// Counters of all sockets of a transport, and the switch that silences them.
#[derive(Debug, Default)]
pub(crate) struct SocketCounters {
    silent: AtomicBool,
    stats: Mutex<SocketStats>,
}

/// Selects a counter of [`SocketStats`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Count {
    Swallowed,
    Error,
    Lost,
    Punch,
    Probe,
    Relayed,
    Forwarded,
    Stray,
    Overflow,
}

impl SocketCounters {
    pub(crate) fn silence(&self) {
        self.silent.store(true, Relaxed);
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.silent.load(Relaxed)
    }

    pub(crate) fn count(&self, what: Count) {
        self.add(what, 1);
    }

    pub(crate) fn add(&self, what: Count, datagrams: u64) {
        let stats = &mut *self.stats.lock();
        let counter = match what {
            Count::Swallowed => &mut stats.swallowed,
            Count::Error => &mut stats.errors,
            Count::Lost => &mut stats.lost,
            Count::Punch => &mut stats.punches,
            Count::Probe => &mut stats.probes,
            Count::Relayed => &mut stats.relayed,
            Count::Forwarded => &mut stats.forwarded,
            Count::Stray => &mut stats.strays,
            Count::Overflow => &mut stats.overflowed,
        };
        *counter += datagrams;
    }

    pub(crate) fn sent(&self, datagrams: u64, bytes: usize) {
        let mut stats = self.stats.lock();
        stats.sent += datagrams;
        stats.sent_bytes += bytes as u64;
    }

    pub(crate) fn received(&self, datagrams: u64, bytes: usize) {
        let mut stats = self.stats.lock();
        stats.received += datagrams;
        stats.received_bytes += bytes as u64;
    }

    pub(crate) fn stats(&self) -> SocketStats {
        *self.stats.lock()
    }
}

/// Datagram counts of a transport, for both address families together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SocketStats {
    /// Datagrams sent.
    pub sent: u64,
    /// Bytes sent, without UDP and IP headers: 28 bytes each over IPv4, 48 over IPv6.
    pub sent_bytes: u64,
    /// Datagrams received.
    pub received: u64,
    /// Bytes received, without UDP and IP headers.
    pub received_bytes: u64,
    /// Datagrams that a silenced transport dropped, in both directions.
    pub swallowed: u64,
    /// Errors of the operating system that were ignored.
    pub errors: u64,
    /// Hole-punching packets, probes and relayed datagrams that could not be sent: the socket buffer was full, or there
    /// was no socket or route for the address family.
    pub lost: u64,
    /// Expected hole-punching packets of peers.
    pub punches: u64,
    /// Reachability probes received.
    pub probes: u64,
    /// Datagrams that relays forwarded to this node.
    pub relayed: u64,
    /// Datagrams that this node forwarded for others.
    pub forwarded: u64,
    /// Datagrams that were dropped because they are neither QUIC nor expected.
    pub strays: u64,
    /// Datagrams other than QUIC that were dropped because a queue was full.
    pub overflowed: u64,
}
