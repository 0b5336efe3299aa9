use kad_core::raw::DueRecord;
use kad_core::{Duration, Keypair, MutableVersion, NetworkId, Parameters};

use super::*;

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("policies", &parameters), &parameters)
}

fn version(owner: u8, seq: u64, value: &[u8]) -> Record {
    let version = MutableVersion {
        salt: b"salt",
        seq,
        issued: NOW,
        expiry: NOW + Duration::from_secs(3600),
        value: Some(value),
    };
    Record::mutable(&Keypair::from_secret(&[owner; 32]), &version, &rules(), NOW).unwrap()
}

/// Accepts only short values, and keeps the value "final".
struct Short;

impl Validator for Short {
    fn admit(&self, record: &Record) -> Result<(), Refusal> {
        match record.value().len() {
            0..10 => Ok(()),
            _ => Err(Refusal::new("too long")),
        }
    }

    fn may_replace(&self, held: &Record, _: &Record) -> bool {
        held.value() != "final"
    }
}

fn policy(denied: &str) -> Policy {
    Policy::new(
        rules(),
        OptionalValidator(Some(Arc::new(Short))),
        denied.parse().unwrap(),
    )
}

#[test]
fn refused_records_are_removed_from_a_store_request() {
    let policy = policy(&format!("key {}", version(3, 1, b"x").key()));
    let entries = [
        version(1, 1, b"fine"),
        version(2, 1, b"much too long"),
        version(3, 1, b"x"),
    ];
    let request = Request::Store {
        entries: entries.iter().cloned().map(Into::into).collect(),
    };
    let Request::Store { entries: filtered } = policy.filter_request(request) else {
        panic!("it is another request now")
    };
    assert_eq!(filtered[0].record, Ok(entries[0].clone()));
    assert_eq!(filtered[1].record, Err(RecordError::Denied));
    assert_eq!(filtered[2].record, Err(RecordError::Denied));
}

#[test]
fn refused_records_are_removed_from_responses() {
    let policy = policy(&format!(
        "publisher {}",
        Keypair::from_secret(&[3; 32]).public()
    ));
    let fine = version(1, 1, b"fine");
    let long = version(2, 1, b"much too long");
    let denied = version(3, 1, b"x");
    let all = [&fine, &long, &denied];
    let values = Response::<u32>::Values {
        found: all.into_iter().cloned().map(Found::Record).collect(),
        next: None,
        closer: Vec::new(),
    };
    let Response::Values { found, .. } = policy.filter_response(values) else {
        panic!("it is another answer now")
    };
    assert_eq!(found, [Found::Record(fine.clone())]);
    let fetched = Response::<u32>::Fetched {
        records: all.into_iter().cloned().collect(),
    };
    assert_eq!(
        policy.filter_response(fetched),
        Response::Fetched {
            records: vec![fine.clone()]
        }
    );

    // They are not fetched again until the deny list is replaced.
    let missing = || StoreReply::Missing(all.map(|record| record.as_raw().mark()).to_vec());
    let wanted = |reply| match reply {
        StoreReply::Missing(marks) => marks,
        other => panic!("{other:?}"),
    };
    assert_eq!(
        wanted(policy.filter_reply(missing(), NOW)),
        [fine.as_raw().mark()]
    );
    policy.set_deny_list(DenyList::default());
    assert_eq!(wanted(policy.filter_reply(missing(), NOW)).len(), 3);
}

#[test]
fn denied_records_still_in_the_store_are_neither_returned_nor_published() {
    let fine = version(1, 1, b"fine");
    let denied = version(3, 1, b"x");
    let policy = policy(&format!("key {}", denied.key()));
    let records = vec![fine.clone(), denied.clone()];
    let found = StoreReply::Found {
        found: records.iter().cloned().map(Found::Record).collect(),
        next: None,
    };
    let found = policy.filter_reply(found, NOW);
    assert!(
        matches!(found, StoreReply::Found { found, .. } if found == [Found::Record(fine.clone())])
    );
    let due = |record: &Record| DueRecord {
        record: Pinned::Record(record.clone()),
        due: NOW,
    };
    let due = policy.filter_reply(StoreReply::Due(records.iter().map(due).collect()), NOW);
    assert!(
        matches!(due, StoreReply::Due(due) if due.len() == 1 && due[0].record.key() == fine.key())
    );
    let fetched = policy.filter_reply(
        StoreReply::Fetched {
            records,
            more: false,
        },
        NOW,
    );
    assert!(matches!(fetched, StoreReply::Fetched { records, .. } if records == [fine]));
    assert!(policy.denies_key(denied.key()));
}

#[test]
fn a_validator_chooses_only_between_a_valid_record_and_a_newer_version() {
    let policy = policy("");
    let later = NOW + Duration::from_secs(3600);
    let may =
        |held: &Record, new: &Record| policy.may_replace(|| Some(held.as_raw().clone()), new, NOW);
    assert_eq!(
        may(&version(1, 1, b"draft"), &version(1, 2, b"final")),
        Ok(())
    );
    assert_eq!(
        may(&version(1, 2, b"final"), &version(1, 3, b"more")),
        Err(later)
    );
    // The validator is not asked about an older version, which the network's rules refuse.
    assert_eq!(
        may(&version(1, 2, b"final"), &version(1, 1, b"draft")),
        Ok(())
    );
    assert_eq!(
        policy.may_replace(|| None, &version(1, 1, b"x"), NOW),
        Ok(())
    );
    // An expired record may be replaced.
    let ended = || Some(version(1, 2, b"final").as_raw().clone());
    assert_eq!(
        policy.may_replace(ended, &version(1, 3, b"x"), later),
        Ok(())
    );
}

/// Panics for all values except "fine".
struct Panicking;

impl Validator for Panicking {
    fn admit(&self, record: &Record) -> Result<(), Refusal> {
        assert_eq!(record.value(), "fine", "another value");
        Ok(())
    }

    fn may_replace(&self, _: &Record, new: &Record) -> bool {
        new.value() == "fine" || panic!("another value")
    }
}

#[test]
fn a_panic_of_the_validator_is_a_refusal() {
    let policy = Policy::new(
        rules(),
        OptionalValidator(Some(Arc::new(Panicking))),
        DenyList::default(),
    );
    let fine = version(1, 3, b"fine");
    let held = version(1, 1, b"x");
    let newer = version(1, 2, b"y");
    for _ in 0..2 {
        let refusal = policy.admit(&newer).unwrap_err();
        assert!(refusal.to_string().contains("panicked"), "{refusal}");
        assert_eq!(policy.admit(&fine), Ok(()));
        let may = |new: &Record| policy.may_replace(|| Some(held.as_raw().clone()), new, NOW);
        assert_eq!((may(&newer), may(&fine)), (Err(held.expiry()), Ok(())));
    }
}

#[test]
fn refused_records_are_remembered_up_to_a_limit() {
    let mut refused = RefusedRecords::default();
    for mark in (0..2 * MAX_REFUSED as u128).flat_map(|mark| [mark, mark]) {
        refused.insert(mark, FOREVER);
    }
    assert_eq!(
        (refused.marks.len(), refused.order.len()),
        (MAX_REFUSED, MAX_REFUSED)
    );
    let last = 2 * MAX_REFUSED as u128 - 1;
    assert!(!refused.has(0, NOW) && refused.has(last, NOW));
    // The latest time counts.
    refused.insert(last, NOW);
    assert!(!refused.has(last, NOW));
}
