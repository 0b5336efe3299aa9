//! Looking up a node: the contacts nearest to its id, and its peer record, which they store.

use core::cmp::Ordering;

use crate::lookup::{Lookup, Step};
use crate::record::{Record, precedence};
use crate::task::{Hints, InvalidResponse, QueryAction, QueryEnd, QueryTask};
use crate::{
    Address, Contact, Duration, Event, Found, Key, Kind, Request, Response, StoreReply, Want, outcome,
};

/// A lookup of contacts, and of the peer record of the target if that is wanted.
#[derive(Debug)]
pub(crate) struct FindNode {
    peer_record: Option<PeerRecordSearch>,
    /// Whether to wait for late responses of the nearest peers until they count as down.
    is_exact: bool,
}

/// The search for a peer record.
#[derive(Debug)]
struct PeerRecordSearch {
    target: Key,
    own_store: OwnStore,
    /// The newest version found.
    peer_record: Option<Record>,
}

/// This node's store may hold the peer record too.
#[derive(Debug, PartialEq, Eq)]
enum OwnStore {
    Unasked,
    Asked,
    Answered,
}

impl FindNode {
    /// Contacts for the routing table.
    pub(crate) const fn for_maintenance() -> Self {
        Self {
            peer_record: None,
            is_exact: false,
        }
    }

    /// The k nearest contacts, one of which may only be busy.
    pub(crate) const fn exact() -> Self {
        Self {
            peer_record: None,
            is_exact: true,
        }
    }

    /// The peer record of the target as well.
    pub(crate) const fn with_peer_record(target: Key) -> Self {
        Self {
            peer_record: Some(PeerRecordSearch {
                target,
                own_store: OwnStore::Unasked,
                peer_record: None,
            }),
            is_exact: false,
        }
    }
}

impl PeerRecordSearch {
    /// Adds a version of the peer record. The newest one is kept.
    fn add(&mut self, peer_record: Record) -> Result<(), InvalidResponse> {
        if peer_record.key() != self.target || peer_record.kind() != Kind::Mutable {
            return Err(InvalidResponse);
        }
        let known = self.peer_record.as_ref();
        if known.is_none_or(|known| precedence(peer_record.as_raw(), known.as_raw()) == Ordering::Greater) {
            self.peer_record = Some(peer_record);
        }
        Ok(())
    }

    /// Whether it is known where the target is: it has answered, or its peer record was found.
    fn has_found<A: Address>(&self, lookup: &Lookup<A>) -> bool {
        self.own_store == OwnStore::Answered
            && (self.peer_record.is_some() || lookup.has_answered(self.target.to_node_id()))
    }
}

impl<A: Address> QueryTask<A> for FindNode {
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, _: bool) -> QueryAction<A> {
        let Some(lookup) = lookup else {
            return QueryAction::Finish;
        };
        if let Some(search) = &mut self.peer_record
            && search.own_store == OwnStore::Unasked
        {
            search.own_store = OwnStore::Asked;
            return QueryAction::Get(peer_record_query(search.target));
        }
        let search = self.peer_record.as_ref();
        match lookup.next() {
            Step::Ask(contact) => {
                let (target, peer_record) = (lookup.target(), search.is_some());
                QueryAction::Ask(contact, Request::FindNode { target, peer_record })
            }
            // The search does not wait for peers that may be dead.
            Step::Wait
                if lookup.waits_for_slow_peers_only()
                    && search.is_some_and(|search| search.has_found(lookup)) =>
            {
                QueryAction::Finish
            }
            Step::Wait => QueryAction::Wait,
            Step::Done if search.is_some_and(|search| search.own_store == OwnStore::Asked) => {
                QueryAction::Wait
            }
            Step::Done if self.is_exact && lookup.is_answer_overdue() => QueryAction::Wait,
            Step::Done => QueryAction::Finish,
        }
    }

    fn on_response(
        &mut self,
        _: &Contact<A>,
        response: Response<A>,
        _: Duration,
    ) -> Result<Hints<A>, InvalidResponse> {
        let Response::Nodes { closer, peer_record } = response else {
            return Err(InvalidResponse);
        };
        if let Some(peer_record) = peer_record {
            self.peer_record
                .as_mut()
                .ok_or(InvalidResponse)?
                .add(peer_record)?;
        }
        Ok(closer.into())
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        let Some(search) = &mut self.peer_record else {
            return;
        };
        search.own_store = OwnStore::Answered;
        if let StoreReply::Found { found, .. } = reply {
            for found in found {
                if let Found::Record(peer_record) = found {
                    // A record that does not fit would be a bug of the driver, and is ignored.
                    let _ = search.add(peer_record);
                }
            }
        }
    }

    fn event(&self, lookup: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let closest: alloc::vec::Vec<_> = lookup.into_iter().flat_map(Lookup::results).collect();
        let has_answer = !closest.is_empty();
        Some(match &self.peer_record {
            None => Event::Closest(end.with(has_answer.then_some(outcome::Closest(closest)))),
            Some(search) => {
                let peer_record = search.peer_record.clone();
                let has_answer = has_answer || peer_record.is_some();
                Event::Located(end.with(has_answer.then_some(outcome::Located { closest, peer_record })))
            }
        })
    }
}

/// The question to a store for the peer record of a node.
pub(crate) const fn peer_record_query(target: Key) -> crate::FindValue {
    crate::FindValue {
        key: target,
        kind: Kind::Mutable,
        min_seq: 0,
        after: None,
        want: Want::Record,
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::{Announcement, Keypair, MutableVersion, NetworkId, NodeId, Parameters, Rules, UnixTime};

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    fn rules() -> Rules {
        let parameters = Parameters::default();
        Rules::new(NetworkId::new("peer_records", &parameters), &parameters)
    }

    fn peer_record(owner: &Keypair, salt: &[u8], seq: u64) -> Record {
        let version = MutableVersion {
            salt,
            seq,
            issued: NOW,
            expiry: NOW + Duration::from_secs(60),
            value: Some(b"here"),
        };
        Record::mutable(owner, &version, &rules(), NOW).unwrap()
    }

    #[test]
    fn a_peer_record_of_another_node_is_an_invalid_response() {
        let (owner, other) = (Keypair::from_secret(&[1; 32]), Keypair::from_secret(&[2; 32]));
        let target = owner.node_id().to_key();
        let announcement = Announcement {
            key: target,
            issued: NOW,
            expiry: NOW + Duration::from_secs(60),
            payload: Some(b"here"),
        };
        let provider = Record::provider(&other, &announcement, &rules(), NOW).unwrap();
        let peer = Contact::new(NodeId::default(), 0u32);
        let answer = |task: &mut FindNode, peer_record| {
            let peer_record = Some(peer_record);
            let response = Response::Nodes {
                closer: Vec::new(),
                peer_record,
            };
            task.on_response(&peer, response, Duration::ZERO).map(|_| ())
        };
        let mut task = FindNode::with_peer_record(target);
        for wrong in [
            peer_record(&other, b"", 9),
            peer_record(&owner, b"salt", 9),
            provider,
        ] {
            assert_eq!(answer(&mut task, wrong), Err(InvalidResponse));
        }
        let found = |task: &FindNode| {
            task.peer_record
                .as_ref()
                .and_then(|search| search.peer_record.clone())
        };
        assert_eq!(found(&task), None);
        let right = peer_record(&owner, b"", 1);
        assert_eq!(answer(&mut task, right.clone()), Ok(()));
        assert_eq!(found(&task), Some(right.clone()));
        assert_eq!(answer(&mut FindNode::exact(), right), Err(InvalidResponse));
    }
}
