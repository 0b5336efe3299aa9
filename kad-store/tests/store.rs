//! The rules that a store keeps: which record stays, which quotas apply, what a flush does. Each of
//! them is tested in memory and on disk; where a test opens its store again, it was dropped without
//! a flush, as by a crash.

mod expiry;
mod fingerprints;
mod flushing;
mod limits;
mod ordering;
mod paging;
mod samples;
mod timing;

use std::sync::Arc;

use kad_core::record::Slot;
use kad_core::{Record, UnixTime, Verdict};
use kad_store::{Limits, MemoryBackend, Page, Put, Reader, Scan, Store, StoredRecord, Usage};

use self::samples::Samples;

/// Opens the store of a test with these limits, at first or again.
type Open<'a> = &'a mut dyn FnMut(Limits) -> Store;

macro_rules! rules {
    ($($module:ident { $($rule:ident: $test:ident,)* })*) => {
        mod in_memory {
            $($(#[test]
            fn $rule() {
                super::run_in_memory(super::$module::$test);
            })*)*
        }

        #[cfg(feature = "redb")]
        mod in_redb {
            $($(#[test]
            fn $rule() {
                super::run_in_redb(super::$module::$test);
            })*)*
        }
    };
}

rules! {
    ordering {
        an_immutable_record_keeps_its_latest_expiry: immutable,
        the_greatest_version_of_a_signed_record_is_kept: signed,
        the_newest_record_of_a_provider_is_kept: provider,
        tombstones_are_kept_like_records: tombstones,
        an_expected_version_is_compared: expected,
        a_leased_record_stays_leased_until_it_is_removed: own,
        an_older_version_can_be_stored_after_a_removal: remove,
        records_of_all_sizes_round_trip: bytes,
        only_damaged_records_are_removed_as_damaged: remove_damaged,
    }
    timing {
        records_expire_in_order_up_to_a_limit: expiry,
        unflushed_records_expire_too: expiry_of_the_batch,
        leased_values_never_expire: expiry_of_leased,
        leased_values_are_republished_with_their_original_ttl: extension,
        due_records_are_found_by_their_latest_due_time: due,
    }
    paging {
        a_scan_includes_both_ends_of_its_range: ranges,
        a_scan_can_select_one_key_and_kind: slots_of,
        pages_neither_skip_nor_repeat_records: pages,
        a_page_of_large_records_ends_early: page_bytes,
        pages_read_during_writes_neither_skip_nor_repeat_records: while_writing,
    }
    fingerprints {
        fingerprints_match_the_records_of_their_segments: summaries,
        fingerprints_are_the_same_after_reopening: after_reopening,
    }
    flushing {
        readers_see_only_the_last_flush: visibility,
        usage_counts_the_stored_records: usage,
        the_last_flush_survives_an_unclean_stop: reopen,
        no_partial_change_survives_an_unclean_stop: atomic_flush,
        the_indexes_survive_an_unclean_stop: indexes,
    }
    limits {
        a_store_refuses_records_beyond_its_limit: records,
        a_store_refuses_bytes_beyond_its_limit: bytes,
        a_key_refuses_providers_beyond_its_limit: providers,
        lowered_limits_remove_no_records: lowered,
        small_signed_records_republications_and_removals_pass_a_full_store_and_a_full_disk: reserve,
        only_a_spent_withdrawal_is_evicted_from_a_full_key: withdrawals,
    }
    expiry {
        an_expired_version_does_not_block_a_new_one: versions,
        an_expired_value_is_absent_everywhere_and_returns_with_the_clock: absent,
        a_value_that_missed_its_republication_differs_before_it_expires: expiring,
        a_leased_signed_record_outlives_a_long_downtime: leased,
        expired_records_count_towards_the_limit_until_they_are_deleted: bounded,
        a_protected_value_is_absent_after_its_expiry_but_can_return: protected,
    }
}

fn run_in_memory(test: fn(&Samples, Open<'_>)) {
    let backend = Arc::new(MemoryBackend::default());
    let mut open = |limits| Store::open(backend.clone(), limits).expect("memory can be read");
    test(&Samples::new(), &mut open);
}

#[cfg(feature = "redb")]
fn run_in_redb(test: fn(&Samples, Open<'_>)) {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let mut open = |limits| {
        let backend =
            kad_store::RedbBackend::open(folder.path().join("records"), &Default::default());
        Store::open(backend.expect("the file can be opened"), limits).expect("the file can be read")
    };
    test(&Samples::new(), &mut open);
}

/// Panics with the rule unless it holds.
#[track_caller]
fn rule(holds: bool, rule: &str) {
    assert!(holds, "the store breaks a rule: {rule}");
}

/// Panics with the rule unless both are the same.
#[track_caller]
fn same<T: PartialEq + std::fmt::Debug>(found: &T, right: &T, rule: &str) {
    assert!(
        found == right,
        "the store breaks a rule: {rule}\n  found {found:?}\n  right {right:?}"
    );
}

fn unlimited() -> Limits {
    Limits::default()
        .with_max_bytes(u64::MAX)
        .with_max_subkeys(u32::MAX)
        .with_quotas(false)
}

/// The store under test, with every error a panic.
struct Tested(Store);

impl Tested {
    fn put(&mut self, record: &Record) -> Verdict {
        self.put_with(Put::new(record))
    }

    #[track_caller]
    fn put_with(&mut self, put: Put<'_>) -> Verdict {
        self.0.put(put).expect("put failed")
    }

    /// Puts a record that must be accepted.
    #[track_caller]
    fn keep(&mut self, record: &Record) {
        let verdict = self.put(record);
        same(
            &verdict,
            &Verdict::Stored,
            "a valid record within the limits is stored",
        );
    }

    #[track_caller]
    fn remove(&mut self, slot: &Slot) -> bool {
        self.0.remove(slot).expect("remove failed")
    }

    #[track_caller]
    fn expire(&mut self, now: UnixTime, limit: usize) -> usize {
        self.0.expire(now, limit).expect("expire failed")
    }

    #[track_caller]
    fn flush(&mut self) {
        self.0.flush().expect("flush failed");
    }

    #[track_caller]
    fn get(&self, slot: &Slot) -> Option<StoredRecord> {
        self.0.reader().get(slot).expect("get failed")
    }

    fn usage(&self) -> Usage {
        self.0.usage()
    }

    /// Flushes and gives what the slot of the record holds.
    #[track_caller]
    fn flushed(&mut self, record: &Record) -> StoredRecord {
        self.flush();
        let stored = self.get(&record.slot());
        stored.expect("the store breaks a rule: a flushed record can be read")
    }

    /// All pages of a scan. Panics if it has no end.
    #[track_caller]
    fn scan(&self, scan: Scan) -> Vec<StoredRecord> {
        scan_pages(&self.0.reader(), scan, |_| {})
    }
}

/// All records of a scan, calling `between` after each page.
#[track_caller]
fn scan_pages(
    reader: &Reader,
    mut scan: Scan,
    mut between: impl FnMut(&Page),
) -> Vec<StoredRecord> {
    const MAX_PAGES: usize = 5000;
    let mut records = Vec::new();
    for _ in 0..MAX_PAGES {
        let page = reader.scan(&scan).expect("scan failed");
        rule(
            page.records.len() <= scan.limit.max(1),
            "a page is no longer than its limit",
        );
        let after = scan.after;
        let mut last = after;
        for record in &page.records {
            rule(
                last.is_none_or(|last| record.slot > last),
                "records come in the order of their slots",
            );
            last = Some(record.slot);
        }
        between(&page);
        records.extend(page.records);
        match page.next {
            None => return records,
            Some(next) => {
                rule(
                    after.is_none_or(|after| next > after),
                    "the next page starts after the start of this one",
                );
                rule(
                    last.is_none_or(|last| next >= last),
                    "the next page starts after the last record of this one",
                );
                scan.after = Some(next);
            }
        }
    }
    panic!("the store breaks a rule: a scan terminates");
}
