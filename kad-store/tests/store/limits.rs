//! A full store: it refuses new records, keeps those it has, and accepts those that do not make it
//! larger.

use kad_core::Verdict;
use kad_core::limits::Source;
use kad_store::DiskBudget;

use super::samples::{DAY, END, NOW, Samples, key};
use super::{Open, Put, Scan, Tested, rule, same, unlimited};

pub(super) fn records(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited().with_max_bytes(3 * 2048 + 100)));
    let record_at = |version| samples.signed(b"one of three", version, Some(b"value"));
    store.keep(&record_at(1));
    store.keep(&samples.numbered(1));
    store.flush();
    store.keep(&samples.numbered(2));
    let late = samples.numbered(3);
    same(
        &store.put(&late),
        &Verdict::Full,
        "a record too many is refused, counting what is not flushed",
    );
    same(
        &store.put(&late),
        &Verdict::Full,
        "a refused record leaves no trace",
    );
    same(
        &store.put(&record_at(2)),
        &Verdict::Stored,
        "a new version is stored when all records are taken",
    );
    same(
        &store.put(&record_at(2)),
        &Verdict::Unchanged,
        "an unchanged record is acknowledged when full",
    );
    same(
        &store.put(&record_at(1)),
        &Verdict::Stale { current: 2 },
        "a stale record is called stale when full",
    );
    store.flush();
    rule(
        store.get(&late.slot()).is_none(),
        "a refused record is not there",
    );
    same(
        &store.usage().records,
        &3,
        "a full store holds as many records as it may",
    );
    store.remove(&record_at(1).slot());
    same(
        &store.put(&late),
        &Verdict::Stored,
        "a removal frees capacity immediately",
    );
    same(
        &store.put(&record_at(1)),
        &Verdict::Full,
        "and for one only",
    );
    same(&store.expire(END, 1), &1, "a record expires");
    same(
        &store.put(&record_at(1)),
        &Verdict::Stored,
        "an expiry frees capacity immediately",
    );
}

pub(super) fn bytes(samples: &Samples, open: Open<'_>) {
    let record_at = |salt: &[u8], version, size: usize| {
        samples.signed(salt, version, Some(&vec![0; size + 3000]))
    };
    let size = record_at(b"a", 1, 1000).as_bytes().len() as u64;
    // A hundredth is the reserve.
    let mut store = Tested(open(unlimited().with_max_bytes(2 * size + 2 * size / 99)));
    store.keep(&record_at(b"a", 1, 1000));
    let over = store.put(&record_at(b"b", 1, 1001));
    same(
        &over,
        &Verdict::Full,
        "a record of one byte too many is refused",
    );
    same(
        &store.put(&record_at(b"b", 1, 1000)),
        &Verdict::Stored,
        "a record that just fits is stored",
    );
    same(
        &store.usage().bytes,
        &(2 * size),
        "a full store holds as many bytes as it may",
    );
    store.flush();
    same(
        &store.put(&record_at(b"a", 2, 1001)),
        &Verdict::Full,
        "a new version that is larger is refused when full",
    );
    same(
        &store.put(&record_at(b"a", 2, 1000)),
        &Verdict::Stored,
        "a new version of the same size is stored when full",
    );
    same(
        &store.put(&record_at(b"a", 3, 500)),
        &Verdict::Stored,
        "a smaller new version is stored when full",
    );
    same(
        &store.put(&record_at(b"a", 4, 1001)),
        &Verdict::Full,
        "a new version may not grow beyond the limit",
    );
    same(
        &store.put(&record_at(b"a", 4, 1000)),
        &Verdict::Stored,
        "a new version may grow up to the limit",
    );
    let deleted = samples.signed(b"a", 5, None);
    same(
        &store.put(&deleted),
        &Verdict::Stored,
        "a tombstone is smaller than what it deletes",
    );
    same(
        &store.flushed(&deleted).raw,
        deleted.as_raw(),
        "what a full store acknowledged is there",
    );
}

pub(super) fn providers(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited().with_max_subkeys(3)));
    let says = |number, issued| samples.provider(number, key(5), issued, Some(b"here"));
    store.keep(&says(1, 0));
    store.keep(&says(2, 0));
    store.flush();
    store.keep(&says(3, 0));
    same(
        &store.put(&says(4, 0)),
        &Verdict::KeyFull,
        "a provider too many is refused, counting what is not flushed",
    );
    store.flush();
    same(
        &store.put(&says(4, 0)),
        &Verdict::KeyFull,
        "a provider too many is refused after the flush",
    );
    same(
        &store.put(&says(1, 1)),
        &Verdict::Stored,
        "a provider announces itself anew when the key is full",
    );
    same(
        &store.put(&samples.provider(4, key(6), 0, None)),
        &Verdict::Stored,
        "other keys are not full",
    );
    same(
        &store.put(&samples.numbered(1)),
        &Verdict::Stored,
        "other kinds are not full",
    );
    rule(store.remove(&says(2, 0).slot()), "a provider is removed");
    same(
        &store.put(&says(4, 0)),
        &Verdict::Stored,
        "a removal frees capacity immediately",
    );
    same(
        &store.put(&says(5, 0)),
        &Verdict::KeyFull,
        "and for one only",
    );
    store.flush();
    let scan = Scan::slots_of(key(5), kad_core::Kind::Provider, None, 10);
    same(
        &store.scan(scan).len(),
        &3,
        "a full key holds as many providers as it may",
    );
}

pub(super) fn lowered(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let record_at =
        |version, size: usize| samples.signed(b"lowered", version, Some(&vec![0; size + 3000]));
    store.keep(&record_at(1, 100));
    for i in 0..9 {
        store.keep(&samples.numbered(i));
    }
    store.flush();
    drop(store);
    let mut store = Tested(open(unlimited().with_max_bytes(100).with_max_subkeys(1)));
    same(
        &store.usage().records,
        &10,
        "lowered limits throw nothing away",
    );
    same(
        &store.put(&samples.numbered(99)),
        &Verdict::Full,
        "an over-full store lets in nothing new",
    );
    same(
        &store.put(&record_at(2, 101)),
        &Verdict::Full,
        "an over-full store lets nothing grow",
    );
    same(
        &store.put(&record_at(2, 100)),
        &Verdict::Stored,
        "an over-full store lets in new versions",
    );
    store.flush();
    same(
        &store.scan(Scan::all(100)).len(),
        &10,
        "lowered limits hide nothing",
    );
}

pub(super) fn reserve(samples: &Samples, open: Open<'_>) {
    let max_bytes = 200 * 2048;
    let mut store = Tested(open(unlimited().with_max_bytes(max_bytes)));
    let signed = |salt: u8, version, size| samples.signed(&[salt], version, Some(&vec![0; size]));
    same(
        &store.0.space(Source::new(1)),
        &(198 * 2048),
        "a sender may use all but the reserve",
    );
    store.keep(&signed(0, 1, 10));
    for number in 0..100 {
        store.put_with(Put::leased(&samples.numbered(number), NOW));
        store.put_with(Put::sent_by(
            &samples.numbered(100 + number),
            Source::new(1),
        ));
    }
    let usage = store.usage();
    same(
        &(usage.records, usage.leased_bytes),
        &(198, 99 * 2048),
        "leases count against the limit",
    );
    let is_full_but_for_one = |store: &mut Tested, round: u8| {
        same(
            &store.0.space(Source::UNKNOWN),
            &0,
            "a full store has no space",
        );
        let lease = store.put_with(Put::leased(&samples.numbered(999), NOW));
        same(
            &[lease, store.put(&signed(9, 1, 2048))],
            &[Verdict::Full; 2],
            "new data is refused",
        );
        let mut extend_ttl = |number| {
            store
                .0
                .extend_ttl(
                    samples.numbered(number).key(),
                    END + DAY * round.into(),
                    Source::new(2),
                )
                .ok()
        };
        same(
            &[extend_ttl(100), extend_ttl(999)],
            &[Some(Verdict::Stored), Some(Verdict::Full)],
            "only stored values are republished",
        );
        store.keep(&signed(round, 1, 1000));
        same(
            &store.put(&signed(9, 1, 10)),
            &Verdict::Full,
            "the reserve has an end",
        );
        store.keep(&signed(round, 2, 1500));
        store.keep(&samples.signed(&[round], 3, None));
    };
    store.keep(&signed(8, 1, 10));
    is_full_but_for_one(&mut store, 1);
    store.flush();
    drop(store);
    let mut store = Tested(open(unlimited()));
    store.0.set_disk_budget(DiskBudget {
        data: 0,
        small_signed: 2048,
    });
    is_full_but_for_one(&mut store, 2);
    same(
        &store.0.refusals().full_disk,
        &4,
        "refusals are counted by reason",
    );
}

pub(super) fn withdrawals(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited().with_max_subkeys(2)));
    let announced = |number| samples.provider(number, key(5), 0, Some(b"here"));
    let withdrawn = |number| samples.provider(number, key(5), 1, None);
    store.0.set_time(announced(1).issued().unwrap());
    store.keep(&announced(1));
    store.keep(&announced(2));
    store.keep(&withdrawn(2));
    store.keep(&announced(3));
    store.keep(&withdrawn(4));
    for refused in [announced(5), withdrawn(5)] {
        same(
            &store.put(&refused),
            &Verdict::KeyFull,
            "nothing is displaced while an announcement could return",
        );
    }

    store.0.set_time(announced(2).expiry());
    store.keep(&samples.provider(5, key(5), 2, Some(b"here")));
    store.flush();
    let held = [2, 4].map(|number| store.get(&withdrawn(number).slot()).is_some());
    same(&held, &[false, true], "the spent withdrawal has given way");
}
