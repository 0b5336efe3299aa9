//! One interface to the writes and reads of all kinds, for nodes and for endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use kad_core::endpoint::{Config, Endpoint, Event, Output, PutOptions};
use kad_core::operation::Draft;
use kad_core::{Instant, Now, QueryId};
use kad_node::testing::Network;
use kad_node::{
    Builder, Bytes, Checked, Contact, ErrorChain, Keypair, Kind, Listing, Node, NodeError, Record,
    RecordType, RecordTypeId, UnixTime, signed_key, topic_key,
};
use kad_store::{Limits, Store};

use crate::support::{HOUR, keypair};

pub(crate) const KINDS: [Kind; 5] = [
    Kind::Immutable,
    Kind::KeyValue,
    Kind::Signed,
    Kind::Provider,
    Kind::Application(Note::ID),
];

/// Half of a round trip.
pub(crate) const LATENCY: Duration = Duration::from_millis(50);

/// One value for each key, which lasts for this time. The greatest value wins.
pub(crate) struct Note(pub(crate) Duration);

impl RecordType for Note {
    const ID: RecordTypeId = RecordTypeId::new(16);

    fn check(&self, _: &[u8], _: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        Ok(Checked::until(now + self.0))
    }
}

/// A node that stores all [`KINDS`].
pub(crate) fn builder() -> Builder {
    Node::builder().record_type(Note(24 * HOUR))
}

/// The owner of all signed records and announcements.
pub(crate) fn owner() -> Keypair {
    keypair(999)
}

#[derive(Clone)]
pub(crate) struct Write {
    pub(crate) kind: Kind,
    pub(crate) name: String,
    pub(crate) value: String,
    pub(crate) ttl: Option<Duration>,
    pub(crate) quorum: Option<usize>,
}

impl Write {
    /// The value is the name, so that an immutable value is found by its name too.
    pub(crate) fn new(kind: Kind, name: &str) -> Self {
        Self {
            kind,
            name: name.into(),
            value: name.into(),
            ttl: None,
            quorum: None,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Read {
    Absent,
    Confirmed(Bytes),
}

impl Read {
    pub(crate) fn confirmed(value: &str) -> Self {
        Self::Confirmed(value.to_owned().into())
    }

    fn of(found: Option<(Bytes, bool)>) -> Self {
        match found {
            None => Self::Absent,
            Some((value, true)) => Self::Confirmed(value),
            Some((value, false)) => panic!("{value:?} is returned without a quorum"),
        }
    }

    fn of_list<T>(list: &Listing<T>, value: fn(&T) -> Bytes) -> Self {
        assert!(list.is_confirmed);
        Self::of(list.first().map(|item| (value(item), list.is_confirmed)))
    }
}

pub(crate) fn describe(error: &NodeError) -> String {
    ErrorChain(error).to_string()
}

/// Returns the number of replicas.
pub(crate) async fn put(node: &Node, write: Write) -> Result<usize, String> {
    let Write {
        kind,
        name,
        value,
        ttl,
        quorum,
    } = write;
    let stored = match kind {
        Kind::Immutable => node.immutable().put(value).ttl(ttl).quorum(quorum).await,
        Kind::KeyValue => node.put(name, value).ttl(ttl).quorum(quorum).await,
        Kind::Signed => {
            let put = node.signed().put(name, value).owner(&owner());
            put.ttl(ttl).quorum(quorum).await
        }
        Kind::Provider => {
            let put = node.providers().announce(topic_key(name)).owner(&owner());
            put.payload(value).ttl(ttl).quorum(quorum).await
        }
        _ => node.records::<Note>().put(name, value).quorum(quorum).await,
    };
    Ok(stored.map_err(|error| describe(&error))?.replicas.replicas)
}

pub(crate) async fn get(node: &Node, kind: Kind, name: &str) -> Result<Read, String> {
    let read = async {
        Ok(match kind {
            Kind::Immutable => {
                let value = node.immutable().get(topic_key(name)).await?;
                Read::of(value.map(|value| (value.bytes, true)))
            }
            Kind::KeyValue => {
                let pair = node.get(name).await?;
                Read::of(pair.map(|pair| (pair.value, pair.is_confirmed)))
            }
            Kind::Signed => {
                let signed = node.signed().get(owner().node_id(), name).await?;
                Read::of(signed.map(|signed| (signed.value, signed.is_confirmed)))
            }
            Kind::Provider => {
                let providers = node.providers().get(topic_key(name)).await?;
                Read::of_list(&providers, |provider| provider.payload.clone())
            }
            _ => {
                let entries = node.records::<Note>().get(name).await?;
                Read::of_list(&entries, |entry| entry.value.clone())
            }
        })
    };
    read.await.map_err(|error| describe(&error))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Server,
    /// A server without space.
    Full,
}

/// An open network, whose nodes have the numbers from 0 on.
pub(super) trait Driver {
    /// Starts the next node, which begins to join through node 0.
    async fn start(&mut self, role: Role);

    fn disconnect(&mut self, node: usize);

    async fn sleep(&mut self, duration: Duration);

    async fn get(&mut self, node: usize, kind: Kind, name: &str) -> Result<Read, String>;

    async fn put_concurrently(&mut self, writes: &[(usize, Write)]) -> Vec<Result<usize, String>>;

    async fn put(&mut self, node: usize, write: Write) -> Result<usize, String> {
        self.put_concurrently(&[(node, write)]).await.remove(0)
    }
}

/// Each node has a subnet of its own.
pub(crate) fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([21, node as u8, 0, 1], 4000))
}

pub(super) struct Nodes {
    network: Network,
    nodes: Vec<Node>,
}

impl Nodes {
    pub(super) fn new(network: Network) -> Self {
        network.set_latency(LATENCY..=LATENCY);
        Self {
            network,
            nodes: Vec::new(),
        }
    }
}

impl Driver for Nodes {
    async fn start(&mut self, role: Role) {
        let mut builder = builder();
        if !self.nodes.is_empty() {
            builder = builder.bootstrap(address(0));
        }
        if role == Role::Full {
            builder = builder.max_storage(0);
        }
        let node = self.network.spawn_at(address(self.nodes.len()), builder);
        self.nodes.push(node.await.unwrap());
    }

    fn disconnect(&mut self, node: usize) {
        self.network.disconnect(&self.nodes[node]);
    }

    async fn sleep(&mut self, duration: Duration) {
        self.network.sleep(duration).await;
    }

    async fn get(&mut self, node: usize, kind: Kind, name: &str) -> Result<Read, String> {
        get(&self.nodes[node], kind, name).await
    }

    async fn put_concurrently(&mut self, writes: &[(usize, Write)]) -> Vec<Result<usize, String>> {
        join_all(
            writes
                .iter()
                .map(|(node, write)| put(&self.nodes[*node], write.clone())),
        )
        .await
    }
}

/// Endpoints on a medium that delivers all datagrams once in each [`LATENCY`].
#[derive(Default)]
pub(super) struct Endpoints {
    nodes: Vec<Endpoint<SocketAddr, Store>>,
    disconnected: BTreeSet<SocketAddr>,
    results: BTreeMap<(usize, QueryId), Event<SocketAddr>>,
    elapsed: Duration,
}

impl Endpoints {
    fn now(&self) -> Now {
        Now {
            monotonic: Instant::ZERO + self.elapsed,
            unix: UnixTime::from_secs(1_800_000_000) + self.elapsed,
        }
    }

    fn step(&mut self) {
        let now = self.now();
        let mut datagrams = Vec::new();
        for (number, node) in self.nodes.iter_mut().enumerate() {
            loop {
                match node.poll_output() {
                    Output::Transmit { to, bytes } => datagrams.push((address(number), to, bytes)),
                    Output::Event(event @ (Event::Put(id, _) | Event::Got(id, _))) => {
                        self.results.insert((number, id), event);
                    }
                    Output::Event(_) => {}
                    Output::Timeout(at) if at <= now.monotonic => node.handle_timeout(now),
                    Output::Timeout(_) => break,
                }
            }
        }

        self.elapsed += LATENCY;
        let now = self.now();
        for (from, to, bytes) in datagrams {
            if !self.disconnected.contains(&from) && !self.disconnected.contains(&to) {
                let receiver = (0..self.nodes.len()).find(|&node| address(node) == to);
                self.nodes[receiver.unwrap()].handle_datagram(now, from, &bytes);
            }
        }
    }

    fn wait(&mut self, node: usize, query: QueryId) -> Event<SocketAddr> {
        let deadline = self.elapsed + HOUR;
        while self.elapsed < deadline {
            if let Some(event) = self.results.remove(&(node, query)) {
                return event;
            }
            self.step();
        }
        panic!("the operation has not ended");
    }

    fn start_put(&mut self, node: usize, write: &Write) -> Result<QueryId, kad_node::RecordError> {
        let now = self.now();
        let node = &mut self.nodes[node];
        let name = Bytes::from(write.name.clone());
        let value = Bytes::from(write.value.clone());
        let options = PutOptions::default().ttl(write.ttl).quorum(write.quorum);

        let draft = match write.kind {
            Kind::KeyValue => return Ok(node.put_pair(now, &name, &value, options)),
            Kind::Immutable => Draft::Immutable(value),
            Kind::Signed => Draft::Signed {
                owner: owner().into(),
                salt: name,
                value: Some(value),
                version: None,
            },
            Kind::Provider => Draft::Provider {
                instance: Bytes::new(),
                provider: owner().into(),
                key: topic_key(name),
                payload: Some(value),
            },
            _ => Record::typed(Note::ID, &name, &value, node.rules(), now.unix)?.into(),
        };
        node.put(now, draft, options)
    }
}

impl Driver for Endpoints {
    async fn start(&mut self, role: Role) {
        let config = Config::builder("test").record_type(Note(24 * HOUR));
        let mut limits = Limits::default();
        if role == Role::Full {
            limits.max_bytes = 0;
        }

        let keypair = keypair(self.nodes.len() as u16);
        let mut node = Endpoint::new(
            keypair,
            config.build().unwrap(),
            Store::in_memory(limits),
            1,
            self.now(),
        );
        if let Some(first) = self.nodes.first() {
            node.bootstrap(self.now(), &[Contact::new(first.id(), address(0))]);
        }
        self.nodes.push(node);
    }

    fn disconnect(&mut self, node: usize) {
        self.disconnected.insert(address(node));
    }

    async fn sleep(&mut self, duration: Duration) {
        let end = self.elapsed + duration;
        while self.elapsed < end {
            self.step();
        }
    }

    async fn get(&mut self, node: usize, kind: Kind, name: &str) -> Result<Read, String> {
        let key = match kind {
            Kind::Signed => signed_key(owner().node_id(), name.as_bytes()),
            _ => topic_key(name),
        };
        let now = self.now();
        let query = self.nodes[node].get(now, key, kind);
        match self.wait(node, query) {
            Event::Got(_, Ok(records)) => Ok(Read::of_list(&records, Record::value)),
            Event::Got(_, Err(error)) => Err(error.to_string()),
            event => panic!("{event:?}"),
        }
    }

    async fn put_concurrently(&mut self, writes: &[(usize, Write)]) -> Vec<Result<usize, String>> {
        let queries = Vec::from_iter(
            writes
                .iter()
                .map(|(node, write)| (*node, self.start_put(*node, write))),
        );
        let results = queries.into_iter().map(|(node, query)| {
            match query.map(|query| self.wait(node, query)) {
                Ok(Event::Put(_, Ok(written))) => Ok(written.replicas.replicas),
                Ok(Event::Put(_, Err(error))) => Err(error.to_string()),
                Ok(event) => panic!("{event:?}"),
                Err(error) => Err(error.to_string()),
            }
        });
        results.collect()
    }
}
