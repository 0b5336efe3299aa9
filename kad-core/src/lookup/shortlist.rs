//! The candidates of a lookup, in the order of holders (`routing/holders.rs`).

use alloc::vec::Vec;

use super::{Referrers, SlowSubnets};
use crate::network::FaultDomain;
use crate::routing::holders;
use crate::{Address, Contact, Distance, Key, NodeId};

/// Addresses tried for one id: peers may return a wrong or an old address, and three of them rarely
/// all do. More would let malicious peers direct a lookup at as many addresses as they can make up.
pub(super) const MAX_ADDRESSES: usize = 3;

/// The state of a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    New,
    /// To be asked when another request has ended.
    Deferred,
    /// Not to be asked while its subnet or its referrers are slow (`lookup/delays.rs`).
    Suspended,
    Waiting,
    /// Waiting for longer than most responses take; does not count as a request in flight.
    Late,
    /// The lookup continues without the response, which still counts if it comes.
    Abandoned,
    Answered,
    /// It has not taken the record, and the next candidate replaces it. It keeps its position in
    /// the order.
    Refused,
    Failed,
}

impl State {
    /// Whether the lookup continues as if the node did not exist.
    const fn is_out(self) -> bool {
        matches!(self, Self::Suspended | Self::Abandoned | Self::Failed)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Candidate<A> {
    /// The distance from the target; the id is `target XOR distance`.
    pub(super) distance: Distance,
    /// The addresses, in the order in which peers returned them. Failed addresses stay, so that
    /// they are not tried again.
    addresses: [Option<(A, Referrers)>; MAX_ADDRESSES],
    /// The index of the address in use.
    in_use: u8,
    pub(super) path: u8,
    pub(super) state: State,
    pub(super) hint: Hint,
}

/// What is known about a candidate before it is asked.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hint {
    /// Its round-trip time in microseconds, measured or estimated.
    pub(super) rtt: u32,
    /// The number of hops that lead to it.
    pub(super) depth: u8,
}

impl<A: Address> Candidate<A> {
    /// Whether it was not asked at any address. Others are never dropped, or a peer could have them
    /// asked again.
    fn is_untried(&self) -> bool {
        matches!(self.state, State::New | State::Suspended) && self.in_use == 0
    }

    /// Moves a candidate that has yet to be asked to an address that depends on no slow subnet, or
    /// else suspends it. A node that is looked up by its id is always asked.
    fn avoid(&mut self, slow: &SlowSubnets) {
        let is_unasked = matches!(self.state, State::New | State::Deferred | State::Suspended);
        if !is_unasked || self.distance == Distance::ZERO {
            return;
        }

        let untried = &mut self.addresses[usize::from(self.in_use)..];
        let usable = untried.iter().flatten().position(|(address, referrers)| {
            !slow.contains(address) && !slow.contains_all(*referrers)
        });
        let Some(usable) = usable else {
            self.state = State::Suspended;
            return;
        };

        untried.swap(0, usable);
        if self.state == State::Suspended {
            self.state = State::New;
        }
    }

    /// Moves on to the next address; returns whether there is one.
    pub(super) fn next_address(&mut self) -> bool {
        self.in_use += 1;
        self.address().is_some()
    }

    /// Adds an address after the known ones, up to [`MAX_ADDRESSES`]. Each subnet of peers
    /// may add one.
    fn add_address(&mut self, address: A, referrers: Referrers) {
        let has_referrer = |others: &Referrers| {
            referrers
                .each()
                .flatten()
                .any(|referrer| others.includes(referrer))
        };
        let has_added = self
            .addresses
            .iter()
            .flatten()
            .any(|(_, others)| has_referrer(others));
        let mut known = self.addresses.iter_mut().flatten();
        if let Some((_, others)) = known.find(|(known, _)| *known == address) {
            others.add(referrers);
        } else if !has_added
            && let Some(free) = self.addresses.iter_mut().find(|entry| entry.is_none())
        {
            *free = Some((address, referrers));
        }
    }

    /// The node has answered at this one of the hosts that its address names.
    pub(super) fn set_verified(&mut self, verified: A) {
        if let Some(Some((address, _))) = self.addresses.get_mut(usize::from(self.in_use)) {
            *address = verified;
        }
    }

    /// The address whose subnet gives it its turn in the order of holders.
    ///
    /// A failed candidate takes no turn, or made-up ids at the address of an honest node would move
    /// that node to the end. Neither does a candidate with a further address to try, or a peer
    /// could hide an honest node among its own ids.
    fn ranked_address(&self) -> Option<&A> {
        let is_proven = matches!(self.state, State::Answered | State::Refused);
        let has_other = matches!(
            self.addresses.get(usize::from(self.in_use) + 1),
            Some(Some(_))
        );
        let (address, _) = self.address()?;
        (is_proven || !self.state.is_out() && !has_other).then_some(address)
    }

    /// The address in use, and the peers that returned it.
    pub(super) fn address(&self) -> Option<&(A, Referrers)> {
        self.addresses.get(usize::from(self.in_use))?.as_ref()
    }
}

/// A sorted list of bounded length. Call [`settle`](Self::settle) after changes.
#[derive(Debug, Clone)]
pub(super) struct Shortlist<A> {
    local: NodeId,
    pub(super) target: Key,
    capacity: usize,
    /// Decides the order.
    fault_domain: FaultDomain,
    /// The number of first candidates that may become results if others refuse.
    reach: usize,
    candidates: Vec<Candidate<A>>,
    /// Whether the order differs from that by distance.
    is_reordered: bool,
    pub(super) slow: SlowSubnets,
}

impl<A: Address> Shortlist<A> {
    pub(super) const fn new(
        local: NodeId,
        target: Key,
        capacity: usize,
        fault_domain: FaultDomain,
        reach: usize,
    ) -> Self {
        Self {
            local,
            target,
            capacity,
            fault_domain,
            reach,
            candidates: Vec::new(),
            is_reordered: false,
            slow: SlowSubnets::NONE,
        }
    }

    pub(super) fn rank_by_distance(&mut self) {
        self.fault_domain = FaultDomain::Node;
        self.is_reordered = false;
        self.candidates
            .sort_unstable_by_key(|candidate| candidate.distance);
    }

    /// Lets one more candidate become a result.
    pub(super) const fn extend_reach(&mut self) {
        self.reach = self.reach.saturating_add(1);
    }

    pub(super) fn iter(&self) -> core::slice::Iter<'_, Candidate<A>> {
        self.candidates.iter()
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&Candidate<A>> {
        Some(&self.candidates[self.search(id).ok()?])
    }

    pub(super) fn get_mut(&mut self, id: NodeId) -> Option<&mut Candidate<A>> {
        let index = self.search(id).ok()?;
        Some(&mut self.candidates[index])
    }

    /// The index of a candidate, or else the index at which to insert it.
    fn search(&self, id: NodeId) -> Result<usize, usize> {
        let distance = id.distance(self.target);
        if self.is_reordered {
            let index = self
                .iter()
                .position(|candidate| candidate.distance == distance);
            return index.ok_or(self.candidates.len());
        }
        self.candidates
            .binary_search_by(|candidate| candidate.distance.cmp(&distance))
    }

    /// The candidates within reach that have neither failed, nor refused, nor been abandoned.
    pub(super) fn live(&self) -> impl Iterator<Item = &Candidate<A>> {
        let present = self.iter().filter(|candidate| !candidate.state.is_out());
        present
            .take(self.reach)
            .filter(|candidate| candidate.state != State::Refused)
    }

    /// The number of candidates in one of these states.
    pub(super) fn count(&self, states: &[State]) -> usize {
        self.iter()
            .filter(|candidate| states.contains(&candidate.state))
            .count()
    }

    pub(super) fn contact(&self, candidate: &Candidate<A>) -> Option<Contact<A>> {
        let id = self.target.at(candidate.distance).to_node_id();
        let (address, _) = candidate.address()?.clone();
        Some(Contact { id, address })
    }

    /// Removes the address in use of a candidate, which was not tried, so that other peers can
    /// return it.
    pub(super) fn remove_address(&mut self, id: NodeId) {
        let Ok(index) = self.search(id) else { return };
        let candidate = &mut self.candidates[index];
        let in_use = usize::from(candidate.in_use);
        candidate.addresses[in_use] = None;
        candidate.addresses[in_use..].rotate_left(1);
        if candidate.address().is_none() {
            match in_use {
                0 => drop(self.candidates.remove(index)),
                _ => candidate.state = State::Failed,
            }
        }
    }

    /// Deferred candidates may be asked.
    pub(super) fn resume(&mut self) {
        for candidate in &mut self.candidates {
            if candidate.state == State::Deferred {
                candidate.state = State::New;
            }
        }
    }

    /// The distance of the closest candidate of a path that has not failed.
    pub(super) fn closest_on(&self, path: u8) -> Option<Distance> {
        Some(
            self.live()
                .find(|candidate| candidate.path == path)?
                .distance,
        )
    }

    /// Drops the untried candidates, except among the closest `keep`.
    pub(super) fn trim(&mut self, keep: usize) {
        let mut rank = 0;
        self.candidates.retain(|candidate| {
            rank += 1;
            rank <= keep || !candidate.is_untried()
        });
    }

    /// Drops the farthest untried contacts of a referrer that alone has filled half of an overfull
    /// list. Its made-up contacts would otherwise displace all other candidates for good.
    pub(super) fn limit_referrals(&mut self, referrer: Referrers) {
        let excess = self.candidates.len().saturating_sub(self.capacity);
        if excess == 0 || referrer.is_empty() {
            return;
        }

        let is_referred = |candidate: &Candidate<A>| {
            let mut addresses = candidate.addresses.iter().flatten();
            addresses.all(|&(_, referrers)| referrers == referrer)
        };
        let referred = self.iter().filter(|candidate| is_referred(candidate));
        let above_half = referred.count().saturating_sub(self.capacity / 2);
        for _ in 0..excess.min(above_half) {
            let farthest = self
                .iter()
                .enumerate()
                .filter(|(_, candidate)| candidate.is_untried() && is_referred(candidate))
                .max_by_key(|(_, candidate)| candidate.distance);
            let Some((index, _)) = farthest else { return };
            self.candidates.remove(index);
        }
    }

    /// Applies the slow subnets, restores the order, and drops the last untried candidates beyond
    /// the capacity.
    pub(super) fn settle(&mut self) {
        for candidate in &mut self.candidates {
            if !self.slow.is_empty() || candidate.state == State::Suspended {
                candidate.avoid(&self.slow);
            }
        }

        if self.fault_domain == FaultDomain::Subnet {
            self.is_reordered =
                holders::sort(&mut self.candidates, self.fault_domain, |candidate| {
                    (candidate.distance, candidate.ranked_address())
                });
        }

        while self.candidates.len() > self.capacity
            && let Some(index) = self.first_to_drop()
        {
            self.candidates.remove(index);
        }
    }

    fn first_to_drop(&self) -> Option<usize> {
        self.iter()
            .rposition(|candidate| candidate.state == State::Suspended && candidate.is_untried())
            .or_else(|| self.iter().rposition(Candidate::is_untried))
    }

    /// Adds a contact, or an address of a known one.
    pub(super) fn insert(
        &mut self,
        contact: Contact<A>,
        referrers: Referrers,
        path: u8,
        hint: Hint,
    ) {
        if contact.id == self.local {
            return;
        }
        match self.search(contact.id) {
            Ok(index) => {
                let candidate = &mut self.candidates[index];
                if candidate.state == State::Failed && candidate.address().is_none() {
                    // All known addresses have failed, perhaps for lack of a route in their family.
                    candidate.add_address(contact.address, referrers);
                    if candidate.address().is_some() {
                        candidate.state = State::New;
                    }
                } else if !matches!(
                    candidate.state,
                    State::Answered | State::Refused | State::Failed
                ) {
                    candidate.add_address(contact.address, referrers);
                    candidate.hint.rtt = candidate.hint.rtt.min(hint.rtt);
                }
            }
            Err(index) => {
                let candidate = Candidate {
                    distance: contact.id.distance(self.target),
                    addresses: [Some((contact.address, referrers)), None, None],
                    in_use: 0,
                    path,
                    state: State::New,
                    hint,
                };
                self.candidates.insert(index, candidate);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use core::net::SocketAddr;

    use super::*;

    #[test]
    fn a_hostile_address_for_a_node_does_not_lower_its_rank_in_the_shortlist() {
        let hostile = [66, 0, 0, 1];
        let honest = [11, 0, 0, 1];
        let id = |distance| NodeId::from_limbs([distance, 0, 0, 0]);
        let mut shortlist = Shortlist::new(id(99), Key::default(), 64, FaultDomain::Subnet, 40);
        let mut name = |distance, host: [u8; 4]| {
            let address = SocketAddr::from((host, 4000));
            let hint = Hint { rtt: 0, depth: 2 };
            shortlist.insert(
                Contact::new(id(distance), address),
                Referrers::peer(&address),
                0,
                hint,
            );
            shortlist.settle();
            shortlist.search(id(distance))
        };
        for distance in 1..=10 {
            assert_eq!(name(distance, hostile), Ok(distance as usize - 1));
        }
        assert_eq!(name(10, honest), Ok(1));
    }
}
