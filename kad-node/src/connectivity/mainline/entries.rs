//! Which of the addresses under an info hash are dialled.
//!
//! Any host can announce itself, and any holder can name any address. A false entry costs its victim eight datagrams
//! and this node five seconds. So holders take turns, and each failed dial is charged to the holder that proposed it: one
//! honest holder among liars is enough, and a host that fills the lists with its ports gets one dial of each batch.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use kad_core::{AddressGroups, Instant};

/// Dials at once.
const MAX_BATCH: usize = 4;

/// Failed dials from one lookup to the next.
const MAX_PER_LOOKUP: usize = 16;

/// Failed dials in a [`WINDOW`].
const MAX_PER_WINDOW: usize = 64;

/// Failed dials in a [`WINDOW`] that one holder has proposed.
const MAX_PER_HOLDER: usize = 4;

/// Failed dials in a [`WINDOW`] to one host, and to one address group.
const MAX_PER_HOST: usize = 8;
const MAX_PER_GROUP: usize = 16;

/// Dials that are remembered; the oldest successful one is dropped.
const MAX_REMEMBERED: usize = 256;

const WINDOW: Duration = Duration::from_secs(3600);

/// The pause before an address is dialled again, which quadruples each time. The first is shorter than a NAT keeps the
/// mapping of a dial (30 s on Linux), so that the dials of two nodes behind NATs overlap.
const FIRST_PAUSE: Duration = Duration::from_secs(20);

/// The announced addresses, and the dials of the last hour.
#[derive(Debug, Default)]
pub(super) struct Entries {
    /// The holders with their latest entries, nearest to the info hash first.
    holders: Vec<(SocketAddr, Vec<SocketAddr>)>,
    dials: Vec<Dial>,
    /// Counts lookups.
    lookup: u64,
}

#[derive(Debug)]
struct Dial {
    to: SocketAddr,
    holder: SocketAddr,
    at: Instant,
    lookup: u64,
    /// A dial counts as failed until a member has answered.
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

    /// A member has answered at an address, so its dial costs nothing.
    pub(super) fn confirm(&mut self, address: SocketAddr) {
        if let Some(dial) = self.dials.iter_mut().rfind(|dial| dial.to == address) {
            dial.is_charged = false;
        }
    }

    /// Chooses the next addresses to dial, other than the `known` ones, and charges them.
    pub(super) fn next_batch(&mut self, now: Instant, known: &[SocketAddr]) -> Vec<SocketAddr> {
        self.dials.retain(|dial| now.since(dial.at) < WINDOW);
        let mut votes = BTreeMap::new();
        for (holder, entries) in &self.holders {
            for entry in entries.iter().filter(|entry| !known.contains(entry)) {
                let voters: &mut Vec<_> = votes.entry(*entry).or_default();
                voters.extend(Some(*holder).filter(|holder| !voters.contains(holder)));
            }
        }
        let mut batch: Vec<SocketAddr> = Vec::new();
        while batch.len() < MAX_BATCH {
            let proposals = self.holders.iter().filter_map(|(holder, entries)| {
                let is_new_host = |to: &&SocketAddr| batch.iter().all(|other| host(*other) != host(**to));
                let allowed = entries
                    .iter()
                    .filter(is_new_host)
                    .filter(|to| self.allows(now, *holder, **to));
                let rank =
                    |to: &SocketAddr| Some((self.count(|dial| dial.to == *to), !votes.get(to)?.len(), *to));
                let (tries, _, to) = allowed.filter_map(rank).min()?;
                Some(((tries, self.charged(|dial| dial.holder == *holder)), *holder, to))
            });
            let Some((_, holder, to)) = proposals.min_by_key(|(rank, ..)| *rank) else {
                break;
            };
            if self.dials.len() >= MAX_REMEMBERED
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

    /// Whether a holder may propose an address. Repeated dials use only half of each limit, so that new entries find
    /// room beside those of members that have left.
    fn allows(&self, now: Instant, holder: SocketAddr, to: SocketAddr) -> bool {
        let tries = self.count(|dial| dial.to == to);
        let pause = FIRST_PAUSE.saturating_mul(4_u32.saturating_pow(tries.saturating_sub(1) as u32));
        let is_due = self.count(|dial| dial.to == to && now.since(dial.at) < pause) == 0;
        let share = if tries == 0 { 1 } else { 2 };
        is_due
            && self.charged(|_| true) < MAX_PER_WINDOW / share
            && self.charged(|dial| dial.lookup == self.lookup) < MAX_PER_LOOKUP / share
            && self.charged(|dial| dial.holder == holder) < MAX_PER_HOLDER / share
            && self.charged(|dial| host(dial.to) == host(to)) < MAX_PER_HOST / share
            && self.charged(|dial| group(dial.to) == group(to)) < MAX_PER_GROUP / share
    }

    fn count(&self, is_counted: impl Fn(&Dial) -> bool) -> usize {
        self.dials.iter().filter(|dial| is_counted(dial)).count()
    }

    fn charged(&self, is_counted: impl Fn(&Dial) -> bool) -> usize {
        self.count(|dial| dial.is_charged && is_counted(dial))
    }
}

/// The host of an address. In private networks each port counts as one.
fn host(address: SocketAddr) -> Result<u64, SocketAddr> {
    AddressGroups::of_ip(address.ip())
        .map(|groups| groups.host)
        .ok_or(address)
}

/// The address group (IPv4 /24, IPv6 /48) of an address.
fn group(address: SocketAddr) -> Result<u64, SocketAddr> {
    AddressGroups::of_ip(address.ip())
        .map(|groups| groups.narrow)
        .ok_or(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: SocketAddr = at(50, 0, 4000);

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
        let victims: Vec<_> = (0..100).map(|victim| at(100 + round, victim, 4000)).collect();
        (0..count)
            .map(|liar| (at(liar, round, 6881), victims.clone()))
            .collect()
    }

    fn all_batches(entries: &mut Entries, now: Instant) -> Vec<SocketAddr> {
        let batches = std::iter::repeat_with(|| entries.next_batch(now, &[]));
        batches.take_while(|batch| !batch.is_empty()).flatten().collect()
    }

    #[test]
    fn one_honest_holder_among_the_eight_nearest_is_enough() {
        for place in 0..8 {
            let (mut entries, mut holders) = (Entries::default(), liars(31, 0));
            holders.insert(place, (at(49, 0, 6881), vec![MEMBER]));
            entries.replace(holders);
            let dialled = all_batches(&mut entries, after(0));
            assert_eq!((dialled[place], dialled.len()), (MEMBER, MAX_PER_LOOKUP));
        }
    }

    #[test]
    fn a_host_with_600_ports_gets_one_dial_of_a_batch_and_eight_in_an_hour() {
        let ports: Vec<_> = (2000..2600).map(|port| at(40, 0, port)).collect();
        let mut holders: Vec<_> = (0..8)
            .map(|holder| (at(holder, 0, 6881), ports.clone()))
            .collect();
        holders[7].1.push(MEMBER);
        let mut entries = Entries::default();
        entries.replace(holders.clone());
        assert_eq!(entries.next_batch(after(0), &[]), [ports[0], MEMBER]);
        entries.replace(holders);
        assert_eq!(all_batches(&mut entries, after(1)).len(), MAX_PER_HOST - 1);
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
                .map(|holder| (at(holder, 0, 6881), vec![MEMBER, own]))
                .collect(),
        );
        let mut dials = |second: &u64| match &entries.next_batch(after(*second), &[own])[..] {
            [] => false,
            batch => batch == [MEMBER] || panic!("{batch:?}"),
        };
        assert_eq!(
            (0..3600).filter(&mut dials).collect::<Vec<_>>(),
            [0, 20, 100, 420]
        );
    }

    #[test]
    fn members_that_come_and_go_at_one_host_are_all_dialled_at_once() {
        let (mut entries, holder) = (Entries::default(), at(0, 0, 6881));
        entries.replace(vec![(holder, Vec::new())]);
        let mut announced = Vec::new();
        for number in 0..300 {
            let member = at(50, 0, 2000 + number);
            announced.push(member);
            entries.update(holder, announced[announced.len().saturating_sub(100)..].to_vec());
            assert_eq!(entries.next_batch(after(10 * u64::from(number)), &[]), [member]);
            entries.confirm(member);
        }
        assert_eq!(entries.dials.len(), MAX_REMEMBERED);
    }
}
