//! Observed addresses: where peers see this node, and the mapping behaviour of its NAT.
//!
//! Every peer reports after the handshake at which address it sees this node. A single peer may lie, so each address
//! group has one vote, and an address counts once several groups agree. An observed address may still refuse
//! unsolicited packets, as behind a stateful firewall: [`reachability`](super::reachability) tests that.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant};

pub use super::prefix::Family;
use super::prefix::address_group;
use crate::wire::Scope;

/// Sockets and families with votes: two sockets of both families, twice. Votes for further ones are ignored.
const MAX_PLACES: usize = 8;

/// Votes for one socket and family; the oldest is dropped. More observers add no information.
const MAX_VOTES: usize = 32;

/// Candidates of one socket and family, those with the most votes. go-libp2p keeps three external addresses for each
/// local one as well.
const MAX_CANDIDATES: usize = 3;

/// Address groups that must agree on an address; HyperDHT requires three, go-libp2p four.
const QUORUM: usize = 3;

/// Votes needed to classify a NAT.
const VOTES_TO_CLASSIFY: usize = 4;

/// Lifetime of a vote.
const VOTE_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// One IP family of one bound socket. A dual-stack socket has two, each with its own NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalSocket {
    /// The local port of the socket.
    pub port: u16,
    /// The IP family.
    pub family: Family,
}

/// Mapping behaviour of the NAT in front of a socket (RFC 4787, section 4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NatClass {
    /// Too few votes, or they contradict each other.
    #[default]
    Unknown,
    /// One external port for all destinations, so peers can be given the address. Includes hosts without a NAT.
    EndpointIndependent,
    /// Another port for each destination, so the next port cannot be predicted.
    EndpointDependent,
}

/// Inputs of [`Observations`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// An authenticated peer reports at which address it sees this node.
    Vote {
        /// The local port of the connection.
        port: u16,
        /// The address of the peer.
        observer: IpAddr,
        /// The address at which it sees this node.
        seen: SocketAddr,
    },
    /// Network interfaces changed: all votes are void.
    NetworkChanged,
    /// The network of one family changed: votes of the other one stay valid.
    FamilyChanged(Family),
    /// The time returned by [`Observations::poll_timeout`] has come.
    Timeout,
}

/// Outputs of [`Observations`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The candidates or the NAT class changed.
    Changed(LocalSocket),
    /// Most observers see another host than before: results of reachability checks are void.
    Moved(LocalSocket),
}

#[derive(Debug, Clone, Copy)]
struct Vote {
    observer: IpAddr,
    seen: SocketAddr,
    at: Instant,
}

/// Votes for one socket and family, oldest first, and their result.
#[derive(Debug, Default)]
struct Votes {
    cast: Vec<Vote>,
    candidates: Vec<SocketAddr>,
    class: NatClass,
    /// The host on which a quorum agreed last.
    host: Option<IpAddr>,
}

/// Collects the votes of peers on the addresses of this node.
#[derive(Debug)]
pub struct Observations {
    scope: Scope,
    places: BTreeMap<LocalSocket, Votes>,
    ignored: u64,
}

impl Observations {
    /// Without votes. In global scope, private observers and private addresses do not count, as they belong to
    /// another network.
    #[must_use]
    pub const fn new(scope: Scope) -> Self {
        Self {
            scope,
            places: BTreeMap::new(),
            ignored: 0,
        }
    }

    /// Handles one event and appends the resulting actions to `out`: at most two for each [`LocalSocket`].
    pub fn handle(&mut self, now: Instant, event: Event, out: &mut Vec<Action>) {
        match event {
            Event::Vote { port, observer, seen } => self.on_vote(now, port, observer, seen, out),
            Event::NetworkChanged => self.forget(|_| true, out),
            Event::FamilyChanged(family) => self.forget(|place| place.family == family, out),
            Event::Timeout => {
                for (&place, votes) in &mut self.places {
                    votes.cast.retain(|vote| now.since(vote.at) < VOTE_LIFETIME);
                    votes.count(place, out);
                }
                self.places.retain(|_, votes| !votes.cast.is_empty());
            }
        }
    }

    /// When the next vote expires.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let oldest = |votes: &Votes| votes.cast.iter().map(|vote| vote.at + VOTE_LIFETIME).min();
        self.places.values().filter_map(oldest).min()
    }

    /// Addresses on which a quorum agrees, most votes first; at most three.
    #[must_use]
    pub fn candidates(&self, place: LocalSocket) -> &[SocketAddr] {
        self.places.get(&place).map_or(&[], |votes| &votes.candidates)
    }

    /// The class of the NAT in front of this socket and family.
    #[must_use]
    pub fn class(&self, place: LocalSocket) -> NatClass {
        self.places
            .get(&place)
            .map_or_else(NatClass::default, |votes| votes.class)
    }

    /// Valid votes of this family that are younger than `window`.
    #[must_use]
    pub fn votes_within(&self, now: Instant, family: Family, window: Duration) -> usize {
        let places = self.places.iter().filter(|(place, _)| place.family == family);
        let recent = |vote: &&Vote| now.since(vote.at) < window;
        places
            .map(|(_, votes)| votes.cast.iter().filter(recent).count())
            .sum()
    }

    /// Whether the address group of this observer has voted within the last `window`.
    #[must_use]
    pub fn has_vote_of(&self, now: Instant, observer: IpAddr, window: Duration) -> bool {
        let observer = address_group(observer);
        let mut cast = self.places.values().flat_map(|votes| &votes.cast);
        cast.any(|vote| vote.observer == observer && now.since(vote.at) < window)
    }

    /// Sockets and families that have votes.
    pub fn places(&self) -> impl Iterator<Item = LocalSocket> {
        self.places.keys().copied()
    }

    /// Ignored votes: of private observers, for impossible addresses, or for too many sockets.
    #[must_use]
    pub const fn ignored(&self) -> u64 {
        self.ignored
    }

    fn forget(&mut self, is_void: impl Fn(&LocalSocket) -> bool, out: &mut Vec<Action>) {
        let gone = self.places.extract_if(.., |place, _| is_void(place));
        let known = gone.filter(|(_, votes)| !votes.is_inconclusive());
        out.extend(known.map(|(place, _)| Action::Changed(place)));
    }

    fn on_vote(
        &mut self,
        now: Instant,
        port: u16,
        observer: IpAddr,
        seen: SocketAddr,
        out: &mut Vec<Action>,
    ) {
        let family = Family::of(seen.ip());
        let is_plausible = Family::of(observer) == family
            && seen.port() != 0
            && self.scope.admits_host(observer)
            && self.scope.admits_host(seen.ip());
        let place = LocalSocket { port, family };
        let has_room = self.places.contains_key(&place) || self.places.len() < MAX_PLACES;
        if !(is_plausible && has_room) {
            self.ignored += 1;
            return;
        }
        let votes = self.places.entry(place).or_default();
        let observer = address_group(observer);
        votes
            .cast
            .retain(|vote| vote.observer != observer && now.since(vote.at) < VOTE_LIFETIME);
        if votes.cast.len() >= MAX_VOTES {
            votes.cast.remove(0);
        }
        votes.cast.push(Vote {
            observer,
            seen: SocketAddr::new(seen.ip().to_canonical(), seen.port()),
            at: now,
        });
        votes.count(place, out);
    }
}

impl Votes {
    fn is_inconclusive(&self) -> bool {
        self.candidates.is_empty() && self.class == NatClass::Unknown
    }

    /// Recounts the votes.
    fn count(&mut self, place: LocalSocket, out: &mut Vec<Action>) {
        // For each address: votes, whether it is the current first candidate (which wins a tie), index of its newest
        // vote.
        let mut tally: BTreeMap<SocketAddr, (usize, bool, usize)> = BTreeMap::new();
        for (newest, vote) in self.cast.iter().enumerate() {
            let (votes, first, last) = tally.entry(vote.seen).or_default();
            (*votes, *last) = (*votes + 1, newest);
            *first = self.candidates.first() == Some(&vote.seen);
        }
        let mut ranked: Vec<_> = tally.iter().map(|(&seen, &count)| (count, seen)).collect();
        ranked.sort_unstable_by(|a, b| b.cmp(a));
        let class = match ranked.first() {
            // One lying observer in four does not change the class.
            Some(((most, ..), _))
                if self.cast.len() >= VOTES_TO_CLASSIFY && 4 * most >= 3 * self.cast.len() =>
            {
                NatClass::EndpointIndependent
            }
            Some(_) if self.cast.len() >= VOTES_TO_CLASSIFY && self.ports_all_differ() => {
                NatClass::EndpointDependent
            }
            _ => NatClass::Unknown,
        };
        let agreed = ranked.into_iter().filter(|((votes, ..), _)| *votes >= QUORUM);
        let candidates: Vec<_> = agreed.map(|(_, seen)| seen).take(MAX_CANDIDATES).collect();
        let host = candidates.first().map(SocketAddr::ip).or(self.host);
        if self.host.is_some() && self.host != host {
            out.push(Action::Moved(place));
        }
        if candidates != self.candidates || class != self.class {
            out.push(Action::Changed(place));
        }
        (self.candidates, self.class, self.host) = (candidates, class, host);
    }

    fn ports_all_differ(&self) -> bool {
        let mut ports: Vec<u16> = self.cast.iter().map(|vote| vote.seen.port()).collect();
        ports.sort_unstable();
        ports.windows(2).all(|two| two[0] != two[1])
    }
}

#[cfg(test)]
mod tests;
