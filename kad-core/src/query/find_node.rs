//! Looking up the contacts closest to a key, and the peer record that they store for a node.

use alloc::vec::Vec;

use super::trace::Trace;
use crate::interface::outcome;
use crate::lookup::{Lookup, Step};
use crate::protocol::message::{Request, Response};
use crate::record::{Record, precedence};
use crate::task::{
    InvalidResponse, LocalOp, LookupUpdate, QueryAction, QueryEnd, QueryTask, record_query,
};
use crate::{Address, Contact, Event, Instant, Key, Kind, StoreOp, StoreReply};

/// A lookup of contacts. The default is that of a bucket refresh.
#[derive(Debug)]
pub(crate) struct FindNode<A> {
    search: Option<PeerRecordSearch>,
    /// Whether to wait for overdue responses of the closest peers until they count as down.
    pub(super) is_exact: bool,
    pub(super) trace: Option<Trace<A>>,
}

#[derive(Debug)]
struct PeerRecordSearch {
    target: Key,
    /// The local store may hold the peer record too.
    local: LocalOp,
    newest: Option<Record>,
}

impl<A> Default for FindNode<A> {
    fn default() -> Self {
        Self {
            search: None,
            is_exact: false,
            trace: None,
        }
    }
}

impl<A: Address> FindNode<A> {
    /// Finds the k closest contacts, even if one of them is busy.
    pub(crate) const fn exact() -> Self {
        Self {
            search: None,
            is_exact: true,
            trace: None,
        }
    }

    /// Finds the k closest contacts, and logs the requests of `lookup`.
    pub(crate) fn traced(lookup: &Lookup<A>, now: Instant) -> Self {
        Self {
            trace: Some(Trace::new(lookup, now)),
            ..Self::exact()
        }
    }

    /// Finds the peer record of the target as well.
    pub(crate) const fn with_peer_record(target: Key) -> Self {
        let local = LocalOp::NotStarted;
        let newest = None;
        Self {
            search: Some(PeerRecordSearch {
                target,
                local,
                newest,
            }),
            is_exact: false,
            trace: None,
        }
    }
}

impl PeerRecordSearch {
    fn add(&mut self, record: Record) -> Result<(), InvalidResponse> {
        if record.key() != self.target || record.kind() != Kind::Signed {
            return Err(InvalidResponse);
        }
        let known = self.newest.as_ref();
        if known.is_none_or(|known| precedence(record.as_raw(), known.as_raw()).is_gt()) {
            self.newest = Some(record);
        }
        Ok(())
    }

    /// Whether the target has answered or its peer record was found, and only peers that may be
    /// dead are left.
    fn is_done<A: Address>(&self, lookup: &Lookup<A>) -> bool {
        self.local == LocalOp::Done
            && (self.newest.is_some() || lookup.has_answered(self.target.to_node_id()))
            && lookup.waits_only_for_late_peers()
    }
}

impl<A: Address> QueryTask<A> for FindNode<A> {
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, _: bool) -> QueryAction<A> {
        let Some(lookup) = lookup else {
            return QueryAction::Finish;
        };
        if self.trace.as_ref().is_some_and(Trace::is_full) {
            return QueryAction::Finish;
        }
        if let Some(search) = &mut self.search
            && search.local == LocalOp::NotStarted
        {
            search.local = LocalOp::Pending;
            let query = record_query(search.target, Kind::Signed);
            return QueryAction::Store(StoreOp::get(query));
        }
        let search = self.search.as_ref();
        match lookup.next() {
            Step::Ask(contact) => {
                let target = lookup.target();
                let peer_record = search.is_some();
                QueryAction::Ask(
                    contact,
                    Request::FindNode {
                        target,
                        peer_record,
                    },
                )
            }
            Step::Wait => {
                QueryAction::finish_if(search.is_some_and(|search| search.is_done(lookup)))
            }
            Step::Done if self.is_exact && lookup.is_response_overdue() => QueryAction::Wait,
            Step::Done => {
                QueryAction::finish_if(search.is_none_or(|search| search.local == LocalOp::Done))
            }
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        let Response::Nodes {
            closer,
            peer_record,
            ..
        } = response
        else {
            return Err(InvalidResponse);
        };
        if let Some(record) = peer_record {
            self.search.as_mut().ok_or(InvalidResponse)?.add(record)?;
        }
        if let Some(trace) = &mut self.trace {
            trace.on_contacts(from.id, &closer);
        }
        Ok(closer.into())
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        if let Some(search) = &mut self.search {
            search.local = LocalOp::Done;
            for record in reply.into_records() {
                // A record that does not match would be a bug of the driver, and is ignored.
                let _ = search.add(record);
            }
        }
    }

    fn event(&self, lookup: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let closest: Vec<_> = lookup.into_iter().flat_map(Lookup::results).collect();
        if let Some(trace) = &self.trace {
            let requests = trace.requests.clone();
            let traced = (!requests.is_empty()).then_some(outcome::Traced { closest, requests });
            return Some(Event::Traced(end.with(traced)));
        }
        let has_result = lookup.is_some_and(Lookup::has_responses);
        Some(match &self.search {
            None => Event::Closest(end.with(has_result.then_some(outcome::Closest(closest)))),
            Some(search) => {
                let peer_record = search.newest.clone();
                let has_result = has_result || peer_record.is_some();
                Event::Located(end.with(has_result.then_some(outcome::Located {
                    closest,
                    peer_record,
                })))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Announcement, Duration, Keypair, NetworkId, NodeId, Parameters, Rules, SignedVersion,
        UnixTime,
    };

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    fn rules() -> Rules {
        let parameters = Parameters::default();
        Rules::new(NetworkId::new("peer_records", &parameters), &parameters)
    }

    fn peer_record(owner: &Keypair, salt: &[u8], version: u64) -> Record {
        let draft = SignedVersion {
            salt,
            version,
            issued: NOW,
            expiry: NOW + Duration::from_secs(60),
            value: Some(b"here"),
        };
        Record::signed(owner, &draft, &rules(), NOW).unwrap()
    }

    #[test]
    fn a_peer_record_of_another_node_is_an_invalid_response() {
        let owner = Keypair::from_secret(&[1; 32]);
        let other = Keypair::from_secret(&[2; 32]);
        let target = owner.node_id().to_key();
        let announcement = Announcement {
            version: NOW.as_secs(),
            key: target,
            issued: NOW,
            expiry: NOW + Duration::from_secs(60),
            payload: Some(b"here"),
        };
        let provider = Record::provider(&other, &announcement, &rules(), NOW).unwrap();
        let peer = Contact::new(NodeId::default(), 0u32);
        let answer = |task: &mut FindNode<u32>, peer_record| {
            let peer_record = Some(peer_record);
            let response = Response::Nodes {
                closer: Vec::new(),
                peer_record,
                stores: true,
            };
            task.on_response(&peer, response).map(|_| ())
        };
        let mut task = FindNode::with_peer_record(target);
        for wrong in [
            peer_record(&other, b"", 9),
            peer_record(&owner, b"salt", 9),
            provider,
        ] {
            assert_eq!(answer(&mut task, wrong), Err(InvalidResponse));
        }
        let found = |task: &FindNode<u32>| {
            task.search
                .as_ref()
                .and_then(|search| search.newest.clone())
        };
        assert_eq!(found(&task), None);
        let right = peer_record(&owner, b"", 1);
        assert_eq!(answer(&mut task, right.clone()), Ok(()));
        assert_eq!(found(&task), Some(right.clone()));
        assert_eq!(answer(&mut FindNode::exact(), right), Err(InvalidResponse));
    }
}
