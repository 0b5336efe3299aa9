//! A peer that names made-up ids at the addresses of honest nodes, so that these are not dialled.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use kad_core::protocol::{Coverage, Failure, Found, Request, Response};
use kad_core::routing::{MAX_HOSTS, Subnets};
use kad_core::{
    Address, Command, Contact, Duration, Event, Input, Instant, Kademlia, Key, Kind, NodeId, Now,
    Outbox, Output, Read, Record, StoreReply, UnixTime,
};

use crate::network::records::{DAY, immutable};
use crate::network::refusals::{K, few_holders};
use crate::network::simulation::{BEGINNING, Rng};

const NODES: usize = 50;

/// The round-trip time of every request.
const ROUND_TRIP: Duration = Duration::from_millis(20);

/// The sockets of a node, of up to four hosts.
#[derive(Debug, Clone, PartialEq)]
struct Sockets(Vec<SocketAddr>);

impl Address for Sockets {
    fn subnets(&self) -> Option<Subnets> {
        self.0[0].subnets()
    }

    fn all_subnets(&self) -> [Option<Subnets>; MAX_HOSTS] {
        core::array::from_fn(|index| self.0.get(index).and_then(Address::subnets))
    }
}

fn node(rng: &mut Rng, host: [u8; 4]) -> Contact<Sockets> {
    Contact::new(rng.key().to_node_id(), Sockets(vec![(host, 4000).into()]))
}

/// Fifty honest nodes that know each other, of which the closest hold each value, and a liar.
struct World {
    rng: Rng,
    honest: Vec<Contact<Sockets>>,
    liar: Contact<Sockets>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng(seed);
        let honest = (0..NODES).map(|n| node(&mut rng, [45, n as u8 + 2, 0, 1]));
        let honest = honest.collect();
        let liar = node(&mut rng, [66, 1, 0, 1]);
        Self { rng, honest, liar }
    }

    fn closest(&self, target: Key, count: usize) -> Vec<Contact<Sockets>> {
        let mut closest = self.honest.clone();
        closest.sort_by_key(|node| node.id.distance(target));
        closest.truncate(count);
        closest
    }

    /// Thirty ids near the target, which together name the 24 nodes closest to it five times each.
    fn lies(&mut self, target: Key) -> Vec<Contact<Sockets>> {
        let closest = self.closest(target, 24);
        let mut lies = Vec::new();
        for hosts in closest.chunks(MAX_HOSTS) {
            let sockets = Sockets(hosts.iter().map(|host| host.address.0[0]).collect());
            for _ in 0..5 {
                let [first, ..] = target.to_limbs();
                let id = NodeId::from_limbs([
                    first,
                    self.rng.next_u64(),
                    self.rng.next_u64(),
                    self.rng.next_u64(),
                ]);
                lies.push(Contact::new(id, sockets.clone()));
            }
        }
        lies
    }

    fn answer(
        &mut self,
        to: &Contact<Sockets>,
        request: Request,
        record: &Record,
    ) -> Input<Sockets> {
        let id = kad_core::RequestId(0);
        let is_there =
            |node: &Contact<Sockets>| node.id == to.id && to.address.0.contains(&node.address.0[0]);
        let is_liar = is_there(&self.liar);
        if !is_liar && !self.honest.iter().any(is_there) {
            let failure = Failure::WrongIdentity;
            return Input::Failure { id, failure };
        }
        let holds = self.closest(record.key(), K).iter().any(is_there);
        let mut closer = |target| {
            if is_liar {
                self.lies(target)
            } else {
                self.closest(target, K + 1)
            }
        };
        let response = match request {
            Request::FindNode { target, .. } => Response::Nodes {
                closer: closer(target),
                peer_record: None,
                stores: true,
            },
            Request::FindValue(ask) => Response::Values {
                coverage: Coverage::Full,
                found: holds
                    .then(|| Found::Record(record.clone()))
                    .into_iter()
                    .collect(),
                next: None,
                closer: closer(ask.key),
                responder: None,
            },
            _ => Response::Pong {
                unix: UnixTime::from_secs(BEGINNING),
                observed: to.address.clone(),
                version: None,
                network_kind: kad_core::NetworkKind::Open,
                is_kind_guessed: false,
                stores: true,
            },
        };
        let rtt = Some(ROUND_TRIP);
        Input::Response { id, response, rtt }
    }

    /// Whether a client that starts with these contacts finds a value, and how long that takes.
    fn finds(&mut self, contacts: Vec<Contact<Sockets>>, record: &Record) -> (bool, Duration) {
        let mut config = few_holders();
        config.client_mode = true;
        let mut now = Now {
            monotonic: Instant::from_micros(1_000_000),
            unix: UnixTime::from_secs(BEGINNING),
        };
        let begin = now.monotonic;
        let id = self.rng.key().to_node_id();
        let mut client = Kademlia::new(id, Arc::new(config), self.rng.next_u64(), now);
        let mut out = Outbox::new();
        let mut coming = BTreeMap::new();
        client.query(now, Command::Bootstrap { contacts }, &mut out);
        let key = record.key();
        let kind = Kind::Immutable;
        let read = Read::First;
        let mut find = Some(Command::Get {
            key,
            kind,
            read,
            quorum: None,
            allow_stale: false,
        });
        let mut timer = now.monotonic;
        loop {
            while let Some(output) = out.pop() {
                match output {
                    Output::Request { id, to, request } => {
                        let mut answer = self.answer(&to, request, record);
                        if let Input::Response { id: of, .. } | Input::Failure { id: of, .. } =
                            &mut answer
                        {
                            *of = id;
                        }
                        coming.insert((now.monotonic + ROUND_TRIP, id), answer);
                    }
                    Output::Cancel { id } => coming.retain(|(_, other), _| *other != id),
                    Output::Store { id, .. } => {
                        let reply = StoreReply::Found {
                            coverage: Coverage::Full,
                            found: Vec::new(),
                            next: None,
                        };
                        client.handle(now, Input::Store { id, reply }, &mut out);
                    }
                    Output::Event(Event::Found(read)) => {
                        let found = read.result.is_ok_and(|found| !found.records.is_empty());
                        return (found, now.monotonic.since(begin));
                    }
                    Output::Event(event) => {
                        if let Some(find) = find.take_if(|_| event.ended().is_some()) {
                            client.query(now, find, &mut out);
                        }
                    }
                    Output::Deadline(at) => timer = at,
                    Output::Response { .. } => {}
                }
            }
            let input = match coming
                .first_entry()
                .filter(|answer| answer.key().0 <= timer)
            {
                Some(answer) => {
                    now.monotonic = answer.key().0;
                    answer.remove()
                }
                None => {
                    now.monotonic = timer;
                    Input::Timeout
                }
            };
            client.handle(now, input, &mut out);
        }
    }
}

#[test]
fn a_bootstrap_node_that_names_made_up_ids_at_the_addresses_of_holders_hides_none_of_16_values() {
    let mut world = World::new(1501);
    let mut found = 0;
    for n in 0..16 {
        let record = immutable(&[n as u8; 9], UnixTime::from_secs(BEGINNING), DAY);
        let contacts = vec![world.honest[7 * n % NODES].clone(), world.liar.clone()];
        let (is_found, elapsed) = world.finds(contacts, &record);
        assert!(elapsed < Duration::from_secs(2), "{elapsed:?}");
        found += usize::from(is_found);
    }
    assert_eq!(found, 16);
}
