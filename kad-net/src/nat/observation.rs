//! Observed addresses: where peers see this node, and the mapping behaviour of its NAT.
//!
//! Peers report at which address they see this node (HELLO, REFRESH). A single peer may lie, so
//! each customer prefix has one vote, and an address counts once several prefixes agree. An
//! observed address may still refuse unsolicited packets, as behind a stateful firewall:
//! [`reachability`](super::reachability) tests that.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant};

pub use super::prefix::Family;
use super::prefix::{canonical, customer_prefix};
use crate::wire::Scope;

/// Votes for one address family; the oldest is dropped. More observers add no information.
const MAX_VOTES: usize = 32;

/// Candidates of one address family, those with the most votes. go-libp2p keeps three external
/// addresses for each local one as well.
const MAX_CANDIDATES: usize = 3;

/// Prefixes that must agree on an address; HyperDHT requires three, go-libp2p four.
const QUORUM: usize = 3;

const VOTES_TO_CLASSIFY: usize = 4;

const VOTE_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// Mapping behaviour of the NAT in front of a socket (RFC 4787, section 4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NatMapping {
    /// Too few votes, or they contradict each other.
    #[default]
    Unknown,
    /// One external port for all destinations, so peers can be given the address. Includes hosts
    /// without a NAT.
    EndpointIndependent,
    /// Another port for each destination, so the next port cannot be predicted.
    EndpointDependent,
}

/// The candidates or the NAT mapping of an address family have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) family: Family,
    /// Whether most observers see another host than before.
    pub(super) is_new_host: bool,
}

#[derive(Debug)]
struct Vote {
    /// The customer prefix of the peer.
    observer: IpAddr,
    observed: SocketAddr,
    at: Instant,
}

/// Votes for one address family, oldest first, and their result.
#[derive(Debug, Default)]
struct Tally {
    votes: Vec<Vote>,
    candidates: Vec<SocketAddr>,
    mapping: NatMapping,
    /// The host on which a quorum agreed last.
    host: Option<IpAddr>,
}

/// Collects the votes of peers on the addresses of this node. Each address family has its own
/// socket and NAT.
#[derive(Debug)]
pub(super) struct Observations {
    scope: Scope,
    tallies: BTreeMap<Family, Tally>,
}

impl Observations {
    /// In global scope, private observers and private addresses do not count, as they belong to
    /// another network.
    pub(super) const fn new(scope: Scope) -> Self {
        let tallies = BTreeMap::new();
        Self { scope, tallies }
    }

    /// Records that an authenticated peer at `observer` sees this node at `observed`.
    pub(super) fn vote(
        &mut self,
        now: Instant,
        observer: IpAddr,
        observed: SocketAddr,
    ) -> Option<Change> {
        let family = Family::of(observed.ip());
        let is_plausible = Family::of(observer) == family
            && observed.port() != 0
            && self.scope.admits_host(observer)
            && self.scope.admits_host(observed.ip());
        if !is_plausible {
            return None;
        }
        let observer = customer_prefix(observer);
        let observed = canonical(observed);
        let tally = self.tallies.entry(family).or_default();
        tally
            .votes
            .retain(|vote| vote.observer != observer && now.since(vote.at) < VOTE_LIFETIME);
        if tally.votes.len() >= MAX_VOTES {
            tally.votes.remove(0);
        }
        tally.votes.push(Vote {
            observer,
            observed,
            at: now,
        });
        tally.recount(family)
    }

    /// Discards the votes of one address family, or of both.
    pub(super) fn on_network_change(&mut self, only: Option<Family>) {
        self.tallies
            .retain(|family, _| only.is_some_and(|only| *family != only));
    }

    /// When the next vote expires.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.votes().map(|vote| vote.at + VOTE_LIFETIME).min()
    }

    pub(super) fn expire(&mut self, now: Instant) -> Vec<Change> {
        let mut changes = Vec::new();
        self.tallies.retain(|&family, tally| {
            tally
                .votes
                .retain(|vote| now.since(vote.at) < VOTE_LIFETIME);
            changes.extend(tally.recount(family));
            !tally.votes.is_empty()
        });
        changes
    }

    /// Addresses on which a quorum agrees: IPv4 first, and within a family those with the most
    /// votes.
    pub(super) fn candidates(&self) -> Vec<SocketAddr> {
        let candidates = self.tallies.values().flat_map(|tally| &tally.candidates);
        candidates.copied().collect()
    }

    pub(super) fn mapping(&self, family: Family) -> NatMapping {
        self.tallies
            .get(&family)
            .map_or(NatMapping::Unknown, |tally| tally.mapping)
    }

    /// The number of votes of this family that are younger than `window`.
    pub(super) fn votes_within(&self, now: Instant, family: Family, window: Duration) -> usize {
        let votes = self
            .tallies
            .get(&family)
            .into_iter()
            .flat_map(|tally| &tally.votes);
        votes.filter(|vote| now.since(vote.at) < window).count()
    }

    /// Whether the customer prefix of this observer has voted within the last `window`.
    pub(super) fn has_vote_of(&self, now: Instant, observer: IpAddr, window: Duration) -> bool {
        let observer = customer_prefix(observer);
        self.votes()
            .any(|vote| vote.observer == observer && now.since(vote.at) < window)
    }

    fn votes(&self) -> impl Iterator<Item = &Vote> {
        self.tallies.values().flat_map(|tally| &tally.votes)
    }
}

impl Tally {
    fn recount(&mut self, family: Family) -> Option<Change> {
        // For each address: votes, whether it is the current first candidate (which wins a tie),
        // index of its newest vote.
        let mut scores: BTreeMap<SocketAddr, (usize, bool, usize)> = BTreeMap::new();
        for (index, vote) in self.votes.iter().enumerate() {
            let score = scores.entry(vote.observed).or_default();
            *score = (
                score.0 + 1,
                self.candidates.first() == Some(&vote.observed),
                index,
            );
        }
        let mut ranked: Vec<_> = scores.into_iter().collect();
        ranked.sort_unstable_by_key(|(_, score)| Reverse(*score));
        let most = ranked.first().map_or(0, |(_, (votes, ..))| *votes);
        let ports: BTreeSet<u16> = self.votes.iter().map(|vote| vote.observed.port()).collect();
        let mapping = match self.votes.len() {
            ..VOTES_TO_CLASSIFY => NatMapping::Unknown,
            // One lying observer in four does not change the result.
            all if 4 * most >= 3 * all => NatMapping::EndpointIndependent,
            all if ports.len() == all => NatMapping::EndpointDependent,
            _ => NatMapping::Unknown,
        };
        let agreed = ranked
            .into_iter()
            .filter(|(_, (votes, ..))| *votes >= QUORUM);
        let candidates: Vec<_> = agreed
            .map(|(observed, _)| observed)
            .take(MAX_CANDIDATES)
            .collect();
        let host = candidates.first().map(SocketAddr::ip).or(self.host);
        let is_new_host = self.host.is_some() && self.host != host;
        let has_changed = candidates != self.candidates || mapping != self.mapping;
        self.candidates = candidates;
        self.mapping = mapping;
        self.host = host;
        has_changed.then_some(Change {
            family,
            is_new_host,
        })
    }
}

#[cfg(test)]
mod tests;
