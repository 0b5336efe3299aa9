//! A store on a remote database: second writers, late and lost commits, hanging calls, and round
//! trips.

mod copy;

use std::ops::Range;
use std::thread;

use kad_core::limits::Source;
use kad_core::replication::summary::Prefix;
use kad_core::{
    Duration, NetworkId, Parameters, Record, Rules, StoreOp, StoreReply, UnixTime, Verdict,
};
use kad_store::{
    Backend, Change, Commit, Deadlines, Limits, Put, Store, StoreError, Table, answer,
};
use kad_test_support::remote::{Fault, Remote, rows};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);
const HOUR: Duration = Duration::from_secs(3600);

fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("faults", &parameters), &parameters)
}

fn record(number: u64) -> Record {
    Record::immutable(&number.to_be_bytes(), NOW + HOUR, &rules(), NOW).unwrap()
}

fn take_over(database: &Remote) -> Store {
    Store::claim(database.clone(), Limits::default(), Duration::ZERO).unwrap()
}

fn write(store: &mut Store, numbers: Range<u64>) -> Result<(), StoreError> {
    for number in numbers {
        store.put(Put::new(&record(number)))?;
    }
    store.flush()
}

/// Changes a database without its store's notice.
fn tamper(database: &Remote, changes: &[Change]) {
    let next = database.version().unwrap();
    database
        .commit(Commit {
            expected: next,
            next,
            changes,
        })
        .unwrap();
}

/// Runs `work` while a store renews its claim.
fn while_in_use<T: Send>(store: &mut Store, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            store.heartbeat().unwrap();
            thread::sleep(Duration::from_millis(50));
        }
        work.join().unwrap()
    })
}

/// The index, the totals and the tables agree on this number of records.
#[track_caller]
fn assert_consistent(store: &Store, database: &Remote, records: u64) {
    let fresh = Store::open(database.connect(), Limits::default()).unwrap();
    let state = |store: &Store| {
        (
            store.usage(),
            store.reader().fingerprint(Prefix::ALL.into()).unwrap(),
        )
    };
    assert_eq!(state(store), state(&fresh));
    let mut rows = rows(database);
    rows.retain(|row| row.table != Table::Meta);
    assert_eq!(
        (store.usage().records, rows.len() as u64),
        (records, 3 * records)
    );
}

#[test]
fn no_commit_of_a_former_owner_takes_effect_in_100_rounds_of_kills_pauses_and_partitions() {
    let mut connection = Remote::default();
    let mut owner = take_over(&connection);
    for round in 0..100 {
        write(&mut owner, round..round + 1).unwrap();
        // A killed owner leaves a commit in flight. A paused owner has not flushed yet.
        let fault = [Some(Fault::DelaysCommits), None, Some(Fault::Refuses)][round as usize % 3];
        owner.put(Put::new(&record(1000))).unwrap();
        connection.set_fault(fault);
        if fault.is_some() {
            owner.flush().unwrap_err();
        }
        let next = connection.connect();
        let successor = take_over(&next);
        let version = next.version().unwrap();
        connection.set_fault(None);
        assert_eq!(connection.deliver(), 0);
        for result in [
            owner.flush(),
            write(&mut owner, 1000..1001),
            owner.check(),
            owner.release(),
        ] {
            assert!(
                matches!(result, Err(StoreError::Fenced)),
                "round {round}: {result:?}"
            );
        }
        assert_eq!(next.version().unwrap(), version);
        owner = successor;
        connection = next;
    }
    assert_consistent(&owner, &connection, 100);
}

#[test]
fn a_claim_is_refused_while_it_is_renewed_and_needs_no_wait_after_its_release() {
    let database = Remote::default();
    let claim = || Store::claim(database.connect(), Limits::default(), HOUR);
    let mut owner = claim().unwrap();
    assert!(matches!(
        while_in_use(&mut owner, claim),
        Err(StoreError::InUse)
    ));
    owner.release().unwrap();
    claim().unwrap();
}

#[cfg(feature = "redb")]
#[test]
fn the_embedded_store_writes_no_heartbeat_and_needs_no_takeover() {
    let folder = tempfile::tempdir().unwrap();
    let backend = kad_store::RedbBackend::open(folder.path().join("records"), &Default::default());
    let backend = std::sync::Arc::new(Deadlines::new(backend.unwrap()));
    let claim = || Store::claim(backend.clone(), Limits::default(), HOUR).unwrap();
    write(&mut claim(), 0..1).unwrap();
    let version = backend.version().unwrap();
    let mut store = claim();
    thread::sleep(Duration::from_secs(1));
    store.heartbeat().unwrap();
    store.release().unwrap();
    assert_eq!(backend.version().unwrap(), version);
}

#[test]
fn a_commit_that_takes_effect_after_it_was_given_up_rebuilds_the_index() {
    let database = Remote::default();
    let mut store = take_over(&database);
    database.set_fault(Some(Fault::DelaysCommits));
    write(&mut store, 0..10).unwrap_err();
    database.set_fault(None);
    store.flush().unwrap();
    assert_eq!(database.deliver(), 1);
    assert!(matches!(
        write(&mut store, 5..15),
        Err(StoreError::Conflict)
    ));
    write(&mut store, 5..15).unwrap();
    assert_eq!(store.rebuilds(), 1);
    assert_consistent(&store, &database, 15);
}

#[test]
fn lost_commits_rebuild_the_index_and_fail_the_writes_that_relied_on_them() {
    let database = Remote::default();
    let mut store = take_over(&database);
    write(&mut store, 0..100).unwrap();
    let standby = database.standby();
    store
        .update_meta(|meta| {
            meta.insert("row", "lost");
            Ok(())
        })
        .unwrap();
    write(&mut store, 100..300).unwrap();
    store
        .extend_ttl(record(200).key(), NOW + 2 * HOUR, Source::UNKNOWN)
        .unwrap();
    database.state().database = standby;
    assert!(matches!(store.check(), Err(StoreError::Conflict)));
    assert!(matches!(store.flush(), Err(StoreError::Conflict)));
    assert_eq!(store.update_meta(|meta| meta.get(b"row")).unwrap(), None);
    assert_eq!(store.rebuilds(), 1);
    assert_consistent(&store, &database, 100);
}

#[test]
fn stale_rows_of_the_expiry_index_are_removed_and_delete_no_record() {
    let database = Remote::default();
    let mut store = take_over(&database);
    write(&mut store, 0..600).unwrap();
    let mut stale = rows(&database);
    stale.retain(|row| row.table == Table::ByExpiry);
    for number in 0..300 {
        store
            .extend_ttl(record(number).key(), NOW + 9 * HOUR, Source::UNKNOWN)
            .unwrap();
        store.remove(&record(300 + number).slot()).unwrap();
    }
    store.flush().unwrap();
    tamper(&database, &stale);
    for _ in 0..3 {
        assert_eq!(store.expire(NOW + 2 * HOUR, 256).unwrap(), 0);
    }
    assert_consistent(&store, &database, 300);
    assert_eq!(store.expire(NOW + 9 * HOUR, 999).unwrap(), 300);
}

#[test]
fn republishing_500_values_takes_two_calls_for_each_request_and_no_body() {
    let database = Remote::default();
    let mut store = take_over(&database);
    write(&mut store, 0..500).unwrap();
    database.take_calls();
    let values = Vec::from_iter((0..500).map(|number| (record(number).key(), NOW + 2 * HOUR)));
    for request in values.chunks(64) {
        let op = StoreOp::ExtendTtl {
            values: request.to_vec(),
            source: Source::UNKNOWN,
        };
        let reply = answer::execute(&mut store, op, &rules(), NOW).unwrap();
        assert!(
            matches!(reply, StoreReply::Put(verdicts) if verdicts == vec![Verdict::Stored; request.len()])
        );
    }
    assert_eq!(
        database.take_calls(),
        [Some(Table::Entries), None].repeat(8)
    );
}

#[test]
fn a_store_of_another_format_is_refused_and_not_claimed() {
    let database = Remote::default();
    tamper(
        &database,
        &[Change {
            table: Table::Meta,
            key: "identity/format".into(),
            value: Some("99".into()),
        }],
    );
    let refused = Store::claim(database.clone(), Limits::default(), HOUR);
    assert!(matches!(
        refused,
        Err(StoreError::NewerFormat { found: 99, .. })
    ));
    assert_eq!(database.version().unwrap(), 0);
}

#[test]
fn hanging_calls_time_out_and_their_threads_are_bounded_but_a_slow_disk_is_awaited() {
    let [database, disk] = [(); 2].map(|()| Remote::default());
    database.set_fault(Some(Fault::Hangs));
    disk.set_fault(Some(Fault::Slow(Duration::from_millis(3200))));
    disk.state().is_exclusive = true;
    let backend = Deadlines::new(database.clone());
    thread::scope(|scope| {
        for _ in 0..64 {
            scope.spawn(|| assert!(matches!(backend.version(), Err(StoreError::Timeout))));
        }
        assert_eq!(Deadlines::new(disk).version().unwrap(), 0);
    });
    let refused = backend.commit(Commit {
        expected: 0,
        next: 1,
        changes: &[],
    });
    assert!(matches!(refused, Err(StoreError::Timeout)));
    assert_eq!(database.take_calls(), []);
    database.set_fault(None);
}
