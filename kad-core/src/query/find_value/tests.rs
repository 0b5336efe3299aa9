//! What a read takes from holders, and how far it follows their pages.

use alloc::vec;

use super::*;
use crate::lookup::LookupConfig;
use crate::{
    Announcement, Key, Keypair, NetworkId, NetworkKind, Parameters, Record, Rules, UnixTime,
};

/// A read of a node that stores nothing, and does not look beyond the k closest nodes.
pub(crate) fn client_read<A: Address>(
    request: FindValue,
    read: Read,
    defence: SybilDefence,
) -> FindValueTask<A> {
    let policy = ReadPolicy {
        now: crate::UnixTime::default(),
        operation: None,
        holder_id: None,
        coverage: Coverage::Full,
        quorum: None,
        k: 20,
        chunk_replicas: 5,
        network: NetworkKind::Open.policy(),
    };
    FindValueTask::new(
        request,
        read,
        defence,
        policy,
        Voters::new(policy.network, policy.k),
    )
}

/// Passes the only page of a peer, or of the local store.
fn answer(task: &mut FindValueTask<u32>, from: Option<Contact<u32>>, found: Vec<Found>) {
    let next = None;
    let coverage = Coverage::Full;
    let Some(peer) = from else {
        return task.on_store_reply(StoreReply::Found {
            found,
            next,
            coverage,
        });
    };
    let response = Response::Values {
        found,
        next,
        coverage,
        closer: Vec::new(),
        responder: None,
    };
    task.on_response(&peer, response).unwrap();
}

#[test]
fn a_count_of_replicas_accepts_no_records() {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
    let now = UnixTime::from_secs(100);
    let end = UnixTime::from_secs(200);
    let record = Record::immutable(b"value", end, &rules, now).unwrap();
    let request = FindValue {
        key: record.key(),
        kind: Kind::Immutable,
        min_version: 0,
        after: None,
        until: None,
        want: Want::Digest,
    };
    let task = client_read::<u32>(
        request,
        Read::CountReplicas,
        SybilDefence::new(request.key, 20, None),
    );
    assert_eq!(
        task.check(&[Found::Record(record.clone())]),
        Err(InvalidResponse)
    );
    let other = FindValue {
        key: Key::default(),
        want: Want::Record,
        ..request
    };
    let task = client_read::<u32>(other, Read::First, SybilDefence::new(other.key, 20, None));
    assert_eq!(task.check(&[Found::Record(record)]), Err(InvalidResponse));
}

/// Providers of one key, in the order of their ids.
fn providers(count: u8) -> (Key, Vec<Record>) {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
    let key = Key::default();
    let issued = UnixTime::from_secs(100);
    let provider = |number: u8| {
        let announcement = Announcement {
            version: issued.as_secs(),
            key,
            issued,
            expiry: issued + parameters.max_ttl,
            payload: Some(b"here"),
        };
        Record::provider(
            &Keypair::from_secret(&[number; 32]),
            &announcement,
            &rules,
            issued,
        )
        .unwrap()
    };
    let mut records: Vec<_> = (0..count).map(provider).collect();
    records.sort_by_key(|record| record.slot().subkey);
    (key, records)
}

/// Reads all pages of one holder, which answers what `page` says. Gives the records and how many
/// pages there were.
fn read(
    key: Key,
    after: Subkey,
    page: impl Fn(&FindValue) -> (Vec<Found>, Option<Subkey>),
) -> (Vec<Record>, usize) {
    let request = FindValue {
        key,
        kind: Kind::Provider,
        min_version: 0,
        after: Some(after),
        until: None,
        want: Want::Record,
    };
    let mut task = client_read::<u32>(
        request,
        Read::Providers(10_000),
        SybilDefence::new(key, 20, None),
    );
    task.on_store_reply(StoreReply::Failed);
    let holder = Contact::new(NodeId::from_limbs([9; 4]), 0);
    let mut asked = request;
    let mut pages = 0;
    loop {
        pages += 1;
        let (found, next) = page(&asked);
        task.on_values(Some(&holder), found, next);
        let Some((_, next)) = task.pages.last() else {
            return (task.versions.records().cloned().collect(), pages);
        };
        asked.after = Some(next.after);
        asked.until = Some(after);
        let mut lookup = Lookup::new(
            NodeId::default(),
            key,
            LookupConfig::new(20, 3),
            core::iter::empty(),
        );
        assert!(
            matches!(task.next(Some(&mut lookup), true), QueryAction::Ask(_, Request::FindValue(page)) if page == asked)
        );
    }
}

/// A page of an honest holder.
fn honest(records: &[Record], asked: &FindValue, limit: usize) -> (Vec<Found>, Option<Subkey>) {
    let mut page = records.to_vec();
    page.sort_by_key(|record| asked.page_position(record.slot().subkey));
    let more = page.len() > limit;
    page.truncate(limit);
    let next = page
        .last()
        .filter(|_| more)
        .map(|record| record.slot().subkey);
    (page.into_iter().map(Found::Record).collect(), next)
}

#[test]
fn a_read_wraps_around_once_wherever_it_begins() {
    let (key, records) = providers(50);
    let ids = records.iter().map(|record| record.slot().subkey);
    let starts = ids.chain([
        Subkey::NONE,
        Subkey::from_limbs([u64::MAX; 4]),
        Subkey::from_limbs([1 << 63; 4]),
    ]);
    for start in starts {
        for limit in [7, 10, 49, 50, 60] {
            let (found, pages) = read(key, start, |asked| honest(&records, asked, limit));
            let mut ids: Vec<_> = found.iter().map(|record| record.slot().subkey).collect();
            ids.sort_unstable();
            assert!(
                ids.iter()
                    .copied()
                    .eq(records.iter().map(|record| record.slot().subkey)),
                "{limit} a page"
            );
            assert!(
                pages <= 50usize.div_ceil(limit) + 1,
                "{pages} pages of {limit}"
            );
            // Where the last page ends with the very one where the first began, nothing is asked
            // twice.
            if ids.contains(&start) && 50usize.is_multiple_of(limit) {
                assert_eq!(pages, 50 / limit);
            }
        }
    }
}

#[test]
fn a_read_continues_after_pages_whose_records_have_all_expired() {
    let (key, records) = providers(50);
    let live = records[41].slot().subkey;
    // Nothing but one record of the fifty is alive.
    let (found, pages) = read(key, Subkey::NONE, |asked| {
        let (mut page, next) = honest(&records, asked, 10);
        page.retain(|found| matches!(found, Found::Record(record) if record.slot().subkey == live));
        (page, next)
    });
    let found: Vec<_> = found.iter().map(|record| record.slot().subkey).collect();
    assert_eq!(found, [live]);
    assert_eq!(
        pages, 6,
        "five, and the one that shows that it has gone round"
    );
    // A peer that returns empty pages cannot cause an endless loop either.
    let next = |asked: &FindValue| {
        let at = asked.after.unwrap_or_default().to_limbs()[0];
        Subkey::from_limbs([at + 1, 0, 0, 0])
    };
    let (found, pages) = read(key, Subkey::NONE, |asked| (Vec::new(), Some(next(asked))));
    assert_eq!((found.len(), pages), (0, MAX_PAGES + 1));
    let (_, pages) = read(key, Subkey::NONE, |asked| (Vec::new(), asked.after));
    assert_eq!(pages, 1);
}

#[test]
fn endless_pages_of_a_holder_are_read_until_they_wrap_around() {
    let (key, records) = providers(50);
    let start = Subkey::from_limbs([1 << 63; 4]);
    // Always one record, and always the next one.
    let endless = |asked: &FindValue| {
        let (found, _) = honest(&records, asked, 1);
        let Some(Found::Record(record)) = found.first() else {
            unreachable!("there are fifty");
        };
        let next = record.slot().subkey;
        (found, Some(next))
    };
    assert_eq!(read(key, start, endless).1, MAX_PAGES + 1);
    // Back and forth between two.
    let (found, pages) = read(key, start, |asked| {
        let first = asked.after == Some(start) || asked.after == Some(records[1].slot().subkey);
        let record = records[usize::from(!first)].clone();
        let next = record.slot().subkey;
        (vec![Found::Record(record)], Some(next))
    });
    assert!(found.len() <= 2 && pages <= 3, "{pages} pages");
}

#[test]
fn endless_pages_from_one_holder_do_not_starve_other_holders() {
    let (key, records) = providers(50);
    let request = FindValue {
        key,
        kind: Kind::Provider,
        min_version: 0,
        after: None,
        until: None,
        want: Want::Record,
    };
    let mut task = client_read::<u32>(
        request,
        Read::Providers(10_000),
        SybilDefence::new(key, 20, None),
    );
    let [liar, holder] = [8, 9].map(|n| Contact::new(NodeId::from_limbs([n; 4]), 0));
    let next = |n: usize| Some(Subkey::from_limbs([n as u64, 0, 0, 0]));
    task.on_values(Some(&liar), Vec::new(), next(1));
    for n in 2..100 {
        let Some((liar, page)) = task.pages.pop() else {
            break;
        };
        task.reading.push((liar.id, page));
        task.on_values(Some(&liar), Vec::new(), next(n));
    }
    let (found, next) = honest(&records, &request, 10);
    task.on_values(Some(&holder), found, next);
    let pages: Vec<_> = task.pages.iter().map(|(from, _)| from.id).collect();
    assert_eq!(pages, [holder.id]);
}

#[test]
fn a_quorum_counts_only_holders_among_the_closest_nodes() {
    let key = Key::default();
    let request = FindValue {
        key,
        kind: Kind::Signed,
        min_version: 0,
        after: None,
        until: None,
        want: Want::Digest,
    };
    let contact = |n: u64| Contact::new(NodeId::from_limbs([n, 0, 0, 0]), n as u32);
    let seeds = (1..=10).map(|n| contact(n).into());
    let config = LookupConfig::new(4, 3);
    // This node is farther from the key than four others.
    let holder_id = contact(7).id;
    let lookup = Lookup::new(holder_id, key, config, seeds);
    let defence = SybilDefence::new(key, 4, None);
    let mut task = client_read(request, Read::Quorum, defence);
    task.policy.holder_id = Some(holder_id);
    task.policy.k = 4;
    task.policy.quorum = Some(2);
    let hold = |task: &mut FindValueTask<u32>, from: Option<u64>| {
        let digest = Found::Digest {
            version: 1,
            digest: [0; 32],
        };
        let from = from.map(contact);
        answer(task, from, vec![digest]);
        task.has_enough_holders(&lookup)
    };
    assert!(!hold(&mut task, None), "its own replica");
    assert!(!hold(&mut task, Some(9)));
    assert!(!hold(&mut task, Some(8)));
    assert!(!hold(&mut task, Some(2)), "the first of the closest");
    assert!(hold(&mut task, Some(4)));
}

#[test]
fn one_holder_cannot_choose_all_providers() {
    let (key, records) = providers(60);
    let request = FindValue {
        key,
        kind: Kind::Provider,
        min_version: 0,
        after: None,
        until: None,
        want: Want::Record,
    };
    let holder = |n: u64| Contact::new(NodeId::from_limbs([n, 0, 0, 0]), n as u32);
    let seeds = (1..=10).map(|n| holder(n).into());
    let lookup = Lookup::new(NodeId::default(), key, LookupConfig::new(20, 3), seeds);
    let mut task = client_read::<u32>(
        request,
        Read::Providers(10),
        SybilDefence::new(key, 20, None),
    );
    for (n, own) in (1..).zip(records.chunks(10)) {
        assert!(!task.has_enough_holders(&lookup), "before holder {n}");
        answer(&mut task, Some(holder(n)), honest(own, &request, 10).0);
    }
    assert!(task.has_enough_holders(&lookup));
    assert_eq!(task.versions.records().count(), 60);
}
