//! Limits of the DHT transport.

use std::num::NonZeroU64;
use std::time::Duration;

/// Limits of a QUIC transport. Each says what happens when it is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuicLimits {
    /// Connections in the pool, dialled and accepted together. Default 128: about the contacts of a busy node within
    /// five minutes. Full: the address group with the most connections loses its least recently used one. A quarter is
    /// reserved for connections that this node dialled. Half as many again may be closing after their last requests.
    pub connections: usize,
    /// Whether connections from one loopback address count as those of one host, and large frames on loopback are
    /// paced as on an uplink. Default `false`, as whole test networks share loopback.
    pub limit_loopback: bool,
    /// Concurrent requests of one peer on one connection. Default 64: more than any node sends at once. Full: the
    /// peer's transport waits.
    pub streams_per_connection: u32,
    /// Complete requests of all peers that wait for their answer. Default 1024: at most 272 MiB of frames. Full: refused
    /// as busy. One connection may have its even share of one half, two by default, plus a seventh of what is free in
    /// the other half.
    pub inbound_requests: usize,
    /// Concurrent inbound handshakes. Default 256: about a quarter of a second of work for one core. Full: refused.
    pub pending_handshakes: usize,
    /// Concurrent inbound handshakes above which a stateless Retry must validate each new address. Default 32: an idle
    /// node has one or two. Above two handshakes from one address, that address is validated in any case.
    pub retry_above: usize,
    /// Concurrent outbound dials. Default 64. Full: further ones wait, within `handshake_timeout`.
    pub dials: usize,
    /// Time without traffic after which a connection closes. Default 5 minutes. The smaller value of both ends applies.
    pub idle_timeout: Duration,
    /// Keep-alive interval of unused connections. Default never.
    pub keep_alive: Option<Duration>,
    /// Timeout of dials and inbound handshakes. Default 5 seconds: three lost packets on a path with a round trip of
    /// 300 ms.
    pub handshake_timeout: Duration,
    /// Time in which a peer must send each 64 KiB of a request, and read 64 KiB while an answer waits. Default 10
    /// seconds.
    pub stream_deadline: Duration,
    /// Bytes per second of all large DHT requests and answers that this node sends. Default: no limit. Lookups and
    /// application connections are not limited. Peers give up below about 20 kB/s.
    pub max_upload: Option<NonZeroU64>,
    /// Bytes per second of all large DHT requests and answers that this node receives, on average: a frame is delayed
    /// after it has arrived, and so is the next. Default: no limit. Peers give up their writes below about 100 kB/s.
    pub max_download: Option<NonZeroU64>,
    /// Whether connections probe for a larger MTU than 1200 bytes. Default `false`, as the probes cost short
    /// connections more than they gain.
    pub mtu_discovery: bool,
    /// How long application connections wait for another path when the last one is lost, and for a peer that
    /// acknowledges nothing after a stream was shut down. Default 2 minutes: an outage of one minute, and the time to
    /// find a path after it. Then they fail.
    pub path_timeout: Duration,
    /// How long paths to a peer stay open after its last application connection has closed. Default 30 seconds, so that
    /// the next connection needs no new path.
    pub path_linger: Duration,
}

impl Default for QuicLimits {
    fn default() -> Self {
        Self {
            connections: 128,
            limit_loopback: false,
            streams_per_connection: 64,
            inbound_requests: 1024,
            pending_handshakes: 256,
            retry_above: 32,
            dials: 64,
            idle_timeout: Duration::from_secs(300),
            keep_alive: None,
            handshake_timeout: Duration::from_secs(5),
            stream_deadline: Duration::from_secs(10),
            max_upload: None,
            max_download: None,
            mtu_discovery: false,
            path_timeout: Duration::from_secs(120),
            path_linger: Duration::from_secs(30),
        }
    }
}
