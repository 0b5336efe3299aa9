//! Counters of UDP datagrams.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// Counters of all sockets of a transport, and the switch that drops all their datagrams.
#[derive(Debug, Default)]
pub(crate) struct SocketCounters {
    is_blackholed: AtomicBool,
    sent: AtomicU64,
    sent_bytes: AtomicU64,
    received: AtomicU64,
    received_bytes: AtomicU64,
    counts: [AtomicU64; Count::KINDS],
}

/// What happened to a datagram.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Count {
    /// Dropped by a blackholed transport.
    Blackholed,
    /// The operating system reported an error.
    Error,
    /// It could not be sent.
    Lost,
    /// An expected hole-punching packet.
    Punch,
    /// A reachability probe.
    Probe,
    /// Relayed to this node.
    Relayed,
    /// Forwarded for other nodes.
    Forwarded,
    /// Neither QUIC nor expected.
    Stray,
    /// Expected, but the queue was full.
    Overflow,
}

impl Count {
    const KINDS: usize = 9;
}

impl SocketCounters {
    pub(crate) fn blackhole(&self) {
        self.is_blackholed.store(true, Relaxed);
    }

    pub(crate) fn is_blackholed(&self) -> bool {
        self.is_blackholed.load(Relaxed)
    }

    pub(crate) fn count(&self, what: Count) {
        self.add(what, 1);
    }

    pub(crate) fn add(&self, what: Count, datagrams: u64) {
        self.counts[what as usize].fetch_add(datagrams, Relaxed);
    }

    pub(crate) fn sent(&self, datagrams: u64, bytes: usize) {
        self.sent.fetch_add(datagrams, Relaxed);
        self.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn received(&self, datagrams: u64, bytes: usize) {
        self.received.fetch_add(datagrams, Relaxed);
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn stats(&self) -> SocketStats {
        let count = |what: Count| self.counts[what as usize].load(Relaxed);
        SocketStats {
            sent: self.sent.load(Relaxed),
            sent_bytes: self.sent_bytes.load(Relaxed),
            received: self.received.load(Relaxed),
            received_bytes: self.received_bytes.load(Relaxed),
            blackholed: count(Count::Blackholed),
            errors: count(Count::Error),
            lost: count(Count::Lost),
            punches: count(Count::Punch),
            probes: count(Count::Probe),
            relayed: count(Count::Relayed),
            forwarded: count(Count::Forwarded),
            strays: count(Count::Stray),
            overflowed: count(Count::Overflow),
        }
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
    /// Datagrams that a blackholed transport dropped, in both directions.
    pub blackholed: u64,
    /// Errors of the operating system that were ignored.
    pub errors: u64,
    /// Hole-punching packets, probes and relayed datagrams that could not be sent: the socket
    /// buffer was full, or there was no socket or route for the address family.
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
