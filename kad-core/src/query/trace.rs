//! The log of the requests of one lookup, for [`Command::Trace`](crate::Command::Trace).

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::interface::outcome::{MAX_TRACED_REQUESTS, RequestOutcome, TracedRequest};
use crate::lookup::Lookup;
use crate::protocol::message::MAX_CLOSER;
use crate::query::requests::PendingRequest;
use crate::{Address, Contact, Instant, NodeId};

#[derive(Debug)]
pub(crate) struct Trace<A> {
    started: Instant,
    pub(super) requests: Vec<TracedRequest<A>>,
    /// The first referrer of each known peer: the seeds, and at most [`MAX_CLOSER`] entries for
    /// each request.
    referrers: BTreeMap<NodeId, Option<NodeId>>,
}

impl<A: Address> Trace<A> {
    /// `lookup` must contain only its seeds.
    pub(super) fn new(lookup: &Lookup<A>, started: Instant) -> Self {
        let seeds = lookup
            .closest()
            .map(|distance| lookup.target().at(distance));
        Self {
            started,
            requests: Vec::new(),
            referrers: seeds.map(|seed| (seed.to_node_id(), None)).collect(),
        }
    }

    pub(super) const fn is_full(&self) -> bool {
        self.requests.len() >= MAX_TRACED_REQUESTS
    }

    pub(crate) fn on_sent(&mut self, peer: &Contact<A>, now: Instant) {
        self.requests.push(TracedRequest {
            peer: peer.clone(),
            referrer: self.referrers.get(&peer.id).copied().flatten(),
            sent: now.since(self.started),
            ended: None,
            outcome: RequestOutcome::Abandoned,
        });
    }

    pub(super) fn on_contacts(&mut self, referrer: NodeId, closer: &[Contact<A>]) {
        for contact in closer.iter().take(MAX_CLOSER) {
            self.referrers.entry(contact.id).or_insert(Some(referrer));
        }
    }

    /// Only the first outcome of a request counts.
    pub(crate) fn on_ended(
        &mut self,
        request: &PendingRequest<A>,
        outcome: RequestOutcome,
        now: Instant,
    ) {
        let sent = request.created.since(self.started);
        let mut open = self
            .requests
            .iter_mut()
            .filter(|traced| traced.ended.is_none());
        if let Some(traced) =
            open.find(|traced| traced.peer.id == request.contact.id && traced.sent == sent)
        {
            traced.ended = Some(now.since(self.started));
            traced.outcome = outcome;
        }
    }
}
