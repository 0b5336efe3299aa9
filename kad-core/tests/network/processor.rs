//! One processor for all nodes, and their connection pools: requests wait in one queue, and most of
//! the work is for handshakes.

use std::collections::{BTreeMap, VecDeque};

use kad_core::{Duration, Instant};

/// Connections of one node; the least recently used one is closed.
const POOL: usize = 128;

/// Requests over an open connection that cost as much as one handshake.
const REQUESTS_PER_HANDSHAKE: u32 = 16;

pub(crate) struct Processor {
    handshake_time: Duration,
    free_at: Instant,
    pools: BTreeMap<u32, VecDeque<u32>>,
    /// The connections that each node has dialled.
    pub(crate) handshakes: BTreeMap<u32, u32>,
}

impl Processor {
    pub(crate) const fn new(handshake_time: Duration) -> Self {
        Self {
            handshake_time,
            free_at: Instant::ZERO,
            pools: BTreeMap::new(),
            handshakes: BTreeMap::new(),
        }
    }

    /// The time until the work for a request is done. A request that is cancelled meanwhile costs
    /// as much.
    pub(crate) fn request(&mut self, now: Instant, from: u32, to: u32) -> Duration {
        let mut work = self.handshake_time / REQUESTS_PER_HANDSHAKE;
        if [self.touch(from, to), self.touch(to, from)].contains(&false) {
            *self.handshakes.entry(from).or_default() += 1;
            work += self.handshake_time;
        }
        self.free_at = self.free_at.max(now) + work;
        self.free_at.since(now)
    }

    /// Marks a node's connection to a peer as used, and returns whether it was open.
    fn touch(&mut self, node: u32, peer: u32) -> bool {
        let pool = self.pools.entry(node).or_default();
        let position = pool.iter().position(|&open| open == peer);
        let was_open = position
            .and_then(|position| pool.remove(position))
            .is_some();
        pool.push_front(peer);
        pool.truncate(POOL);
        was_open
    }
}
