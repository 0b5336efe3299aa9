//! One request to one contact, and what a series of them shows of its table.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use kad_core::protocol::{Failure, Rejection, Response};
use kad_core::routing::table::ClosestScratch;
use kad_core::{
    Command, Config, Contact, Duration, Event, Input, Kademlia, Key, NodeId, Now, Outbox, Output,
    QueryError, RequestId, outcome,
};

use crate::network::simulation::Simulation;

fn contacts_of(
    world: &mut Simulation,
    requester: u32,
    contact: Contact<u32>,
    target: Key,
) -> Vec<Contact<u32>> {
    let (outcome, stats) = world.ask(requester, Command::QueryPeer { contact, target });
    let Ok(outcome::Contacts { closer, rtt }) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!((stats.requests, stats.failures), (1, 0));
    assert!(
        rtt > Duration::ZERO && rtt <= 2 * world.longest_way,
        "{rtt:?}"
    );
    closer
}

#[test]
fn only_the_given_contact_is_asked_and_it_returns_the_closest_of_its_table() {
    let mut world = Simulation::joined(201, 80, &Config::default());
    // Tables change while they are filled.
    world.run_for(Duration::from_secs(600));
    for round in 0..40 {
        let requester = round;
        let asked = 79 - round;
        let contact = world.contact(asked);
        let target = world.rng.key();
        let mut scratch = ClosestScratch::default();
        let table = world.nodes[asked as usize].machine.machine().table();
        let closest = table.closest(target, 26, &mut scratch);
        let closest = closest
            .map(|entry| *entry.contact)
            .filter(|known| known.address != requester);
        let expected: Vec<_> = closest.take(25).collect();
        // k and a quarter more, the fastest first from where it is.
        let mut closest = contacts_of(&mut world, requester, contact, target);
        closest.sort_by_key(|known| known.id.distance(target));
        assert_eq!(closest, expected);
        // Like any peer that answers, it is in the table now, with its round trip, unless its
        // bucket was full.
        let table = world.nodes[requester as usize].machine.machine().table();
        let bucket = contact
            .id
            .distance(world.id(requester).to_key())
            .leading_zeros();
        let entry = table.get(contact.id);
        assert!(entry.is_some() || !table.has_capacity(bucket));
        assert!(entry.is_none_or(|entry| entry.rtt.is_some()));
    }
}

/// The point at which an answer begins with bucket `index` of the table of `id`.
fn flipped(id: NodeId, index: u32) -> Key {
    let mut limbs = id.to_limbs();
    limbs[(index / 64) as usize] ^= 1 << (63 - index % 64);
    Key::from_limbs(limbs)
}

#[test]
fn bucket_by_bucket_a_contact_returns_its_whole_table() {
    let mut world = Simulation::joined(202, 200, &Config::default());
    // The first repairs of the nodes end.
    world.run_for(Duration::from_secs(60));
    for asked in 1..20 {
        let contact = world.contact(asked);
        let known = |world: &Simulation| -> BTreeSet<NodeId> {
            let table = world.nodes[asked as usize].machine.machine().table();
            let all = table.contacts().map(|entry| entry.contact.id);
            all.filter(|&id| id != world.id(0)).collect()
        };
        let before = known(&world);
        let mut found = BTreeSet::new();
        for index in 0..256 {
            let closer = contacts_of(&mut world, 0, contact, flipped(contact.id, index));
            let shares =
                |known: &Contact<u32>| known.id.distance(contact.id.to_key()).leading_zeros();
            let beyond = closer.iter().any(|known| shares(known) < index);
            found.extend(closer.iter().map(|known| known.id));
            if beyond {
                break; // All that share more bits were closer.
            }
        }
        // Contacts replace each other meanwhile, and a new one may be in a bucket that was read
        // already.
        let after = known(&world);
        let stayed: BTreeSet<_> = &before & &after;
        assert!(
            found.is_superset(&stayed),
            "{:?} are missing",
            &stayed - &found
        );
        assert!(before.len() - stayed.len() <= 5 && found.len() - stayed.len() <= 10);
    }
}

#[test]
fn a_request_to_a_dead_peer_ends_unanswered_and_one_to_the_node_itself_is_not_sent() {
    let mut world = Simulation::joined(203, 30, &Config::default());
    world.kill(4);
    world.kill(5);
    let unknown = Contact::new(world.rng.key().to_node_id(), 6);
    for contact in [world.contact(4), world.contact(5), unknown] {
        let target = world.rng.key();
        let (outcome, stats) =
            world.ask::<outcome::Contacts<_>>(1, Command::QueryPeer { contact, target });
        assert_eq!(outcome, Err(QueryError::Unanswered));
        assert_eq!((stats.requests, stats.failures), (1, 1));
    }
    let contact = world.contact(1);
    let target = world.rng.key();
    let (outcome, stats) =
        world.ask::<outcome::Contacts<_>>(1, Command::QueryPeer { contact, target });
    assert_eq!(outcome, Err(QueryError::NotAsked));
    assert_eq!(stats.requests, 0);
}

/// A machine that asks contacts of one address, whose responses the test supplies.
struct Requester {
    machine: Kademlia<SocketAddr>,
    out: Outbox<SocketAddr>,
    asked: u64,
}

impl Requester {
    fn new() -> Self {
        let machine = Kademlia::new(
            NodeId::default(),
            Arc::new(Config::default()),
            1,
            Now::default(),
        );
        let out = Outbox::new();
        let asked = 0;
        Self {
            machine,
            out,
            asked,
        }
    }

    /// Asks the next contact of a host; its request, if one was sent.
    fn ask(&mut self, host: [u8; 4]) -> Option<RequestId> {
        self.asked += 1;
        let address = SocketAddr::from((host, 4000 + self.asked as u16));
        let contact = Contact::new(NodeId::from_limbs([self.asked, 0, 0, 1]), address);
        let target = Key::default();
        self.machine.query(
            Now::default(),
            Command::QueryPeer { contact, target },
            &mut self.out,
        );
        self.out.iter().find_map(|output| match output {
            Output::Request { id, .. } => Some(*id),
            _ => None,
        })
    }

    /// The result of the last request, after an input if there is one.
    fn outcome(
        &mut self,
        input: Option<Input<SocketAddr>>,
    ) -> Option<Result<outcome::Contacts<SocketAddr>, QueryError>> {
        if let Some(input) = input {
            self.machine.handle(Now::default(), input, &mut self.out);
        }
        let mut outcome = None;
        while let Some(output) = self.out.pop() {
            if let Output::Event(Event::Contacts(ended)) = output {
                outcome = Some(ended.result);
            }
        }
        outcome
    }
}

#[test]
fn a_peer_that_refuses_is_distinguished_from_a_silent_one() {
    let rejected = |reason| Response::Rejected(reason);
    let unix = Now::default().unix;
    let observed = SocketAddr::from(([10, 0, 0, 1], 1));
    let refused = [
        rejected(Rejection::Busy),
        rejected(Rejection::ClientMode),
        rejected(Rejection::Unsupported),
        Response::Pong {
            unix,
            observed,
            version: None,
            network_kind: kad_core::NetworkKind::Open,
            is_kind_guessed: false,
            stores: true,
        },
    ];
    let mut requester = Requester::new();
    let failed = |error| Some(Err(error));
    for response in refused {
        let id = requester
            .ask([10, 0, 0, 1])
            .expect("private addresses are not rationed");
        let rtt = None;
        let outcome = requester.outcome(Some(Input::Response { id, response, rtt }));
        assert_eq!(outcome, failed(QueryError::Refused));
    }
    for (failure, error) in [
        (Failure::Unreachable, QueryError::Unanswered),
        (Failure::WrongIdentity, QueryError::Unanswered),
        (Failure::Busy, QueryError::Refused),
        (Failure::Malformed, QueryError::Refused),
        (Failure::Local, QueryError::NotAsked),
    ] {
        let id = requester
            .ask([10, 0, 0, 1])
            .expect("private addresses are not rationed");
        let outcome = requester.outcome(Some(Input::Failure { id, failure }));
        assert_eq!(outcome, failed(error), "{failure:?}");
    }
}

#[test]
fn requests_to_one_host_are_limited_like_all_dials_to_unverified_addresses() {
    let mut requester = Requester::new();
    let victim = [198, 18, 0, 1];
    let mut ids = Vec::new();
    for _ in 0..4 {
        ids.push(requester.ask(victim).expect("four at a time"));
        assert_eq!(requester.outcome(None), None);
    }
    assert_eq!(requester.ask(victim), None);
    assert_eq!(requester.outcome(None), Some(Err(QueryError::NotAsked)));
    assert_eq!(requester.machine.stats().dials_limited, 1);
    // One that answered has proven its address, and no longer counts towards the limit.
    let response = Response::Nodes {
        closer: Vec::new(),
        peer_record: None,
        stores: true,
    };
    let rtt = Some(Duration::from_millis(3));
    let result = requester.outcome(Some(Input::Response {
        id: ids[0],
        response,
        rtt,
    }));
    let closer = Vec::new();
    let rtt = Duration::from_millis(3);
    assert_eq!(result, Some(Ok(outcome::Contacts { closer, rtt })));
    assert!(requester.ask(victim).is_some());
}
