//! Tests of the store's writer.

#[allow(dead_code, unreachable_pub, reason = "kad-test-support exports it too")]
mod observed;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;

use kad_core::record::Content;
use kad_core::{
    Duration, Keypair, NetworkId, Parameters, Record, RecordError, Rules, SignedVersion, UnixTime,
    Verdict,
};
use kad_store::{Limits, MemoryBackend, Reader};

use self::observed::{Call, Observed};
use super::*;
use crate::local_store::DenyList;
use crate::storage::hooks::StoreHooks;

fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("storage", &parameters), &parameters)
}

fn record_at(owner: u8, version: u64, value: &[u8]) -> Record {
    let now = UnixTime::system();
    let draft = SignedVersion {
        salt: b"salt",
        version,
        issued: now,
        expiry: now + Duration::from_secs(3600),
        value: Some(value),
    };
    Record::signed(&Keypair::from_secret(&[owner; 32]), &draft, &rules(), now).unwrap()
}

fn policy() -> Arc<Policy> {
    Arc::new(Policy::new(None, DenyList::default(), false))
}

fn start(store: Store, policy: Arc<Policy>, hooks: AllStoreHooks) -> Storage {
    let parts = StorageParts {
        store,
        calls: CallMonitor::default(),
        file: None,
        is_in_memory: false,
        policy,
        hooks,
        environment: Environment::default(),
    };
    Storage::start(parts, &Tasks::default())
}

fn storage() -> (Storage, Reader, Arc<Policy>) {
    let store = Store::in_memory(Limits::default());
    let reader = store.reader();
    let policy = policy();
    (start(store, policy.clone(), Arc::default()), reader, policy)
}

pub(crate) fn in_memory() -> Storage {
    storage().0
}

/// The verdicts on records of one write.
fn put(storage: &Storage, records: &[Record], own: bool) -> Vec<Verdict> {
    let (done, replies) = sync_channel(1);
    let entries = records.iter().cloned().map(StoreEntry::from).collect();
    let due = UnixTime::system();
    let origin = if own {
        Origin::Lease { due }
    } else {
        NOT_LEASED
    };
    assert!(storage.put(entries, origin, UnixTime::NEVER, move |reply| {
        done.send(reply).unwrap();
    }));
    match replies.recv().unwrap() {
        StoreReply::Put(verdicts) => verdicts,
        other => panic!("{other:?}"),
    }
}

const NOT_LEASED: Origin = Origin::Peer(Source::UNKNOWN);
const DENIED: Verdict = Verdict::Refused(RecordError::Denied);

#[tokio::test(flavor = "multi_thread")]
async fn versions_in_the_same_write_share_one_flush() {
    let (storage, ..) = storage();
    let versions: Vec<Record> = (1..=60)
        .map(|version| record_at(1, version, b"draft"))
        .collect();
    assert_eq!(put(&storage, &versions, false), [Verdict::Stored; 60]);
    assert_eq!(storage.stats().flushes, 1);
    storage.close().await;
}

#[tokio::test(start_paused = true)]
async fn the_next_due_time_of_a_lease_shares_the_flush_of_the_next_write() {
    let (storage, ..) = storage();
    let due = UnixTime::system();
    let republished = vec![record_at(1, 1, b"pinned").into()];
    assert!(storage.put(
        republished,
        Origin::Republished { due },
        UnixTime::NEVER,
        drop
    ));
    tokio::time::sleep(Duration::from_millis(1)).await;
    storage.update_meta(|_| Ok(())).await.unwrap();
    assert_eq!(storage.stats().flushes, 1);
    storage.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_removed_before_the_flush_does_not_prevent_an_older_version() {
    let (storage, ..) = storage();
    let held = record_at(1, 2, b"final");
    let older = record_at(1, 1, b"draft");
    assert_eq!(
        put(&storage, std::slice::from_ref(&held), false),
        [Verdict::Stored]
    );
    // The callback blocks the writer, so the following writes are in one batch.
    let (answering, is_answering) = sync_channel(0);
    let (open, opened) = sync_channel(0);
    let wait = move |_| {
        answering.send(()).unwrap();
        opened.recv().unwrap();
    };
    let entries = vec![record_at(2, 1, b"other").into()];
    assert!(storage.put(entries, NOT_LEASED, UnixTime::NEVER, wait));
    is_answering.recv().unwrap();
    let slots = vec![held.slot()];
    let remove = move |writer: &mut Writer| {
        writer.remove(&slots)?;
        Ok(StoreReply::Expired { more: false })
    };
    assert!(storage.send(Write::removal(remove, drop)));
    let (done, replies) = sync_channel(1);
    let sent = storage.put(
        vec![older.into()],
        NOT_LEASED,
        UnixTime::NEVER,
        move |reply| {
            done.send(reply).unwrap();
        },
    );
    assert!(sent);
    open.send(()).unwrap();
    let reply = replies.recv().unwrap();
    assert!(
        matches!(&reply, StoreReply::Put(verdicts) if verdicts[..] == [Verdict::Stored]),
        "{reply:?}"
    );
    assert_eq!(storage.stats().flushes, 3);
    storage.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_highest_sequence_number_wins() {
    let (storage, ..) = storage();
    let versions = [record_at(1, 2, b"final"), record_at(1, 3, b"more")];
    assert_eq!(put(&storage, &versions, false), [Verdict::Stored; 2]);
    storage.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_removes_exactly_the_records_on_the_new_deny_list_and_they_are_refused_from_then_on()
{
    let (storage, reader, policy) = storage();
    let environment = Environment::default();
    let hooks = AllStoreHooks::default();
    let network_rules = rules();
    let purge = || {
        purge(
            &storage,
            &reader,
            policy.denied(),
            &hooks,
            &network_rules,
            &environment,
        )
    };
    // More records than a page.
    let records: Vec<Record> = (0..2_500u32)
        .map(|n| {
            Record::immutable(
                &n.to_be_bytes(),
                UnixTime::system() + Duration::from_secs(60),
                &rules(),
                UnixTime::system(),
            )
        })
        .map(Result::unwrap)
        .collect();
    for some in records.chunks(100) {
        assert!(
            put(&storage, some, true)
                .iter()
                .all(Verdict::is_acknowledgement)
        );
    }
    let signed = [record_at(1, 1, b"one"), record_at(2, 1, b"two")];
    assert_eq!(put(&storage, &signed, false), [Verdict::Stored; 2]);
    assert_eq!(purge().await.unwrap(), 0);

    let mut list = DenyList::default();
    let denied: Vec<&Record> = records.iter().step_by(7).collect();
    denied.iter().for_each(|record| list.deny_key(record.key()));
    list.deny_publisher(Keypair::from_secret(&[2; 32]).node_id());
    policy.set_deny_list(list);
    assert_eq!(purge().await.unwrap(), denied.len() as u64 + 1);
    assert_eq!(
        storage.stats().records,
        (records.len() + 2 - denied.len() - 1) as u64
    );
    let is_held = |record: &Record| reader.get(&record.slot()).unwrap().is_some();
    assert!(
        records
            .iter()
            .enumerate()
            .all(|(n, record)| is_held(record) == (n % 7 != 0))
    );
    assert!(is_held(&signed[0]) && !is_held(&signed[1]));
    assert_eq!(
        put(&storage, &[denied[0].clone(), signed[1].clone()], true),
        [DENIED; 2]
    );
    storage.close().await;
    assert!(matches!(purge().await, Err(NodeError::Stopped)));
}

fn space(storage: &Storage) -> u64 {
    let (done, replies) = sync_channel(1);
    assert!(storage.space(Source::UNKNOWN, move |reply| done.send(reply).unwrap()));
    match replies.recv().unwrap() {
        StoreReply::Space(bytes) => bytes,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_space_accounts_for_writes_that_are_still_queued() {
    let (storage, ..) = storage();
    assert_eq!(space(&storage), 990_000_000);
    assert!(storage.put(
        vec![record_at(1, 1, b"x").into()],
        NOT_LEASED,
        UnixTime::NEVER,
        drop
    ));
    assert_eq!(space(&storage), 990_000_000 - 2048);
    storage.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_on_a_full_disk_removes_records_and_accepts_records_again_once_there_is_space() {
    let is_full = Arc::new(AtomicBool::new(false));
    let before = {
        let is_full = is_full.clone();
        move |_: &MemoryBackend, call: Call<'_>| match call {
            Call::Commit(commit)
                if is_full.load(Ordering::SeqCst)
                    && commit.changes.iter().any(|change| change.value.is_some()) =>
            {
                Err(io::Error::from(io::ErrorKind::StorageFull).into())
            }
            _ => Ok(()),
        }
    };
    let backend = Arc::default();
    let store = Store::open(Observed { backend, before }, Limits::default()).unwrap();
    let storage = start(store, policy(), Arc::default());
    let takes = |number: u8| {
        let (done, replies) = sync_channel(1);
        let entries = vec![record_at(number, 1, b"value").into()];
        assert!(
            storage.put(entries, NOT_LEASED, UnixTime::NEVER, move |reply| {
                done.send(reply).unwrap();
            })
        );
        matches!(replies.recv().unwrap(), StoreReply::Put(verdicts) if verdicts == [Verdict::Stored])
    };
    assert!(takes(1) && storage.error().is_none());
    is_full.store(true, Ordering::SeqCst);
    assert!(!takes(2) && !takes(3));
    assert!(storage.stats().is_failing);
    assert_eq!(space(&storage), 0);
    assert!(
        storage
            .error()
            .is_some_and(|error| error.to_string().contains("cannot access the disk"))
    );
    storage
        .remove(vec![record_at(1, 1, b"value").slot()])
        .await
        .unwrap();
    assert_eq!(storage.stats().records, 0);
    is_full.store(false, Ordering::SeqCst);
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while !takes(4) {
        assert!(
            std::time::Instant::now() < deadline,
            "the store does not accept records again"
        );
    }
    assert!(storage.error().is_none());
    storage.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_check_that_finds_damage_marks_the_store_as_failing_and_is_repeated_after_a_pause() {
    let damage = || StoreError::Corrupt {
        what: "a page".to_owned(),
    };
    let checks = Arc::new(AtomicUsize::new(0));
    let before = {
        let checks = checks.clone();
        move |_: &MemoryBackend, call: Call<'_>| match call {
            Call::Commit(commit) if !commit.changes.is_empty() => {
                if checks.fetch_add(1, Ordering::SeqCst) < 4 {
                    return Err(damage());
                }
                Ok(())
            }
            _ => Ok(()),
        }
    };
    let backend = Arc::default();
    let store = Store::open(Observed { backend, before }, Limits::default()).unwrap();
    let storage = start(store, policy(), Arc::default());
    storage.on_read_error(&Arc::new(StoreError::BatchFull));

    // The checks are after 0, 2, 6, 14 and 24 seconds.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(checks.load(Ordering::SeqCst), 3);
    assert!(storage.stats().is_failing);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(storage.error().is_none());
    storage.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_queue_is_bounded_in_bytes() {
    let (storage, ..) = storage();
    let (open, opened) = sync_channel::<()>(0);
    assert!(storage.space(Source::UNKNOWN, move |_| opened.recv().unwrap()));
    let record = record_at(1, 1, &[0; 60_000]);
    let write = || vec![StoreEntry::from(record.clone()); 10];
    let queued =
        (0..MAX_WAITING).take_while(|_| storage.put(write(), NOT_LEASED, UnixTime::NEVER, drop));
    assert_eq!(
        queued.count(),
        MAX_WAITING_BYTES / (10 * record.as_bytes().len())
    );
    open.send(()).unwrap();
    storage.remove(Vec::new()).await.unwrap();
    assert!(
        storage.put(write(), NOT_LEASED, UnixTime::NEVER, drop),
        "flushed records leave the queue"
    );
    storage.close().await;
}

fn value(content: Content, value: &[u8]) -> Record {
    let now = UnixTime::system();
    Record::with_content(
        content,
        value,
        now + Duration::from_secs(3600),
        &rules(),
        now,
    )
    .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_closed_network_stores_shared_entries_and_even_when_full() {
    let records = [
        value(Content::SHARED, b"\x03not JSON"),
        value(Content::PLAIN, b"data"),
    ];
    assert_eq!(
        put(&in_memory(), &records, false),
        [DENIED, Verdict::Stored]
    );
    let store = Store::in_memory(Limits::default().with_max_bytes(1));
    let full = start(store.with_shared_set(), policy(), Arc::default());
    assert_eq!(
        put(&full, &records, false),
        [Verdict::Stored, Verdict::Full]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_records_stay_while_any_application_forbids_their_deletion() {
    struct Guard(AtomicBool);

    impl StoreHooks for Guard {
        fn may_delete(&self, _: &Meta<'_>) -> Result<bool, StoreError> {
            Ok(self.0.load(Ordering::SeqCst))
        }
    }

    let guards = [false, true].map(|may_delete| Arc::new(Guard(may_delete.into())));
    let store = Store::in_memory(Limits::default());
    let reader = store.reader();
    let hooks = guards.iter().map(|guard| guard.clone() as _).collect();
    let storage = start(store, policy(), hooks);
    let record = value(Content::PLAIN, b"data");
    put(&storage, std::slice::from_ref(&record), false);
    for may_delete in [[false, true], [true, false], [true, true]] {
        for (guard, may_delete) in guards.iter().zip(may_delete) {
            guard.0.store(may_delete, Ordering::SeqCst);
        }
        let (done, replies) = sync_channel(1);
        let later = UnixTime::system() + Duration::from_secs(365 * 86_400);
        assert!(storage.expire(later, 10, move |reply| done.send(reply).unwrap()));
        replies.recv().unwrap();
        assert_eq!(reader.may_hold(record.key()), may_delete.contains(&false));
    }
}
