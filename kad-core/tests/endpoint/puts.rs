//! A put is `Ok` only if it was stored.

use kad_core::Duration;
use kad_core::endpoint::{Event, PutError, PutErrorKind, PutOptions};

use super::medium::{DAY, MINUTE, Medium, config};

fn expecting(version: u64) -> PutOptions {
    PutOptions::default().expected(version)
}

#[test]
fn a_put_fails_if_all_stores_are_full() {
    let mut medium = Medium::new(config(), 1);
    medium.limits.max_bytes = 0;
    let mut medium = medium.with_nodes(4);
    let record = medium.immutable(b"value");
    let options = PutOptions::default();
    assert_eq!(
        medium.put(0, &record, options).unwrap_err().to_string(),
        "quorum not met: 0 of 3 acknowledgements (4 nodes are full)"
    );
    assert_eq!(
        medium.put(0, &record, options.republish(true)),
        Err(PutErrorKind::StoreFull)
    );
}

#[test]
fn a_node_that_is_cut_off_fails_its_put_and_reports_isolation() {
    let mut medium = Medium::new(config(), 1).with_nodes(2);
    medium.kill(1);
    assert_eq!(
        medium
            .put(0, &medium.immutable(b"value"), PutOptions::default())
            .unwrap_err()
            .to_string(),
        "quorum not met: 1 of 2 acknowledgements (1 node is unreachable)"
    );
    medium.run(MINUTE);
    assert_eq!(medium.events, [(0, Event::Isolated)]);
}

#[test]
fn a_failed_put_does_not_end_the_lease_of_an_overlapping_put() {
    let mut medium = Medium::new(config(), 1).with_nodes(5);
    let records = [medium.signed(0, 2, b"two"), medium.signed(0, 1, b"one")];
    medium.put(1, &records[0], PutOptions::default()).unwrap();
    medium.call(0, |node, now| {
        for record in records.iter().rev() {
            let options = PutOptions::default().republish(true);
            node.put(now, record.clone(), options).unwrap();
        }
    });
    let events = [medium.next_event(0), medium.next_event(0)];
    let successes = events
        .iter()
        .filter(|event| matches!(event, Event::Put(_, Ok(_))));
    assert_eq!(successes.count(), 1, "{events:?}");
    medium.run(9 * DAY);
    assert_eq!(medium.get(2, &records[0]), ["two"]);
}

#[test]
fn an_old_or_unexpected_version_is_a_conflict() {
    let mut medium = Medium::new(config(), 1).with_nodes(5);
    medium
        .put(0, &medium.signed(9, 2, b"two"), expecting(0))
        .unwrap();
    for (version, options) in [
        (1, PutOptions::default()),
        (5, expecting(0)),
        (5, expecting(1)),
        (5, expecting(4)),
    ] {
        let record = medium.signed(9, version, b"other");
        assert_eq!(
            medium.put(1, &record, options),
            Err(PutErrorKind::Conflict { current: Some(2) })
        );
        assert_eq!(medium.get(2, &record), ["two"]);
    }
}

#[test]
fn a_retransmitted_compare_and_swap_does_not_conflict_with_itself() {
    let mut medium = Medium::new(config(), 1).with_nodes(4);
    medium.loss = 0.1;
    for version in 0..30 {
        medium
            .put(
                0,
                &medium.signed(9, version + 1, b"value"),
                expecting(version),
            )
            .unwrap();
        medium.run(Duration::from_secs(1));
    }
}

#[test]
fn a_concurrent_compare_and_swap_succeeds_only_if_its_value_prevails() {
    let mut medium = Medium::new(config(), 1).with_nodes(6);
    let mut successes = 0;
    for owner in 0..30 {
        let writes = [0, 1].map(|node| {
            let record = medium.signed(owner, 1, &[node ^ owner]);
            medium
                .call(node, |node, now| {
                    node.put(now, record.clone(), expecting(0))
                })
                .unwrap();
            medium.run(Duration::from_millis(3 * u64::from(owner)));
            (node, record)
        });
        medium.run(Duration::from_secs(5));
        for (node, record) in writes {
            match medium.next_event(node) {
                Event::Put(_, Ok(_)) => {
                    assert_eq!(medium.get(2, &record), [record.value()]);
                    successes += 1;
                }
                event => assert!(matches!(
                    event,
                    Event::Put(
                        _,
                        Err(PutError {
                            kind: PutErrorKind::Conflict { current: Some(1) },
                            ..
                        })
                    )
                )),
            }
        }
    }
    assert!(successes > 0);
}

#[test]
fn rapid_versions_wait_for_the_rate_of_their_holders() {
    let mut medium = Medium::new(config(), 1).with_nodes(3);
    for version in 1..40 {
        let record = medium.signed(9, version, b"");
        let written = medium.put(0, &record, PutOptions::default()).unwrap();
        assert_eq!(written.version, version);
    }
}

#[test]
fn options_that_do_not_suit_the_record_are_refused() {
    let mut medium = Medium::new(config(), 1).with_nodes(2);
    medium.ttl = Duration::from_secs(9);
    let record = medium.signed(0, 1, b"value");
    assert_eq!(
        medium.put(0, &record, expecting(1)),
        Err(PutErrorKind::NotASuccessor)
    );
    assert_eq!(
        medium.put(0, &record, expecting(0).republish(true)),
        Err(PutErrorKind::TtlTooShort {
            min: Duration::from_secs(10)
        })
    );
    assert_eq!(medium.replicas(&record), 0);
}

#[test]
fn a_put_that_is_cancelled_after_its_first_step_has_no_event() {
    let mut medium = Medium::new(config(), 1).with_nodes(3);
    let record = medium.signed(0, 1, b"value");
    let query = medium
        .call(0, |node, now| node.put(now, record.clone(), expecting(0)))
        .unwrap();
    let is_writing = (0..1000).any(|_| {
        medium.run(Duration::from_millis(1));
        medium.replicas(&record) > 0
    });
    assert!(is_writing);
    medium.call(0, |node, now| node.cancel(now, query));
    medium.run(2 * MINUTE);
    assert_eq!(medium.events, []);
}
