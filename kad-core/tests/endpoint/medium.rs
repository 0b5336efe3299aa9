//! A medium that delays, reorders, loses and duplicates datagrams by a seed, and checks the size of
//! every datagram.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};

use bytes::Bytes;
use kad_core::endpoint::{
    Config, ConfigBuilder, Endpoint, Event, Output, PutErrorKind, PutOptions,
};
use kad_core::outcome::Written;
use kad_core::wire::Scope;
use kad_core::{
    Announcement, Contact, Duration, Instant, Key, Keypair, Now, Record, SignedVersion, UnixTime,
};
use kad_store::{Limits, Store};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);

type Node = Endpoint<SocketAddr, Store>;

/// A datagram between two nodes, which are named by numbers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Datagram {
    pub(super) from: u8,
    pub(super) to: u8,
    pub(super) bytes: Bytes,
}

pub(super) struct Medium {
    pub(super) config: Config,
    pub(super) limits: Limits,
    /// The probability that a datagram is lost, and also that it is duplicated.
    pub(super) loss: f64,
    /// The TTL of the records that this medium creates.
    pub(super) ttl: Duration,
    /// Everything that endpoints have sent.
    pub(super) sent: Vec<Datagram>,
    pub(super) events: Vec<(u8, Event<SocketAddr>)>,
    /// The running nodes with their timeouts.
    nodes: BTreeMap<u8, (Node, Instant)>,
    in_transit: BTreeMap<(Instant, u64), Datagram>,
    time: Instant,
    rng: StdRng,
}

pub(super) fn config() -> ConfigBuilder {
    Config::builder("test").scope(Scope::Any)
}

pub(super) fn keypair(node: u8) -> Keypair {
    Keypair::from_secret(&[node; 32])
}

/// Addresses are IPv6, so that a full list of contacts exceeds 1,200 bytes.
pub(super) fn contact(node: u8) -> Contact<SocketAddr> {
    Contact::new(keypair(node).node_id(), address(node))
}

fn address(node: u8) -> SocketAddr {
    (Ipv6Addr::LOCALHOST, u16::from_be_bytes([16, node])).into()
}

impl Medium {
    pub(super) fn new(config: ConfigBuilder, seed: u64) -> Self {
        Self {
            config: config.build().unwrap(),
            limits: Limits::default(),
            loss: 0.0,
            ttl: DAY,
            sent: Vec::new(),
            events: Vec::new(),
            nodes: BTreeMap::new(),
            in_transit: BTreeMap::new(),
            time: Instant::ZERO,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    pub(super) fn with_nodes(mut self, count: u8) -> Self {
        (0..count).for_each(|node| self.start(node));
        self.run(MINUTE);
        self
    }

    /// Starts a node, which joins through up to three running nodes.
    pub(super) fn start(&mut self, node: u8) {
        let peers: Vec<_> = self.nodes.keys().take(3).copied().map(contact).collect();
        let store = Store::in_memory(self.limits);
        let endpoint = Endpoint::new(
            keypair(node),
            self.config.clone(),
            store,
            self.rng.random(),
            self.now(),
        );
        self.nodes.insert(node, (endpoint, self.time));
        if !peers.is_empty() {
            let query = self.call(node, |node, now| node.bootstrap(now, &peers));
            assert!(
                matches!(self.next_event(node), Event::Bootstrapped(id, Ok(1..)) if id == query)
            );
        }
    }

    pub(super) fn kill(&mut self, node: u8) {
        self.nodes.remove(&node);
    }

    pub(super) fn now(&self) -> Now {
        let unix = UnixTime::from_secs(1_800_000_000) + self.time.since(Instant::ZERO);
        Now {
            monotonic: self.time,
            unix,
        }
    }

    /// Calls an endpoint, and carries out its outputs.
    pub(super) fn call<T>(&mut self, from: u8, call: impl FnOnce(&mut Node, Now) -> T) -> T {
        let now = self.now();
        let result = call(&mut self.nodes.get_mut(&from).unwrap().0, now);
        loop {
            let (node, timeout) = self.nodes.get_mut(&from).unwrap();
            match node.poll_output() {
                Output::Transmit { to, bytes } => self.send(Datagram {
                    from,
                    to: to.port() as u8,
                    bytes,
                }),
                Output::Event(event) => self.events.push((from, event)),
                Output::Timeout(at) => {
                    *timeout = at;
                    return result;
                }
            }
        }
    }

    fn send(&mut self, datagram: Datagram) {
        assert!(
            datagram.bytes.len() <= self.config.max_frame(),
            "{datagram:?}"
        );
        for probability in [1.0 - self.loss, self.loss] {
            if self.rng.random_bool(probability) {
                let arrival = self.time + Duration::from_millis(self.rng.random_range(10..30));
                self.in_transit
                    .insert((arrival, self.rng.random()), datagram.clone());
            }
        }
        self.sent.push(datagram);
    }

    pub(super) fn deliver(&mut self, Datagram { from, to, bytes }: &Datagram) {
        if self.nodes.contains_key(to) {
            self.call(*to, |node, now| {
                node.handle_datagram(now, address(*from), bytes);
            });
        }
    }

    /// Handles the next datagram or timeout; false if that comes after `end`.
    fn step(&mut self, end: Instant) -> bool {
        let (timeout, node) = self
            .nodes
            .iter()
            .map(|(node, (_, at))| (*at, *node))
            .min()
            .unwrap();
        let arrival = self
            .in_transit
            .keys()
            .next()
            .map_or(Instant::MAX, |(at, _)| *at);
        self.time = timeout.min(arrival).clamp(self.time, end);
        if arrival <= self.time {
            let (_, datagram) = self.in_transit.pop_first().unwrap();
            self.deliver(&datagram);
        } else if timeout <= self.time {
            self.call(node, Endpoint::handle_timeout);
        }
        timeout.min(arrival) <= end
    }

    pub(super) fn run(&mut self, duration: Duration) {
        let end = self.time + duration;
        while self.step(end) {}
    }

    /// Runs until a query of the node has ended.
    pub(super) fn next_event(&mut self, node: u8) -> Event<SocketAddr> {
        let end = self.time + 3 * MINUTE;
        loop {
            if let Some(index) = self
                .events
                .iter()
                .position(|(at, event)| *at == node && *event != Event::Isolated)
            {
                return self.events.remove(index).1;
            }
            assert!(self.step(end), "the query of node {node} has not ended");
        }
    }

    /// Writes a record, and waits for all its holders.
    pub(super) fn put(
        &mut self,
        node: u8,
        record: &Record,
        options: PutOptions,
    ) -> Result<Written<SocketAddr>, PutErrorKind> {
        let options = options.wait_for_all(true);
        let query = self.call(node, |node, now| node.put(now, record.clone(), options))?;
        match self.next_event(node) {
            Event::Put(id, result) if id == query => result.map_err(|error| error.kind),
            event => panic!("{event:?}"),
        }
    }

    /// Reads the values under the key and kind of a record.
    pub(super) fn get(&mut self, node: u8, record: &Record) -> Vec<Bytes> {
        let query = self.call(node, |node, now| node.get(now, record.key(), record.kind()));
        match self.next_event(node) {
            Event::Got(id, Ok(records)) if id == query => {
                records.iter().map(Record::value).collect()
            }
            event => panic!("{event:?}"),
        }
    }

    /// The number of running nodes that have the slot of a record in their stores.
    pub(super) fn replicas(&self, record: &Record) -> usize {
        let stores = self.nodes.values().map(|(node, _)| node.store().reader());
        stores
            .filter_map(|store| store.get(&record.slot()).unwrap())
            .count()
    }

    pub(super) fn immutable(&self, value: &[u8]) -> Record {
        let now = self.now().unix;
        Record::immutable(value, now + self.ttl, self.config.rules(), now).unwrap()
    }

    /// A signed record with the longest salt.
    pub(super) fn signed(&self, owner: u8, version: u64, value: &[u8]) -> Record {
        let issued = self.now().unix;
        let draft = SignedVersion {
            salt: &[7; 64],
            version,
            issued,
            expiry: issued + self.ttl,
            value: Some(value),
        };
        Record::signed(&keypair(owner), &draft, self.config.rules(), issued).unwrap()
    }

    /// All providers announce the same key.
    pub(super) fn provider(&self, owner: u8, payload: &[u8]) -> Record {
        let issued = self.now().unix;
        let announcement = Announcement {
            version: issued.as_secs(),
            key: Key::default(),
            issued,
            expiry: issued + self.ttl,
            payload: Some(payload),
        };
        Record::provider(&keypair(owner), &announcement, self.config.rules(), issued).unwrap()
    }
}
