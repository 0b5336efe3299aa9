//! NAT types of simulated nodes, and outcomes of connection attempts.
//!
//! NATs are those of `kad_net::nat::model`, which models mapping, filtering, expiry and poisoning
//! per packet. The production state machines of `kad_net::nat` make all traversal decisions; the
//! world is only their driver (`world/homes.rs` and its submodules).

use std::net::Ipv4Addr;

use kad_core::{Duration, Instant};
use kad_net::nat::model::Kind;
pub use kad_net::nat::reachability::{Mode, ModePolicy};

use crate::SimRng;

/// The NAT or firewall in front of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Front {
    /// The type of NAT or firewall.
    pub kind: Kind,
    /// Whether its port is forwarded: by hand, or by PCP, NAT-PMP or UPnP.
    pub forwarded: bool,
}

impl Front {
    /// Neither NAT nor firewall.
    pub const OPEN: Self = Self {
        kind: Kind::Open,
        forwarded: false,
    };

    /// Whether the node is publicly reachable.
    #[must_use]
    pub const fn admits_unsolicited(self) -> bool {
        self.kind.admits_unsolicited(self.forwarded)
    }
}

/// Which NATs the nodes of a network are behind.
#[derive(Debug, Clone, PartialEq)]
pub struct Mix {
    /// The share of nodes that are behind one.
    pub behind: f64,
    /// The share of each type among them; the sum is 1.
    pub kinds: [(Kind, f64); 7],
    /// The share of nodes with a forwarded port, among those whose routers support it.
    pub forwarded: f64,
}

impl Default for Mix {
    /// 60 % of nodes are behind a NAT or firewall. No source gives all shares for one population,
    /// so they are fitted to these published results:
    ///
    /// - 82 % of NATs map endpoint-independently and allow hole punching (Ford, Srisuresh and Kegel
    ///   2005); here all but `Sym` and `Block`;
    /// - more than 80 % of hole punches between peers that should succeed do, and 64 % of all peers
    ///   are behind NATs *or firewalls* that allow it (Halkes and Pouwelse 2011); here some of the
    ///   60 % are firewalled hosts;
    /// - 70 % ± 7 % of hole punches succeed in IPFS (Trautwein et al. 2025, arXiv 2510.27500), of
    ///   nodes that could not map a port; here the pairs in which neither is reachable, by the
    ///   matrix of the laboratory: 69 %;
    /// - a few networks let no UDP out at all.
    fn default() -> Self {
        Self {
            behind: 0.6,
            kinds: [
                (Kind::Cone, 0.46),
                (Kind::Leaky, 0.10),
                (Kind::Addr, 0.08),
                (Kind::Full, 0.06),
                (Kind::Fw, 0.12),
                (Kind::Sym, 0.16),
                (Kind::Block, 0.02),
            ],
            forwarded: 0.1,
        }
    }
}

impl Mix {
    /// NATs with endpoint-dependent mapping are mostly carrier-grade and forward no ports.
    const fn may_forward(kind: Kind) -> bool {
        !matches!(kind, Kind::Block | Kind::Sym)
    }

    /// Draws the NAT or firewall of one node.
    pub fn sample(&self, rng: &mut SimRng) -> Front {
        if !rng.chance(self.behind) {
            return Front::OPEN;
        }
        let mut next_u64 = rng.share();
        let mut drawn = self.kinds[0].0;
        for (kind, share) in self.kinds {
            drawn = kind;
            if next_u64 < share {
                break;
            }
            next_u64 -= share;
        }
        Front {
            kind: drawn,
            forwarded: Self::may_forward(drawn) && rng.chance(self.forwarded),
        }
    }
}

/// Whether two nodes get a direct path, as measured with the laboratory's routers. They do unless
/// UDP is blocked, or endpoint-dependent mapping meets port-dependent filtering. Publicly reachable
/// nodes count as open.
#[must_use]
pub fn meets_directly(one: Front, other: Front) -> bool {
    let open = |front: Front| front.admits_unsolicited();
    let strict = |front: Front| {
        !open(front) && matches!(front.kind, Kind::Sym | Kind::Cone | Kind::Leaky | Kind::Fw)
    };
    let hidden = |front: Front| !open(front) && front.kind == Kind::Sym;
    let blocked = [one, other].iter().any(|front| front.kind == Kind::Block);
    !(blocked || hidden(one) && strict(other) || hidden(other) && strict(one))
}

/// A connection attempt between two nodes, and its outcome.
#[derive(Debug, Clone, PartialEq)]
pub struct Meeting {
    /// The initiator.
    pub from: usize,
    /// The target.
    pub to: usize,
    /// The start time; the initiator already has the target's peer record.
    pub began: Instant,
    /// When the first byte of an answer came, over whatever path.
    pub first_byte: Option<Instant>,
    /// Whether that was over a relay.
    pub relayed: bool,
    /// When a direct path was established.
    pub direct: Option<Instant>,
    /// Relays that refused, or did not answer.
    pub refused: u32,
    /// Failed rounds of hole punching.
    pub missed: u32,
    /// The end-to-end round-trip time through the relay; zero if none was used.
    pub round_trip: Duration,
}

/// The first octet of the addresses of simulated hosts.
const FIRST_OCTET: u32 = 20;

/// Hosts that have an address: those of the octets up to 99, all of them in the internet.
pub(crate) const MAX_HOSTS: u32 = (100 - FIRST_OCTET) << 16;

/// The host of the node of this number: each in a /24 of its own.
pub(crate) const fn host(number: u32) -> Ipv4Addr {
    let [_, high, middle, low] = number.to_be_bytes();
    Ipv4Addr::new(FIRST_OCTET as u8 + high, middle, low, 7)
}

/// The node at a host.
pub(crate) const fn number(host: Ipv4Addr) -> Option<u32> {
    let [high, middle, low, last] = host.octets();
    if last != 7 || (high as u32) < FIRST_OCTET {
        return None;
    }
    Some((high as u32 - FIRST_OCTET) << 16 | (middle as u32) << 8 | low as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_has_its_own_public_host() {
        let scope = kad_net::wire::Scope::Global;
        for number_ in (0..MAX_HOSTS)
            .step_by(9_973)
            .chain([0, 1, 255, 256, 65_536, MAX_HOSTS - 1])
        {
            let host = host(number_);
            assert_eq!(number(host), Some(number_));
            assert!(scope.admits((host, 4001).into()), "{host}");
        }
        assert_eq!(number([127, 0, 0, 1].into()), None);
    }

    #[test]
    fn the_mix_has_its_stated_shares() {
        let mix = Mix::default();
        let mut rng = SimRng::new(3);
        let fronts: Vec<_> = (0..100_000).map(|_| mix.sample(&mut rng)).collect();
        let share = |of: &dyn Fn(&Front) -> bool| {
            fronts.iter().filter(|front| of(front)).count() as f64 / fronts.len() as f64
        };
        assert!((share(&|front| front.kind != Kind::Open) - mix.behind).abs() < 0.005);
        for (kind, expected) in mix.kinds {
            assert!(
                (share(&|front| front.kind == kind) - mix.behind * expected).abs() < 0.005,
                "{kind:?}"
            );
        }
        assert!((mix.kinds.iter().map(|(_, share)| share).sum::<f64>() - 1.0).abs() < 1e-9);
        assert_eq!(
            share(&|front| front.forwarded && !Mix::may_forward(front.kind)),
            0.0
        );
    }

    #[test]
    fn the_nat_mix_reproduces_the_measured_hole_punching_success_rate() {
        let mix = Mix::default();
        let mut rng = SimRng::new(5);
        let hidden = |front: &Front| !front.admits_unsolicited() && front.kind != Kind::Block;
        let fronts: Vec<_> = (0..40_000)
            .map(|_| mix.sample(&mut rng))
            .filter(hidden)
            .collect();
        let pairs = fronts.chunks_exact(2);
        let all = pairs.len();
        let met = pairs
            .filter(|pair| meets_directly(pair[0], pair[1]))
            .count();
        let share = met as f64 / all as f64;
        assert!((0.67..0.71).contains(&share), "{share}");
    }
}
