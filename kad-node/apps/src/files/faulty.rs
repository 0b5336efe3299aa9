//! A map with injected faults, which replaces the network in tests.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use kad_core::outcome::QueryStats;
use kad_core::record::{Content, ReplicaClass, immutable_key};
use kad_core::{Key, QueryError, UnixTime};
use kad_dht::unstable::{Environment, Extended, PutOptions};
use kad_dht::{NodeError, ReplicaCount};
use tokio::time::Instant;

use crate::files::chunk_store::{ChunkStore, FoundChunk, StoredChunk};

/// Clones share their values, their counters and the faults that count down.
#[derive(Clone, Default)]
pub(super) struct Map {
    pub(super) values: Arc<Mutex<HashMap<Key, (Content, Bytes)>>>,
    pub(super) calls: Arc<Mutex<Calls>>,
    /// Number of puts that fail, by key.
    pub(super) put_failures: Arc<Mutex<HashMap<Key, u32>>>,
    /// When each value expires. Only TTL extensions treat an expired value as absent.
    pub(super) expiries: Arc<Mutex<HashMap<Key, Instant>>>,
    /// Number of TTL extensions that fail, by key.
    pub(super) extension_failures: Arc<Mutex<HashMap<Key, u32>>>,
    /// The bytes that the network says it has space for.
    pub(super) space: Option<u64>,
    /// Number of gets that find nothing, by key.
    pub(super) hidden: Arc<Mutex<HashMap<Key, u32>>>,
    /// Number of gets that fail because no node answers, by key.
    pub(super) unanswered: Arc<Mutex<HashMap<Key, u32>>>,
    /// Keys with too few replicas, until they are put again.
    pub(super) lacking: Arc<Mutex<HashSet<Key>>>,
    /// Keys of this node's leased records.
    pub(super) pinned: Arc<Mutex<HashSet<Key>>>,
    /// Number of attempts to add a key to this node's leased records that fail.
    pub(super) pin_failures: Arc<Mutex<HashMap<Key, u32>>>,
    /// The most leased records, if limited.
    pub(super) capacity: Arc<Mutex<Option<usize>>>,
    /// Keys whose puts meet a Sybil cluster.
    pub(super) clustered: HashSet<Key>,
    /// Keys whose operations never complete.
    pub(super) stuck: HashSet<Key>,
    pub(super) environment: Environment,
}

#[derive(Default)]
pub(super) struct Calls {
    pub(super) in_flight: usize,
    pub(super) most_in_flight: usize,
    pub(super) put_in_order: Vec<Key>,
    pub(super) gets: u64,
}

/// Counts an operation as in flight until it is dropped, complete or not.
struct Ticket<'a>(&'a Map);

impl<'a> Ticket<'a> {
    fn new(map: &'a Map) -> Self {
        let mut calls = map.calls.lock().unwrap();
        calls.in_flight += 1;
        calls.most_in_flight = calls.most_in_flight.max(calls.in_flight);
        Self(map)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.0.calls.lock().unwrap().in_flight -= 1;
    }
}

/// Whether an operation on this key fails; counts down its remaining faults.
fn fails(faults: &Mutex<HashMap<Key, u32>>, key: Key) -> bool {
    let mut faults = faults.lock().unwrap();
    let remaining = faults.entry(key).or_default();
    let fails = *remaining > 0;
    *remaining = remaining.saturating_sub(1);
    fails
}

impl Map {
    /// Yields a number of times that depends on the key, so that answers arrive out of order.
    async fn wait(&self, key: Key) {
        if self.stuck.contains(&key) {
            std::future::pending::<()>().await;
        }
        for _ in 0..key.to_bytes()[0] % 7 {
            tokio::task::yield_now().await;
        }
    }

    fn add_lease(&self, key: Key) -> Result<(), NodeError> {
        if fails(&self.pin_failures, key) {
            return Err(NodeError::NotLeased);
        }
        let mut pinned = self.pinned.lock().unwrap();
        let is_full = self
            .capacity
            .lock()
            .unwrap()
            .is_some_and(|capacity| pinned.len() >= capacity);
        if is_full && !pinned.contains(&key) {
            return Err(NodeError::StoreFull);
        }
        pinned.insert(key);
        Ok(())
    }

    pub(super) fn holds(&self, content: Content) -> usize {
        let values = self.values.lock().unwrap();
        values.values().filter(|value| value.0 == content).count()
    }

    pub(super) fn replace(&self, key: Key, content: Content, bytes: impl Into<Bytes>) {
        self.values
            .lock()
            .unwrap()
            .insert(key, (content, bytes.into()));
    }

    pub(super) fn most_in_flight(&self) -> usize {
        self.calls.lock().unwrap().most_in_flight
    }
}

fn replica_count(replicas: usize) -> ReplicaCount {
    let mut count = ReplicaCount::default();
    count.replicas = replicas;
    count.configured = 1;
    count.replication_factor = 1;
    count
}

fn quorum_not_met() -> NodeError {
    NodeError::QuorumNotMet {
        stale: None,
        shortfall: replica_count(0).check(None).unwrap_err(),
        replicas: None,
    }
}

impl ChunkStore for Map {
    fn environment(&self) -> &Environment {
        &self.environment
    }

    async fn put(
        &self,
        content: Content,
        value: &Bytes,
        options: PutOptions,
    ) -> Result<StoredChunk, NodeError> {
        let _ticket = Ticket::new(self);
        let key = immutable_key(content, value);
        self.wait(key).await;
        if fails(&self.put_failures, key) {
            return Err(quorum_not_met());
        }
        self.expiries
            .lock()
            .unwrap()
            .insert(key, Instant::now() + options.ttl_or_default());
        self.replace(key, content, value.clone());
        self.lacking.lock().unwrap().remove(&key);
        self.calls.lock().unwrap().put_in_order.push(key);
        if options.republish {
            self.add_lease(key)?;
        }

        let mut stats = QueryStats::default();
        stats.met_sybil_cluster = self.clustered.contains(&key);
        stats.requests = 2;
        Ok(StoredChunk {
            key,
            replicas: replica_count(1),
            holders: Vec::new(),
            expires: UnixTime::from_secs(1000),
            stats,
        })
    }

    async fn extend_ttl(
        &self,
        keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        _: PutOptions,
    ) -> Result<Extended, NodeError> {
        let now = Instant::now();
        let ttl = Duration::from_secs(expiry.secs_since(UnixTime::system()));
        let extend_ttl = |key: Key| {
            assert_eq!(self.values.lock().unwrap()[&key].0.replicas(), replicas);
            let mut expiries = self.expiries.lock().unwrap();
            if expiries[&key] <= now || fails(&self.extension_failures, key) {
                return (key, Err(quorum_not_met()));
            }
            expiries.insert(key, now + ttl);
            (key, Ok(replica_count(1)))
        };
        Ok(Extended {
            outcomes: keys.into_iter().map(extend_ttl).collect(),
            requests: 0,
        })
    }

    async fn capacity(&self, _: ReplicaClass, _: PutOptions) -> Option<u64> {
        self.space
    }

    async fn get(&self, key: Key) -> Result<Option<FoundChunk>, NodeError> {
        let _ticket = Ticket::new(self);
        self.calls.lock().unwrap().gets += 1;
        self.wait(key).await;
        if fails(&self.unanswered, key) {
            return Err(QueryError::Unanswered.into());
        }
        if fails(&self.hidden, key) {
            return Ok(None);
        }
        let found = self.values.lock().unwrap().get(&key).cloned();
        let mut stats = QueryStats::default();
        stats.requests = 1;
        Ok(found.map(|(content, bytes)| FoundChunk {
            bytes,
            content,
            expires: UnixTime::from_secs(1000),
            stats,
        }))
    }

    async fn is_under_replicated(
        &self,
        content: Content,
        value: &Bytes,
        _: usize,
    ) -> Result<bool, NodeError> {
        let _ticket = Ticket::new(self);
        let key = immutable_key(content, value);
        self.wait(key).await;
        let is_there = self.values.lock().unwrap().contains_key(&key);
        Ok(!is_there || self.lacking.lock().unwrap().contains(&key))
    }

    async fn is_pinned(&self, key: Key) -> bool {
        self.pinned.lock().unwrap().contains(&key)
    }

    async fn pin(
        &self,
        content: Content,
        value: &Bytes,
        _: Duration,
        _: UnixTime,
    ) -> Result<(), NodeError> {
        let key = immutable_key(content, value);
        self.add_lease(key)
    }
}
