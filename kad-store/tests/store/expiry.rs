//! An expired record is absent for every decision, before its bytes are deleted.

use kad_core::driver::Due;
use kad_core::limits::Source;
use kad_core::protocol::{FindValue, Found, Want};
use kad_core::replication::summary::{Fingerprint, Prefix, listed_mark};
use kad_core::{Keypair, Record, StoreOp, StoreReply, UnixTime, Verdict};
use kad_store::answer;

use super::samples::{DAY, END, NOW, Samples, at, expiry_of};
use super::{Open, Put, Tested, rule, same, unlimited};

/// Reads the flushed store at a time.
struct View<'a> {
    store: &'a Tested,
    samples: &'a Samples,
    owner: Option<&'a Keypair>,
    now: UnixTime,
}

const fn view<'a>(store: &'a Tested, samples: &'a Samples, now: UnixTime) -> View<'a> {
    View {
        store,
        samples,
        owner: None,
        now,
    }
}

impl View<'_> {
    fn read(&self, op: &StoreOp) -> StoreReply {
        let damaged = |_: &_, damage| panic!("{damage}");
        answer::read(
            &self.store.0.reader(),
            op,
            self.owner.map_or(&[], std::slice::from_ref),
            self.samples.rules(),
            self.now,
            damaged,
        )
        .expect("read failed")
    }

    fn listed(&self, leased_only: bool) -> Vec<u128> {
        let segment = Prefix::ALL.into();
        let StoreReply::Listed(listed) = self.read(&StoreOp::List {
            segment,
            leased_only,
        }) else {
            panic!("another reply");
        };
        if !leased_only {
            let expected = Fingerprint::of(listed.iter().map(|held| (held.key(), held.mark())));
            same(
                &self.store.0.reader().fingerprint(segment).ok(),
                &Some(expected),
                "the fingerprint is that of the list",
            );
        }
        listed.iter().map(|held| held.mark()).collect()
    }

    fn lacks(&self, mark: u128) -> bool {
        let segment = Prefix::ALL.into();
        let marks = vec![mark];
        matches!(self.read(&StoreOp::Missing { segment, marks }), StoreReply::Missing(missing) if missing == [mark])
    }

    fn sends(&self, mark: u128) -> bool {
        let segment = Prefix::ALL.into();
        let marks = vec![mark];
        let fetched = self.read(&StoreOp::Fetch { segment, marks });
        matches!(fetched, StoreReply::Fetched { records, .. } if records.len() == 1)
    }

    fn served_expiry(&self, record: &Record) -> Option<UnixTime> {
        let query = FindValue {
            key: record.key(),
            kind: record.kind(),
            min_version: 0,
            after: None,
            until: None,
            want: Want::Record,
        };
        match self.read(&StoreOp::Get {
            operation: None,
            query,
        }) {
            StoreReply::Found { found, .. } => match found.first()? {
                Found::Record(record) => Some(record.expiry()),
                Found::Digest { .. } => None,
            },
            other => panic!("{other:?}"),
        }
    }

    fn due_expiries(&self) -> Vec<UnixTime> {
        let due = Due {
            within: Prefix::ALL,
            after: None,
            due_by: self.now,
            or_due_from: self.now + DAY,
            limit: 9,
        };
        match self.read(&StoreOp::Due(due)) {
            StoreReply::Due(due) => due.iter().map(|due| expiry_of(&due.record)).collect(),
            other => panic!("{other:?}"),
        }
    }
}

pub(super) fn versions(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    store.keep(&samples.signed_until(b"a", 2, Some(b"brief"), at(5)));
    let first = samples.signed(b"a", 1, Some(b"again"));
    let put = Put {
        expected: Some(0),
        ..Put::sent_by(&first, Source::new(1))
    };
    store.0.set_time(at(4));
    same(
        &store.put_with(put),
        &Verdict::Conflict { current: 2 },
        "a version counts until it expires",
    );
    store.flush();
    store.0.set_time(at(5));
    same(
        &store.put_with(put),
        &Verdict::Stored,
        "an expired version does not count",
    );
    store.flush();
    same(
        &store.expire(at(5), 9),
        &0,
        "the new version does not expire with the old one",
    );
}

pub(super) fn absent(samples: &Samples, open: Open<'_>) {
    let limits = unlimited().with_max_bytes(3000);
    let mut store = Tested(open(limits));
    let value = samples.numbered(1);
    let mark = listed_mark(samples.numbered(1).mark(), false);
    store.keep(&value);
    store.flush();
    drop(store);
    let mut store = Tested(open(limits));
    for (now, is_held) in [(END, false), (NOW, true), (END + DAY, false)] {
        store.0.set_time(now);
        let view = view(&store, samples, now);
        let seen = [
            view.listed(false) == [mark],
            !view.lacks(mark),
            view.sends(mark),
            view.served_expiry(&value).is_some(),
            store.usage().records == 1,
        ];
        same(
            &seen,
            &[is_held; 5],
            "all decisions agree on what has expired",
        );
    }
    let extend_ttl = |store: &mut Tested| {
        let verdict = store
            .0
            .extend_ttl(value.key(), END + DAY * 2, Source::new(1));
        verdict.ok()
    };
    same(
        &extend_ttl(&mut store),
        &Some(Verdict::Full),
        "an expired value is not republished, and takes space",
    );
    same(
        &store.expire(END, 9),
        &1,
        "the bytes wait for their deletion",
    );
    same(
        &extend_ttl(&mut store),
        &Some(Verdict::Wanted),
        "the deletion frees the space",
    );
}

pub(super) fn expiring(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let value = samples.immutable(b"value", at(4201));
    let [lasting, expiring] =
        [false, true].map(|is_expiring| listed_mark(value.mark(), is_expiring));
    store.keep(&value);
    store.flush();
    let early = view(&store, samples, NOW);
    same(
        &early.listed(false),
        &vec![lasting],
        "a value with more than 70 min is lasting",
    );
    rule(
        !early.lacks(lasting) && !early.lacks(expiring),
        "a lasting value covers both marks",
    );
    let late = view(&store, samples, at(1));
    same(
        &late.listed(false),
        &vec![expiring],
        "a value with 70 min is expiring",
    );
    rule(
        late.lacks(lasting) && !late.lacks(expiring),
        "an expiring value lacks the lasting replica",
    );
    rule(
        late.sends(lasting) && late.sends(expiring),
        "a FETCH ignores the expiring bit",
    );
    same(
        &store.0.extend_ttl(value.key(), END, Source::new(1)).ok(),
        &Some(Verdict::Stored),
        "a value is republished by its key",
    );
    same(
        &store.flushed(&value).source,
        &Source::new(1),
        "a republication counts for the subnet that republishes",
    );
    same(
        &view(&store, samples, at(1)).listed(false),
        &vec![lasting],
        "a republished value is lasting",
    );
    rule(
        view(&store, samples, at(1)).listed(true).is_empty(),
        "the value is not leased",
    );
    store.put_with(Put::leased(&value, NOW));
    store.flush();
    for now in [END + DAY, NOW - DAY * 30] {
        same(
            &view(&store, samples, now).listed(true),
            &vec![expiring],
            "a value that is served with an hour is expiring",
        );
    }
}

pub(super) fn leased(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let record = samples.signed_until(b"a", 2, Some(b"pinned"), END);
    let now = END + DAY;
    store.put_with(Put::leased(&record, at(1)));
    store.flush();
    store.0.set_time(now);
    same(
        &store.expire(now, 9),
        &0,
        "a leased signed record is not deleted",
    );
    let stranger = view(&store, samples, now);
    same(
        &stranger.due_expiries(),
        &vec![END],
        "an expired lease of another key is due as it is",
    );
    rule(
        stranger.served_expiry(&record).is_none() && stranger.listed(false).is_empty(),
        "peers would refuse it",
    );
    let keypair = Keypair::from_secret(&[7; 32]);
    let owner = View {
        owner: Some(&keypair),
        ..stranger
    };
    same(
        &owner.due_expiries(),
        &vec![now + DAY],
        "the owner signs an expired lease again",
    );
    same(
        &owner.served_expiry(&record),
        &Some(now + DAY),
        "the owner serves it immediately",
    );
    let older = samples.signed(b"a", 1, Some(b"older"));
    let brief = samples.signed_until(b"a", 1, Some(b"older"), END);
    let replayed = store.put_with(Put::sent_by(&brief, Source::new(1)));
    same(
        &replayed,
        &Verdict::Stale { current: 2 },
        "a peer cannot roll an expired lease back",
    );
    store.keep(&older);
}

pub(super) fn bounded(samples: &Samples, open: Open<'_>) {
    let max_bytes = 10 * 2048;
    let mut store = Tested(open(unlimited().with_max_bytes(max_bytes)));
    let value = |second: u64| samples.immutable(&second.to_be_bytes(), at(second + 1));
    for second in 0..100u64 {
        store.0.set_time(at(second));
        store.put_with(Put::new(&value(second)));
        rule(
            store.0.stored_bytes() <= max_bytes,
            "expired records count towards the limit",
        );
    }
    store.keep(&samples.immutable(&0_u64.to_be_bytes(), at(200)));
    same(&store.expire(at(99), 99), &8, "no put has evicted a record");
    store.keep(&value(99));
}

pub(super) fn protected(samples: &Samples, open: Open<'_>) {
    let mut store = Tested(open(unlimited()));
    let value = samples.immutable(b"value", END);
    let key = value.key();
    store.put_with(Put::leased(&value, NOW));
    store.0.protect(key, true).unwrap();
    store.0.stop_republishing(&value.slot(), false).unwrap();
    store.flush();
    drop(store);
    let mut store = Tested(open(unlimited()));
    let later = END + DAY;
    same(&store.expire(later, 9), &0, "a protected value stays");
    let seen = view(&store, samples, NOW);
    rule(
        seen.served_expiry(&value).is_none() && seen.listed(false).is_empty(),
        "the value has ended with its lease",
    );
    store.0.extend(key, END).unwrap();
    store.flush();
    same(
        &view(&store, samples, NOW).served_expiry(&value),
        &Some(END),
        "an extended value returns",
    );
    store.0.protect(key, false).unwrap();
    store.flush();
    same(&store.expire(later, 9), &1, "its protection has ended");
}
