//! The candidates of a lookup, nearest first.

use alloc::vec::Vec;
use core::ops::{Index, IndexMut};

use super::Namers;
use crate::{Address, Contact, Distance, Key, NodeId};

/// Addresses tried for one id: peers may name a wrong or an old address, and three of them rarely all do. More would
/// let malicious peers direct a lookup at as many addresses as they can make up.
pub(super) const MAX_ADDRESSES: usize = 3;

/// The state of a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    New,
    /// To be asked when another request has ended.
    Deferred,
    Waiting,
    /// Waiting for longer than most responses take; does not count as a request in flight.
    Late,
    /// The lookup continues without the response, which still counts if it comes.
    Abandoned,
    Answered,
    Failed,
}

impl State {
    /// Whether the lookup continues as if the node did not exist.
    pub(super) const fn is_out(self) -> bool {
        matches!(self, Self::Abandoned | Self::Failed)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Candidate<A> {
    /// From the target; the id is `target XOR distance`.
    distance: Distance,
    /// In the order in which peers named them. Failed ones stay, so that they are not tried again.
    addresses: [Option<(A, Namers)>; MAX_ADDRESSES],
    /// Which of them is in use.
    in_use: u8,
    pub(super) path: u8,
    pub(super) state: State,
    pub(super) hint: Hint,
}

/// What is known about a candidate from the peer that named it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hint {
    /// Its round trip in microseconds, measured or estimated.
    pub(super) cost: u32,
    /// Hops that lead to it.
    pub(super) depth: u8,
}

impl<A: PartialEq> Candidate<A> {
    pub(super) const fn distance(&self) -> Distance {
        self.distance
    }

    pub(super) const fn cost(&self) -> u32 {
        self.hint.cost
    }

    pub(super) const fn depth(&self) -> u8 {
        self.hint.depth
    }

    /// Moves on to the next address; returns whether there is one.
    pub(super) fn drop_address(&mut self) -> bool {
        self.in_use += 1;
        self.address().is_some()
    }

    /// Adds an address behind the known ones, if there is room. Each address group of peers may add one.
    fn add_address(&mut self, address: A, namers: Namers) {
        let mut known = self.addresses.iter().flatten();
        let has_named = known.any(|(_, others)| namers.each().flatten().any(|namer| others.includes(namer)));
        let mut held = self.addresses.iter_mut().flatten();
        if let Some((_, others)) = held.find(|(held, _)| *held == address) {
            others.add(namers);
        } else if !has_named && let Some(free) = self.addresses.iter_mut().find(|held| held.is_none()) {
            *free = Some((address, namers));
        }
    }

    /// The address in use, and the peers that named it.
    pub(super) fn address(&self) -> Option<&(A, Namers)> {
        self.addresses.get(usize::from(self.in_use))?.as_ref()
    }
}

/// A sorted list of bounded length.
#[derive(Debug, Clone)]
pub(super) struct Shortlist<A> {
    local: NodeId,
    target: Key,
    capacity: usize,
    candidates: Vec<Candidate<A>>,
}

impl<A: Address> Shortlist<A> {
    pub(super) const fn new(local: NodeId, target: Key, capacity: usize) -> Self {
        Self {
            local,
            target,
            capacity,
            candidates: Vec::new(),
        }
    }

    pub(super) const fn target(&self) -> Key {
        self.target
    }

    pub(super) const fn len(&self) -> usize {
        self.candidates.len()
    }

    pub(super) fn iter(&self) -> core::slice::Iter<'_, Candidate<A>> {
        self.candidates.iter()
    }

    pub(super) fn position(&self, id: NodeId) -> Option<usize> {
        let distance = id.distance(self.target);
        self.candidates
            .binary_search_by(|candidate| candidate.distance.cmp(&distance))
            .ok()
    }

    pub(super) fn contact(&self, candidate: &Candidate<A>) -> Option<Contact<A>> {
        let id = self.target.at(candidate.distance).to_node_id();
        let (address, _) = candidate.address()?.clone();
        Some(Contact { id, address })
    }

    /// Forgets the address in use of a candidate, which was not tried, so that other peers can name it.
    pub(super) fn forget_address(&mut self, index: usize) {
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

    /// The distance of the nearest candidate of a path that has not failed.
    pub(super) fn nearest_on(&self, path: u8) -> Option<Distance> {
        let mut on_path = self
            .candidates
            .iter()
            .filter(|c| c.path == path && !c.state.is_out());
        on_path.next().map(|candidate| candidate.distance)
    }

    /// Drops the candidates that were not asked, except for the nearest `keep`. One that was asked at one address
    /// stays, or a peer could have it asked there again.
    pub(super) fn trim(&mut self, keep: usize) {
        let mut place = 0;
        self.candidates.retain(|candidate| {
            place += 1;
            place <= keep || candidate.state != State::New || candidate.in_use > 0
        });
    }

    /// Adds a contact, or an address of a known one. A full list drops the farthest that was not asked at any address.
    pub(super) fn insert(&mut self, contact: Contact<A>, namers: Namers, path: u8, hint: Hint) {
        if contact.id == self.local {
            return;
        }
        let distance = contact.id.distance(self.target);
        match self
            .candidates
            .binary_search_by(|candidate| candidate.distance.cmp(&distance))
        {
            Ok(known) => {
                let candidate = &mut self.candidates[known];
                if candidate.state == State::Failed && candidate.address().is_none() {
                    // All known addresses have failed, perhaps for lack of a route in their family.
                    candidate.add_address(contact.address, namers);
                    if candidate.address().is_some() {
                        candidate.state = State::New;
                    }
                } else if candidate.state != State::Answered && candidate.state != State::Failed {
                    candidate.add_address(contact.address, namers);
                    candidate.hint.cost = candidate.hint.cost.min(hint.cost);
                }
            }
            Err(place) => {
                if self.candidates.len() >= self.capacity {
                    let farthest = self
                        .candidates
                        .iter()
                        .rposition(|candidate| candidate.state == State::New && candidate.in_use == 0);
                    match farthest {
                        Some(farthest) if farthest >= place => {
                            self.candidates.remove(farthest);
                        }
                        _ => return,
                    }
                }
                let candidate = Candidate {
                    distance,
                    addresses: [Some((contact.address, namers)), None, None],
                    in_use: 0,
                    path,
                    state: State::New,
                    hint,
                };
                self.candidates.insert(place, candidate);
            }
        }
    }
}

impl<A> Index<usize> for Shortlist<A> {
    type Output = Candidate<A>;

    fn index(&self, index: usize) -> &Candidate<A> {
        &self.candidates[index]
    }
}

impl<A> IndexMut<usize> for Shortlist<A> {
    fn index_mut(&mut self, index: usize) -> &mut Candidate<A> {
        &mut self.candidates[index]
    }
}
