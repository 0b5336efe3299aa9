//! Access links: rate, delay and queue of each direction between a node and the internet.
//!
//! The memory transport and the simulator use the same model. A frame occupies the link while its
//! bytes are sent, and frames are sent in order. The sender's congestion control holds back queued
//! bytes, except for the last [`ROUTER_BUFFER`] in the router. A small frame therefore waits behind
//! large ones until that buffer has drained, unless the sender paces.
//!
//! ```
//! use kad_core::{Duration, Instant};
//! use kad_net::access_link::{AccessLink, Queues};
//!
//! let cable: AccessLink = "cable".parse().unwrap();
//! let mut queues = Queues::new(cable);
//! // 64 KiB at 10 Mbit/s.
//! let left = queues.send(Instant::ZERO, 65_536);
//! assert_eq!(left.since(Instant::ZERO).as_millis(), 55);
//! ```

use std::str::FromStr;

use kad_core::{Duration, Instant};

/// How long the full buffer of a router takes to drain, as in the tests in `tests/netns`.
pub const ROUTER_BUFFER: Duration = Duration::from_millis(100);

/// Bytes that a connection sends without waiting for acknowledgements (RFC 9002, section 7.2).
/// Larger frames wait while the link is busy.
pub const FIRST_FLIGHT: usize = 14_720;

/// Bytes of a frame in one packet: the payload of QUIC's smallest maximum datagram size.
const PACKET_PAYLOAD: usize = 1_162;

/// Header bytes of QUIC, UDP and IPv4 in each packet.
const PACKET_HEADERS: usize = 66;

/// Bytes that each side sends in a QUIC handshake with two certificates: half of those measured by
/// the test `bytes` in `tests/quic`.
pub const HANDSHAKE_BYTES: usize = 2_150;

/// Longest delay of an acknowledgement (RFC 9000, section 18.2).
const ACK_DELAY: Duration = Duration::from_millis(25);

/// An access link.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AccessLink {
    /// Downlink rate in bits per second; `u64::MAX` for no limit.
    pub down: u64,
    /// Uplink rate in bits per second; `u64::MAX` for no limit.
    pub up: u64,
    /// What the link adds to a round trip, half of it in each direction.
    pub round_trip: Duration,
    /// Longest additional delay in each direction; delays are uniformly distributed.
    pub jitter: Duration,
    /// Share of lost packets, below 1. QUIC retransmits them, so a loss costs time but no frame.
    pub loss: f64,
}

impl AccessLink {
    /// No limit, delay or loss; the default.
    pub const IDEAL: Self = Self {
        down: u64::MAX,
        up: u64::MAX,
        round_trip: Duration::ZERO,
        jitter: Duration::ZERO,
        loss: 0.0,
    };
    /// 16 Mbit/s down, 1 Mbit/s up, 25 ms.
    pub const ADSL: Self = Self::mbit(16, 1, 25);
    /// 100 Mbit/s down, 10 Mbit/s up, 15 ms.
    pub const CABLE: Self = Self::mbit(100, 10, 15);
    /// 500 Mbit/s down, 100 Mbit/s up, 5 ms.
    pub const FIBRE: Self = Self::mbit(500, 100, 5);
    /// 20 Mbit/s down, 5 Mbit/s up, 60 ms with up to 15 ms of jitter each way, 1 % loss.
    pub const MOBILE: Self = Self {
        jitter: Duration::from_millis(15),
        loss: 0.01,
        ..Self::mbit(20, 5, 60)
    };
    /// 100 Mbit/s down, 10 Mbit/s up, 600 ms.
    pub const SATELLITE: Self = Self::mbit(100, 10, 600);

    /// The named links, which [`FromStr`] parses.
    pub const NAMED: [(&'static str, Self); 6] = [
        ("ideal", Self::IDEAL),
        ("adsl", Self::ADSL),
        ("cable", Self::CABLE),
        ("fibre", Self::FIBRE),
        ("mobile", Self::MOBILE),
        ("satellite", Self::SATELLITE),
    ];

    /// A link without jitter and loss, from Mbit/s and milliseconds.
    #[must_use]
    pub const fn mbit(down: u64, up: u64, round_trip: u64) -> Self {
        Self {
            down: down * 1_000_000,
            up: up * 1_000_000,
            round_trip: Duration::from_millis(round_trip),
            ..Self::IDEAL
        }
    }

    /// One-way time of a frame from this link to another one, without queues: the delay `between`
    /// the links, half a round trip of each, jitter, and a round trip for each loss. `random`
    /// returns random numbers from 0 to below 1; it is not called for links without jitter and
    /// loss.
    pub fn transit(
        &self,
        to: &Self,
        between: Duration,
        bytes: usize,
        mut random: impl FnMut() -> f64,
    ) -> Duration {
        let one_way = between + (self.round_trip + to.round_trip) / 2;
        let mut transit = one_way;
        for jitter in [self.jitter, to.jitter] {
            if !jitter.is_zero() {
                transit += jitter.mul_f64(random());
            }
        }
        let arrives = (1.0 - self.loss) * (1.0 - to.loss);
        let mut packets = bytes.div_ceil(PACKET_PAYLOAD).max(1) as f64;
        while arrives < 1.0 && random() >= arrives.powf(packets) {
            transit += 2 * one_way + ACK_DELAY;
            packets = (packets * (1.0 - arrives)).ceil();
        }
        transit
    }
}

impl Default for AccessLink {
    fn default() -> Self {
        Self::IDEAL
    }
}

impl FromStr for AccessLink {
    type Err = UnknownAccessLink;

    fn from_str(name: &str) -> Result<Self, UnknownAccessLink> {
        let found = Self::NAMED.into_iter().find(|&(known, _)| known == name);
        found.map(|(_, link)| link).ok_or(UnknownAccessLink)
    }
}

/// The name is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown access link; use ideal, adsl, cable, fibre, mobile or satellite")]
pub struct UnknownAccessLink;

/// An access link, and until when each direction is busy.
#[derive(Debug, Clone, Copy, Default)]
pub struct Queues {
    link: AccessLink,
    up: Instant,
    down: Instant,
}

impl Queues {
    /// An idle link.
    #[must_use]
    pub const fn new(link: AccessLink) -> Self {
        Self {
            link,
            up: Instant::ZERO,
            down: Instant::ZERO,
        }
    }

    /// The link.
    #[must_use]
    pub const fn link(&self) -> &AccessLink {
        &self.link
    }

    /// Queues a frame on the uplink. Returns when its last byte is sent.
    pub fn send(&mut self, now: Instant, bytes: usize) -> Instant {
        let duration = transmission_time(self.link.up, bytes);
        let wait = self.up.since(now);
        self.up = now + wait + duration;
        now + queuing_delay(wait, bytes) + duration
    }

    /// Cancels the unsent part of a frame for which [`send`](Self::send) returned `sent_at`. Frames
    /// queued behind it keep their times; later ones are sent earlier.
    pub fn cancel(&mut self, now: Instant, bytes: usize, sent_at: Instant) {
        let unsent = sent_at
            .since(now)
            .min(transmission_time(self.link.up, bytes));
        self.up = before(self.up, unsent);
    }

    /// Queues a frame on the downlink. Its last byte arrives now, from an uplink of `sender` bits
    /// per second. Returns when that byte reaches the node. Earlier bytes have crossed the link
    /// already, so an idle link that is at least as fast as the sender's adds no time.
    pub fn receive(&mut self, now: Instant, bytes: usize, sender: u64) -> Instant {
        let begins = before(now, transmission_time(sender, bytes));
        let wait = self.down.since(begins);
        let duration = transmission_time(self.link.down, bytes);
        self.down = now.max(begins + wait + duration);
        now.max(begins + queuing_delay(wait, bytes) + duration)
    }
}

/// How long a frame waits for those queued before it.
fn queuing_delay(queued: Duration, bytes: usize) -> Duration {
    if bytes <= FIRST_FLIGHT {
        queued.min(ROUTER_BUFFER)
    } else {
        queued
    }
}

/// Transmission time of a frame with its headers at a rate in bits per second.
const fn transmission_time(rate: u64, bytes: usize) -> Duration {
    let packets = bytes.div_ceil(PACKET_PAYLOAD);
    let bits = 8 * (bytes + packets * PACKET_HEADERS) as u64;
    Duration::from_micros(bits.saturating_mul(1_000_000) / if rate == 0 { 1 } else { rate })
}

fn before(at: Instant, duration: Duration) -> Instant {
    let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    Instant::from_micros(at.as_micros().saturating_sub(micros))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: usize = 65_536;

    fn at(millis: u64) -> Instant {
        Instant::from_micros(1000 * millis)
    }

    #[test]
    fn large_frames_are_sent_in_order_at_the_rate_of_the_uplink() {
        let mut queues = Queues::new(AccessLink::CABLE);
        for n in 1..=20 {
            let sent_at = queues.send(at(0), LARGE);
            assert!(
                sent_at.since(at(55 * n)).as_millis() <= n.into(),
                "{sent_at:?}"
            );
        }
        // Idle time does not accumulate.
        assert_eq!(
            queues.send(at(60_000), LARGE).since(at(60_000)).as_millis(),
            55
        );
    }

    #[test]
    fn small_frames_wait_behind_large_frames_for_at_most_one_full_buffer() {
        let mut queues = Queues::new(AccessLink::CABLE);
        let alone = queues.send(at(0), 100).since(at(0));
        assert!(alone.as_micros() < 200, "{alone:?}");
        queues.send(at(0), LARGE);
        assert_eq!(queues.send(at(0), 100).since(at(0)).as_millis(), 55);
        for _ in 0..20 {
            queues.send(at(0), LARGE);
        }
        assert_eq!(
            queues.send(at(0), 100).since(at(0)).as_millis(),
            ROUTER_BUFFER.as_millis()
        );
    }

    #[test]
    fn a_cancelled_frame_frees_the_link_for_later_frames() {
        let mut queues = Queues::new(AccessLink::CABLE);
        let first = queues.send(at(0), LARGE);
        let second = queues.send(at(0), LARGE);
        queues.cancel(at(0), LARGE, second);
        assert_eq!(queues.send(at(0), LARGE), second);
        queues.cancel(second, LARGE, first);
        assert_eq!(
            queues.send(at(0), LARGE).since(second),
            first.since(at(0)),
            "the cancelled frame was already sent"
        );
    }

    #[test]
    fn an_idle_downlink_adds_delay_only_if_it_is_slower_than_the_sender() {
        let receive = |sender| {
            let mut queues = Queues::new(AccessLink::ADSL);
            queues
                .receive(at(1000), LARGE, sender)
                .since(at(1000))
                .as_millis()
        };
        assert_eq!(receive(AccessLink::CABLE.up), 0);
        assert_eq!(
            receive(AccessLink::FIBRE.up),
            29,
            "34 ms at 16 Mbit/s, less 5 ms at 100"
        );
        let mut queues = Queues::new(AccessLink::ADSL);
        let all: Vec<_> = (0..10)
            .map(|_| queues.receive(at(1000), LARGE, u64::MAX))
            .collect();
        assert!(
            all.windows(2)
                .all(|pair| pair[1].since(pair[0]).as_millis() == 34),
            "{all:?}"
        );
    }

    #[test]
    fn ideal_links_take_no_time_and_use_no_random_numbers() {
        let mut queues = Queues::default();
        assert_eq!(queues.send(at(1), LARGE), at(1));
        assert_eq!(queues.receive(at(1), LARGE, u64::MAX), at(1));
        let transit =
            AccessLink::IDEAL.transit(&AccessLink::IDEAL, Duration::from_millis(7), LARGE, || {
                panic!("drawn")
            });
        assert_eq!(transit.as_millis(), 7);
    }

    #[test]
    fn a_lost_packet_costs_a_round_trip() {
        let mut draws = [0.0, 0.999, 0.0].into_iter();
        let transit = AccessLink::MOBILE.transit(&AccessLink::IDEAL, Duration::ZERO, 100, || {
            draws.next().unwrap()
        });
        assert_eq!(transit.as_millis(), 30 + 60 + 25);
    }

    #[test]
    fn each_named_link_can_be_parsed() {
        for (name, link) in AccessLink::NAMED {
            assert_eq!(name.parse(), Ok(link));
            assert!(UnknownAccessLink.to_string().contains(name));
        }
        assert_eq!("telegraph".parse::<AccessLink>(), Err(UnknownAccessLink));
    }
}
