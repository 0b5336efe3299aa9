//! The client in a simulated DHT whose nodes know all other nodes, or lie.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use bendy::decoding::{Decoder, Object};
use proptest::prelude::*;

use super::item::string;
use super::krpc::{Query, Response, dictionary, integer};
use super::*;
use crate::wire::Scope;
use crate::{Duration, Instant, Keypair, Now};

const CLIENT: &str = "81.2.3.4:5555";
const ROUND_TRIP: Duration = Duration::from_millis(20);

/// The keys of a query and of its arguments, with strings and digits as values.
type Fields = BTreeMap<&'static str, Vec<u8>>;
/// The keys of a response, with bencoded values.
type Results = Vec<(&'static str, Vec<u8>)>;
/// Changes the results of a node before they are sent.
type Lie = fn(&Fields, &mut Results);

#[derive(Default)]
struct Node {
    id: [u8; 20],
    is_dead: bool,
    is_full: bool,
    peers: Vec<Vec<u8>>,
    item: Results,
}

struct Dht {
    client: Client,
    now: Now,
    nodes: BTreeMap<SocketAddr, Node>,
    lie: Lie,
    /// A node that names itself with a closer id in each answer, beside made-up nodes; and its
    /// answers so far.
    sybil: Option<(SocketAddr, u8)>,
    /// All queries, with their destinations.
    sent: Vec<(SocketAddr, Fields)>,
    arriving: VecDeque<(Instant, SocketAddr, Vec<u8>)>,
}

fn compact(address: SocketAddr) -> Vec<u8> {
    let ip = match address.ip() {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    };
    [ip, address.port().to_be_bytes().to_vec()].concat()
}

fn fields(object: Object<'_, '_>, all: &mut Fields) {
    let known = "id implied_port info_hash k port q ro salt seq sig t target token v y";
    let mut pairs = object.try_into_dictionary().unwrap();
    while let Some((key, value)) = pairs.next_pair().unwrap() {
        let name = || {
            known
                .split(' ')
                .find(|name| name.as_bytes() == key)
                .unwrap()
        };
        match value {
            Object::Bytes(bytes) => drop(all.insert(name(), bytes.to_vec())),
            Object::Integer(digits) => drop(all.insert(name(), digits.into())),
            arguments => fields(arguments, all),
        }
    }
}

fn response(transaction: &[u8], results: Results) -> Vec<u8> {
    dictionary(vec![
        ("ip", string(&compact(CLIENT.parse().unwrap()))),
        ("r", dictionary(results)),
        ("t", string(transaction)),
        ("y", string(b"r")),
    ])
}

fn replace(results: &mut Results, key: &'static str, value: Vec<u8>) {
    results.retain(|(other, _)| *other != key);
    results.push((key, value));
}

impl Dht {
    /// A bootstrapped client among nodes in networks of their own, whose ids are valid if
    /// `is_valid` says so.
    fn new(count: u8, is_v6: bool, is_valid: fn(u8) -> bool) -> Self {
        let node = |number: u8| {
            let ip = if is_v6 {
                IpAddr::from([0x2a00 + u16::from(number), 1, 0, 0, 0, 0, 0, 1])
            } else {
                IpAddr::from([11, number, number, 1])
            };
            let id = Id::sha1(&[&[number]]);
            let Id(id) = if is_valid(number) {
                id.for_address(ip)
            } else {
                id
            };
            (
                SocketAddr::new(ip, 6881),
                Node {
                    id,
                    ..Node::default()
                },
            )
        };
        let mut dht = Self {
            client: Client::new(Scope::Global, [7; 32], Now::default()),
            now: Now::default(),
            nodes: (0..count).map(node).collect(),
            lie: |_, _| {},
            sybil: None,
            sent: Vec::new(),
            arriving: VecDeque::new(),
        };
        let entry = *dht.nodes.keys().next().unwrap();
        assert_eq!(
            dht.run(|client, now| client.bootstrap(now, &[entry])).len(),
            1
        );
        dht
    }

    /// All nodes, dead ones too, closest first.
    fn closest(&self, target: &[u8]) -> Vec<SocketAddr> {
        let distance =
            |id: [u8; 20]| -> Vec<u8> { id.iter().zip(target).map(|(a, b)| a ^ b).collect() };
        let mut addresses: Vec<_> = self.nodes.keys().copied().collect();
        addresses.sort_by_cached_key(|address| distance(self.nodes[address].id));
        addresses
    }

    fn serve(&mut self, to: SocketAddr, query: &Fields) -> Option<Vec<u8>> {
        let target = query.get("target").or_else(|| query.get("info_hash"));
        let closest = self.closest(target.unwrap_or_else(|| &query["id"]));
        let named = closest.iter().filter(|other| **other != to).take(8);
        let named: Vec<_> = named
            .flat_map(|at| [self.nodes[at].id.to_vec(), compact(*at)])
            .collect();
        let node = self.nodes.get_mut(&to).filter(|node| !node.is_dead)?;
        let nodes_key = if to.is_ipv4() { "nodes" } else { "nodes6" };
        let mut results = vec![
            ("id", string(&node.id)),
            (nodes_key, string(&named.concat())),
        ];
        results.extend((!node.is_full).then(|| ("token", string(&compact(to)))));
        match &query["q"][..] {
            b"get_peers" => {
                results.push(("values", [&b"l"[..], &node.peers.concat(), b"e"].concat()));
            }
            b"get" => results.extend(node.item.clone()),
            b"announce_peer" => {
                assert_eq!(
                    (&query["token"], &query["implied_port"][..]),
                    (&compact(to), &b"1"[..])
                );
                node.peers.push(string(&compact(CLIENT.parse().unwrap())));
            }
            b"put" => {
                assert_eq!(query["token"], compact(to));
                node.item = ["k", "sig", "v"]
                    .map(|key| (key, string(&query[key])))
                    .into();
                node.item
                    .push(("seq", [b"i", &query["seq"][..], b"e"].concat()));
            }
            _ => {}
        }
        if let Some((_, answers)) = self
            .sybil
            .as_mut()
            .filter(|(at, _)| *at == to && query["q"] == b"get_peers")
        {
            *answers += 1;
            let id = |number: u8| {
                [
                    &HASH.0[..18],
                    &[HASH.0[18] ^ !*answers, HASH.0[19] ^ number],
                ]
                .concat()
            };
            let made_up = (1..16).flat_map(|number| {
                [
                    id(number),
                    compact(([13, *answers, number, 1], 6881).into()),
                ]
            });
            let named: Vec<_> = [id(0), compact(to)].into_iter().chain(made_up).collect();
            replace(&mut results, "nodes", string(&named.concat()));
            node.id.copy_from_slice(&id(0));
        }
        (self.lie)(query, &mut results);
        Some(response(&query["t"], results))
    }

    /// Runs until an operation has finished, or until a time without one.
    fn run_until(&mut self, operation: Option<OperationId>, until: Instant) -> Vec<Answer> {
        while self.now.monotonic < until {
            while let Some(output) = self.client.poll_output() {
                match output {
                    Output::Send { to, datagram } => {
                        let mut query = Fields::new();
                        fields(
                            Decoder::new(&datagram).next_object().unwrap().unwrap(),
                            &mut query,
                        );
                        let at = self.now.monotonic + ROUND_TRIP;
                        let response = self.serve(to, &query);
                        self.arriving
                            .extend(response.map(|response| (at, to, response)));
                        self.sent.push((to, query));
                    }
                    Output::Finished { id, answers } if Some(id) == operation => return answers,
                    Output::Finished { .. } => {}
                }
            }
            let due = self.client.poll_timeout();
            if let Some((at, from, datagram)) = self.arriving.pop_front_if(|(at, ..)| *at <= due) {
                self.now.monotonic = at;
                self.client.handle_datagram(self.now, from, &datagram);
            } else {
                self.now.monotonic = due.max(self.now.monotonic);
                self.client.handle_timeout(self.now);
            }
        }
        assert_eq!(operation, None, "the operation has not finished");
        Vec::new()
    }

    fn run(&mut self, start: impl FnOnce(&mut Client, Now) -> OperationId) -> Vec<Answer> {
        let operation = start(&mut self.client, self.now);
        self.run_until(
            Some(operation),
            self.now.monotonic + Duration::from_secs(61),
        )
    }

    /// Announces the client; returns the nodes that took it.
    fn announce(&mut self, info_hash: Id) -> Vec<SocketAddr> {
        let closest = self.run(|client, now| client.get_peers(now, info_hash));
        let holders = self.run(|client, now| client.announce(now, info_hash, None, &closest));
        holders.iter().map(|holder| holder.address).collect()
    }
}

const HASH: Id = Id([0x55; 20]);

#[test]
fn queries_are_encoded_as_in_bep_5_and_marked_as_read_only() {
    let query = Query::GetPeers(Id(*b"mnopqrstuvwxyz123456"));
    assert_eq!(
        query.encode(*b"aaaa", Id(*b"abcdefghij0123456789")),
        b"d1:ad2:id20:abcdefghij01234567899:info_hash20:mnopqrstuvwxyz123456e1:q9:get_peers2:roi1e1:t4:aaaa1:y1:qe"
    );
}

#[test]
fn an_announcement_reaches_the_eight_closest_available_nodes_in_both_families() {
    for is_v6 in [false, true] {
        let mut dht = Dht::new(200, is_v6, |_| true);
        let closest = dht.closest(&HASH.0);
        assert_eq!(dht.announce(HASH), closest[..8]);
        dht.nodes.get_mut(&closest[0]).unwrap().is_dead = true;
        dht.nodes.get_mut(&closest[1]).unwrap().is_full = true;
        let holders = dht.announce(HASH);
        assert_eq!((&holders[..7], holders.len()), (&closest[2..9], 8));
    }
}

#[test]
fn nodes_with_ids_of_their_choice_cannot_take_all_replicas() {
    let mut dht = Dht::new(16, false, |number| number % 2 == 0);
    let invalid = dht
        .nodes
        .iter_mut()
        .filter(|(at, node)| !Id(node.id).is_valid_at(at.ip()));
    for (number, (_, node)) in invalid.enumerate() {
        node.id = HASH.0;
        node.id[19] = number as u8;
    }
    let answers = dht.run(|client, now| client.get_peers(now, HASH));
    let is_valid = |answer: &Answer| answer.id.is_valid_at(answer.address.ip());
    assert!(!answers[..8].iter().any(is_valid) && answers.iter().any(is_valid));
    let holders = dht.run(|client, now| client.announce(now, HASH, None, &answers));
    assert_eq!(holders.len(), answers.len());
}

#[test]
fn the_id_of_the_client_follows_its_external_address() {
    let mut dht = Dht::new(30, false, |_| true);
    let answers = dht.run(|client, now| client.get_peers(now, HASH));
    let own: SocketAddr = CLIENT.parse().unwrap();
    assert_eq!(Answer::observed_by_most(&answers), Some(own));
    let is_valid =
        |(_, query): &(_, Fields)| Id(query["id"][..].try_into().unwrap()).is_valid_at(own.ip());
    assert!(!is_valid(&dht.sent[0]) && is_valid(dht.sent.last().unwrap()));
}

#[test]
fn a_signed_item_is_read_back_and_a_forged_one_is_not() {
    let mut dht = Dht::new(50, false, |_| true);
    let item = Item::signed(&Keypair::from_secret(&[1; 32]), b"salt", 7, b"value").unwrap();
    let closest = dht.run(|client, now| client.get(now, item.target(), b"salt"));
    assert_eq!(
        dht.run(|client, now| client.put(now, &item, &closest))
            .len(),
        8
    );
    let mut read = |lie| -> Vec<Item> {
        dht.lie = lie;
        let answers = dht.run(|client, now| client.get(now, item.target(), b"salt"));
        answers
            .into_iter()
            .filter_map(|answer| answer.item)
            .collect()
    };
    assert_eq!(read(|_, _| {}), vec![item.clone(); 8]);
    assert_eq!(read(|_, results| replace(results, "seq", integer(8))), []);
    assert_eq!(
        read(|_, results| replace(results, "v", string(b"other"))),
        []
    );
    assert_eq!(
        read(|_, results| results.retain(|(key, _)| *key != "k")),
        []
    );
}

#[test]
fn items_of_any_type_keep_their_bytes() {
    for value in [&b"i-3e"[..], b"l1:ai2ee", b"d2:ih3:abce", b"0:"] {
        let results = vec![("id", string(&[1; 20])), ("v", value.to_vec())];
        let decoded =
            Response::decode(&response(b"abcd", results), CLIENT.parse().unwrap()).unwrap();
        let target = Id::sha1(&[value]);
        let salt = Vec::new();
        assert_eq!(
            decoded
                .item(&Query::Get { target, salt })
                .unwrap()
                .encoded(),
            value
        );
    }
}

#[test]
fn a_response_counts_only_with_the_address_and_the_transaction_of_its_query() {
    let mut dht = Dht::new(10, false, |_| true);
    let asked = "12.0.0.1:6881".parse().unwrap();
    let other = "12.0.0.1:6882".parse().unwrap();
    let operation = dht.client.get_peers_from(dht.now, asked, HASH);
    dht.run_until(None, dht.now.monotonic + Duration::from_micros(1));
    let transaction = dht.sent.iter().find(|(to, _)| *to == asked).unwrap().1["t"].clone();
    for (from, transaction, id) in [
        (other, &transaction[..], 1),
        (asked, b"abcd", 2),
        (asked, &transaction, 3),
    ] {
        let response = response(transaction, vec![("id", string(&[id; 20]))]);
        dht.client.handle_datagram(dht.now, from, &response);
    }
    let answers = dht.run_until(Some(operation), Instant::MAX);
    assert_eq!(
        answers.iter().map(|answer| answer.id).collect::<Vec<_>>(),
        [Id([3; 20])]
    );
}

#[test]
fn a_response_with_an_unexpected_node_id_is_ignored() {
    let mut dht = Dht::new(30, false, |_| true);
    dht.lie = |_, results| replace(results, "id", string(&HASH.0));
    assert_eq!(dht.run(|client, now| client.get_peers(now, HASH)), []);
}

#[test]
fn nothing_is_sent_to_private_addresses_and_system_ports() {
    const FORBIDDEN: [&str; 4] = [
        "192.168.1.1:6881",
        "127.0.0.1:6881",
        "224.0.0.1:6881",
        "12.0.0.1:53",
    ];
    let mut dht = Dht::new(30, false, |_| true);
    dht.lie = |_, results| {
        let addresses = FORBIDDEN.map(|address| compact(address.parse().unwrap()));
        let nodes = addresses
            .iter()
            .flat_map(|at| [&HASH.0[..19], &at[..1], at].concat());
        replace(results, "nodes", string(&nodes.collect::<Vec<_>>()));
        let peers = addresses.map(|at| string(&at)).concat();
        replace(results, "values", [b"l", &peers[..], b"e"].concat());
    };
    let forbidden = FORBIDDEN.map(|address| address.parse().unwrap());
    assert_eq!(dht.run(|client, now| client.bootstrap(now, &forbidden)), []);
    // Public nodes are not believed by a client that accepts private addresses either.
    let entry = dht.closest(&HASH.0)[0];
    for scope in [Scope::Global, Scope::Any] {
        dht.client = Client::new(scope, [8; 32], dht.now);
        dht.run(|client, now| client.bootstrap(now, &[entry]));
        let answers = dht.run(|client, now| client.get_peers(now, HASH));
        assert!(!answers.is_empty() && answers.iter().all(|answer| answer.peers.is_empty()));
    }
    assert!(dht.sent.iter().all(|(to, _)| dht.nodes.contains_key(to)));
}

#[test]
fn a_host_that_returns_ever_closer_sybil_ids_hides_no_node() {
    let mut dht = Dht::new(200, false, |_| true);
    let closest = dht.closest(&HASH.0);
    dht.sybil = Some((closest[0], 0));
    let answers = dht.run(|client, now| client.get_peers(now, HASH));
    let answered = |node| answers.iter().any(|answer| answer.address == node);
    assert!(closest[..8].iter().copied().all(answered), "{answers:?}");
    let misled = dht
        .sent
        .iter()
        .filter(|(to, _)| !dht.nodes.contains_key(to));
    assert!((1..=2 * 15).contains(&misled.count()));
}

#[test]
fn an_unanswered_query_is_sent_twice() {
    let mut dht = Dht::new(10, false, |_| true);
    let silent = "12.0.0.1:6881".parse().unwrap();
    assert_eq!(
        dht.run(|client, now| client.get_peers_from(now, silent, HASH)),
        []
    );
    assert_eq!(dht.sent.iter().filter(|(to, _)| *to == silent).count(), 2);
}

#[test]
fn the_rate_limit_is_enforced_without_dropping_contacts() {
    let mut dht = Dht::new(200, false, |_| true);
    let contacts: BTreeSet<_> = dht.client.contacts().collect();
    for number in 0..200 {
        dht.run(|client, now| client.get_peers(now, Id::sha1(&[&[number]])));
        let allowed = 500 + dht.now.monotonic.as_micros() / 20_000;
        assert!(
            dht.sent.len() as u64 <= allowed,
            "{} datagrams",
            dht.sent.len()
        );
    }
    assert!(dht.client.contacts().count() >= contacts.len());
    dht.run_until(None, dht.now.monotonic + Duration::from_secs(10));
    assert_eq!(dht.announce(HASH), dht.closest(&HASH.0)[..8]);
}

#[test]
fn an_idle_client_sends_at_most_five_pings_an_hour() {
    let mut dht = Dht::new(200, false, |_| true);
    dht.announce(HASH);
    let before = dht.sent.len();
    dht.run_until(None, dht.now.monotonic + Duration::from_secs(48 * 3600));
    let idle = &dht.sent[before..];
    assert!(idle.iter().all(|(_, query)| query["q"] == b"ping"));
    assert!(idle.len() <= 5 * 48, "{} queries in 48 hours", idle.len());
}

proptest! {
    #[test]
    fn no_response_causes_a_panic(changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..4), cut in 0..200usize) {
        let values = [&b"l"[..], &string(&[9; 6]), &string(&[9; 18]), b"e"].concat();
        let results = vec![("id", string(&[1; 20])), ("nodes", string(&[2; 52])), ("v", b"lldeee".to_vec()), ("values", values)];
        let mut datagram = response(b"abcd", results);
        for (index, byte) in &changes {
            *index.get_mut(&mut datagram) = *byte;
        }
        let is_intact = changes.is_empty() && cut % 2 == 0;
        datagram.truncate(if cut % 2 == 0 { usize::MAX } else { cut });
        let decoded = Response::decode(&datagram, CLIENT.parse().unwrap());
        prop_assert!(!is_intact || decoded.is_some_and(|decoded| decoded.nodes.len() == 2 && decoded.peers.len() == 2));
    }
}

#[test]
fn deep_nesting_and_large_datagrams_are_ignored() {
    let decode = |value: Vec<u8>| {
        let results = vec![("id", string(&[1; 20])), ("v", value)];
        Response::decode(&response(b"abcd", results), CLIENT.parse().unwrap()).is_some()
    };
    assert!(decode([vec![b'l'; 20], vec![b'e'; 20]].concat()));
    assert!(!decode([vec![b'l'; 900], vec![b'e'; 900]].concat()));
    assert!(!decode(string(&[0; 2048])));
}
