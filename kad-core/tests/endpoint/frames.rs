//! All messages fit into datagrams of the smallest size. The medium checks the size of each
//! datagram.

use kad_core::endpoint::{ConfigError, Event, PutErrorKind, PutOptions};
use kad_core::{Duration, Key, RecordError};

use super::medium::{MINUTE, Medium, config, contact};

#[test]
fn settings_out_of_range_are_refused() {
    for (config, error) in [
        (config().max_frame(1023), ConfigError::MaxFrame),
        (config().max_frame(65_508), ConfigError::MaxFrame),
        (config().max_value(830), ConfigError::MaxValue { max: 829 }),
        (config().k(0), ConfigError::K),
        (config().k(33), ConfigError::K),
        (config().max_ttl(Duration::MAX), ConfigError::MaxTtl),
        (
            config().repair_interval(Duration::ZERO),
            ConfigError::RepairInterval,
        ),
    ] {
        assert_eq!(config.build().unwrap_err(), error);
    }
}

#[test]
fn the_largest_value_fits_and_a_larger_value_is_refused() {
    for max_frame in [1024, 65_507] {
        let mut medium = Medium::new(config().max_frame(max_frame), 1).with_nodes(3);
        let record = medium.signed(0, u64::MAX, &vec![1; medium.config.rules().max_value]);
        medium
            .put(0, &record, PutOptions::default().expected(0))
            .unwrap();
        medium.config = config()
            .max_frame(max_frame)
            .client_mode(true)
            .build()
            .unwrap();
        medium.start(3);
        assert_eq!(medium.get(3, &record), [record.value()]);
        assert_eq!(medium.replicas(&record), 3);
    }
    let large = Medium::new(config().max_frame(1201), 1).immutable(&[0; 830]);
    let result = Medium::new(config(), 1)
        .with_nodes(2)
        .put(0, &large, PutOptions::default());
    assert_eq!(result, Err(PutErrorKind::Record(RecordError::TooLarge)));
}

#[test]
fn lookups_are_exact_although_lists_of_contacts_are_cut() {
    let mut medium = Medium::new(config().max_frame(1024).k(16), 1).with_nodes(24);
    let key = Key::from_bytes([9; 32]);
    let mut closest: Vec<_> = (1..24).map(contact).collect();
    closest.sort_by_key(|contact| contact.id.distance(key));
    closest.truncate(16);
    let query = medium.call(0, |node, now| node.closest(now, key));
    assert_eq!(medium.next_event(0), Event::Closest(query, Ok(closest)));
}

#[test]
fn a_read_pages_through_all_providers_and_a_new_node_gets_them() {
    let mut medium = Medium::new(config().max_frame(1024), 1).with_nodes(2);
    let providers: Vec<_> = (0..150)
        .map(|owner| medium.provider(owner, &[owner]))
        .collect();
    for record in &providers {
        medium.put(0, record, PutOptions::default()).unwrap();
    }
    medium.start(2);
    assert_eq!(medium.get(2, &providers[0]).len(), 150);
    // The marks of 150 providers do not fit into a datagram, so the last replicas come with a
    // census.
    medium.run(13 * 60 * MINUTE);
    assert!(providers.iter().all(|record| medium.replicas(record) == 3));
}

#[test]
fn a_new_node_fetches_a_thousand_records_despite_loss() {
    let mut medium = Medium::new(config().max_frame(1024), 1).with_nodes(2);
    for number in 0..1000_u32 {
        medium
            .put(
                0,
                &medium.immutable(&number.to_be_bytes().repeat(20)),
                PutOptions::default(),
            )
            .unwrap();
    }
    medium.loss = 0.05;
    medium.start(2);
    medium.run(2 * MINUTE);
    assert_eq!(medium.call(2, |node, _| node.store().usage().records), 1000);
}
