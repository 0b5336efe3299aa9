//! The two times of a record: when it expires, and when it is due.

use kad_core::driver::Due;
use kad_core::replication::summary::Prefix;
use kad_core::{Duration, StoreOp, StoreReply, Verdict};
use kad_store::answer;

use super::samples::{DAY, NOW, Samples, at, expiry_of};
use super::{Open, Put, Scan, Tested, rule, same, unlimited};

pub(super) fn expiry(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    // Put in an order that is neither that of the expiries nor of the slots.
    let records: Vec<_> = (0..20u64)
        .map(|i| samples.immutable(&i.to_be_bytes(), at(1000 + (i * 7) % 20)))
        .collect();
    for record in &records {
        store.keep(record);
    }
    store.flush();
    same(
        &store.expire(at(999), 100),
        &0,
        "nothing ends before its time",
    );
    same(
        &store.expire(at(1004), 0),
        &0,
        "a limit of none removes none",
    );
    same(
        &store.expire(at(1000), 100),
        &1,
        "a record expires at its expiry",
    );
    same(
        &store.expire(at(1019), 4),
        &4,
        "no more than the limit are removed",
    );
    store.flush();
    for record in &records {
        let held = store.get(&record.slot()).is_some();
        same(
            &held,
            &(record.expiry() > at(1004)),
            "records that ended first are removed first",
        );
    }
    same(&store.usage().records, &15, "what expired is not counted");
    // A longer TTL moves a record in the index; a removal takes it out.
    let extended = &records[15]; // at(1005)
    let put = samples.immutable(&15u64.to_be_bytes(), at(5000));
    same(&store.put(&put), &Verdict::Stored, "a longer TTL is stored");
    rule(
        store.remove(&records[18].slot()),
        "a record can be removed before it ends",
    );
    same(
        &store.expire(at(4999), 100),
        &13,
        "what was republished or removed does not expire",
    );
    store.flush();
    rule(
        store.get(&extended.slot()).is_some(),
        "a republished record is still stored",
    );
    same(
        &store.expire(at(5000), 100),
        &1,
        "a republished record expires at its new expiry",
    );
    store.flush();
    same(&store.usage().records, &0, "in the end nothing is left");
    rule(
        store.scan(Scan::all(10)).is_empty(),
        "what expired is in no scan",
    );
}

pub(super) fn expiry_of_the_batch(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let ends = |number: u8, secs| samples.immutable(&[number], at(secs));
    let a = ends(1, 10);
    let b = ends(2, 20);
    let c = ends(3, 30);
    let d = ends(4, 40);
    store.keep(&b);
    store.keep(&d);
    store.flush();
    store.keep(&a);
    store.keep(&c);
    same(
        &store.expire(at(100), 3),
        &3,
        "flushed and unflushed records end alike",
    );
    store.flush();
    for (record, held) in [(&a, false), (&b, false), (&c, false), (&d, true)] {
        same(
            &store.get(&record.slot()).is_some(),
            &held,
            "flushed and unflushed records end in one order",
        );
    }
    store.keep(&a);
    same(&store.expire(at(10), 9), &1, "what is put again ends again");
    same(
        &store.expire(at(10), 9),
        &0,
        "what has ended does not end twice",
    );
}

pub(super) fn expiry_of_leased(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let kept = samples.immutable(b"kept", at(10));
    let of_others = samples.immutable(b"other", at(10));
    let signed = samples.signed(b"signed", 1, Some(b"value"));
    let deleted = samples.signed(b"deleted", 1, None);
    let own = |record| Put::leased(record, NOW);
    store.put_with(own(&kept));
    store.put_with(own(&signed));
    store.put_with(own(&deleted));
    store.put_with(Put::new(&of_others));
    let late = signed.expiry();
    same(
        &store.expire(late, 9),
        &2,
        "leased records do not expire before a flush, except for tombstones",
    );
    store.put_with(Put::new(&of_others));
    store.flush();
    same(
        &store.expire(late, 9),
        &1,
        "leased values do not expire after a flush",
    );
    store.flush();
    rule(
        store.get(&kept.slot()).is_some(),
        "a leased value stays until it is removed",
    );
    // Its expiry moves each time that it is published.
    let extended = samples.immutable(b"kept", at(20));
    store.put_with(own(&extended));
    store.flush();
    same(
        &store.expire(late, 9),
        &0,
        "a republished value does not expire",
    );
    store.remove(&kept.slot());
    store.put_with(Put::new(&of_others));
    store.put_with(Put::new(&kept));
    store.flush();
    same(
        &store.expire(late, 9),
        &2,
        "what was removed and comes from others expires",
    );
}

pub(super) fn extension(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let week = samples.longest();
    let value = samples.immutable(b"published", NOW + week);
    store.0.set_time(NOW);
    store.put_with(Put::leased(&value, NOW + DAY));
    // Each day the node republishes it, and notes the new expiry and due time some seconds later.
    for day in 1..=10 {
        store.flush();
        let now = NOW + DAY * day;
        let ask = Due {
            within: Prefix::ALL,
            after: None,
            due_by: now,
            or_due_from: now + week,
            limit: 10,
        };
        let reply = answer::read(
            &store.0.reader(),
            &StoreOp::Due(ask),
            &[],
            samples.rules(),
            now,
            |_, _| {},
        );
        let Ok(StoreReply::Due(due)) = reply else {
            panic!("{reply:?}");
        };
        same(&due.len(), &1, "a leased value is due each day");
        same(
            &expiry_of(&due[0].record),
            &(now + week),
            "a leased value is republished with the TTL that it was published with",
        );
        store.0.set_time(now + Duration::from_secs(5));
        store.put_with(Put::leased(
            &value.with_expiry(expiry_of(&due[0].record)),
            now + DAY,
        ));
    }
}

pub(super) fn due(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let records: Vec<_> = (0..50).map(|i| samples.numbered(i)).collect();
    for (record, i) in records.iter().zip(0..) {
        store.put_with(Put::leased(record, at(i)));
    }
    store.flush();
    let scan = |store: &Tested, secs| store.scan(Scan::all(7).due_by(at(secs)));
    rule(
        store.scan(Scan::all(7).due_by(NOW)).len() == 1,
        "a record is due at its due time",
    );
    let or_due_from = Scan::all(7).due_by(at(3)).or_due_from(at(48));
    same(
        &store.scan(or_due_from).len(),
        &6,
        "a record whose due time was set by a clock that was ahead is due as well",
    );
    let due = scan(&store, 19);
    same(
        &due.len(),
        &20,
        "all that is due is found, and nothing else",
    );
    rule(
        due.iter().all(|record| record.due <= at(19)),
        "what is not due is not found",
    );
    let few = records
        .iter()
        .map(|record| record.slot())
        .min()
        .expect("there are fifty");
    let range = Scan {
        last: few,
        ..Scan::all(7)
    };
    same(
        &store.scan(range.due_by(at(99))).len(),
        &1,
        "a due scan keeps to its range",
    );
    for record in &records[..10] {
        same(
            &store.put_with(Put::leased(record, at(1000))),
            &Verdict::Unchanged,
            "the same record changes nothing",
        );
    }
    store.put_with(Put::leased(&records[49], at(1)));
    store.flush();
    let due = scan(&store, 19);
    same(
        &due.len(),
        &11,
        "a due time set anew replaces the old one, later or sooner",
    );
    same(
        &scan(&store, 1000).len(),
        &50,
        "a record that was postponed is due later",
    );
    rule(
        due.iter()
            .all(|record| store.get(&record.slot).as_ref() == Some(record)),
        "get and scan agree",
    );
}
