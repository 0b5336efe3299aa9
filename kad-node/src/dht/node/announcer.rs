//! Signs and stores provider announcements, one or many with the same payload.
//!
//! The version of an announcement is the second in which it was issued. If this node or the holders
//! have another version that is not older, as after a withdrawal in the same second, the
//! announcement is signed with the next second.

use std::time::Duration;

use bytes::Bytes;
use kad_core::raw::Slot;
use kad_core::record::{MAX_PROVIDER_PAYLOAD, next_issued};
use kad_core::{Announcement, Key, Keypair, Kind, Record, RecordError, Rules, UnixTime};
use kad_net::WireAddress;
use kad_net::wire::announcement::{with_address, without_address};
use kad_store::Reader;

use crate::dht::environment::Environment;
use crate::dht::node::{Node, PutOptions, Stored};
use crate::{BatchReport, KeyOutcome, NodeError};

/// Versions of one announcement that are tried. The third attempt covers holders that report
/// different versions.
const MAX_ATTEMPTS: usize = 3;

/// Keys that are announced together: as many as a bulk write sorts into regions at once.
const MAX_KEYS: usize = 16_384;

/// Signs announcements, or withdrawals of announcements, that differ only in their key.
pub(crate) struct Announcer {
    provider: Keypair,
    rules: Rules,
    environment: Environment,
    lifetime: Duration,
    /// `None` withdraws.
    payload: Option<Bytes>,
}

impl Announcer {
    /// Announces with this payload. If `provider` is this node, in server mode, the announcement
    /// includes its address, which a few contacts are asked for once.
    pub(crate) async fn new<A: WireAddress>(
        node: &Node<A>,
        provider: &Keypair,
        payload: &[u8],
        lifetime: Duration,
    ) -> Self {
        let is_self = provider.public() == node.inner.keypair.public() && !node.is_client();
        let address = if is_self {
            node.external_address().await
        } else {
            None
        };
        let with_address = address.and_then(|address| with_address(&address, payload).ok());
        let announced = match with_address {
            Some(announced) if announced.len() <= MAX_PROVIDER_PAYLOAD => announced,
            _ => without_address(payload),
        };
        Self {
            provider: provider.clone(),
            rules: node.inner.rules,
            environment: node.inner.environment.clone(),
            lifetime,
            payload: Some(announced.into()),
        }
    }

    /// Withdraws. The withdrawal lives as long as the longest-lived announcement that it may
    /// replace.
    pub(crate) fn withdrawing<A: WireAddress>(node: &Node<A>, provider: &Keypair) -> Self {
        Self {
            provider: provider.clone(),
            rules: node.inner.rules,
            environment: node.inner.environment.clone(),
            lifetime: node.inner.rules.max_lifetime,
            payload: None,
        }
    }

    /// Stores the record for one key.
    pub(crate) async fn announce<A: WireAddress>(
        &self,
        node: &Node<A>,
        key: Key,
        options: PutOptions,
    ) -> Result<Stored<A>, NodeError> {
        let issued = self
            .issued_after_stored(node, vec![key])
            .await?
            .pop()
            .flatten();
        let mut stored = node.store(self.record(key, issued)?, options).await;
        for _ in 1..MAX_ATTEMPTS {
            let Some(issued) = issued_for_retry(&stored, node.now()) else {
                break;
            };
            stored = node.store(self.record(key, Some(issued))?, options).await;
        }
        stored
    }

    /// Stores the records for many keys, and calls `done` once for each key.
    pub(crate) async fn announce_many<A: WireAddress>(
        &self,
        node: &Node<A>,
        keys: impl Iterator<Item = Key> + Send,
        options: PutOptions,
        mut done: impl FnMut(KeyOutcome<Stored<A>>) + Send,
    ) -> Result<BatchReport, NodeError> {
        options.check()?;
        let mut keys = (0..).zip(keys);
        let mut report = BatchReport::default();
        loop {
            let (positions, some): (Vec<u64>, Vec<Key>) = keys.by_ref().take(MAX_KEYS).unzip();
            if some.is_empty() {
                return Ok(report);
            }
            let issued = self.issued_after_stored(node, some.clone()).await?;
            let mut pending: Vec<_> = (0..some.len())
                .map(|n| (positions[n], some[n], issued[n]))
                .collect();
            for attempt in 1..=MAX_ATTEMPTS {
                let batch = std::mem::take(&mut pending);
                let records = (0..batch.len()).map(|index| {
                    let (_, key, issued) = batch[index];
                    (key, self.record(key, issued))
                });
                let on_outcome = |mut one: KeyOutcome<Stored<A>>| {
                    one.position = batch[one.position as usize].0;
                    if let Some(issued) = issued_for_retry(&one.outcome, node.now())
                        .filter(|_| attempt < MAX_ATTEMPTS)
                    {
                        pending.push((one.position, one.key, Some(issued)));
                    } else {
                        report.keys += 1;
                        report.failed += u64::from(one.outcome.is_err());
                        done(one);
                    }
                };
                let effort = node.store_many(records, options, on_outcome).await?;
                report.requests += effort.requests;
                report.queries += effort.queries;
                if pending.is_empty() {
                    break;
                }
            }
        }
    }

    /// For each key, the time of issue that replaces the version in this node's store, if there is
    /// one.
    async fn issued_after_stored<A: WireAddress>(
        &self,
        node: &Node<A>,
        keys: Vec<Key>,
    ) -> Result<Vec<Option<UnixTime>>, NodeError> {
        let payload = self.payload.clone();
        let kind = Kind::Provider;
        let provider = self.provider.node_id();
        let now = node.now();
        let issued = move |reader: &Reader, key| {
            // If the store fails, the holders still report their versions.
            let stored = reader
                .get(&Slot {
                    key,
                    kind,
                    provider,
                })
                .ok()??
                .raw;
            let is_same = payload.as_deref() == (!stored.is_tombstone()).then(|| stored.value());
            // A repeated announcement needs no new version.
            next_issued(stored.seq().saturating_sub(is_same.into()), now)
        };
        node.read_store(move |reader| Ok(keys.into_iter().map(|key| issued(reader, key)).collect()))
            .await
    }

    /// Signs the record for one key, by default with the current time.
    fn record(&self, key: Key, issued: Option<UnixTime>) -> Result<Record, RecordError> {
        let now = self.environment.now();
        let issued = issued.map_or(now, |issued| issued.max(now));
        let announcement = Announcement {
            key,
            issued,
            expiry: issued + self.lifetime,
            payload: self.payload.as_deref(),
        };
        Record::provider(&self.provider, &announcement, &self.rules, now)
    }
}

/// The time of issue for another attempt, if a write has lost against a stored version.
fn issued_for_retry<A>(outcome: &Result<Stored<A>, NodeError>, now: UnixTime) -> Option<UnixTime> {
    match outcome {
        Err(NodeError::Conflict { current }) => next_issued(*current, now),
        _ => None,
    }
}
