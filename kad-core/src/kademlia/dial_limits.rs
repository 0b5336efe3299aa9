//! Limits for dialling contacts at addresses that other peers have named.
//!
//! A response can name made-up ids at the address of a victim, or at that of a node that is to be
//! hidden. So the limits count for each *referrer*, the subnet of a peer that named a
//! contact: few of its contacts at one host are dialled at a time, and none for a while after
//! several that did not answer there or had another id. Contacts that other peers name at the same
//! host are dialled nevertheless.
//!
//! In addition, few contacts of one subnet are dialled at a time, whichever peers named
//! them; further ones wait. Contacts of the routing table have proven their address and are not
//! limited. If an address has several hosts, for example of both families, each counts. Addresses
//! outside of global scope have no subnets and no limits.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::num::NonZeroU64;

use super::Kademlia;
use crate::contact::{HOST, NARROW, Subnets, Width};
use crate::routing::referrers::Referrers;
use crate::slab::Handle;
use crate::{Address, Contact};

/// Contacts of one host that are dialled at a time for one referrer: people run a few nodes on one
/// machine.
const MAX_DIALS_PER_HOST: usize = 4;
/// Contacts of one subnet (IPv4 /24, IPv6 /48) that are dialled at a time.
const MAX_DIALS_PER_SUBNET: usize = 16;
/// Failed contacts of one host, within
/// [`Tuning::failed_peer_timeout`](crate::driver::Tuning::failed_peer_timeout), after which it is
/// not dialled for one referrer.
const MAX_FAILURES_PER_HOST: usize = 5;
/// Failed contacts of one subnet, within the same time, after which the subnet is not dialled
/// for one referrer.
const MAX_FAILURES_PER_SUBNET: usize = 20;

/// Whether a contact may be dialled, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Dial {
    Now,
    /// When others of the same host or subnet have answered or failed.
    Later,
    /// Not at this address, unless further peers name it.
    Never,
}

/// The requests in flight to which the limits apply, grouped by contact. Thousands of requests may
/// share a few dials, and each waiting query checks the limits for each of its candidates.
#[derive(Debug)]
pub(super) struct Dials<A>(Vec<(Contact<A>, Vec<Handle>)>);

impl<A: Address> Dials<A> {
    fn position(&self, contact: &Contact<A>) -> Option<usize> {
        self.0.iter().position(|(other, _)| other == contact)
    }
}

impl<A: Address> Kademlia<A> {
    /// Counts a new request towards the limits, if they apply to its contact.
    pub(super) fn add_dial(&mut self, contact: &Contact<A>, request: Handle) {
        if !self.has_dial_limits(contact) {
            return;
        }

        let dials = self
            .dials
            .get_or_insert_with(|| Box::new(Dials(Vec::new())));
        match dials.position(contact) {
            Some(index) => dials.0[index].1.push(request),
            None => dials.0.push((contact.clone(), alloc::vec![request])),
        }
    }

    /// Stops counting a request that has ended.
    pub(super) fn remove_dial(&mut self, contact: &Contact<A>, request: Handle) {
        let Some(dials) = &mut self.dials else {
            return;
        };
        let Some(index) = dials.position(contact) else {
            return;
        };

        let (_, requests) = &mut dials.0[index];
        requests.retain(|&other| other != request);
        if requests.is_empty() {
            dials.0.swap_remove(index);
        }
        if dials.0.is_empty() {
            self.dials = None;
        }
    }

    fn dials(&self) -> &[(Contact<A>, Vec<Handle>)] {
        self.dials.as_ref().map_or(&[], |dials| &dials.0)
    }

    /// Whether the limits apply to a contact: it has a public address that it has not proven.
    fn has_dial_limits(&self, contact: &Contact<A>) -> bool {
        let hosts = contact.address.all_subnets();
        hosts.iter().any(Option::is_some) && !self.is_in_table(contact)
    }

    /// Whether a contact may be dialled: it has proven its address, or one of the peers that named
    /// it has not reached a limit.
    pub(super) fn may_dial(&self, contact: &Contact<A>, referrers: Referrers) -> Dial {
        if !self.has_dial_limits(contact) {
            return Dial::Now;
        }

        // Concurrent requests to one contact share its dial.
        let is_dialled = self.dials().iter().any(|(other, _)| other == contact);
        let hosts = contact.address.all_subnets();
        let for_referrer = |referrer| {
            let hosts = hosts.iter().flatten();
            hosts
                .map(|subnets| self.may_dial_host(subnets, referrer, is_dialled))
                .max()
        };
        referrers
            .each()
            .map(for_referrer)
            .min()
            .flatten()
            .unwrap_or(Dial::Now)
    }

    /// Whether a host may be dialled on behalf of `referrer`, the subnet that returned the contact.
    /// `None` stands for this node itself.
    fn may_dial_host(
        &self,
        subnets: &Subnets,
        referrer: Option<NonZeroU64>,
        is_dialled: bool,
    ) -> Dial {
        let is_at = |address: &A, subnet: Width| {
            let mut others = address.all_subnets().into_iter().flatten();
            others.any(|other| subnet(&other) == subnet(subnets))
        };
        let is_referred = |referrers: Referrers| {
            referrer.map_or(referrers.is_empty(), |referrer| {
                referrers.includes(referrer)
            })
        };
        let failures = |subnet| {
            let down = self.liveness.down(self.now.monotonic);
            down.filter(|&(address, referrers)| {
                referrer.is_some() && is_referred(referrers) && is_at(address, subnet)
            })
            .count()
        };

        if failures(HOST) >= MAX_FAILURES_PER_HOST || failures(NARROW) >= MAX_FAILURES_PER_SUBNET {
            return Dial::Never;
        }

        // Sharing a dial that is already in progress adds no load.
        if is_dialled {
            return Dial::Now;
        }

        // Count the contacts being dialled in this subnet, and at this host for this referrer.
        let mut in_subnet = 0;
        let mut at_host = 0;
        for (other, requests) in self.dials() {
            if !is_at(&other.address, NARROW) || self.is_in_table(other) {
                continue;
            }

            let requests = requests
                .iter()
                .filter_map(|&request| self.requests.get(request));
            let mut dialling = requests.filter(|request| !request.is_connected());
            if dialling.clone().next().is_some() {
                in_subnet += 1;
            }
            if is_at(&other.address, HOST) && dialling.any(|request| is_referred(request.referrers))
            {
                at_host += 1;
            }

            if at_host >= MAX_DIALS_PER_HOST || in_subnet >= MAX_DIALS_PER_SUBNET {
                return Dial::Later;
            }
        }

        Dial::Now
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;
    use alloc::sync::Arc;
    use alloc::vec;
    use alloc::vec::Vec;
    use core::net::SocketAddr;

    use super::*;
    use crate::interface::outcome::Finished;
    use crate::protocol::message::{Request, Response};
    use crate::{
        Command, Config, Duration, Event, Input, Instant, Key, NodeId, Now, Outbox, Output,
        QueryId, RequestId,
    };

    const VICTIM: [u8; 4] = [198, 18, 0, 1];

    fn now(millis: u64) -> Now {
        Now {
            monotonic: Instant::ZERO + Duration::from_millis(millis),
            ..Now::default()
        }
    }

    fn contact(n: u64, address: impl Into<SocketAddr>) -> Contact<SocketAddr> {
        Contact::new(NodeId::from_limbs([n << 32, 0, 0, 0]), address.into())
    }

    /// A state machine running a lookup, whose only known peer has returned these contacts.
    fn answered(liars: Vec<Contact<SocketAddr>>) -> (Kademlia<SocketAddr>, Outbox<SocketAddr>) {
        answered_by(contact(1 << 20, ([203, 0, 113, 1], 4000)), liars)
    }

    fn answered_by<A: Address>(
        referrer: Contact<A>,
        liars: Vec<Contact<A>>,
    ) -> (Kademlia<A>, Outbox<A>) {
        let mut machine = Kademlia::new(NodeId::default(), Arc::new(Config::default()), 1, now(0));
        let mut out = Outbox::new();
        let contacts = vec![referrer];
        machine.query(now(0), Command::Bootstrap { contacts }, &mut out);
        let Some(Output::Request { id, .. }) = out.pop() else {
            panic!("no request is sent")
        };
        let response = Response::Nodes {
            closer: liars,
            peer_record: None,
            stores: true,
        };
        machine.handle(
            now(1),
            Input::Response {
                id,
                response,
                rtt: None,
            },
            &mut out,
        );
        (machine, out)
    }

    fn dialled(out: &mut Outbox<SocketAddr>) -> Vec<RequestId> {
        let mut dialled = Vec::new();
        while let Some(output) = out.pop() {
            match output {
                Output::Request { id, to, .. }
                    if to.address.ip() == SocketAddr::from((VICTIM, 0)).ip() =>
                {
                    dialled.push(id);
                }
                _ => {}
            }
        }
        dialled
    }

    #[test]
    fn a_response_cannot_make_a_node_flood_a_host_with_dials() {
        let liars = (1..=30)
            .map(|n| contact(n, (VICTIM, 2000 + n as u16)))
            .collect();
        let (mut machine, mut out) = answered(liars);
        let mut all = 0;
        for round in 1..50 {
            let dials = dialled(&mut out);
            assert!(dials.len() <= MAX_DIALS_PER_HOST);
            all += dials.len();
            for id in dials {
                machine.handle(
                    now(round),
                    Input::Failure {
                        id,
                        failure: crate::protocol::message::Failure::Unreachable,
                    },
                    &mut out,
                );
            }
        }
        assert!(
            (1..=MAX_FAILURES_PER_HOST + MAX_DIALS_PER_HOST).contains(&all),
            "{all} dials"
        );
        assert!(machine.stats().dials_limited >= 20);
        // A second lookup within two minutes dials nothing.
        let command = Command::FindNode {
            target: Key::default(),
        };
        let lookup = machine.query(now(1000), command, &mut out);
        let asked = out.iter().find_map(|output| match output {
            Output::Request {
                id,
                request: Request::FindNode { .. },
                ..
            } => Some(*id),
            _ => None,
        });
        let closer = (31..=60)
            .map(|n| contact(n, (VICTIM, 2000 + n as u16)))
            .collect();
        let answer = Input::Response {
            id: asked.expect("the table is not empty"),
            response: Response::Nodes {
                closer,
                peer_record: None,
                stores: true,
            },
            rtt: None,
        };
        machine.handle(now(1001), answer, &mut out);
        let over = |output: &Output<_>| matches!(output, Output::Event(event) if event.ended().is_some_and(|ended| ended.query == lookup));
        assert!(out.iter().any(over), "a lookup without a peer to ask ends");
        assert_eq!(dialled(&mut out), []);
    }

    #[test]
    fn a_dial_ends_also_if_the_transport_has_verified_another_address() {
        let (mut machine, mut out) = answered(vec![contact(1, (VICTIM, 2001))]);
        let [id] = dialled(&mut out)[..] else {
            panic!("one contact is dialled")
        };
        assert_eq!(machine.dials().len(), 1);

        let address = SocketAddr::from(([198, 19, 0, 1], 4000));
        machine.handle(now(2), Input::AddressVerified { id, address }, &mut out);
        let failure = crate::protocol::message::Failure::Unreachable;
        machine.handle(now(3), Input::Failure { id, failure }, &mut out);
        assert!(
            machine
                .dials()
                .iter()
                .all(|(other, _)| other.id.to_limbs()[0] != 1 << 32)
        );
    }

    /// A node of both families.
    #[derive(Debug, Clone, PartialEq)]
    struct Both(SocketAddr, SocketAddr);

    impl Address for Both {
        fn subnets(&self) -> Option<Subnets> {
            self.0.subnets()
        }

        fn all_subnets(&self) -> [Option<Subnets>; crate::contact::MAX_HOSTS] {
            [self.0.subnets(), self.1.subnets(), None, None]
        }
    }

    fn both(n: u64, first: u8, second: u16) -> Both {
        let here = SocketAddr::from(([198, 19, first, n as u8], 4000));
        Both(
            here,
            SocketAddr::from(([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1], second)),
        )
    }

    #[test]
    fn dial_limits_also_protect_the_second_address_of_a_contact() {
        let id = |n: u64| NodeId::from_limbs([n << 32, 0, 0, 0]);
        let liars = (1..=30).map(|n| Contact::new(id(n), both(n, n as u8, 2000 + n as u16)));
        let (mut machine, mut out) = answered_by(
            Contact::new(id(1 << 20), both(200, 200, 1)),
            liars.collect(),
        );
        let mut all = 0;
        for round in 1..50 {
            let mut dials = Vec::new();
            while let Some(output) = out.pop() {
                if let Output::Request {
                    id: request, to, ..
                } = output
                    && to.id != id(1 << 20)
                {
                    dials.push(request);
                }
            }
            assert!(dials.len() <= MAX_DIALS_PER_HOST);
            all += dials.len();
            for id in dials {
                let failure = crate::protocol::message::Failure::Unreachable;
                machine.handle(now(round), Input::Failure { id, failure }, &mut out);
            }
        }
        let most = MAX_FAILURES_PER_HOST + MAX_DIALS_PER_HOST;
        assert!((1..=most).contains(&all), "{all} dials");
        assert!(machine.stats().dials_limited >= 20);
    }

    #[test]
    fn an_unverified_peer_address_is_neither_stored_nor_passed_on() {
        let id = |n: u64| NodeId::from_limbs([n << 32, 0, 0, 0]);
        let liar = Contact::new(id(1), both(1, 1, 2001));
        let (mut machine, mut out) = answered_by(
            Contact::new(id(1 << 20), both(200, 200, 1)),
            vec![liar.clone()],
        );
        let asked = out.iter().find_map(|output| match output {
            Output::Request { id, to, .. } if to.id == liar.id => Some(*id),
            _ => None,
        });
        let asked = asked.expect("it is asked");
        let proven = Both(liar.address.0, liar.address.0);
        let input = Input::AddressVerified {
            id: asked,
            address: proven.clone(),
        };
        machine.handle(now(2), input, &mut out);
        let answer = Input::Response {
            id: asked,
            response: Response::Nodes {
                closer: Vec::new(),
                peer_record: None,
                stores: true,
            },
            rtt: None,
        };
        machine.handle(now(3), answer, &mut out);
        assert_eq!(
            machine.table().get(liar.id).unwrap().contact.address,
            proven
        );
        // Of a request that is over nothing is proven.
        let late = Input::AddressVerified {
            id: asked,
            address: liar.address,
        };
        machine.handle(now(4), late, &mut out);
        assert_eq!(
            machine.table().get(liar.id).unwrap().contact.address,
            proven
        );
    }

    #[test]
    fn all_nodes_on_one_public_host_are_queried_a_few_at_a_time() {
        let id = |n: u64| NodeId::from_limbs([n << 32, 0, 0, 0]);
        let there =
            (1..=20).map(|n| Contact::new(id(n), SocketAddr::from((VICTIM, 2000 + n as u16))));
        let referrer = Contact::new(id(1 << 20), SocketAddr::from(([203, 0, 113, 1], 4000)));
        let (mut machine, mut out) = answered_by(referrer, there.collect());
        let mut asked = alloc::collections::BTreeSet::new();
        for round in 1..50 {
            let mut requests = Vec::new();
            while let Some(output) = out.pop() {
                if let Output::Request { id, to, .. } = output
                    && to.address.ip() == SocketAddr::from((VICTIM, 0)).ip()
                {
                    asked.insert(to.id);
                    requests.push(id);
                }
            }
            assert!(requests.len() <= MAX_DIALS_PER_HOST);
            for id in requests {
                let response = Response::Nodes {
                    closer: Vec::new(),
                    peer_record: None,
                    stores: true,
                };
                let input = Input::Response {
                    id,
                    response,
                    rtt: None,
                };
                machine.handle(now(round), input, &mut out);
            }
        }
        assert_eq!(asked.len(), 20);
    }

    /// Two concurrent lookups, of 20 nodes on one public host of which the first four that are
    /// asked answer after `late`.
    fn two_lookups_find_all_of_one_host(late: Duration) {
        let there = |n: u16| contact(n.into(), (VICTIM, 2000 + n));
        let there: Vec<_> = (1..=20).map(there).collect();
        let (mut machine, mut out) = answered(Vec::new());
        let mut at = now(10);
        for query in [2, 3] {
            let target = Key::from_limbs([query << 60, 0, 0, 0]);
            machine.query(at, Command::FindNode { target }, &mut out);
        }
        let mut coming = BTreeMap::new();
        let mut dialled = 0;
        let mut ended = 0;
        while ended < 2 {
            while let Some(output) = out.pop() {
                match output {
                    Output::Request { id, to, request } => {
                        dialled += usize::from(there.contains(&to));
                        let takes = if (1..=4).contains(&dialled) && there.contains(&to) {
                            late
                        } else {
                            Duration::from_millis(20)
                        };
                        let response = match request {
                            Request::Ping => Response::Pong {
                                unix: at.unix,
                                observed: to.address,
                                version: None,
                                network_kind: crate::NetworkKind::Open,
                                is_kind_guessed: false,
                                stores: true,
                            },
                            _ => Response::Nodes {
                                closer: there.clone(),
                                peer_record: None,
                                stores: true,
                            },
                        };
                        let rtt = None;
                        coming.insert(
                            (at.monotonic + takes, id),
                            Input::Response { id, response, rtt },
                        );
                    }
                    Output::Event(Event::Closest(Finished { query, result, .. }))
                        if query != QueryId(0) =>
                    {
                        let closest = result.expect("some node has answered").0;
                        assert!(closest.len() >= 20, "{} nodes, {query:?}", closest.len());
                        ended += 1;
                    }
                    _ => {}
                }
            }
            let timer = machine.next_deadline();
            let input = match coming
                .first_entry()
                .filter(|answer| answer.key().0 <= timer)
            {
                Some(answer) => {
                    at.monotonic = answer.key().0;
                    answer.remove()
                }
                None => {
                    at.monotonic = timer;
                    Input::Timeout
                }
            };
            machine.handle(at, input, &mut out);
        }
        assert!(at.monotonic < now(5_000).monotonic, "{at:?}");
    }

    #[test]
    fn two_concurrent_lookups_find_all_nodes_of_one_public_host() {
        two_lookups_find_all_of_one_host(Duration::from_millis(20));
    }

    #[test]
    fn nodes_of_one_public_host_are_found_while_the_first_four_answer_late() {
        two_lookups_find_all_of_one_host(Duration::from_millis(1_500));
    }

    #[test]
    fn private_networks_have_no_dial_limits() {
        let liars = (1..=30)
            .map(|n| contact(n, ([10, 0, 0, 1], 2000 + n as u16)))
            .collect();
        let (machine, _) = answered(liars);
        assert_eq!(machine.stats().dials_limited, 0);
    }
}
