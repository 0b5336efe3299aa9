//! Limits of the DHT transport.

use std::num::NonZeroU64;
use std::time::Duration;

/// The pool of a client and of a small machine, and the most inbound connections of one host in a
/// larger pool.
pub(super) const SMALL_POOL: usize = 128;

/// The longest silence on a connection on which this node relies: a link, or one to a server that helps
/// it through its NAT.
pub(crate) const MAX_UNCHECKED_TIME: Duration = Duration::from_mins(5);

/// The largest pool by memory: about four times the routing table in a network of 100,000 nodes.
const LARGE_POOL: usize = 1024;

/// Memory of the machine for each connection of the pool. A connection takes 35 kB, and about 1 MiB
/// if its peer fills all windows, so that hostile peers can fill about an eighth of the memory.
const MEMORY_PER_CONNECTION: u64 = 8 << 20;

/// Limits of a QUIC transport. Each says what happens when it is reached. Start with
/// [`default`](Self::default) or [`for_memory`](Self::for_memory), and assign the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuicLimits {
    /// Connections in the pool, dialled and accepted together. Default 128;
    /// [`for_memory`](Self::for_memory) has more. Full: the subnet with the most connections
    /// loses its least recently used one. A quarter is reserved for connections that this node
    /// dialled, and one host gets at most 128 inbound ones. Half as many again may be closing after
    /// their last requests.
    pub connections: usize,
    /// Connections in the pool in client mode, if that is fewer. Default 128, as each connection
    /// takes an entry in the table of a home router.
    pub client_connections: usize,
    /// Whether connections from one loopback address count as those of one host, and large frames
    /// on loopback are paced as on an uplink. Default `false`, as whole test networks share
    /// loopback.
    pub limit_loopback: bool,
    /// Concurrent requests of one peer on one connection. Default 64: more than any node sends
    /// concurrently. Full: the peer's transport waits.
    pub streams_per_connection: u32,
    /// Complete requests of all peers that wait for their answer. Default 1024: at most 272 MiB of
    /// frames. Full: refused as busy. One connection may have its even share of one half, two by
    /// default, plus a seventh of what is free in the other half. A pool of more than 128
    /// connections adds to the limit, so that each connection may have one.
    pub inbound_requests: usize,
    /// Concurrent inbound handshakes. Default 256: about a quarter of a second of work for one
    /// core. Full: refused.
    pub pending_handshakes: usize,
    /// Concurrent inbound handshakes above which a stateless Retry must validate each new address.
    /// Default 32: an idle node has one or two. Above two handshakes from one address, that address
    /// is validated in any case.
    pub retry_above: usize,
    /// Concurrent outbound dials. Default 64. Full: further ones wait, within `handshake_timeout`.
    pub dials: usize,
    /// Time without traffic after which a connection closes. Default 65 minutes, so that the hourly PING
    /// keeps the connection to a contact open. The smaller value of both ends applies. With links, it
    /// is at most 5 minutes.
    pub idle_timeout: Duration,
    /// Keep-alive interval of unused connections. Default never.
    pub keep_alive: Option<Duration>,
    /// Timeout of dials and inbound handshakes. Default 5 seconds: three lost packets on a path
    /// with a round trip of 300 ms. Inbound handshakes of paths and application connections get
    /// `stream_deadline`, if that is longer.
    pub handshake_timeout: Duration,
    /// Time in which a peer must send each 64 KiB of a request, and read 64 KiB while an answer
    /// waits. Default 10 seconds.
    pub stream_deadline: Duration,
    /// Bytes per second of all large DHT requests and answers that this node sends. Default: no
    /// limit. Lookups and application connections are not limited. Peers give up below about 20
    /// kB/s. With links, everything that this node relays counts too.
    pub max_upload: Option<NonZeroU64>,
    /// Bytes per second of all large DHT requests and answers that this node receives, on average:
    /// a frame is delayed after it has arrived, and so is the next. Default: no limit. Peers give
    /// up their writes below about 100 kB/s.
    pub max_download: Option<NonZeroU64>,
    /// While fewer connections are open, a new connection probes for packets of 1452 instead of
    /// 1200 bytes (RFC 8899). Default 8: among few nodes each connection carries much, and among
    /// many the probes cost more than they gain.
    pub mtu_discovery_below: usize,
    /// How long application connections wait for another path when the last one is lost, and for a
    /// peer that acknowledges nothing after a stream was shut down. Default 2 minutes: an outage of
    /// one minute, and the time to find a path after it. Then they fail.
    pub path_timeout: Duration,
    /// How long paths to a peer stay open after its last application connection has closed. Default
    /// 30 seconds, so that the next connection needs no new path.
    pub path_linger: Duration,
}

impl QuicLimits {
    /// The limits for a machine or container with this memory in bytes: one connection for each
    /// 8 MiB, at least 128 and at most 1024. A request over an open connection takes a twentieth of
    /// the processor time of a handshake.
    #[must_use]
    pub fn for_memory(bytes: u64) -> Self {
        let connections = usize::try_from(bytes / MEMORY_PER_CONNECTION).unwrap_or(usize::MAX);
        Self {
            connections: connections.clamp(SMALL_POOL, LARGE_POOL),
            ..Self::default()
        }
    }

    /// The limit on inbound requests of all connections, open or draining.
    pub(super) const fn max_requests(&self) -> usize {
        let further_connections = self
            .connections
            .saturating_sub(SMALL_POOL)
            .saturating_mul(2);
        self.inbound_requests.saturating_add(further_connections)
    }
}

impl Default for QuicLimits {
    fn default() -> Self {
        Self {
            connections: SMALL_POOL,
            client_connections: SMALL_POOL,
            limit_loopback: false,
            streams_per_connection: 64,
            inbound_requests: 1024,
            pending_handshakes: 256,
            retry_above: 32,
            dials: 64,
            idle_timeout: Duration::from_mins(65),
            keep_alive: None,
            handshake_timeout: Duration::from_secs(5),
            stream_deadline: Duration::from_secs(10),
            max_upload: None,
            max_download: None,
            mtu_discovery_below: 8,
            path_timeout: Duration::from_secs(120),
            path_linger: Duration::from_secs(30),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_grows_with_the_memory_within_bounds() {
        let pools = [0, 1 << 30, 4 << 30, 8 << 30, u64::MAX].map(QuicLimits::for_memory);
        assert!(pools.iter().all(|limits| limits.client_connections == 128));
        assert_eq!(
            pools.map(|limits| limits.connections),
            [128, 128, 512, 1024, 1024]
        );
    }
}
