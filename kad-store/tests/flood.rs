//! Floods of a store in an open network: nothing acknowledged is lost, and honest subnets
//! still get their quota.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use kad_core::limits::Source;
use kad_core::record::{Slot, next_key_value};
use kad_core::{
    Announcement, Contact, Duration, Key, Keypair, Kind, NetworkId, NodeId, Parameters, Record,
    Rules, UnixTime,
};
use kad_store::{Limits, MIN_COUNTED_BYTES, Put, Scan, Store};
use proptest::prelude::*;

const START: UnixTime = UnixTime::from_secs(1_800_000_000);
const DAY: Duration = Duration::from_secs(86_400);

/// The records that fit into the store.
const CAPACITY: u64 = 2000;

const HONEST: Source = Source::new(1);

fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("flood", &parameters), &parameters)
}

fn attackers() -> impl Iterator<Item = Source> + Clone {
    (100..160).map(Source::new)
}

/// A store with quotas, and what it has promised.
struct Open {
    store: Store,
    now: UnixTime,
    acknowledged: BTreeMap<Slot, UnixTime>,
    values: u64,
}

impl Open {
    fn new() -> Self {
        Self::with_capacity(CAPACITY)
    }

    fn with_capacity(records: u64) -> Self {
        let limits = Limits::default()
            .with_max_bytes(records * MIN_COUNTED_BYTES)
            .with_quotas(true);
        let mut store = Store::in_memory(limits);
        store.set_time(START);
        Self {
            store,
            now: START,
            acknowledged: BTreeMap::new(),
            values: 0,
        }
    }

    fn next_value(&mut self) -> Record {
        self.values += 1;
        Record::immutable(
            &self.values.to_be_bytes(),
            self.now + rules().max_ttl,
            &rules(),
            self.now,
        )
        .unwrap()
    }

    /// Whether a record is acknowledged.
    fn put(&mut self, record: &Record, source: Source) -> bool {
        let verdict = self.store.put(Put::sent_by(record, source)).unwrap();
        if !verdict.is_full() {
            assert!(verdict.is_acknowledgement(), "{verdict:?}");
            self.acknowledged.insert(record.slot(), record.expiry());
        }
        !verdict.is_full()
    }

    fn put_new(&mut self, source: Source) -> Option<Record> {
        let value = self.next_value();
        self.put(&value, source).then_some(value)
    }

    /// Writes the next version of a pair, or with `None` its deletion.
    fn put_pair(&mut self, name: usize, value: Option<&[u8]>, source: Source) -> bool {
        self.now = self.now + Duration::from_secs(1);
        self.store.set_time(self.now);

        let name = name.to_be_bytes();
        let version = next_key_value(None, &name, value, DAY, &rules(), self.now);
        let writer = Keypair::from_secret(&[1; 32]);
        let record = Record::key_value(&writer, &version, &rules(), self.now).unwrap();
        self.put(&record, source)
    }

    /// The number of records that count towards the quota of a source.
    fn records_of(&mut self, source: Source) -> usize {
        self.store.flush().unwrap();
        let page = self.store.reader().scan(&Scan::all(1000)).unwrap();
        page.records
            .iter()
            .filter(|record| record.source == source)
            .count()
    }

    fn extend_ttl(&mut self, value: &Record, source: Source) -> bool {
        self.put(&value.with_expiry(self.now + rules().max_ttl), source)
    }

    /// Stores values until all attackers are refused: one attacker after another, or one value of
    /// each in turn.
    fn flood(&mut self, is_interleaved: bool) -> Vec<Record> {
        let mut values = Vec::new();
        loop {
            let before = values.len();
            for source in attackers() {
                let turn = if is_interleaved { 1 } else { usize::MAX };
                values.extend(std::iter::from_fn(|| self.put_new(source)).take(turn));
            }
            if values.len() == before {
                return values;
            }
        }
    }

    /// Moves the clock, and checks all promises.
    fn wait(&mut self, duration: Duration) {
        self.now = self.now + duration;
        self.store.set_time(self.now);
        self.store.expire(self.now, usize::MAX).unwrap();
        self.store.flush().unwrap();
        self.acknowledged.retain(|_, expiry| *expiry > self.now);
        for (slot, expiry) in &self.acknowledged {
            let stored = self.store.reader().get(slot).unwrap();
            assert_eq!(stored.map(|stored| stored.raw.expiry()), Some(*expiry));
        }
        assert!(self.store.usage().records <= CAPACITY);
    }
}

#[test]
fn sixty_subnets_displace_nothing_and_leave_space_for_republications_and_new_senders() {
    for (is_interleaved, republishes_others) in
        [(false, false), (true, false), (false, true), (true, true)]
    {
        let mut open = Open::new();
        let honest: Vec<_> = (0..20).map(|_| open.put_new(HONEST).unwrap()).collect();
        let mut junk = Vec::new();
        for day in 0..9 {
            junk.extend(open.flood(is_interleaved));
            assert!(
                open.store.usage().records > CAPACITY * 3 / 4,
                "the flood fills the store"
            );
            assert!(
                open.put_new(Source::new(1000 + day)).is_some(),
                "a new sender on day {day}"
            );
            open.wait(DAY);
            junk.retain(|value| open.acknowledged.contains_key(&value.slot()));
            for (turn, value) in junk.iter().enumerate() {
                let holder = open
                    .store
                    .reader()
                    .get(&value.slot())
                    .unwrap()
                    .unwrap()
                    .source;
                let other = Source::new(100 + (turn as u64 + day) % 60);
                open.extend_ttl(value, if republishes_others { other } else { holder });
            }
            assert!(
                honest.iter().all(|value| open.extend_ttl(value, HONEST)),
                "republications on day {day}"
            );
        }
        open.wait(Duration::ZERO);
    }
}

#[test]
fn two_subnets_that_take_over_each_others_records_cannot_fill_the_store() {
    let mut open = Open::new();
    let first = Source::new(100);
    let second = Source::new(101);
    while let Some(value) = open.put_new(first) {
        open.now = open.now + Duration::from_secs(1);
        open.extend_ttl(&value, second);
    }
    assert!(open.store.space(HONEST) > CAPACITY * MIN_COUNTED_BYTES / 20);
}

/// The two quotas of one subnet: for its own writes, and for the records that it passes on.
fn sources_of_one_subnet() -> [Source; 2] {
    let peer = Contact::new(NodeId::default(), SocketAddr::from(([66, 0, 0, 1], 4000)));
    [Source::of(&peer), Source::passed_on_by(&peer)]
}

#[test]
fn a_subnet_that_passes_on_the_deletions_of_its_own_pairs_gains_no_space() {
    let [direct, passed_on] = sources_of_one_subnet();
    let mut open = Open::with_capacity(100);

    for name in 0..100 {
        if open.put_pair(name, Some(b"x"), direct) {
            assert!(open.put_pair(name, None, passed_on));
        }
    }

    assert_eq!(open.store.usage().records, 38);
    assert!(open.put_new(HONEST).is_some());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Each pair gets the same sequence of versions, so any gain of that sequence adds up.
    #[test]
    fn no_sequence_of_writes_and_deletions_takes_a_subnet_beyond_an_equal_quota(
        versions in prop::collection::vec((0..2_usize, any::<bool>()), 1..6),
    ) {
        let sources = sources_of_one_subnet();
        let mut open = Open::with_capacity(30);

        for name in 0..30 {
            for &(sender, has_value) in &versions {
                let value = has_value.then_some(b"x".as_slice());
                open.put_pair(name, value, sources[sender]);
            }
        }

        for source in sources {
            prop_assert!(open.records_of(source) <= 15);
        }
        prop_assert!(open.put_new(HONEST).is_some());
    }
}

#[test]
fn a_subnet_that_sends_the_values_of_a_publisher_first_gains_nothing() {
    let mut open = Open::new();
    let values: Vec<_> = (0..20)
        .map(|_| open.put_new(Source::new(100)).unwrap())
        .collect();
    assert!(values.iter().all(|value| open.put(value, HONEST)));
    open.flood(false);
    open.wait(DAY);
    for value in &values {
        assert!(
            !open.extend_ttl(value, Source::new(100)),
            "the attacker is beyond its quota"
        );
        assert!(open.extend_ttl(value, HONEST));
    }
    open.wait(rules().max_ttl - Duration::from_secs(1));
    assert_eq!(open.store.usage().records, 20);
}

#[test]
fn a_flood_of_providers_displaces_none_and_leaves_space_for_other_subnets() {
    let key = Key::from_limbs([7, 7, 7, 7]);
    let announcement = |number: u64, issued: UnixTime| {
        let mut secret = [1; 32];
        secret[..8].copy_from_slice(&number.to_be_bytes());
        let announcement = Announcement {
            version: issued.as_secs(),
            key,
            issued,
            expiry: issued + DAY,
            payload: Some(b"here"),
        };
        Record::provider(
            &Keypair::from_secret(&secret),
            &announcement,
            &rules(),
            issued,
        )
        .unwrap()
    };
    let mut open = Open::new();
    assert!((0..20).all(|number| open.put(&announcement(number, START), Source::new(1 + number))));
    let flood = (100..400)
        .filter(|number| open.put(&announcement(*number, START), Source::new(100 + number % 5)));
    assert!((100..200).contains(&flood.count()));
    open.wait(DAY / 2);
    let now = open.now;
    assert!((0..50).all(|number| open.put(&announcement(number, now), Source::new(1 + number))));
    open.wait(DAY / 2);
    let page = open
        .store
        .reader()
        .scan(&Scan::slots_of(key, Kind::Provider, None, 1000));
    assert_eq!(page.unwrap().records.len(), 50);
}

#[test]
fn a_read_repair_uses_the_quota_of_the_holder_that_has_sent_the_record() {
    let mut open = Open::with_capacity(100);
    let holder = Source::new(2);
    for _ in 0..100 {
        let value = open.next_value();
        let mut put = Put::sent_by(&value, holder);
        put.origin = kad_core::driver::Origin::ReadRepair(holder);
        open.store.put(put).unwrap();
    }
    assert_eq!(open.records_of(holder), 37);
    assert_eq!(open.records_of(Source::UNKNOWN), 0);
}
