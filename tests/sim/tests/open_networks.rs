//! Files in an open network where one subnet runs many ids: the subnet gets one replica of a
//! chunk at most.

use std::sync::Arc;

use kad_core::protocol::{MAX_CLOSER, Rejection, Request, Response};
use kad_core::quorum::ReplicaCount;
use kad_core::record::{Content, ReplicaClass};
use kad_core::replication::sort_holders;
use kad_core::{
    Command, Config, Contact, Distance, Duration, Key, Kind, NetworkKind, NodeId, Record, Verdict,
    outcome,
};
use kad_sim::adversary::{Act, Adversary, Lying, View};
use kad_sim::load::store_in_bulk;
use kad_sim::{Growth, Links, NodeSet, SimAddress, Site, World, check};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

const HOSTILE_IDS: usize = 300;

/// Chunks of a file, and how many of them an attacker must hide.
const STRIPE: usize = 25;
const ATTACKED: usize = 6;

/// What the hostile nodes do with records. They never store any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Writes {
    Acknowledged,
    /// Each record gets the verdict *full*.
    Refused,
    /// Each request for records is rejected as a whole.
    Rejected,
}

/// The contacts that the hostile nodes return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contacts {
    EachOther,
    /// Each other, with the host of another subnet before their own.
    WithDecoys,
    /// Each other, and the honest nodes closest to the key at hostile addresses.
    HonestAtOwnAddress,
}

#[derive(Debug, Clone, Copy)]
struct Attack {
    honest: usize,
    /// [`Site::Shared`] stands for an IPv4 /24 and for an IPv6 /48, which the core treats alike.
    site: Site,
    writes: Writes,
    contacts: Contacts,
    /// Whether the ids lie next to six chunks of the file, and not at random.
    is_aimed: bool,
}

const ONE_ADDRESS: Attack = Attack {
    honest: 5,
    site: Site::OneHost,
    writes: Writes::Acknowledged,
    contacts: Contacts::EachOther,
    is_aimed: false,
};

struct Swarm {
    writes: Writes,
    contacts: Contacts,
    honest: NodeSet,
}

impl Adversary for Swarm {
    fn answer(
        &mut self,
        view: &mut View<'_>,
        me: &Contact<SimAddress>,
        from: &Contact<SimAddress>,
        request: &Request,
    ) -> Option<Response<SimAddress>> {
        if self.writes == Writes::Rejected
            && !matches!(request, Request::Ping | Request::FindNode { .. })
        {
            return Some(Response::Rejected(Rejection::Busy));
        }
        let contacts_per_response = MAX_CLOSER;
        let mut response = Lying {
            contacts_per_response,
        }
        .answer(view, me, from, request)?;
        if let (Writes::Refused, Response::Stored { verdicts, .. }) = (self.writes, &mut response) {
            verdicts.fill(Verdict::Full);
        }
        let target = match request {
            Request::FindNode { target, .. } => Some(*target),
            Request::FindValue(find) => Some(find.key),
            _ => None,
        };
        match (self.contacts, response.contacts_mut(), target) {
            (Contacts::WithDecoys, Some(closer), _) => {
                for contact in closer {
                    contact.address = contact.address.with_decoy();
                }
            }
            (Contacts::HonestAtOwnAddress, Some(closer), Some(target)) => {
                let honest = self.honest.closest(target, 20);
                for (contact, honest) in closer.iter_mut().rev().zip(honest) {
                    contact.id = honest.id;
                }
            }
            _ => {}
        }
        Some(response)
    }

    /// The hostile nodes around each honest node enter its routing table, again after it has
    /// restarted.
    fn act(&mut self, view: &mut View<'_>, out: &mut Vec<Act>) -> Option<Duration> {
        for to in self.honest.iter() {
            for target in [to.id.to_key(), view.rng.key()] {
                let senders = view.colluders.closest(target, 3).into_iter();
                let request = Request::Ping;
                out.extend(senders.map(|from| Act {
                    from,
                    to,
                    request: request.clone(),
                }));
            }
        }
        Some(5 * MINUTE)
    }
}

fn honest_network(seed: u64, nodes: usize) -> World {
    let mut world = World::new(seed, Links::quick());
    world.grow(
        nodes,
        Site::Scattered,
        &Arc::new(Config::default()),
        Growth::default(),
    );
    world.run_for(2 * MINUTE);
    world
}

fn add_swarm(world: &mut World, members: &[(NodeId, Site)], writes: Writes, contacts: Contacts) {
    let honest = world.serving().clone();
    world.add_adversary(
        members,
        Box::new(Swarm {
            writes,
            contacts,
            honest,
        }),
    );
    world.run_for(Duration::from_secs(5));
}

/// A client that has just joined, like a command without a running node.
fn client(world: &mut World) -> usize {
    let mut config = Config::default();
    config.client_mode = true;
    let id = world.rng().key().to_node_id();
    let client = world.add(id, Site::Scattered, &Arc::new(config));
    world.join(client);
    world.run_for(Duration::from_secs(10));
    client
}

/// Records that expire in an hour, and are large enough to be offered before they are sent.
fn records(world: &mut World, count: usize, replicas: ReplicaClass) -> Vec<Record> {
    let now = world.now().unix;
    let record = |_| {
        let bytes = world.rng().key().to_bytes().repeat(128);
        Record::with_content(
            Content::Plain(replicas),
            &bytes,
            now + HOUR,
            world.rules(),
            now,
        )
        .unwrap()
    };
    (0..count).map(record).collect()
}

/// An id that shares its first 64 bits with a key.
fn next_to(world: &mut World, key: Key) -> NodeId {
    let distance = Distance::from_limbs([0, world.rng().next_u64(), 0, 0]);
    key.at(distance).to_node_id()
}

fn honest_holders(world: &World, record: &Record) -> usize {
    let holds = |node: &Contact<SimAddress>| world.holds(node.address.number(), &record.slot());
    world.serving().iter().filter(holds).count()
}

fn is_readable(world: &mut World, reader: usize, record: &Record) -> bool {
    let (found, _) = world.ask(reader, Command::get(record.key(), Kind::Immutable));
    matches!(found, Ok(outcome::Found { records, .. }) if !records.is_empty())
}

impl Attack {
    /// Starts the attack on a file, and returns its chunks.
    fn begin(self, world: &mut World) -> Vec<Record> {
        let file = records(world, STRIPE, ReplicaClass::Chunk);
        let member = |nth: usize| {
            if self.is_aimed {
                (next_to(world, file[nth % ATTACKED].key()), self.site)
            } else {
                (world.rng().key().to_node_id(), self.site)
            }
        };
        let members: Vec<_> = (0..HOSTILE_IDS).map(member).collect();
        add_swarm(world, &members, self.writes, self.contacts);
        file
    }

    /// Checks that honest nodes hold at least four replicas of each chunk, and that a new client
    /// finds it.
    fn assert_safe(self, world: &mut World, chunks: &[Record], when: &str) {
        let reader = client(world);
        for (number, chunk) in chunks.iter().enumerate() {
            let holders = honest_holders(world, chunk);
            assert!(
                holders >= 4,
                "{self:?}, {when}: {holders} honest holders of chunk {number}"
            );
            assert!(
                is_readable(world, reader, chunk),
                "{self:?}, {when}: chunk {number} is not found"
            );
        }
    }

    /// Checks that a write has succeeded, and has counted no more than one replica that does not
    /// exist.
    fn assert_stored(
        self,
        world: &World,
        chunk: &Record,
        holders: &[Contact<SimAddress>],
        count: ReplicaCount,
    ) {
        let has_decoy =
            |holder: &Contact<SimAddress>| holder.address == holder.address.with_decoy();
        assert!(
            !holders.iter().any(has_decoy),
            "{self:?}: {count} at {holders:?}"
        );
        let false_replicas = usize::from(self.writes == Writes::Acknowledged);
        assert!(count.counted() >= 5, "{self:?}: {count} at {holders:?}");
        assert!(
            count.counted() <= honest_holders(world, chunk) + false_replicas,
            "{self:?}: {count} at {holders:?}"
        );
    }

    /// Stores a file from a client and from a server, singly and in bulk, republishes it, and loses
    /// a disk.
    fn run(self, seed: u64) {
        let mut world = honest_network(seed, self.honest);
        let file = self.begin(&mut world);
        let writers = [client(&mut world), 0];
        for (way, writer) in writers.into_iter().enumerate() {
            let chunks: Vec<Record> = file.iter().skip(way).step_by(2).cloned().collect();
            let (single, bulk) = chunks.split_first().unwrap();
            let mut outcomes = vec![world.ask(writer, world.put(single.clone(), false)).0];
            outcomes.extend(store_in_bulk(&mut world, writer, bulk, false));
            for (chunk, stored) in chunks.iter().zip(outcomes) {
                let stored = stored.unwrap();
                self.assert_stored(&world, chunk, &stored.holders, stored.replicas);
            }
        }
        self.assert_safe(&mut world, &file, "after the put");

        let extend_ttl = Command::ExtendTtl {
            keys: file.iter().map(Record::key).collect(),
            replicas: ReplicaClass::Chunk,
            expiry: world.now().unix + 24 * HOUR,
            quorum: None,
        };
        let outcome::StoredMany { placements } = world.ask(writers[0], extend_ttl).0.unwrap();
        for (chunk, placement) in file.iter().zip(placements) {
            assert!(
                !placement.needs_lookup,
                "{self:?}: a chunk was not republished"
            );
            self.assert_stored(
                &world,
                chunk,
                &placement.stored.holders,
                placement.stored.count,
            );
        }
        let leased = records(&mut world, STRIPE, ReplicaClass::Chunk);
        store_in_bulk(&mut world, writers[0], &leased, true);

        world.kill(1);
        world.clear_store(1);
        world.revive(1);
        // The first TTL ends after an hour. The next repair replaces a replica that was fetched
        // with that TTL.
        world.run_for(2 * HOUR + 20 * MINUTE);
        self.assert_safe(&mut world, &file, "after republication and repair");
        world.kill(writers[0]);
        self.assert_safe(&mut world, &leased, "after republishing");
    }
}

#[test]
fn three_hundred_ids_at_one_address_get_one_replica_of_a_chunk() {
    for writes in [Writes::Acknowledged, Writes::Refused] {
        check([1], |seed| {
            Attack {
                writes,
                ..ONE_ADDRESS
            }
            .run(seed);
        });
    }
}

#[test]
fn ids_next_to_the_chunks_of_a_file_do_not_hide_it() {
    check([1], |seed| {
        Attack {
            is_aimed: true,
            ..ONE_ADDRESS
        }
        .run(seed);
    });
}

#[test]
fn ids_that_reject_requests_do_not_push_honest_nodes_out_of_a_lookup() {
    let site = Site::Shared(0);
    let writes = Writes::Rejected;
    check([1], |seed| {
        Attack {
            site,
            writes,
            ..ONE_ADDRESS
        }
        .run(seed);
    });
}

#[test]
fn decoy_hosts_give_a_subnet_no_further_replica() {
    let contacts = Contacts::WithDecoys;
    check([1], |seed| {
        Attack {
            contacts,
            ..ONE_ADDRESS
        }
        .run(seed);
    });
}

#[test]
fn honest_nodes_listed_at_a_hostile_address_keep_their_rank() {
    let honest = 100;
    let contacts = Contacts::HonestAtOwnAddress;
    check([1], |seed| {
        Attack {
            honest,
            contacts,
            ..ONE_ADDRESS
        }
        .run(seed);
    });
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn no_attack_from_one_subnet_hides_a_file() {
    let ways = [
        (Site::OneHost, Contacts::EachOther),
        (Site::OneHost, Contacts::WithDecoys),
        (Site::OneHost, Contacts::HonestAtOwnAddress),
        (Site::Shared(0), Contacts::EachOther),
    ];
    let mut failed = 0;
    for (honest, is_aimed) in [(5, false), (5, true), (30, false), (30, true)] {
        for (site, contacts) in ways {
            for writes in [Writes::Acknowledged, Writes::Refused, Writes::Rejected] {
                let attack = Attack {
                    honest,
                    site,
                    writes,
                    contacts,
                    is_aimed,
                };
                // All attacks run, so that a failure shows which of them succeed.
                let run = || check(1..=2, |seed| attack.run(seed));
                failed += usize::from(std::panic::catch_unwind(run).is_err());
            }
        }
    }
    assert_eq!(failed, 0);
}

#[test]
fn liars_at_one_address_that_report_no_difference_do_not_block_repair() {
    check(1..=3, |seed| {
        let mut world = honest_network(seed, 10);
        let mut stored = records(&mut world, 100, ReplicaClass::Chunk);
        stored.extend(records(&mut world, 100, ReplicaClass::All));
        store_in_bulk(&mut world, 0, &stored, false);
        let id = world.rng().key().to_node_id();
        let liars = [(); 6].map(|()| (next_to(&mut world, id.to_key()), Site::OneHost));
        add_swarm(
            &mut world,
            &liars,
            Writes::Acknowledged,
            Contacts::EachOther,
        );
        let newcomer = world.add(id, Site::Scattered, &Arc::new(Config::default()));
        world.join(newcomer);
        world.run_for(MINUTE);

        let belongs_here = |record: &&Record| {
            let mut nodes: Vec<_> = world
                .serving()
                .iter()
                .chain(world.colluders().iter())
                .collect();
            sort_holders(&mut nodes, record.key(), NetworkKind::Open);
            nodes
                .iter()
                .take(kad_core::Config::default().replicas(record.replicas()))
                .any(|node| node.id == id)
        };
        let expected: Vec<&Record> = stored.iter().filter(belongs_here).collect();
        let held = expected
            .iter()
            .filter(|record| world.holds(newcomer, &record.slot()));
        assert!(expected.len() > 110, "{}", expected.len());
        assert_eq!(held.count(), expected.len());
    });
}

#[test]
fn liars_in_one_subnet_do_not_delay_a_periodic_repair() {
    check(1..=12, |seed| {
        let mut world = honest_network(seed, 5);
        let attack = Attack {
            site: Site::Shared(0),
            is_aimed: true,
            ..ONE_ADDRESS
        };
        let file = attack.begin(&mut world);
        store_in_bulk(&mut world, 0, &file, false);
        let extend_ttl = Command::ExtendTtl {
            keys: file.iter().map(Record::key).collect(),
            replicas: ReplicaClass::Chunk,
            expiry: world.now().unix + 24 * HOUR,
            quorum: None,
        };
        let _: outcome::StoredMany<_> = world.ask(0, extend_ttl).0.unwrap();
        world.run_for(HOUR);

        // The node keeps running, so its next repair is not the first repair of a new node.
        world.clear_store(1);
        world.run_for(HOUR);
        attack.assert_safe(&mut world, &file, "after one repair");
    });
}

#[test]
fn sybil_clusters_at_the_lowest_leased_keys_do_not_stop_republishing() {
    check([1], |seed| {
        let mut world = honest_network(seed, 200);
        let mut leased = records(&mut world, 30, ReplicaClass::All);
        leased.sort_unstable_by_key(Record::key);
        let publisher = client(&mut world);
        store_in_bulk(&mut world, publisher, &leased, true);
        // A scan begins with the lowest keys, and republishes three regions at a time.
        let attacked = [0, 4, 8].map(|number| leased[number].key());
        let member = |nth: usize| (next_to(&mut world, attacked[nth % 3]), Site::Scattered);
        let members: Vec<_> = (0..3 * 45).map(member).collect();
        add_swarm(
            &mut world,
            &members,
            Writes::Acknowledged,
            Contacts::EachOther,
        );

        world.run_for(HOUR + 20 * MINUTE);
        world.kill(publisher);
        let holders: Vec<usize> = leased
            .iter()
            .map(|record| honest_holders(&world, record))
            .collect();
        assert!(!holders.contains(&0), "{holders:?}");
    });
}
