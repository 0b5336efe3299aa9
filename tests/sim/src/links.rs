//! The link model: delay, loss and the cost of connection setup.

use std::fmt;
use std::str::FromStr;

use kad_core::{Duration, Instant};
use kad_net::access_link::{AccessLink, UnknownAccessLink};
use rand_distr::Exp1;

use crate::SimRng;

/// The link parameters of a world.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Links {
    /// The one-way delay, without jitter.
    pub delay: Delay,
    /// The delay of each message varies uniformly by up to this share, in both directions.
    pub jitter: f64,
    /// The share of packets that are lost. QUIC sends them again, so a loss costs time: two round
    /// trips and the 25 ms by which acknowledgements may be late (RFC 9002, section 6.2), or a
    /// second in a handshake.
    pub loss: f64,
    /// The size of each node's connection pool, which evicts the least recently used. A new
    /// connection costs one round trip for the handshake. With `None`, all nodes are connected to
    /// each other.
    pub connections: Option<usize>,
    /// The idle timeout of connections.
    pub idle: Duration,
    /// From a STORE's arrival to its records being on the disk.
    pub disk: Duration,
    /// The access links of the nodes.
    pub access: AccessLinks,
}

/// Which access links nodes have: a rate, a delay and a queue in each direction, as
/// [`kad_net::access_link`] describes.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub enum AccessLinks {
    /// Unlimited bandwidth; only [`Delay`] applies.
    #[default]
    Ideal,
    /// All nodes have the same link.
    Same(AccessLink),
    /// Each node has one of five, in the shares of [`MIX`].
    Mixed,
}

/// Fixed broadband subscriptions by technology in the OECD countries, December 2021 (OECD broadband
/// statistics): fibre 34.9 %, cable 32.4 %, DSL 27 %. The rest is fixed wireless, satellite and
/// others, of which one subscription in six is taken for a satellite's.
pub const MIX: [(AccessLink, f64); 5] = [
    (AccessLink::FIBRE, 0.35),
    (AccessLink::CABLE, 0.32),
    (AccessLink::ADSL, 0.27),
    (AccessLink::MOBILE, 0.05),
    (AccessLink::SATELLITE, 0.01),
];

impl AccessLinks {
    /// The link of the node of this number. A low-discrepancy sequence (multiples of the square
    /// root of two) gives every network and every cluster the same shares.
    pub(crate) fn of(self, number: usize) -> AccessLink {
        match self {
            Self::Ideal => AccessLink::IDEAL,
            Self::Same(link) => link,
            Self::Mixed => {
                let mut point = (number as f64 * std::f64::consts::SQRT_2).fract();
                for (link, share) in MIX {
                    if point < share {
                        return link;
                    }
                    point -= share;
                }
                AccessLink::FIBRE
            }
        }
    }
}

impl fmt::Display for AccessLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Ideal => "ideal",
            Self::Mixed => "mixed",
            Self::Same(link) => {
                let named = AccessLink::NAMED.iter().find(|(_, named)| named == link);
                named.map_or("unnamed", |&(name, _)| name)
            }
        };
        f.write_str(name)
    }
}

impl FromStr for AccessLinks {
    type Err = UnknownAccessLink;

    /// `mixed`, `ideal`, or the name of a link.
    fn from_str(name: &str) -> Result<Self, UnknownAccessLink> {
        match name {
            "mixed" => Ok(Self::Mixed),
            "ideal" => Ok(Self::Ideal),
            name => name.parse().map(Self::Same),
        }
    }
}

/// The model of one-way delays.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Delay {
    /// A uniform delay, drawn for each message.
    Even {
        /// The minimum delay.
        shortest: Duration,
        /// The maximum delay.
        longest: Duration,
    },
    /// The internet: nodes lie in three clusters of a plane and each has a link of its own into it,
    /// so that one-way delays have p10/p50/p90/p99 of 15/70/157/249 ms, times `scale`.
    Internet {
        /// 1 for the figures above.
        scale: f64,
    },
}

impl Default for Links {
    /// The internet with 5 % of jitter, without loss, with connections between all nodes and a disk
    /// that takes 2 ms.
    fn default() -> Self {
        Self {
            delay: Delay::Internet { scale: 1.0 },
            jitter: 0.05,
            loss: 0.0,
            connections: None,
            idle: Duration::from_secs(300),
            disk: Duration::from_millis(2),
            access: AccessLinks::Ideal,
        }
    }
}

impl Links {
    /// One to twenty milliseconds: for experiments in which time does not matter.
    #[must_use]
    pub fn quick() -> Self {
        let shortest = Duration::from_millis(1);
        let longest = Duration::from_millis(20);
        Self {
            delay: Delay::Even { shortest, longest },
            ..Self::default()
        }
    }
}

/// The coordinates of a node and the delay of its access link, in milliseconds.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Position {
    x: f32,
    y: f32,
    access_delay: f32,
}

/// Weight, centre, in milliseconds: found by a random search for the quantiles that
/// [`Delay::Internet`] names, which they meet within 8 % (see the test).
const CLUSTERS: [(f64, f32, f32); 3] = [
    (0.651, 8.0, 166.0),
    (0.277, 92.0, 134.0),
    (0.072, 162.0, 23.0),
];
/// The deviation of nodes from the centre of their cluster on each axis, in milliseconds.
const CLUSTER_DEVIATION: f32 = 4.3;
/// The mean delay of an access link in milliseconds.
const MEAN_ACCESS_DELAY: f32 = 9.6;

/// The cost of a lost packet of a handshake: the first probe timeout of QUIC with its initial round
/// trip of 333 ms (RFC 9002, section 6.2.2).
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// By how much an acknowledgement may be late.
const ACK_DELAY: Duration = Duration::from_millis(25);

impl Position {
    /// This position with an access link that adds no delay of its own.
    pub(crate) const fn without_access_delay(self) -> Self {
        Self {
            access_delay: 0.0,
            ..self
        }
    }

    /// A random position for the node with this number.
    ///
    /// A low-discrepancy sequence (multiples of the golden ratio) gives every network the same
    /// shares of clusters: half of all pairs share a cluster, and with random assignment the median
    /// of a network of a thousand would be anywhere between 50 and 85 ms.
    pub(crate) fn random(number: usize, rng: &mut SimRng) -> Self {
        const GOLDEN: f64 = 0.618_033_988_749_894_9;
        let mut next_u64 = (number as f64 * GOLDEN).fract();
        let mut at = CLUSTERS[CLUSTERS.len() - 1];
        for cluster in CLUSTERS {
            if next_u64 < cluster.0 {
                at = cluster;
                break;
            }
            next_u64 -= cluster.0;
        }
        let mut normal = || -> f32 { rng.sample(&rand_distr::StandardNormal) };
        let x = at.1 + CLUSTER_DEVIATION * normal();
        let y = at.2 + CLUSTER_DEVIATION * normal();
        let factor: f32 = rng.sample(&Exp1);
        Self {
            x,
            y,
            access_delay: MEAN_ACCESS_DELAY * factor,
        }
    }

    /// The one-way delay between two positions, in milliseconds.
    fn distance(self, other: Self) -> f64 {
        let x = f64::from(self.x - other.x);
        let y = f64::from(self.y - other.y);
        (x * x + y * y).sqrt() + f64::from(self.access_delay) + f64::from(other.access_delay)
    }
}

impl Links {
    /// The one-way delay without jitter and loss.
    pub(crate) fn one_way(&self, from: Position, to: Position, rng: &mut SimRng) -> Duration {
        match self.delay {
            Delay::Even { shortest, longest } => {
                let width = longest.saturating_sub(shortest);
                shortest + width.mul_f64(rng.share())
            }
            Delay::Internet { scale } => {
                Duration::from_secs_f64(from.distance(to) * scale / 1000.0)
            }
        }
    }

    /// How long a message takes, with jitter and retransmissions.
    pub(crate) fn transit(&self, one_way: Duration, rng: &mut SimRng) -> Duration {
        let mut transit = one_way;
        if self.jitter > 0.0 {
            transit = transit.mul_f64(1.0 + self.jitter * (2.0 * rng.share() - 1.0));
        }
        while rng.chance(self.loss) {
            transit += 4 * one_way + ACK_DELAY;
        }
        transit
    }

    /// How long a handshake takes until the first request can be sent.
    pub(crate) fn handshake(&self, one_way: Duration, rng: &mut SimRng) -> Duration {
        let mut took = 2 * one_way;
        // One flight in each direction.
        for _ in 0..2 {
            while rng.chance(self.loss) {
                took += HANDSHAKE_TIMEOUT;
            }
        }
        took
    }
}

/// The connections of one node, least recently used first.
#[derive(Debug, Default)]
pub(crate) struct Pool(Vec<(u32, Instant)>);

impl Pool {
    /// Whether there is a connection to a peer that has not been idle for too long.
    pub(crate) fn has(&self, peer: u32, now: Instant, idle: Duration) -> bool {
        self.0
            .iter()
            .rev()
            .any(|&(known, used)| known == peer && now.since(used) < idle)
    }

    /// Marks a connection as used. If the pool overflows, evicts the least recently used one and
    /// returns its peer.
    pub(crate) fn touch(&mut self, peer: u32, now: Instant, capacity: usize) -> Option<u32> {
        match self.0.iter().rposition(|&(known, _)| known == peer) {
            Some(index) => {
                self.0[index..].rotate_left(1);
                if let Some(last) = self.0.last_mut() {
                    last.1 = now;
                }
                None
            }
            None => {
                let closed = (self.0.len() >= capacity.max(1)).then(|| self.0.remove(0).0);
                self.0.push((peer, now));
                closed
            }
        }
    }

    /// The peer has closed its end.
    pub(crate) fn close(&mut self, peer: u32) {
        self.0.retain(|&(known, _)| known != peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_way_delays_have_the_quantiles_of_the_internet() {
        let mut rng = SimRng::new(1);
        let links = Links::default();
        // A small network has them as well, if not as closely.
        for (nodes, within) in [(20_000, 0.08), (1_000, 0.15), (1_000, 0.15), (200, 0.2)] {
            let positions: Vec<_> = (0..nodes)
                .map(|number| Position::random(number, &mut rng))
                .collect();
            let mut delays: Vec<_> = (0..200_000)
                .map(|_| {
                    let from = positions[rng.below(nodes)];
                    let to = positions[rng.below(nodes)];
                    1000.0 * links.one_way(from, to, &mut rng).as_secs_f64()
                })
                .collect();
            delays.sort_by(f64::total_cmp);
            for (quantile, wanted) in [(0.1, 15.0), (0.5, 70.0), (0.9, 157.0), (0.99, 249.0)] {
                let is = delays[(delays.len() as f64 * quantile) as usize];
                assert!(
                    (is / wanted - 1.0).abs() < within,
                    "p{quantile} of {nodes} nodes: {is} instead of {wanted}"
                );
            }
        }
    }

    #[test]
    fn each_network_has_the_stated_shares_of_access_links() {
        for nodes in [200, 10_000] {
            for (link, share) in MIX {
                let has = |&number: &usize| AccessLinks::Mixed.of(number) == link;
                let found = (0..nodes).filter(has).count() as f64 / nodes as f64;
                assert!(
                    (found - share).abs() < 0.015,
                    "{found} instead of {share} of {link:?}"
                );
            }
        }
        assert_eq!("cable".parse(), Ok(AccessLinks::Same(AccessLink::CABLE)));
        for name in ["ideal", "mixed", "satellite"] {
            let access: AccessLinks = name.parse().expect("the name is known");
            assert_eq!(access.to_string(), name);
        }
        assert!("copper".parse::<AccessLinks>().is_err());
    }

    #[test]
    fn a_full_pool_closes_the_least_recently_used_connection() {
        let mut pool = Pool::default();
        let at = Instant::from_micros;
        let idle = Duration::from_micros(100);
        assert_eq!(pool.touch(1, at(1), 2), None);
        assert_eq!(pool.touch(2, at(2), 2), None);
        assert_eq!(pool.touch(1, at(3), 2), None);
        assert_eq!(pool.touch(3, at(4), 2), Some(2));
        assert!(pool.has(1, at(5), idle) && !pool.has(2, at(5), idle) && pool.has(3, at(5), idle));
        assert!(!pool.has(1, at(103), idle), "idle for too long");
        pool.close(3);
        assert!(!pool.has(3, at(5), idle));
    }
}
