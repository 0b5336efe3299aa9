//! Key-value pairs, record types and watches of endpoints.

use bytes::Bytes;
use kad_core::endpoint::{Event, PutOptions};
use kad_core::record::chosen_key;
use kad_core::{Checked, Duration, Kind, Record, RecordType, RecordTypeId, Subkey, UnixTime};

use super::medium::{DAY, MINUTE, Medium, config, keypair};

fn put_pair(medium: &mut Medium, node: u8, value: Option<&str>, ttl: Option<Duration>) {
    let query = medium.call(node, |node, now| match value {
        Some(value) => node.put_pair(
            now,
            b"city",
            value.as_bytes(),
            PutOptions::default().ttl(ttl),
        ),
        None => node.delete_pair(now, b"city", PutOptions::default()),
    });
    let event = medium.next_event(node);
    assert!(
        matches!(event, Event::Put(id, Ok(_)) if id == query),
        "{event:?}"
    );
}

/// The records of the next read or change.
fn next_records(medium: &mut Medium, node: u8) -> Vec<Record> {
    match medium.next_event(node) {
        Event::Got(_, Ok(records)) | Event::Changed(_, Ok(records)) if records.is_complete => {
            records.items
        }
        event => panic!("{event:?}"),
    }
}

fn get_pair(medium: &mut Medium, node: u8) -> Option<Record> {
    medium.call(node, |node, now| node.get_pair(now, b"city"));
    next_records(medium, node).pop()
}

#[test]
fn a_pair_is_republished_until_another_writer_replaces_it() {
    let mut medium = Medium::new(config(), 1).with_nodes(5);
    put_pair(&mut medium, 0, Some("Paris"), None);
    let first = get_pair(&mut medium, 1).unwrap();
    assert_eq!(first.author(), Some(keypair(0).public()));
    medium.run(9 * DAY);
    assert_eq!(get_pair(&mut medium, 1).unwrap().version(), first.version());

    put_pair(&mut medium, 2, Some("Rome"), Some(MINUTE));
    assert_eq!(get_pair(&mut medium, 0).unwrap().value(), "Rome");
    medium.run(2 * MINUTE);
    assert_eq!(get_pair(&mut medium, 1), None);
    medium.run(9 * DAY);
    assert_eq!(medium.replicas(&first), 0);
}

#[test]
fn a_watch_reports_values_expiries_and_deletions() {
    let mut medium = Medium::new(config(), 2).with_nodes(5);
    let interval = Duration::from_secs(5);
    let key = chosen_key(b"city");
    let watch = medium
        .call(4, |node, now| {
            node.watch(now, key, Kind::KeyValue, interval)
        })
        .unwrap();
    let next = |medium: &mut Medium| next_records(medium, 4).pop().map(|record| record.value());
    assert_eq!(next(&mut medium), None);
    put_pair(&mut medium, 0, Some("Paris"), Some(MINUTE));
    assert_eq!(next(&mut medium).unwrap(), "Paris");
    assert_eq!(next(&mut medium), None);
    put_pair(&mut medium, 1, Some("Rome"), None);
    assert_eq!(next(&mut medium).unwrap(), "Rome");
    put_pair(&mut medium, 2, None, None);
    assert_eq!(next(&mut medium), None);

    medium.call(4, |node, now| node.cancel(now, watch));
    put_pair(&mut medium, 0, Some("Oslo"), None);
    medium.run(MINUTE);
    assert_eq!(medium.events, []);
}

struct Tags;

impl RecordType for Tags {
    const ID: RecordTypeId = RecordTypeId::new(16);

    fn check(&self, _: &[u8], tag: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        Ok(Checked::until(now + DAY).subkey(Subkey::of(tag)))
    }

    fn republish(&self, _: &[u8], tag: &[u8], _: UnixTime) -> Option<Vec<u8>> {
        Some(tag.to_vec())
    }
}

#[test]
fn a_set_is_paged_repaired_and_republished_by_the_nodes_that_know_its_type() {
    let mut medium = Medium::new(config(), 4).with_nodes(2);
    medium.config = config().record_type(Tags).build().unwrap();
    (2..5).for_each(|node| medium.start(node));
    let mut tags = Vec::new();
    for number in 0..50 {
        let tag = format!("tag {number}");
        let record = Record::typed(
            Tags::ID,
            b"report",
            tag.as_bytes(),
            medium.config.rules(),
            medium.now().unix,
        )
        .unwrap();
        medium
            .put(
                2 + number % 3,
                &record,
                PutOptions::default().republish(number == 0),
            )
            .unwrap();
        tags.push(record);
    }
    medium.start(5);
    medium.run(10 * MINUTE);
    assert!(tags.iter().all(|tag| medium.replicas(tag) == 4));
    assert_eq!(medium.get(5, &tags[0]).len(), 50);
    medium.run(3 * DAY);
    assert_eq!(medium.get(5, &tags[0]), [Bytes::from("tag 0")]);
}
