//! Nodes that cannot be dialled are found by their peer records, stored at the nodes closest to
//! their ids.

use std::sync::Arc;

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::protocol::{MAX_PEER_RECORD_BYTES, Request, Response, StoreEntry};
use kad_core::{
    Command, Config, Contact, Keypair, Kind, Read, Record, SignedVersion, StoreOp, outcome,
};

use crate::network::records::{DAY, holds, put, rules};
use crate::network::simulation::Simulation;

fn peer_record(owner: &Keypair, world: &Simulation, version: u64, value: &[u8]) -> Record {
    let now = world.unix();
    let draft = SignedVersion {
        salt: b"",
        version,
        issued: now,
        expiry: now + DAY,
        value: Some(value),
    };
    Record::signed(owner, &draft, &rules(), now).expect("a fair record")
}

/// A network, and a node in client mode that has joined it.
fn with_client(seed: u64, nodes: usize) -> (Simulation, u32, Keypair) {
    let mut world = Simulation::joined(seed, nodes, &Config::default());
    let owner = Keypair::from_secret(&[seed as u8; 32]);
    let mut config = Config::default();
    config.client_mode = true;
    let node = world.add(owner.node_id(), &Arc::new(config));
    let first = world.contact(0);
    let contacts = vec![first];
    let _ = world.ask::<outcome::Bootstrapped>(node, Command::Bootstrap { contacts });
    (world, node, owner)
}

fn located(
    world: &mut Simulation,
    requester: u32,
    of: &Keypair,
) -> (Vec<Contact<u32>>, Option<Record>) {
    match world.ask(requester, Command::Locate { id: of.node_id() }).0 {
        Ok(outcome::Located {
            closest,
            peer_record,
        }) => (closest, peer_record),
        other => panic!("{other:?}"),
    }
}

/// Puts a record directly into one store, bypassing the protocol.
fn insert_directly(world: &mut Simulation, node: u32, record: &Record) {
    let now = world.unix();
    let op = StoreOp::Put {
        entries: vec![StoreEntry::from(record.clone())],
        origin: Origin::Peer(Source::UNKNOWN),
        latest_clock: kad_core::UnixTime::NEVER,
    };
    world.nodes[node as usize].store.carry_out(op, now);
}

#[test]
fn a_node_that_is_in_no_table_is_found_by_its_id_from_everywhere() {
    let (mut world, node, owner) = with_client(801, 120);
    let peer_record = peer_record(&owner, &world, 5, b"behind relay 7");
    put(&mut world, node, &peer_record, true);
    for requester in (0..120).step_by(7) {
        let (closest, found) = located(&mut world, requester, &owner);
        assert_eq!(found.as_ref(), Some(&peer_record), "asked by {requester}");
        assert!(closest.iter().all(|contact| contact.id != owner.node_id()));
    }
    // It finds itself as well: its own store has the peer record.
    assert_eq!(located(&mut world, node, &owner).1, Some(peer_record));
}

#[test]
fn of_several_versions_of_a_peer_record_the_newest_is_returned() {
    let (mut world, _, owner) = with_client(802, 60);
    let old = peer_record(&owner, &world, 5, b"old");
    let new = peer_record(&owner, &world, 6, b"new");
    let closest: Vec<u32> = world
        .closest(owner.node_id().to_key())
        .into_iter()
        .take(20)
        .collect();
    for &holder in &closest {
        insert_directly(&mut world, holder, &old);
    }
    assert_eq!(located(&mut world, 1, &owner).1, Some(old));
    // One of all of them knows better.
    insert_directly(&mut world, closest[11], &new);
    for requester in 0..10 {
        assert_eq!(
            located(&mut world, requester, &owner).1.as_ref(),
            Some(&new)
        );
    }
    let deleted = SignedVersion {
        salt: b"",
        version: 7,
        issued: world.unix(),
        expiry: world.unix() + rules().max_ttl,
        value: None,
    };
    let deleted = Record::signed(&owner, &deleted, &rules(), world.unix()).unwrap();
    insert_directly(&mut world, closest[3], &deleted);
    assert_eq!(
        located(&mut world, 5, &owner).1,
        Some(deleted),
        "a deletion is a version"
    );
}

#[test]
fn a_peer_record_is_returned_only_for_its_exact_id_and_on_request() {
    let (mut world, _, owner) = with_client(803, 30);
    let peer_record = peer_record(&owner, &world, 5, b"here");
    insert_directly(&mut world, 3, &peer_record);
    let key = owner.node_id().to_key();
    let mut ask = |target, peer_record| match world.serve(
        3,
        Request::FindNode {
            target,
            peer_record,
        },
    ) {
        Response::Nodes {
            closer,
            peer_record,
            ..
        } => {
            assert!(!closer.is_empty());
            peer_record
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(ask(key, true), Some(peer_record));
    assert_eq!(ask(key, false), None);
    let mut beside = key.to_bytes();
    beside[31] ^= 1;
    assert_eq!(ask(kad_core::Key::from_bytes(beside), true), None);
}

#[test]
fn an_oversized_record_is_not_returned_as_a_peer_record() {
    let (mut world, _, owner) = with_client(804, 20);
    let overhead = peer_record(&owner, &world, 5, b"").as_bytes().len();
    let largest = peer_record(
        &owner,
        &world,
        5,
        &vec![1; MAX_PEER_RECORD_BYTES - overhead],
    );
    for &holder in &[2, 3, 4] {
        insert_directly(&mut world, holder, &largest);
    }
    assert_eq!(located(&mut world, 9, &owner).1, Some(largest));
    let larger = peer_record(
        &owner,
        &world,
        6,
        &vec![1; MAX_PEER_RECORD_BYTES - overhead + 1],
    );
    for node in 0..20 {
        insert_directly(&mut world, node, &larger);
        assert!(holds(&world, node, &larger));
    }
    assert_eq!(
        located(&mut world, 10, &owner).1,
        Some(larger),
        "its own store says what it has"
    );
    world.nodes[11].store = crate::network::store::TestStore::default();
    assert_eq!(located(&mut world, 11, &owner).1, None);
}

#[test]
fn a_node_with_a_busy_store_returns_contacts_without_a_peer_record() {
    let mut config = Config::default();
    config.tuning.max_pending_requests = 0;
    let mut world = Simulation::joined(805, 5, &config);
    let owner = Keypair::from_secret(&[9; 32]);
    let peer_record = peer_record(&owner, &world, 5, b"here");
    insert_directly(&mut world, 3, &peer_record);
    let target = owner.node_id().to_key();
    let answer = world.serve(
        3,
        Request::FindNode {
            target,
            peer_record: true,
        },
    );
    assert!(
        matches!(answer, Response::Nodes { closer, peer_record: None, .. } if !closer.is_empty())
    );
}

#[test]
fn a_node_without_contacts_still_checks_its_own_store() {
    let mut world = Simulation::new(806);
    let owner = Keypair::from_secret(&[9; 32]);
    let id = world.rng.key().to_node_id();
    let node = world.add(id, &Arc::new(Config::default()));
    let command = Command::Locate {
        id: owner.node_id(),
    };
    assert!(world.ask::<outcome::Located<_>>(node, command).0.is_err());
    let peer_record = peer_record(&owner, &world, 5, b"here");
    insert_directly(&mut world, node, &peer_record);
    assert_eq!(
        located(&mut world, node, &owner),
        (Vec::new(), Some(peer_record))
    );
}

#[test]
fn a_peer_record_is_found_over_a_stalled_link() {
    for seed in 807..817 {
        let owner = Keypair::from_secret(&[7; 32]);
        let key = owner.node_id().to_key();
        // None of those that answer in time holds it.
        let mut world = Simulation::stalled(seed, 60, |world| world.closest(key)[30..33].to_vec());
        let peer_record = peer_record(&owner, &world, 5, b"behind relay 7");
        let closest = world.closest(key);
        for &holder in &closest[..20] {
            insert_directly(&mut world, holder, &peer_record);
        }
        assert_eq!(
            located(&mut world, closest[40], &owner).1,
            Some(peer_record),
            "seed {seed}"
        );
    }
}

#[test]
fn a_quorum_read_over_a_stalled_link_finds_the_newest_version() {
    for seed in 817..827 {
        let owner = Keypair::from_secret(&[7; 32]);
        let key = owner.node_id().to_key();
        // Those that answer in time hold the old one.
        let mut world = Simulation::stalled(seed, 60, |world| world.closest(key)[..3].to_vec());
        let old = peer_record(&owner, &world, 5, b"old");
        let new = peer_record(&owner, &world, 6, b"new");
        let closest = world.closest(key);
        for (index, &holder) in closest[..20].iter().enumerate() {
            insert_directly(&mut world, holder, if index < 3 { &old } else { &new });
        }
        let kind = Kind::Signed;
        let read = Read::Quorum;
        let (outcome, _) = world.ask(
            closest[40],
            Command::Get {
                key,
                kind,
                read,
                quorum: None,
                allow_stale: false,
            },
        );
        let Ok(outcome::Found { records, .. }) = outcome else {
            panic!("{outcome:?}");
        };
        assert_eq!(records, [new], "seed {seed}");
    }
}

#[test]
fn a_single_request_is_answered_over_a_stalled_link() {
    let mut world = Simulation::stalled(827, 60, |_| Vec::new());
    for node in 10..30 {
        let contact = world.contact(node);
        let target = world.rng.key();
        let (outcome, _) = world.ask(9, Command::QueryPeer { contact, target });
        assert!(
            matches!(outcome, Ok(outcome::Contacts { .. })),
            "{outcome:?}"
        );
    }
}
