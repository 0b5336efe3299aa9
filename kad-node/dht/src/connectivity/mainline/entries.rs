//! Which of the addresses under an info hash are dialled.
//!
//! Any host can announce itself, and any holder can name any address. A false entry costs its
//! victim eight datagrams and this node five seconds. So dials alternate between holders and hosts,
//! and each failed dial is charged to both.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::time::Duration;

use kad_core::Instant;
use kad_core::routing::Subnets;

/// Concurrent dials.
const MAX_BATCH: usize = 4;

/// Failed dials from one lookup to the next.
const MAX_PER_LOOKUP: usize = 16;

/// Failed dials in a [`WINDOW`].
const MAX_PER_WINDOW: usize = 64;

/// Failed dials in a [`WINDOW`] that one holder has proposed.
const MAX_PER_HOLDER: usize = 4;

/// Failed dials in a [`WINDOW`] to one host, and to one subnet.
const MAX_PER_HOST: usize = 8;
const MAX_PER_SUBNET: usize = 16;

/// Dials that are kept in the history; the oldest successful one is dropped.
const MAX_HISTORY: usize = 256;

const WINDOW: Duration = Duration::from_secs(3600);

/// The delay before an address is dialled again, which quadruples each time. The first is shorter
/// than a NAT keeps the mapping of a dial (30 s on Linux), so that the dials of two nodes behind
/// NATs overlap.
const FIRST_REDIAL_DELAY: Duration = Duration::from_secs(20);

/// The announced addresses, and the dials of the last hour.
#[derive(Debug, Default)]
pub(super) struct Entries {
    /// The holders with their latest entries, closest to the info hash first.
    holders: Vec<(SocketAddr, Vec<SocketAddr>)>,
    dials: Vec<Dial>,
    /// Counts lookups.
    lookup: u64,
    /// Orders equal entries, differently at each node.
    order: RandomState,
}

#[derive(Debug)]
struct Dial {
    to: SocketAddr,
    holder: SocketAddr,
    at: Instant,
    lookup: u64,
    /// A dial counts as failed until a peer has answered.
    is_charged: bool,
}

impl Entries {
    /// Replaces all entries by the result of a lookup.
    pub(super) fn replace(&mut self, holders: Vec<(SocketAddr, Vec<SocketAddr>)>) {
        self.holders = holders;
        self.lookup += 1;
    }

    /// Replaces the entries of one holder of the latest lookup.
    pub(super) fn update(&mut self, holder: SocketAddr, entries: Vec<SocketAddr>) {
        if let Some((_, known)) = self.holders.iter_mut().find(|(known, _)| *known == holder) {
            *known = entries;
        }
    }

    /// A peer has answered at an address, so its dial costs nothing.
    pub(super) fn confirm(&mut self, address: SocketAddr) {
        if let Some(dial) = self.dials.iter_mut().rfind(|dial| dial.to == address) {
            dial.is_charged = false;
        }
    }

    /// Chooses the next addresses to dial, excluding the `known` addresses. Each dial is recorded,
    /// and counts as failed until a peer answers.
    pub(super) fn next_batch(&mut self, now: Instant, known: &[SocketAddr]) -> Vec<SocketAddr> {
        self.dials.retain(|dial| now.since(dial.at) < WINDOW);
        // Count how many holders list each address.
        let mut votes = BTreeMap::new();
        for entry in self.holders.iter().flat_map(|(_, entries)| entries) {
            *votes.entry(*entry).or_insert(0) += 1;
        }
        votes.retain(|entry, _| !known.contains(entry));

        // Pick one address at a time, because each recorded dial changes the ranking.
        let mut batch = Vec::new();
        while batch.len() < MAX_BATCH {
            let counts = DialCounts::of(&self.dials, self.lookup);
            // The lowest rank wins. Prefer new addresses, then hosts and holders with few failures,
            // then closer holders, and finally addresses that many holders list.
            let rank = |position: usize, holder: SocketAddr, to: SocketAddr| {
                let history = counts.rank(now, holder, to)?;
                let votes = Reverse(*votes.get(&to)?);
                Some((
                    (history, position, votes, self.order.hash_one(to)),
                    holder,
                    to,
                ))
            };
            let holders = self.holders.iter().enumerate();
            let proposals = holders.flat_map(|(position, (holder, entries))| {
                entries
                    .iter()
                    .filter_map(move |to| rank(position, *holder, *to))
            });
            let Some((_, holder, to)) = proposals.min() else {
                break;
            };

            if self.dials.len() >= MAX_HISTORY
                && let Some(oldest) = self.dials.iter().position(|dial| !dial.is_charged)
            {
                self.dials.remove(oldest);
            }
            self.dials.push(Dial {
                to,
                holder,
                at: now,
                lookup: self.lookup,
                is_charged: true,
            });
            batch.push(to);
        }

        batch
    }
}

/// What a failed dial is charged to. In private networks each port counts as a host and a subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Account {
    Window,
    Lookup(u64),
    Holder(SocketAddr),
    Host(Result<u64, SocketAddr>),
    Subnet(Result<u64, SocketAddr>),
}

/// The accounts of a dial, with their limits.
fn accounts(lookup: u64, holder: SocketAddr, to: SocketAddr) -> [(Account, usize); 5] {
    let subnets = Subnets::of_ip(to.ip()).ok_or(to);
    [
        (
            Account::Host(subnets.map(|subnets| subnets.host)),
            MAX_PER_HOST,
        ),
        (Account::Holder(holder), MAX_PER_HOLDER),
        (
            Account::Subnet(subnets.map(|subnets| subnets.narrow)),
            MAX_PER_SUBNET,
        ),
        (Account::Lookup(lookup), MAX_PER_LOOKUP),
        (Account::Window, MAX_PER_WINDOW),
    ]
}

/// The counts of the recent dials.
struct DialCounts {
    lookup: u64,
    failures: BTreeMap<Account, usize>,
    /// The dials to each address, and the time of the latest.
    tries: BTreeMap<SocketAddr, (u32, Instant)>,
}

impl DialCounts {
    fn of(dials: &[Dial], lookup: u64) -> Self {
        let mut failures = BTreeMap::new();
        let mut tries = BTreeMap::new();
        for dial in dials {
            for (account, _) in accounts(dial.lookup, dial.holder, dial.to) {
                *failures.entry(account).or_default() += usize::from(dial.is_charged);
            }
            let (count, latest) = tries.entry(dial.to).or_insert((0, dial.at));
            *count += 1;
            *latest = dial.at;
        }
        Self {
            lookup,
            failures,
            tries,
        }
    }

    /// The earlier dials to an address, and the failures of its host and its holder; `None` if it
    /// may not be dialled now. Repeated dials use only half of each limit, so that entries of
    /// peers that have left do not block new ones.
    fn rank(
        &self,
        now: Instant,
        holder: SocketAddr,
        to: SocketAddr,
    ) -> Option<(u32, usize, usize)> {
        let (tries, latest) = self.tries.get(&to).copied().unwrap_or_default();
        if tries > 0
            && now.since(latest)
                < FIRST_REDIAL_DELAY.saturating_mul(4_u32.saturating_pow(tries - 1))
        {
            return None;
        }
        let share = if tries == 0 { 1 } else { 2 };
        let failures = |account| self.failures.get(&account).copied().unwrap_or_default();
        let all @ [(host, _), (holder, _), ..] = accounts(self.lookup, holder, to);
        let is_within_limits = all
            .into_iter()
            .all(|(account, limit)| failures(account) < limit / share);
        is_within_limits.then(|| (tries, failures(host), failures(holder)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: SocketAddr = at(50, 0, 4000);

    const fn at(network: u8, subnet: u8, port: u16) -> SocketAddr {
        SocketAddr::new(
            std::net::IpAddr::V4(std::net::Ipv4Addr::new(12, network, subnet, 1)),
            port,
        )
    }

    fn after(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    /// Holders that all name the same 100 victims.
    fn liars(count: u8, round: u8) -> Vec<(SocketAddr, Vec<SocketAddr>)> {
        let victims: Vec<_> = (0..100)
            .map(|victim| at(100 + round, victim, 4000))
            .collect();
        (0..count)
            .map(|liar| (at(liar, round, 6881), victims.clone()))
            .collect()
    }

    fn all_batches(entries: &mut Entries, now: Instant) -> Vec<SocketAddr> {
        let batches = std::iter::repeat_with(|| entries.next_batch(now, &[]));
        batches
            .take_while(|batch| !batch.is_empty())
            .flatten()
            .collect()
    }

    #[test]
    fn one_honest_holder_among_the_eight_closest_is_enough() {
        for position in 0..8 {
            let mut entries = Entries::default();
            let mut holders = liars(31, 0);
            holders.insert(position, (at(49, 0, 6881), vec![PEER]));
            entries.replace(holders);
            let dialled = all_batches(&mut entries, after(0));
            assert_eq!((dialled[position], dialled.len()), (PEER, MAX_PER_LOOKUP));
        }
    }

    #[test]
    fn hosts_with_600_ports_take_turns_with_a_peer_and_get_eight_dials_each() {
        let ports: Vec<_> = (2000..2600)
            .flat_map(|port| [at(40, 0, port), at(41, 0, port)])
            .collect();
        let mut holders: Vec<_> = (0..8)
            .map(|holder| (at(holder, 0, 6881), ports.clone()))
            .collect();
        holders[7].1.push(PEER);
        let mut entries = Entries::default();
        entries.replace(holders.clone());
        assert_eq!(entries.next_batch(after(0), &[])[2], PEER);
        entries.replace(holders);
        assert_eq!(
            all_batches(&mut entries, after(1)).len(),
            2 * MAX_PER_HOST - 3
        );
    }

    #[test]
    fn a_peer_is_dialled_in_two_batches_after_seven_restarts_with_new_ports() {
        let ports: Vec<_> = (0..8).map(|restart| at(50, 0, 4000 + restart)).collect();
        let mut entries = Entries::default();
        entries.replace(
            (0..8)
                .map(|holder| (at(holder, 0, 6881), ports.clone()))
                .collect(),
        );
        let mut dialled = [0, 5]
            .map(|second| entries.next_batch(after(second), &[]))
            .concat();
        dialled.sort_unstable();
        assert_eq!(dialled, ports);
    }

    #[test]
    fn new_liars_in_each_lookup_cause_64_dials_an_hour() {
        let mut entries = Entries::default();
        let mut look_up = |round: u8| {
            entries.replace(liars(32, round));
            all_batches(&mut entries, after(60 * u64::from(round))).len()
        };
        assert_eq!((0..60).map(&mut look_up).sum::<usize>(), MAX_PER_WINDOW);
        assert_eq!(look_up(60), MAX_PER_LOOKUP);
    }

    #[test]
    fn a_silent_address_is_dialled_again_after_growing_pauses_and_a_known_one_never() {
        let mut entries = Entries::default();
        let own = at(51, 0, 4000);
        entries.replace(
            (0..8)
                .map(|holder| (at(holder, 0, 6881), vec![PEER, own]))
                .collect(),
        );
        let mut dials = |second: &u64| match &entries.next_batch(after(*second), &[own])[..] {
            [] => false,
            batch => batch == [PEER] || panic!("{batch:?}"),
        };
        assert_eq!(
            (0..3600).filter(&mut dials).collect::<Vec<_>>(),
            [0, 20, 100, 420]
        );
    }

    #[test]
    fn peers_that_come_and_go_at_one_host_are_all_dialled_immediately() {
        let mut entries = Entries::default();
        let holder = at(0, 0, 6881);
        entries.replace(vec![(holder, Vec::new())]);
        let mut announced = Vec::new();
        for number in 0..300 {
            let peer = at(50, 0, 2000 + number);
            announced.push(peer);
            entries.update(
                holder,
                announced[announced.len().saturating_sub(100)..].to_vec(),
            );
            assert_eq!(
                entries.next_batch(after(10 * u64::from(number)), &[])[0],
                peer
            );
            entries.confirm(peer);
        }
        assert_eq!(entries.dials.len(), MAX_HISTORY);
    }
}
