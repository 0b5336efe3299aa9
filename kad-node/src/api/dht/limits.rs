//! Limits on the rate and the concurrency of each subnet's requests. Nothing queues: a request over
//! a limit fails with status 429, and the client repeats it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kad_core::Record;
use kad_core::limits::{Source, TokenBucket, is_within_quota};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api::types::{Code, Problem};

/// The tokens that a subnet gains in a second. A small request takes one token.
const RATE: u64 = 50;

/// The tokens that a subnet can save: enough for a page to read and watch 128 keys as it loads.
const BURST: u64 = 400;

/// The transferred bytes that take one token.
const BYTES_PER_TOKEN: usize = 16 * 1024;

/// Subnets whose buckets are not full. Further subnets are refused.
const MAX_SUBNETS: usize = 4096;

/// A token bucket for each subnet.
pub(super) struct Rates {
    started: Instant,
    buckets: Mutex<BTreeMap<Source, TokenBucket>>,
}

impl Rates {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            buckets: Mutex::default(),
        }
    }

    /// Takes the token for a request.
    pub(super) fn admit(&self, client: Source) -> Result<(), Problem> {
        let now = self.now();
        let mut buckets = self.buckets.lock();
        match bucket_of(&mut buckets, client, now) {
            Some(bucket) if bucket.available(now) > 0 => {
                bucket.take(now, 1);
                Ok(())
            }
            _ => Err(Problem::new(
                Code::RateLimited,
                format!("rate limit exceeded: {RATE} requests/s per subnet"),
            )),
        }
    }

    /// Takes tokens for work whose cost was unknown at its admission. The subnet may go into debt.
    pub(super) fn charge(&self, client: Source, tokens: usize) {
        let now = self.now();
        if let Some(bucket) = bucket_of(&mut self.buckets.lock(), client, now) {
            bucket.take(now, tokens as u64);
        }
    }

    pub(super) fn charge_bytes(&self, client: Source, bytes: usize) {
        self.charge(client, bytes / BYTES_PER_TOKEN);
    }

    pub(super) fn charge_records(&self, client: Source, records: &[Record]) {
        let bytes = records.iter().map(|record| record.as_bytes().len()).sum();
        self.charge_bytes(client, bytes);
    }

    fn now(&self) -> kad_core::Instant {
        kad_core::Instant::from_micros(0) + self.started.elapsed()
    }
}

/// The bucket of a subnet; `None` if there is no space for another bucket.
fn bucket_of(
    buckets: &mut BTreeMap<Source, TokenBucket>,
    client: Source,
    now: kad_core::Instant,
) -> Option<&mut TokenBucket> {
    if buckets.len() >= MAX_SUBNETS && !buckets.contains_key(&client) {
        buckets.retain(|_, bucket| bucket.full_at() > now);
        if buckets.len() >= MAX_SUBNETS {
            return None;
        }
    }

    let full = TokenBucket::new(BURST, RATE, Duration::from_secs(1));
    Some(buckets.entry(client).or_insert(full))
}

/// Permits for concurrent requests of one kind.
pub(super) struct Permits {
    /// The requests, in the plural, for the error.
    name: &'static str,
    capacity: usize,
    per_subnet: usize,
    /// The subnet of each permit in use.
    held: Arc<Mutex<Vec<Source>>>,
}

/// A permit, which is returned when it is dropped.
pub(super) struct Permit {
    client: Source,
    held: Arc<Mutex<Vec<Source>>>,
}

impl Permits {
    pub(super) fn new(name: &'static str, capacity: usize, per_subnet: usize) -> Self {
        Self {
            name,
            capacity,
            per_subnet,
            held: Arc::default(),
        }
    }

    pub(super) fn acquire(&self, client: Source) -> Result<Permit, Problem> {
        let mut held = self.held.lock();
        let of_subnet = held.iter().filter(|&&other| other == client).count();
        if of_subnet >= self.per_subnet
            || !is_within_quota(held.iter().copied(), client, self.capacity)
        {
            let detail = format!(
                "too many concurrent {}; this subnet has {of_subnet}",
                self.name
            );
            return Err(Problem::new(Code::RateLimited, detail));
        }

        held.push(client);
        Ok(Permit {
            client,
            held: self.held.clone(),
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut held = self.held.lock();
        if let Some(index) = held.iter().position(|&other| other == self.client) {
            held.swap_remove(index);
        }
    }
}
