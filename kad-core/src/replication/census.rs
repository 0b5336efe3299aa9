//! The census: finds out which peers hold this node's records, and sends the replicas that are
//! missing. It is the second phase of a repair, but can also run just to count replicas.
//!
//! The census visits each region in which this node has records. It looks up the region's nodes,
//! asks them how much space they have, and compares fingerprints (`summary.rs`) with all of them. A
//! segment on which the holders agree is counted as a whole. Any other segment is split until it is
//! small enough to check record by record (`census/part.rs`).
//!
//! ```text
//!   a region with records ─► look up its nodes ─► SPACE to each ─► COMPARE with each ─► the holders agree: done
//!        ▲                                                            ▲     ├─► many records: compare sixteen parts
//!        └── next region                                              └─────┴─► few: count each, STORE what is missing
//! ```
//!
//! As with a put, a record belongs on the first nodes in holder order (`routing/holders.rs`) that hold it
//! or would accept it. The census therefore covers the cases in which no node would fetch the
//! record itself: a holder is full and the next node has to step in, this node is leaving, or the
//! last replica is on a node that is not responsible for it.
//!
//! If nothing is missing, a census costs three requests per node of a region, regardless of the
//! number of records. It descends only into segments with local records, so peers cannot prolong it
//! by claiming to have more.

mod part;

use alloc::vec;
use alloc::vec::Vec;
use core::mem;

use self::part::{Listing, Peer, Tally};
use crate::id::prefix::Prefix;
use crate::interface::outcome::ReplicaCensus;
use crate::lookup::{Lookup, Step};
use crate::network::NetworkPolicy;
use crate::protocol::message::{Request, Response};
use crate::protocol::summary::{Difference, Fingerprint, LISTED, Segment};
use crate::record::{MAX_RECORD, ReplicaClass, Slot};
use crate::rng::Rng;
use crate::routing::holders;
use crate::task::{InvalidResponse, LookupUpdate, QueryAction, QueryEnd, QueryTask};
use crate::{Address, Contact, Event, NodeId, QueryError, StoreOp, StoreReply};

/// The maximum number of segments in one COMPARE. The response has space to list the marks of 32
/// segments.
const MAX_BATCH: usize = crate::protocol::summary::MAX_MARKS / LISTED;

/// The number of regions sampled when counting the replicas of leased records. Leases are spread
/// over the whole key space, and each region costs about 120 requests.
const MAX_SAMPLED_REGIONS: usize = 16;

/// A region with more nodes than its lookup finds is halved, up to this number of times.
const MAX_EXTRA_BITS: u8 = 4;

/// Limit on the outdated key-value pairs that one census reports (1 MiB of memory). The next census
/// finds the rest.
const MAX_OUTDATED: usize = 16_384;

/// Limit on the records dated in the future that one census reports. They are all read together,
/// which can take up to 32 MiB.
const MAX_POSTDATED: usize = 512;

/// What a census is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CensusGoal {
    /// Count the replicas of all records.
    Count,
    /// Count the replicas of leased records, in a random sample of regions.
    CountLeases,
    /// Send missing replicas, and count what is still missing.
    Restore,
}

/// The goal of a census, and the state of the local node when the census started.
#[derive(Debug)]
pub(crate) struct CensusPolicy {
    pub(crate) goal: CensusGoal,
    pub(crate) k: usize,
    pub(crate) chunk_replicas: usize,
    pub(crate) network: NetworkPolicy,
    /// This node's id, if this node stores for others.
    pub(crate) holder_id: Option<NodeId>,
    /// The classes of the optional kinds that this node knows.
    pub(crate) optional_classes: Vec<ReplicaClass>,
    /// Whether the replicas of this node are about to be lost.
    pub(crate) is_leaving: bool,
    /// Whether this node is leaving in client mode, as it does when the process has only seconds
    /// left.
    pub(crate) is_stopping: bool,
    /// The length of the prefix of a region.
    pub(crate) region_bits: u8,
    /// The other storing nodes in a cluster, whether they answer or not.
    pub(crate) storing_nodes: Vec<NodeId>,
}

#[derive(Debug)]
pub(crate) struct Census<A> {
    policy: CensusPolicy,
    /// Chooses the order of parts, so that several nodes rarely send the same replica concurrently.
    rng: Rng,
    /// Parts of the key space that wait for their lookups, at most one of each length.
    prefixes: Vec<Prefix>,
    /// Regions that were looked up.
    regions: usize,
    /// The storing nodes of the current region that have answered every request.
    peers: Vec<Peer<A>>,
    /// The segments of the current region that have yet to be compared. There can be up to 16 times
    /// [`MAX_BATCH`] for each prefix length.
    segments: Vec<Segment>,
    /// The number of segments in the next COMPARE. It drops to 1 after records were sent, because
    /// sending takes long enough for the results of other segments to go stale. It then doubles
    /// with each batch.
    batch: usize,
    /// Compared segments whose records are counted one by one, at most [`MAX_BATCH`].
    listings: Vec<Listing>,
    state: State,
    census: ReplicaCensus,
    /// The most peers of one region that have reported free space.
    pub(crate) peers_with_space: usize,
    /// Local pairs of which the holders have a newer version.
    pub(crate) outdated: Vec<Slot>,
    /// Records signed by this node that no peer holds, and that a peer has refused because they are
    /// dated in the future.
    pub(crate) postdated: Vec<Slot>,
}

#[derive(Debug)]
enum State {
    Idle,
    /// The local store finds out whether it has records under this prefix.
    Checking(Prefix),
    /// The lookup of this region starts next.
    Checked(Prefix),
    LookingUp(Prefix),
    /// The peers are asked for their free space.
    Surveying,
    /// The local store computes the fingerprints of these segments.
    Summarizing(Vec<Segment>),
    /// The peers compare these segments.
    Comparing(Vec<(Segment, Fingerprint)>),
    /// The local store lists its records in a segment.
    Reading(Listing),
    /// Missing replicas of the segment are sent.
    Restoring(Listing),
    Done,
    /// The local store has failed.
    Failed,
}

impl<A: Address> Census<A> {
    pub(crate) fn new(policy: CensusPolicy, seed: u64) -> Self {
        Self {
            policy,
            rng: Rng::new(seed),
            prefixes: vec![Prefix::ALL],
            regions: 0,
            peers: Vec::new(),
            segments: Vec::new(),
            batch: MAX_BATCH,
            listings: Vec::new(),
            state: State::Idle,
            census: ReplicaCensus::default(),
            peers_with_space: 0,
            outdated: Vec::new(),
            postdated: Vec::new(),
        }
    }

    pub(crate) const fn goal(&self) -> CensusGoal {
        self.policy.goal
    }

    /// The counts so far.
    pub(crate) const fn replicas(&self) -> ReplicaCensus {
        self.census
    }

    /// Whether all records were counted.
    pub(crate) const fn is_complete(&self) -> bool {
        matches!(self.state, State::Done)
    }

    /// Starts the next piece of work: a listing, else a batch of segments, else a new prefix. This
    /// order finishes a region before the next lookup replaces `peers`.
    fn begin(&mut self) -> QueryAction<A> {
        let leased_only = self.policy.goal == CensusGoal::CountLeases;
        let (state, op) = if let Some(listing) = self.listings.pop() {
            let segment = listing.segment;
            (
                State::Reading(listing),
                StoreOp::List {
                    segment,
                    leased_only,
                },
            )
        } else if !self.segments.is_empty() {
            let rest = self.segments.len().saturating_sub(self.batch);
            let mut segments = self.segments.split_off(rest);
            segments.sort_unstable();
            self.batch = (2 * self.batch).min(MAX_BATCH);
            (
                State::Summarizing(segments.clone()),
                StoreOp::Summarize { segments },
            )
        } else if let Some(prefix) = self.prefixes.pop()
            && !(leased_only && self.regions == MAX_SAMPLED_REGIONS)
        {
            let segments = self.segments_of(prefix);
            (State::Checking(prefix), StoreOp::Summarize { segments })
        } else {
            self.state = State::Done;
            return QueryAction::Finish;
        };

        self.state = state;
        QueryAction::Store(op)
    }

    /// The segments under a prefix, without the shared set.
    fn segments_of(&self, prefix: Prefix) -> Vec<Segment> {
        let optional = self.policy.optional_classes.iter().copied();
        let classes = ReplicaClass::PLACED.into_iter().chain(optional);
        classes
            .map(|replicas| Segment::new(replicas, prefix))
            .collect()
    }

    /// Replaces a prefix by its halves, if it is shorter than `bits`.
    fn halve(&mut self, prefix: Prefix, bits: u8) -> bool {
        let Some(mut halves) = prefix.halves().filter(|_| prefix.len() < bits) else {
            return false;
        };
        self.rng.shuffle(&mut halves);
        self.prefixes.extend(halves);
        true
    }

    /// Handles the finished lookup of a region. If the lookup may not have found all holders, the
    /// region is split and each half is visited separately.
    fn on_region(&mut self, region: Prefix, lookup: &Lookup<A>) -> State {
        let is_too_large = lookup.known_part(region, holders::reach(self.policy.k)) != region;
        if (is_too_large || self.may_miss_holders(region, lookup))
            && self.halve(
                region,
                self.policy.region_bits.saturating_add(MAX_EXTRA_BITS),
            )
        {
            return State::Idle;
        }

        self.regions += 1;
        self.peers = lookup.results().map(Peer::new).collect();
        self.segments = self.segments_of(region);
        State::Surveying
    }

    /// Whether a node that is leaving a trusted network has to split this region, because some of
    /// its keys may have holders that the lookup did not find. A node that stays can leave those
    /// holders to its next repair, which looks up different keys.
    ///
    /// A response lists k + k/4 contacts, so a lookup reliably finds only that many nodes plus the
    /// responder. If the ids of the k-th result and the last reliable result differ within the
    /// length of the region's prefix, the first k results are closer to every key of the region
    /// than any node that the lookup missed.
    fn may_miss_holders(&self, region: Prefix, lookup: &Lookup<A>) -> bool {
        if !self.policy.is_leaving || !self.policy.network.trusts_peers {
            return false;
        }

        let k = self.policy.k;
        let last_holder = lookup.results().nth(k.saturating_sub(1));
        let last_reliable = lookup.results().nth(k + k / 4);
        last_holder
            .zip(last_reliable)
            .is_some_and(|(holder, reliable)| {
                let common_bits = holder.id.distance(reliable.id.to_key()).leading_zeros();
                common_bits >= u32::from(region.len())
            })
    }

    /// Returns the next action needed to send `request` to every peer. Once all peers have answered
    /// or failed, removes the failed peers and returns `None`.
    fn ask_all(
        peers: &mut Vec<Peer<A>>,
        request: impl FnOnce() -> Request,
    ) -> Option<QueryAction<A>> {
        if let Some(peer) = peers
            .iter_mut()
            .find(|peer| !peer.was_asked && !peer.has_failed)
        {
            peer.was_asked = true;
            peer.is_awaited = true;
            return Some(QueryAction::Ask(peer.contact.clone(), request()));
        }

        if peers.iter().any(|peer| peer.is_awaited) {
            return Some(QueryAction::Wait);
        }

        peers.retain(|peer| !peer.has_failed);
        peers.iter_mut().for_each(|peer| peer.was_asked = false);
        None
    }

    /// Handles the peers' responses to a COMPARE. Each segment is counted as a whole, split into
    /// parts, or queued to be checked record by record.
    fn on_compared(&mut self, parts: Vec<(Segment, Fingerprint)>) {
        // Iterate in reverse, because each peer's differences are popped from the back.
        for (segment, own) in parts.into_iter().rev() {
            let differences: Vec<_> = self
                .peers
                .iter_mut()
                .filter_map(|peer| peer.differences.pop())
                .collect();
            if let Some(tally) = self.tally_of_all(segment, &differences) {
                tally.add_to(&mut self.census, own.count.into());
                continue;
            }

            let has_many = own.count as usize > LISTED
                || differences
                    .iter()
                    .any(|difference| matches!(difference, Difference::Parts(_)));
            match segment.parts().filter(|_| has_many) {
                Some(mut parts) => {
                    self.rng.shuffle(&mut parts);
                    self.segments.extend(parts);
                }
                None => self.listings.push(Listing::new(segment, differences)),
            }
        }

        self.rng.shuffle(&mut self.listings);
    }

    /// Returns a tally that applies to every record of the segment. Returns `None` if the records
    /// need a closer look, because their tallies may differ or replicas have to be sent.
    fn tally_of_all(&self, segment: Segment, differences: &[Difference]) -> Option<Tally> {
        // It is enough to check the first and the last key. If one node ranks ahead of another at
        // both ends of a prefix, it does so for all keys in between.
        let [first, last] = [segment.prefix.first(), segment.prefix.last()].map(|key| {
            let order = part::order(&self.peers, differences, key, &self.policy);
            let holds = |peer: usize| differences[peer] == Difference::Same;
            // A full peer can still accept updates. If it has any records here, some may be older
            // versions, which only a listing can reveal.
            let accepts = |peer: usize| self.peers[peer].has_space || !is_empty(&differences[peer]);
            Tally::new(
                &self.peers,
                &order,
                segment.replicas,
                &self.policy,
                holds,
                accepts,
            )
        });

        // Missing replicas can be counted in bulk only if each peer holds either exactly this
        // node's records or none.
        let is_exact = differences
            .iter()
            .all(|difference| *difference == Difference::Same || is_empty(difference));
        let may_count_missing = match self.policy.goal {
            CensusGoal::Count => is_exact,
            CensusGoal::CountLeases => false,
            CensusGoal::Restore => is_exact && first.lacking.is_empty(),
        };
        (first == last && (first.is_safe() || may_count_missing)).then_some(first)
    }

    /// Counts the records of a segment once no further replica can be sent.
    fn on_restored(&mut self, listing: &Listing) {
        for tally in listing.tallies(&self.peers, &self.policy) {
            tally.add_to(&mut self.census, 1);
        }

        let capacity = MAX_OUTDATED - self.outdated.len();
        self.outdated.extend(listing.outdated.iter().take(capacity));
        let capacity = MAX_POSTDATED - self.postdated.len();
        self.postdated
            .extend(listing.postdated(&self.policy).take(capacity));

        // Sending takes time, so the remaining listings may be stale. Compare their segments again.
        if listing.has_sent() {
            self.batch = 1;
            let outdated = self.listings.drain(..).map(|listing| listing.segment);
            self.segments.extend(outdated);
        }
    }

    /// Marks an awaited peer as no longer awaited, and returns it with its index.
    fn take_awaited(&mut self, id: NodeId) -> Option<(usize, &mut Peer<A>)> {
        let mut peers = self.peers.iter_mut().enumerate();
        let (index, peer) = peers.find(|(_, peer)| peer.contact.id == id && peer.is_awaited)?;
        peer.is_awaited = false;
        Some((index, peer))
    }
}

impl<A: Address> QueryTask<A> for Census<A> {
    fn next(&mut self, mut lookup: Option<&mut Lookup<A>>, _: bool) -> QueryAction<A> {
        loop {
            match &mut self.state {
                State::Idle => return self.begin(),
                &mut State::Checked(region) => {
                    self.state = State::LookingUp(region);
                    return QueryAction::FindNodesOf(region);
                }
                &mut State::LookingUp(region) => {
                    let Some(lookup) = &mut lookup else {
                        return QueryAction::Finish;
                    };
                    match lookup.next() {
                        Step::Ask(contact) => return QueryAction::find_node(contact, lookup),
                        Step::Wait => return QueryAction::Wait,
                        Step::Done => self.state = self.on_region(region, lookup),
                    }
                }
                State::Surveying => match Self::ask_all(&mut self.peers, || Request::Space) {
                    Some(action) => return action,
                    None => {
                        let with_space = self.peers.iter().filter(|peer| peer.has_space);
                        self.peers_with_space = self.peers_with_space.max(with_space.count());
                        self.state = State::Idle;
                    }
                },
                State::Comparing(parts) => {
                    let request = || Request::Compare {
                        parts: parts.clone(),
                    };
                    if let Some(action) = Self::ask_all(&mut self.peers, request) {
                        return action;
                    }

                    let parts = mem::take(parts);
                    self.state = State::Idle;
                    self.on_compared(parts);
                }
                State::Restoring(listing) => {
                    if let Some(action) = listing.next(&mut self.peers, &self.policy) {
                        return action;
                    }
                    if let State::Restoring(listing) = mem::replace(&mut self.state, State::Idle) {
                        self.on_restored(&listing);
                    }
                }
                State::Checking(_) | State::Summarizing(_) | State::Reading(_) => {
                    return QueryAction::Wait;
                }
                State::Done | State::Failed => return QueryAction::Finish,
            }
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        if matches!(response, Response::Nodes { .. }) {
            return LookupUpdate::from_nodes(response);
        }

        match (self.take_awaited(from.id), response) {
            (Some((_, peer)), Response::Space(space)) => {
                peer.has_space = space.free >= MAX_RECORD as u64;
            }
            (Some((_, peer)), Response::Compared { differences, .. }) => {
                peer.differences = differences;
            }
            (Some((index, _)), Response::Stored { verdicts, .. }) => {
                if let State::Restoring(listing) = &mut self.state {
                    self.census.sent +=
                        listing.on_verdicts(index, &mut self.peers[index], &verdicts);
                }
            }
            _ => {}
        }
        Ok(Vec::new().into())
    }

    /// Marks the peer as failed. It no longer counts as a holder or receives records, and the next
    /// node in holder order takes its place.
    fn on_failure(&mut self, id: NodeId) -> bool {
        if let Some((_, peer)) = self.take_awaited(id) {
            peer.has_failed = true;
        }
        false
    }

    /// A peer can be skipped only during a lookup that has enough other nodes. A node that is
    /// stopping has no time to wait for peers that stopped before it, so one answer is enough
    /// there.
    fn can_replace_peer(&self, peer: NodeId, lookup: Option<&Lookup<A>>) -> bool {
        let has_enough = |lookup: &Lookup<A>| {
            lookup.can_replace(peer, holders::reach(self.policy.k))
                || self.policy.is_stopping && lookup.results().next().is_some()
        };
        matches!(self.state, State::LookingUp(_)) && lookup.is_some_and(has_enough)
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        self.state = match (mem::replace(&mut self.state, State::Failed), reply) {
            (State::Checking(prefix), StoreReply::Summaries(own)) => {
                if own.iter().all(|own| own.count == 0)
                    || self.halve(prefix, self.policy.region_bits)
                {
                    State::Idle
                } else {
                    State::Checked(prefix)
                }
            }
            (State::Summarizing(segments), StoreReply::Summaries(own)) => {
                let parts = segments
                    .into_iter()
                    .zip(own)
                    .filter(|(_, own)| own.count > 0);
                match Vec::from_iter(parts) {
                    parts if parts.is_empty() => State::Idle,
                    parts => State::Comparing(parts),
                }
            }
            (State::Reading(mut listing), StoreReply::Listed(positions)) => {
                listing.set_records(&positions, &self.peers, &self.policy);
                State::Restoring(listing)
            }
            (State::Restoring(mut listing), StoreReply::Fetched { records, more }) => {
                listing.on_read(records, more, &self.peers);
                State::Restoring(listing)
            }
            _ => State::Failed,
        };
    }

    fn event(&self, _: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let mut finished = end.with(Some(self.census));
        if !self.is_complete() {
            finished.result = Err(QueryError::Incomplete);
        }
        Some(Event::Counted(finished))
    }
}

/// Whether a peer has no records in a segment.
const fn is_empty(difference: &Difference) -> bool {
    match difference {
        Difference::Listed(marks) => marks.is_empty(),
        Difference::UnknownKind => true,
        Difference::Same | Difference::Parts(_) => false,
    }
}
