//! KRPC responses to a client of the Mainline DHT: it accepts only authentic items, sends only to
//! public addresses, and finishes every operation.
//!
//! An input selects an address family and a lookup with its first byte, and then has the responses
//! to the client's queries; the last response is repeated. The target fills in the transaction ids,
//! which the fuzzer cannot guess.
#![no_main]

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::LazyLock;

use kad_core::mainline::{Answer, Client, Id, Item, Output};
use kad_core::wire::Scope;
use kad_core::{Duration, Instant, Keypair, Now};
use kad_fuzz::frames::NOW;

const MAX_RESPONSES: usize = 32;

/// An operation that takes longer has hung.
const MAX_DURATION: Duration = Duration::from_secs(600);

/// Precedes the transaction id in a message.
const TRANSACTION: &[u8] = b"1:t4:";

static OWNER: LazyLock<Keypair> = LazyLock::new(|| Keypair::from_secret(&[1; 32]));
static ITEMS: LazyLock<[Item; 2]> = LazyLock::new(|| {
    [
        Item::immutable(b"value").unwrap(),
        Item::signed(&OWNER, b"s", 1, b"value").unwrap(),
    ]
});

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    let string = |bytes: &[u8]| [format!("{}:", bytes.len()).as_bytes(), bytes].concat();
    let signature = OWNER.sign(b"4:salt1:s3:seqi1e1:v5:value");
    let key = [b"1:k", &string(OWNER.public().as_bytes())[..]].concat();
    let signed = [b"3:seqi1e3:sig", &string(&signature)[..]].concat();
    let seed = |selector: u8| {
        let (nodes, socket): (&[u8], &[u8]) = match selector % 2 {
            0 => (b"5:nodes", &[5, 6, 7, 8, 26, 225]),
            _ => (b"6:nodes6", &[0x2a; 18]),
        };
        let is_signed = selector / 2 == 1;
        let response: &[&[u8]] = &[
            b"d2:ip",
            &string(socket),
            b"1:rd2:id",
            &string(&[1; 20]),
            if is_signed { &key } else { b"" },
            nodes,
            &string(&[&[2; 20], socket].concat()),
            if is_signed { &signed } else { b"" },
            b"5:token2:ok1:v5:value6:valuesl",
            &string(socket),
            b"ee1:t4:....1:y1:re",
        ];
        let response = response.concat();
        let error = b"d1:eli201e5:errore1:t4:....1:y1:ee";
        [
            &[selector],
            &kad_fuzz::join(&[&response, error, &response])[..],
        ]
        .concat()
    };
    (0..6).map(seed).collect()
}

fn check(input: &[u8]) -> bool {
    let [selector, responses @ ..] = input else {
        return false;
    };
    let first: SocketAddr = ["1.2.3.4:6881", "[2a00::1]:6881"][usize::from(selector % 2)]
        .parse()
        .unwrap();
    let now = Now {
        monotonic: Instant::ZERO,
        unix: NOW,
    };
    let client = Client::new(Scope::Global, [1; 32], now);
    let mut driver = Driver {
        client,
        now,
        responses,
        budget: MAX_RESPONSES,
        is_ipv4: first.is_ipv4(),
    };
    driver.client.bootstrap(now, &[first]);
    driver.finish();

    let info_hash = Id([3; 20]);
    let item = ITEMS.get(usize::from(selector / 2 % 3));
    match item {
        Some(item) => driver.client.get(driver.now, item.target(), b"s"),
        None => driver.client.get_peers(driver.now, info_hash),
    };
    let answers = driver.finish();
    assert!(answers.len() <= 32);
    for answer in &answers {
        assert!(
            answer.item.is_none() || answer.item.as_ref() == item,
            "{answer:?}"
        );
        assert!(answer.peers.len() <= 128);
        answer
            .peers
            .iter()
            .for_each(|peer| driver.assert_usable(*peer));
    }
    // Writes return the tokens of the answers.
    match item {
        Some(item) => driver.client.put(driver.now, item, &answers),
        None => driver
            .client
            .announce(driver.now, info_hash, None, &answers),
    };
    driver.finish();
    answers
        .iter()
        .any(|answer| answer.item.as_ref() == item && !answer.peers.is_empty())
}

struct Driver<'a> {
    client: Client,
    now: Now,
    responses: &'a [u8],
    /// Queries that still get a response.
    budget: usize,
    is_ipv4: bool,
}

impl Driver<'_> {
    /// Runs the client until its operation finishes.
    fn finish(&mut self) -> Vec<Answer> {
        let mut queries = VecDeque::new();
        let deadline = self.now.monotonic + MAX_DURATION;
        loop {
            while let Some(output) = self.client.poll_output() {
                match output {
                    Output::Send { to, datagram } => queries.push_back((to, datagram)),
                    Output::Finished { answers, .. } => return answers,
                }
            }
            if let Some((to, query)) = queries.pop_front() {
                self.respond(to, &query);
            } else {
                self.now.monotonic = self.now.monotonic.max(self.client.poll_timeout());
                assert!(
                    self.now.monotonic < deadline,
                    "the operation does not finish"
                );
                self.client.handle_timeout(self.now);
            }
        }
    }

    fn respond(&mut self, to: SocketAddr, query: &[u8]) {
        self.assert_usable(to);
        let Some(budget) = self.budget.checked_sub(1) else {
            return;
        };
        self.budget = budget;
        let (response, rest) = kad_fuzz::split(self.responses);
        if !rest.is_empty() {
            self.responses = rest;
        }
        let mut response = response.to_vec();
        if let Some(id) = transaction_id(&mut response) {
            *id = *transaction_id(&mut query.to_vec()).unwrap();
        }
        self.client.handle_datagram(self.now, to, &response);
    }

    fn assert_usable(&self, address: SocketAddr) {
        assert!(
            Scope::Global.admits(address) && address.is_ipv4() == self.is_ipv4,
            "{address}"
        );
    }
}

fn transaction_id(message: &mut [u8]) -> Option<&mut [u8; 4]> {
    let start = message
        .windows(TRANSACTION.len())
        .rposition(|window| window == TRANSACTION)?;
    message[start + TRANSACTION.len()..].first_chunk_mut()
}
