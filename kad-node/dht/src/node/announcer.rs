//! Signs and stores provider announcements, and keeps the address in leased announcements current.

use std::time::Duration;

use bytes::Bytes;
use kad_core::record::{MAX_CLOCK_SKEW, MAX_PROVIDER_PAYLOAD, Slot, next_version_number};
use kad_core::{
    Announcement, ErrorChain, Event, Key, Keypair, Kind, NodeId, Record, RecordError, UnixTime,
};
use kad_net::quic::NodeAddress;
use kad_net::wire::Scope;
use kad_net::wire::announcement::{split_address, with_address, without_address};
use kad_store::{MAX_PAGE_RECORDS, Reader, Scan, StoreError};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use crate::NodeError;
use crate::connectivity::backoff::Backoff;
use crate::node::write::MAX_BUFFERED;
use crate::node::{Node, Stored, WriteOptions};
use crate::operations::{BatchReport, KeyOutcome};

/// Versions of one announcement that are tried. The third attempt covers holders that report
/// different versions.
const MAX_ATTEMPTS: usize = 3;

/// The delay before leased announcements get a new address, as addresses change several times
/// during a change of network. It doubles after failures, up to the maximum.
const MIN_ADDRESS_DELAY: Duration = Duration::from_secs(2);
const MAX_ADDRESS_DELAY: Duration = Duration::from_secs(600);

/// Signs announcements, or withdrawals of announcements, that differ only in their key.
pub(crate) struct Announcer<'a> {
    node: &'a Node,
    provider: &'a Keypair,
    ttl: Duration,
    /// `None` withdraws.
    payload: Option<Bytes>,
}

impl<'a> Announcer<'a> {
    /// Announces with this payload. If `provider` is this node, in server mode, the announcement
    /// includes its address, which a few contacts are asked for once.
    pub(crate) async fn new(
        node: &'a Node,
        provider: &'a Keypair,
        payload: &[u8],
        ttl: Duration,
    ) -> Self {
        let address = if provider.public() == node.inner.keypair.public() {
            node.announced_address().await
        } else {
            None
        };
        Self {
            node,
            provider,
            ttl,
            payload: Some(signed_payload(address.as_ref(), payload)),
        }
    }

    /// Withdraws. The withdrawal lives as long as the longest-lived announcement that it may
    /// replace.
    pub(crate) fn withdrawing(node: &'a Node, provider: &'a Keypair) -> Self {
        Self {
            node,
            provider,
            ttl: node.inner.rules.max_ttl,
            payload: None,
        }
    }

    /// Stores the record for one key.
    pub(crate) async fn announce(
        &self,
        key: Key,
        options: WriteOptions,
    ) -> Result<Stored, NodeError> {
        let _guard = self.node.begin_write(self.slot(key)).await?;
        let mut stored = self.node.publish(&self.record(key, 0)?, options).await;
        for _ in 1..MAX_ATTEMPTS {
            let Some(previous) = self.version_to_outbid(&stored) else {
                break;
            };
            let retry = async {
                self.node
                    .publish(&self.record(key, previous)?, options)
                    .await
            };
            stored = retry.await.map_err(NodeError::unconfirmed);
        }
        stored
    }

    /// Stores the records for many keys, and calls `done` once for each key.
    pub(crate) async fn announce_many(
        &self,
        mut keys: impl Iterator<Item = Key> + Send,
        options: WriteOptions,
        mut done: impl FnMut(KeyOutcome<Stored>) + Send,
    ) -> Result<BatchReport, NodeError> {
        options.check()?;
        let mut report = BatchReport::default();
        loop {
            let positions = report.keys..;
            let next = positions.zip(keys.by_ref().take(MAX_BUFFERED));
            let mut pending = Vec::from_iter(next.map(|(position, key)| (position, key, 0)));
            if pending.is_empty() {
                return Ok(report);
            }
            for attempt in 1..=MAX_ATTEMPTS {
                let batch = std::mem::take(&mut pending);
                let records = (0..batch.len()).map(|index| {
                    let (_, key, previous) = batch[index];
                    (key, self.record(key, previous))
                });
                let on_outcome = |mut one: KeyOutcome<Stored>| {
                    one.position = batch[one.position as usize].0;
                    match self.version_to_outbid(&one.outcome) {
                        Some(previous) if attempt < MAX_ATTEMPTS => {
                            pending.push((one.position, one.key, previous));
                        }
                        _ => {
                            report.keys += 1;
                            report.failed += u64::from(one.outcome.is_err());
                            done(one);
                        }
                    }
                };
                let effort = self.node.store_many(records, options, on_outcome).await?;
                report.requests += effort.requests;
                report.queries += effort.queries;
                if pending.is_empty() {
                    break;
                }
            }
        }
    }

    fn slot(&self, key: Key) -> Slot {
        Slot {
            key,
            kind: Kind::Provider,
            subkey: self.provider.node_id().into(),
        }
    }

    /// Signs the version of an announcement that follows `previous`.
    fn record(&self, key: Key, previous: u64) -> Result<Record, RecordError> {
        self.sign(
            key,
            next_version_number(previous, self.node.inner.environment.wall_clock()),
        )
    }

    fn sign(&self, key: Key, version: u64) -> Result<Record, RecordError> {
        let now = self.node.now();
        let announcement = Announcement {
            key,
            version,
            issued: now,
            expiry: now + self.ttl,
            payload: self.payload.as_deref(),
        };
        Record::provider(self.provider, &announcement, &self.node.inner.rules, now)
    }

    /// The version against which a write has lost. Reports are not verified, so a version counts only
    /// if a clock within the tolerance may have produced it.
    fn version_to_outbid(&self, outcome: &Result<Stored, NodeError>) -> Option<u64> {
        let &NodeError::Conflict { current } = outcome.as_ref().err()?.reason() else {
            return None;
        };
        let latest = self.node.now() + 2 * MAX_CLOCK_SKEW;
        (UnixTime::from_micros(current) <= latest).then_some(current)
    }
}

/// The payload of an announcement, with the address in front if that fits.
fn signed_payload(address: Option<&NodeAddress>, payload: &[u8]) -> Bytes {
    match address.and_then(|address| with_address(address, payload).ok()) {
        Some(announced) if announced.len() <= MAX_PROVIDER_PAYLOAD => announced.into(),
        _ => without_address(payload).into(),
    }
}

impl Node {
    /// The address for the announcements of this node; a client has none.
    async fn announced_address(&self) -> Option<NodeAddress> {
        if self.is_client() {
            return None;
        }
        self.external_address().await
    }

    /// Announces the leased announcements of this node again whenever its address may have changed.
    /// Their republications then have the present address. Ends when the node stops.
    pub(super) async fn keep_announcements_current(self) {
        let mut events = self.events();
        let mut mode = self.inner.mode.clone();
        let mut reachability = self.inner.reachability.clone();
        let mut backoff = Backoff::new(MIN_ADDRESS_DELAY, MAX_ADDRESS_DELAY);
        let mut has_contacts = false;
        // A failed update is repeated, and the first contact causes the first update.
        let mut is_due = false;
        loop {
            if is_due {
                sleep(backoff.next_delay()).await;
                match self.update_announcements().await {
                    Ok(()) => backoff.reset(),
                    Err(NodeError::Stopped) => return,
                    Err(error) => {
                        tracing::debug!(error = %ErrorChain(&error), "announcements could not get the present address");
                        continue;
                    }
                }
            }
            let reachability_changed = async { reachability.as_mut()?.changed().await.ok() };
            is_due = tokio::select! {
                () = self.stopped() => return,
                Some(()) = reachability_changed => has_contacts,
                Ok(()) = mode.changed() => has_contacts,
                event = events.recv() => match event {
                    Ok(Event::Isolated) => {
                        has_contacts = false;
                        false
                    }
                    Ok(Event::Joined { .. }) => true,
                    Ok(Event::ContactAdded(_)) | Err(RecvError::Lagged(_)) => !std::mem::replace(&mut has_contacts, true),
                    Ok(_) => false,
                    Err(RecvError::Closed) => return,
                },
            };
        }
    }

    /// Replaces the leased announcements of this node that lack its present address. Returns the
    /// first error.
    async fn update_announcements(&self) -> Result<(), NodeError> {
        if self.inner.storage.stats().leased_bytes == 0 {
            return Ok(());
        }
        let mut result = Ok(());
        let mut address = None;
        let mut scan = Some(Scan::all(MAX_PAGE_RECORDS).due_by(UnixTime::from_secs(u64::MAX)));
        while let Some(page) = scan {
            let own = self.id();
            let (slots, next) = self
                .read_store(move |reader| announcements_of(own, reader, page))
                .await?;
            scan = next;
            if !slots.is_empty() && address.is_none() {
                address = Some(self.announced_address().await);
            }
            let address = address.as_ref().and_then(Option::as_ref);
            // Contacts that do not answer now are no reason to drop the address of a server.
            if address.is_none() && !self.is_client() {
                continue;
            }
            for slot in slots {
                match self.update_announcement(slot, address).await {
                    // A refused announcement stays leased, and would fail at each attempt.
                    Err(NodeError::Denied(_)) => {}
                    updated => result = result.and(updated),
                }
            }
        }
        result
    }

    async fn update_announcement(
        &self,
        slot: Slot,
        address: Option<&NodeAddress>,
    ) -> Result<(), NodeError> {
        // Writes of single announcements wait meanwhile.
        let _guard = self.inner.record_locks.lock(slot).await;
        let stored = self.read_store(move |reader| reader.get(&slot)).await?;
        let Some(stored) =
            stored.filter(|stored| stored.lease_ttl.is_some() && !stored.raw.is_tombstone())
        else {
            return Ok(());
        };
        let old = stored.raw.as_bytes().slice_ref(stored.raw.value());
        let payload = signed_payload(address, &split_address::<NodeAddress>(&old, Scope::Any).1);
        if payload == old {
            return Ok(());
        }
        let issued = stored.raw.issued().unwrap_or_default();
        let announcer = Announcer {
            node: self,
            provider: self.keypair(),
            ttl: Duration::from_secs(stored.raw.expiry().secs_since(issued)),
            payload: Some(payload),
        };
        // A concurrent write of many announcements has the clock as its version, and so wins.
        let record = announcer.sign(slot.key, stored.raw.version().saturating_add(1))?;
        let options = WriteOptions::default().republish(true).quorum(1);
        self.publish(&record, options).await.map(drop)
    }
}

/// The slots of a provider's leased announcements in one page, and the scan of the next page.
fn announcements_of(
    provider: NodeId,
    reader: &Reader,
    scan: Scan,
) -> Result<(Vec<Slot>, Option<Scan>), StoreError> {
    let (entries, next) = reader.entries(&scan)?;
    let slots = entries.into_iter().map(|(slot, _)| slot);
    let slots = slots.filter(|slot| slot.kind == Kind::Provider && slot.subkey == provider.into());
    Ok((slots.collect(), next.map(|next| scan.after(next))))
}
