use kad_core::driver::DueRecord;
use kad_core::protocol::Coverage;
use kad_core::{Duration, Keypair, NetworkId, Parameters, Rules, SignedVersion, UnixTime};

use super::*;
use crate::{VALIDATION_DEADLINE, Validator};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("policies", &parameters), &parameters)
}

fn record_at(owner: u8, version: u64, value: &[u8]) -> Record {
    let draft = SignedVersion {
        salt: b"salt",
        version,
        issued: NOW,
        expiry: NOW + Duration::from_secs(3600),
        value: Some(value),
    };
    Record::signed(&Keypair::from_secret(&[owner; 32]), &draft, &rules(), NOW).unwrap()
}

fn peer() -> Contact<NodeAddress> {
    let address = NodeAddress::new(&["11.0.0.1:4000".parse().unwrap()]).unwrap();
    Contact::new(kad_core::NodeId::from_limbs([7; 4]), address)
}

/// Accepts short values, and misbehaves for some words.
struct Short;

impl Validator for Short {
    async fn validate(&self, entry: &Entry, _: RecordOrigin) -> Decision {
        match &entry.value[..] {
            b"later" => Decision::Later,
            b"panic" => panic!("the validator fails"),
            b"hang" => std::future::pending().await,
            value if value.len() < 10 => Decision::Accept,
            _ => Decision::refuse("too long"),
        }
    }
}

fn policy(denied: &str) -> Policy {
    Policy::new(
        Some(GuardedValidator::new(Short)),
        denied.parse().unwrap(),
        false,
    )
}

#[tokio::test]
async fn refused_records_are_removed_from_a_store_request() {
    let policy = policy(&format!("key {}", record_at(3, 1, b"x").key()));
    let entries = [
        record_at(1, 1, b"fine"),
        record_at(2, 1, b"much too long"),
        record_at(3, 1, b"x"),
    ];
    let request = Request::Store {
        entries: entries.iter().cloned().map(Into::into).collect(),
        is_passed_on: false,
        deployment: None,
    };
    let Request::Store {
        entries: filtered, ..
    } = policy.filter_request(request, &peer()).await
    else {
        panic!("it is another request now")
    };
    assert_eq!(filtered[0].record, Ok(entries[0].clone()));
    assert_eq!(filtered[1].record, Err(RecordError::Denied));
    assert_eq!(filtered[2].record, Err(RecordError::Denied));
}

#[tokio::test]
async fn refused_records_are_removed_from_responses() {
    let policy = policy(&format!(
        "publisher {}",
        Keypair::from_secret(&[3; 32]).public()
    ));
    let fine = record_at(1, 1, b"fine");
    let long = record_at(2, 1, b"much too long");
    let denied = record_at(3, 1, b"x");
    let all = [&fine, &long, &denied];
    let values = Response::Values {
        coverage: Coverage::Full,
        found: all.into_iter().cloned().map(Found::Record).collect(),
        next: None,
        closer: Vec::new(),
        responder: None,
    };
    let Response::Values { found, .. } = policy.filter_response(values, &peer()).await else {
        panic!("it is another answer now")
    };
    assert_eq!(found, [Found::Record(fine.clone())]);
    let fetched = Response::Fetched {
        records: all.into_iter().cloned().collect(),
    };
    assert_eq!(
        policy.filter_response(fetched, &peer()).await,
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
        wanted(policy.filter_reply(missing())),
        [fine.as_raw().mark()]
    );
    policy.set_deny_list(DenyList::default());
    assert_eq!(wanted(policy.filter_reply(missing())).len(), 3);
}

#[test]
fn denied_records_still_in_the_store_are_neither_returned_nor_published() {
    let fine = record_at(1, 1, b"fine");
    let denied = record_at(3, 1, b"x");
    let policy = policy(&format!("key {}", denied.key()));
    let records = vec![fine.clone(), denied.clone()];
    let found = StoreReply::Found {
        coverage: Coverage::Full,
        found: records.iter().cloned().map(Found::Record).collect(),
        next: None,
    };
    let found = policy.filter_reply(found);
    assert!(
        matches!(found, StoreReply::Found { found, .. } if found == [Found::Record(fine.clone())])
    );
    let due = |record: &Record| DueRecord {
        record: Leased::Record(record.clone()),
        due: NOW,
    };
    let due = policy.filter_reply(StoreReply::Due(records.iter().map(due).collect()));
    assert!(
        matches!(due, StoreReply::Due(due) if due.len() == 1 && due[0].record.key() == fine.key())
    );
    let fetched = policy.filter_reply(StoreReply::Fetched {
        records,
        more: false,
    });
    assert!(matches!(fetched, StoreReply::Fetched { records, .. } if records == [fine]));
    assert!(policy.denies_key(denied.key()));
}

#[tokio::test(start_paused = true)]
async fn a_panic_and_a_timeout_postpone_a_record_which_is_fetched_again() {
    let policy = policy("");
    let mut postponed = policy.postponed();
    for value in [&b"later"[..], b"panic", b"hang"] {
        let record = record_at(1, 1, value);
        assert_eq!(
            policy.decide(&record, RecordOrigin::Application).await,
            Decision::Later
        );
        assert!(!postponed.has_changed().unwrap());

        let records = vec![record.clone(); 64];
        let began = tokio::time::Instant::now();
        let fetched = policy
            .filter_response(Response::Fetched { records }, &peer())
            .await;
        assert!(
            began.elapsed() <= VALIDATION_DEADLINE,
            "the records share one deadline"
        );
        assert_eq!(
            fetched,
            Response::Fetched {
                records: Vec::new()
            }
        );
        postponed.changed().await.unwrap();
        policy.on_repaired();
        let missing = policy.filter_reply(StoreReply::Missing(vec![record.mark()]));
        assert!(matches!(missing, StoreReply::Missing(marks) if marks.len() == 1));
    }
}

#[tokio::test]
async fn entries_of_the_shared_set_bypass_the_validator_only_in_a_closed_network() {
    let expiry = NOW + Duration::from_secs(60);
    let entry =
        Record::with_content(Content::SHARED, b"much too long", expiry, &rules(), NOW).unwrap();
    for has_shared_set in [false, true] {
        let policy = Policy::new(
            Some(GuardedValidator::new(Short)),
            DenyList::default(),
            has_shared_set,
        );
        let decision = policy.decide(&entry, RecordOrigin::Holder(peer().id)).await;
        assert_eq!(decision == Decision::Accept, has_shared_set);
    }
}

#[test]
fn a_validator_sees_a_pair_that_has_ended_when_it_is_written_as_a_deletion() {
    let writer = Keypair::from_secret(&[1; 32]);
    let ttl = Duration::from_secs(60);
    let mut pair =
        kad_core::record::next_key_value(None, b"key", Some(b"value"), ttl, &rules(), NOW);
    for (end, is_deletion) in [(UnixTime::default(), true), (NOW, true), (NOW + ttl, false)] {
        pair.end = end;
        let record = Record::key_value(&writer, &pair, &rules(), NOW).unwrap();
        assert_eq!(to_entry(&record).is_deletion, is_deletion);
    }
}

#[test]
fn refused_records_are_remembered_up_to_a_limit() {
    let mut refused = RecentMarks::default();
    for mark in (0..2 * MAX_MARKS as u128).flat_map(|mark| [mark, mark]) {
        refused.insert(mark);
    }
    assert_eq!(
        (refused.marks.len(), refused.order.len()),
        (MAX_MARKS, MAX_MARKS)
    );
    let last = 2 * MAX_MARKS as u128 - 1;
    assert!(!refused.marks.contains(&0) && refused.marks.contains(&last));
}
