//! Which holders a read asks for records, and when a digest counts.

use alloc::vec;
use core::iter;

use super::*;
use crate::lookup::LookupConfig;
use crate::record::next_key_value;
use crate::{Key, Keypair, NetworkId, Parameters, Rules, UnixTime};

fn peer(number: u32) -> Contact<u32> {
    Contact::new(NodeId::from_limbs([number.into(); 4]), number)
}

/// A version of one pair.
fn record(version: u64) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
    let now = UnixTime::from_secs(100);
    let mut pair = next_key_value(None, b"key", Some(b"value"), rules.max_ttl, &rules, now);
    pair.version = version;
    Record::key_value(&Keypair::from_secret(&[1; 32]), &pair, &rules, now).unwrap()
}

fn full(version: u64) -> Found {
    Found::Record(record(version))
}

fn digest(version: u64) -> Found {
    let digest = record(version).digest();
    Found::Digest { version, digest }
}

fn answer(from: u32, found: Found) -> Answer<u32> {
    Answer {
        from: peer(from),
        found: vec![found],
        next: None,
        coverage: Coverage::Full,
    }
}

/// A read that has asked peer 1 for its record, and peers 2 to 4 for digests.
struct Reader {
    digests: Digests<u32>,
    lookup: Lookup<u32>,
}

impl Reader {
    fn new() -> Self {
        let seeds = (1..=5).map(|number| peer(number).into());
        let mut reader = Self {
            digests: Digests::new(true),
            lookup: Lookup::new(peer(9).id, Key::default(), LookupConfig::new(20, 3), seeds),
        };

        assert_eq!(reader.ask(1), Want::Record);
        for number in 2..=4 {
            assert_eq!(reader.ask(number), Want::Digest);
        }
        reader
    }

    fn ask(&mut self, number: u32) -> Want {
        self.digests.ask(peer(number).id, &self.lookup)
    }

    /// Passes an answer, and returns the contents of all answers that count because of it.
    fn receive(&mut self, from: u32, found: Found) -> Vec<Found> {
        self.digests.push(answer(from, found)).unwrap();
        iter::from_fn(|| self.digests.pop())
            .flat_map(|answer| answer.found)
            .collect()
    }

    fn fetches(&mut self) -> Vec<Contact<u32>> {
        iter::from_fn(|| self.digests.next_fetch(&self.lookup)).collect()
    }
}

#[test]
fn a_digest_counts_once_its_record_has_arrived() {
    let mut reader = Reader::new();
    assert_eq!(reader.receive(2, digest(1)), []);
    assert_eq!(reader.fetches(), []);

    assert_eq!(reader.receive(1, full(1)), [full(1), full(1)]);
    assert_eq!(reader.receive(3, digest(1)), [full(1)]);
    assert_eq!(reader.digests.claims(), 0);
}

#[test]
fn a_newer_version_is_fetched_once_and_an_older_version_never() {
    let mut reader = Reader::new();
    reader.receive(1, full(2));
    assert_eq!(reader.receive(2, digest(1)), [digest(1)]);
    assert_eq!(reader.receive(3, digest(3)), []);
    assert_eq!(reader.receive(4, digest(3)), []);

    assert_eq!(reader.fetches(), [peer(3)]);
    assert_eq!(reader.receive(3, full(3)), [full(3), full(3)]);
}

#[test]
fn another_holder_sends_the_record_if_the_first_holder_is_late() {
    let mut reader = Reader::new();
    reader.receive(2, digest(1));
    reader.receive(3, digest(1));

    reader.digests.on_late(peer(1).id);
    assert_eq!(reader.fetches(), [peer(2)]);
}

#[test]
fn after_a_false_or_late_claim_all_holders_are_asked_for_records_concurrently() {
    for is_late in [false, true] {
        let mut reader = Reader::new();
        reader.receive(1, full(1));
        for number in 2..=4 {
            reader.receive(number, digest(2));
        }
        assert_eq!(reader.fetches(), [peer(2)]);

        if is_late {
            reader.digests.on_late(peer(2).id);
        } else {
            reader.receive(2, full(1));
        }
        assert_eq!(reader.fetches(), [peer(3), peer(4)]);
        assert_eq!(reader.ask(5), Want::Record);
    }
}

#[test]
fn a_digest_in_place_of_a_record_is_invalid() {
    let mut reader = Reader::new();
    assert_eq!(
        reader.digests.push(answer(1, digest(1))),
        Err(InvalidResponse)
    );
}
