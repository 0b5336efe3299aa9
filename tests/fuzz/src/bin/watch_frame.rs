//! WATCH and CHANGES: a valid frame survives a round trip.
#![no_main]

use bytes::Bytes;
use kad_fuzz::frames;
use kad_net::wire::watch::{Changes, Filter, KeyWatch, Watch};

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    let exchanges = frames::records().into_iter().flat_map(|record| {
        let watch = Watch {
            cursor: Some(7),
            filters: vec![Filter::new(record.kind(), record.key())],
        };
        let changes = Changes {
            is_partial: true,
            kinds: vec![kad_core::Kind::KeyValue],
            cursor: u64::MAX,
            depth: 3,
            records: vec![record.as_bytes().clone()],
        };
        let with_keys = KeyWatch {
            cursor: None,
            keys: vec![(record.kind(), record.key())],
        };
        [watch.encode(), with_keys.encode(), changes.encode()]
    });
    exchanges.map(|frame| frame.unwrap().to_vec()).collect()
}

fn check(input: &[u8]) -> bool {
    let frame = Bytes::copy_from_slice(input);
    if let Ok(watch) = KeyWatch::decode(&frame) {
        assert!(Watch::decode(&frame).is_ok());
        assert_eq!(KeyWatch::decode(&watch.encode().unwrap()), Ok(watch));
    }
    match (Watch::decode(&frame), Changes::decode(&frame)) {
        (Ok(watch), _) => assert_eq!(Watch::decode(&watch.encode().unwrap()), Ok(watch)),
        (_, Ok(changes)) => assert_eq!(Changes::decode(&changes.encode().unwrap()), Ok(changes)),
        _ => return false,
    }
    true
}
