//! Which record stays in a slot, and what else the slot remembers.

use kad_core::driver::Origin;
use kad_core::record::{MAX_RECORD, MAX_SALT, MAX_SIGNED_VALUE, MAX_VALUE};
use kad_core::{Record, RecordError, Verdict};

use super::samples::{DAY, END, NOW, Samples, at, key};
use super::{Open, Put, Tested, rule, same, unlimited};

pub(super) fn immutable(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let short = samples.immutable(b"value", at(100));
    let long = samples.immutable(b"value", at(200));
    store.keep(&short);
    same(
        &store.flushed(&short).raw,
        short.as_raw(),
        "an immutable record is kept with its expiry",
    );
    same(
        &store.put(&long),
        &Verdict::Stored,
        "an immutable record with a later expiry is stored",
    );
    same(
        &store.flushed(&long).raw.expiry(),
        &at(200),
        "a longer TTL replaces a shorter one",
    );
    same(
        &store.put(&long),
        &Verdict::Unchanged,
        "the same record again changes nothing",
    );
    same(
        &store.expire(at(199), 10),
        &0,
        "the shorter TTL is removed from the index of expiries",
    );
    let put = Put::leased(&short, at(55));
    same(
        &store.put_with(put),
        &Verdict::Unchanged,
        "an immutable record that ends sooner changes nothing",
    );
    let stored = store.flushed(&short);
    same(
        &stored.raw.expiry(),
        &at(200),
        "a shorter TTL does not replace a longer one",
    );
    same(
        &stored.due,
        &at(55),
        "a put that changes nothing still sets the due time",
    );
    same(
        &store.usage().records,
        &1,
        "the same value with another expiry is no second record",
    );
}

pub(super) fn signed(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let record_at = |version, value: &[u8]| samples.signed(b"salt", version, Some(value));
    let old = record_at(5, b"old");
    let new = record_at(6, b"a");
    store.keep(&old);
    same(
        &store.put(&new),
        &Verdict::Stored,
        "a greater sequence number is stored",
    );
    let stale = Verdict::Stale { current: 6 };
    let put = Put::leased(&old, at(1));
    same(
        &store.put_with(put),
        &stale,
        "a smaller sequence number is stale before the flush",
    );
    let kept = store.flushed(&new);
    same(
        &kept.raw,
        new.as_raw(),
        "the greatest sequence number stays",
    );
    rule(
        kept.lease_ttl.is_none() && kept.due != at(1),
        "a stale record changes neither due time nor own",
    );
    same(
        &store.put(&old),
        &stale,
        "a smaller sequence number is stale after the flush",
    );
    same(
        &store.put(&new),
        &Verdict::Unchanged,
        "the same version changes nothing",
    );
    let rival = record_at(6, b"b");
    same(
        &store.put(&rival),
        &Verdict::Stored,
        "of equal sequence numbers the greater value is stored",
    );
    same(
        &store.put(&new),
        &stale,
        "of equal sequence numbers the smaller value is stale",
    );
    same(
        &store.flushed(&new).raw,
        rival.as_raw(),
        "of equal sequence numbers the greater value stays",
    );
    let other = samples.signed(b"other salt", 1, Some(b"old"));
    store.keep(&other);
    same(
        &store.flushed(&other).raw,
        other.as_raw(),
        "another salt is another slot",
    );
}

pub(super) fn provider(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let says = |number, issued| samples.provider(number, key(9), issued, Some(b"here"));
    store.keep(&says(1, 10));
    store.keep(&says(2, 5));
    same(
        &store.put(&says(1, 9)),
        &Verdict::Stale {
            current: at(10).as_secs(),
        },
        "an older announcement is stale",
    );
    same(
        &store.put(&says(1, 11)),
        &Verdict::Stored,
        "a newer announcement is stored",
    );
    same(
        &store.flushed(&says(1, 0)).raw,
        says(1, 11).as_raw(),
        "the newest announcement stays",
    );
    same(
        &store.flushed(&says(2, 0)).raw,
        says(2, 5).as_raw(),
        "each provider has a slot of its own",
    );
}

pub(super) fn tombstones(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let record_at = |version, value| samples.signed(b"", version, value);
    let deleted = record_at(4, None);
    store.keep(&record_at(3, Some(b"value")));
    same(
        &store.put(&deleted),
        &Verdict::Stored,
        "a tombstone replaces an older version",
    );
    same(
        &store.flushed(&deleted).raw,
        deleted.as_raw(),
        "a tombstone can be read",
    );
    let back = store.put(&record_at(3, Some(b"value")));
    same(
        &back,
        &Verdict::Stale { current: 4 },
        "what a tombstone deleted does not come back",
    );
    same(
        &store.put(&record_at(4, Some(b"value"))),
        &Verdict::Stale { current: 4 },
        "a tombstone wins a tie",
    );
    same(
        &store.put(&record_at(5, Some(b"value"))),
        &Verdict::Stored,
        "a newer version follows a tombstone",
    );
    let withdrawn = samples.provider(1, key(1), 8, None);
    store.keep(&withdrawn);
    same(
        &store.flushed(&withdrawn).raw,
        withdrawn.as_raw(),
        "a tombstone is stored where nothing was",
    );
    same(&store.usage().records, &2, "tombstones count");
}

pub(super) fn expected(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let record_at = |version| samples.signed(b"swap", version, Some(b"value"));
    let mut swap = |version, expected| {
        let record = record_at(version);
        store.put_with(Put {
            expected: Some(expected),
            ..Put::new(&record)
        })
    };
    same(
        &swap(2, 1),
        &Verdict::Stored,
        "a holder that has missed the expected version catches up",
    );
    same(
        &swap(3, 0),
        &Verdict::Conflict { current: 2 },
        "a held version is a conflict where none is expected",
    );
    same(
        &swap(3, 1),
        &Verdict::Conflict { current: 2 },
        "a later version than expected is a conflict",
    );
    same(
        &swap(3, 2),
        &Verdict::Stored,
        "the expected version is replaced",
    );
    same(
        &store.flushed(&record_at(3)).raw,
        record_at(3).as_raw(),
        "a conflict changes nothing",
    );
}

pub(super) fn own(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    store.0.set_time(NOW);
    let record_at = |version, ttl| samples.signed_until(b"own", version, Some(b"value"), NOW + ttl);
    let first = record_at(1, DAY);
    let second = record_at(2, DAY);
    let third = record_at(3, DAY / 2);
    let state = |store: &mut Tested| {
        let stored = store.flushed(&first);
        (stored.lease_ttl, stored.due)
    };
    let republished = |record, due| Put {
        origin: Origin::Republished { due },
        ..Put::new(record)
    };
    store.keep(&first);
    store.put_with(republished(&first, at(9)));
    same(
        &state(&mut store),
        &(None, Default::default()),
        "only a lease makes a record leased, and gives it a due time",
    );
    same(
        &store.put_with(Put::leased(&first, at(1))),
        &Verdict::Unchanged,
        "the same version changes nothing",
    );
    same(
        &state(&mut store),
        &(Some(DAY), at(1)),
        "a lease makes an unchanged record leased",
    );
    store.put(&first);
    store.keep(&second);
    same(
        &state(&mut store),
        &(Some(DAY), at(1)),
        "a put of others neither ends the lease of nor postpones a record",
    );
    store.put_with(republished(&second, END));
    same(
        &state(&mut store),
        &(Some(DAY), END),
        "republishing moves the due time",
    );
    store.keep(&third);
    same(
        &state(&mut store).1,
        &(NOW + DAY / 4),
        "a version that expires sooner is due before it expires",
    );
    store.put_with(Put::leased(&third, at(5)));
    same(
        &state(&mut store),
        &(Some(DAY), at(5)),
        "a leased record keeps the longest TTL",
    );
    store.remove(&third.slot());
    same(
        &store.put_with(republished(&third, END)),
        &Verdict::Unchanged,
        "republishing a removed lease changes nothing",
    );
    store.flush();
    rule(
        store.get(&third.slot()).is_none(),
        "republishing does not undo the removal of a lease",
    );
    store.keep(&third);
    rule(
        state(&mut store).0.is_none(),
        "the lease ends when the slot is removed",
    );
}

pub(super) fn remove(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let record = samples.signed(b"remove", 9, Some(b"value"));
    let slot = record.slot();
    rule(
        !store.remove(&slot),
        "nothing is removed where nothing is held",
    );
    store.keep(&record);
    rule(
        store.remove(&slot),
        "a record is removed before it is flushed",
    );
    rule(!store.remove(&slot), "what was removed is not there");
    store.flush();
    rule(
        store.get(&slot).is_none(),
        "what was removed before the flush is not read after it",
    );
    store.keep(&record);
    store.flush();
    rule(
        store.remove(&slot),
        "a record is removed after it was flushed",
    );
    rule(!store.remove(&slot), "what was removed is not there");
    store.keep(&samples.signed(b"remove", 1, Some(b"value")));
    rule(
        store.remove(&slot),
        "a record put after a removal is there to be removed",
    );
    store.flush();
    rule(
        store.get(&slot).is_none(),
        "what was removed is not read after the flush",
    );
    let all = super::Scan::all(10);
    rule(store.scan(all).is_empty(), "what was removed is in no scan");
    rule(
        store.scan(all.due_by(END)).is_empty(),
        "what was removed is not due",
    );
    same(
        &store.expire(END + samples.longest(), 10),
        &0,
        "what was removed does not expire",
    );
}

pub(super) fn bytes(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let mut records = Vec::new();
    for size in [
        0,
        1,
        3000,
        4095,
        4096,
        4097,
        61_440,
        MAX_VALUE - 1,
        MAX_VALUE,
    ] {
        let value = vec![0xa5; size];
        records.push(samples.immutable(&value, END));
        records.push(samples.signed(
            &size.to_be_bytes(),
            1,
            Some(&value[..size.min(MAX_SIGNED_VALUE)]),
        ));
        records.push(samples.provider(1, key(size as u64), 0, Some(&value[..size.min(1024)])));
    }
    records.push(samples.signed(&[1; MAX_SALT], 1, Some(&vec![2; MAX_SIGNED_VALUE])));
    let largest = samples.immutable(&vec![2; MAX_VALUE], END);
    same(
        &largest.as_bytes().len(),
        &MAX_RECORD,
        "the largest record is as large as kad-core says",
    );
    records.push(largest);
    let over = Record::immutable(&vec![0; MAX_VALUE + 1], END, samples.rules(), NOW);
    same(
        &over.err(),
        &Some(RecordError::TooLarge),
        "a larger record cannot be built",
    );
    for record in &records {
        store.keep(record);
    }
    store.flush();
    for record in &records {
        let stored = store.get(&record.slot());
        let raw = stored.map(|stored| stored.raw);
        rule(
            raw.as_ref() == Some(record.as_raw()),
            "what is read is what was put, at every size",
        );
        let verified = raw.map(|raw| Record::verify(raw, samples.rules(), NOW));
        rule(
            verified == Some(Ok(record.clone())),
            "what is read verifies",
        );
    }
}

pub(super) fn remove_damaged(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let record = samples.numbered(1);
    let remove_damaged = |store: &mut Tested| {
        let discarded = store.0.remove_damaged(&record.slot());
        discarded.expect("remove_damaged failed")
    };
    rule(
        !remove_damaged(&mut store),
        "what is not there is not removed",
    );
    store.keep(&record);
    rule(
        !remove_damaged(&mut store),
        "what is not flushed is not removed, as it is whole",
    );
    store.flush();
    rule(
        !remove_damaged(&mut store),
        "what can be read is not removed",
    );
    same(
        &store.flushed(&record).raw,
        record.as_raw(),
        "what was not removed is there",
    );
}
