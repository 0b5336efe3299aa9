//! Adds this node's address to its provider announcements, and keeps that address up to date.
//!
//! The address is part of the signed payload, so republishing alone would keep announcing an old
//! address. Whenever the address may have changed, a background task scans the announcements that
//! this node republishes, and writes a new version of each outdated announcement.

use std::time::Duration;

use bytes::Bytes;
use kad_core::record::{MAX_PROVIDER_PAYLOAD, Slot};
use kad_core::{Announcement, ErrorChain, Event, Keypair, Kind, QueryError, Record, UnixTime};
use kad_net::adapter::Adapter;
use kad_net::quic::NodeAddress;
use kad_net::wire::Scope;
use kad_net::wire::announcement::{split_address, with_address, without_address};
use kad_store::{MAX_PAGE_RECORDS, Reader, Scan, StoreError};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use crate::NodeError;
use crate::connectivity::backoff::Backoff;
use crate::node::{Node, PutOptions};

/// The delay before announcements are updated, which lets the address settle after a network
/// change. It doubles after each failure, up to the maximum.
const MIN_ADDRESS_DELAY: Duration = Duration::from_secs(2);
const MAX_ADDRESS_DELAY: Duration = Duration::from_secs(600);

/// The payload of an announcement, with the address in front if that fits.
fn signed_payload(address: Option<&NodeAddress>, payload: &[u8]) -> Bytes {
    match address.and_then(|address| with_address(address, payload).ok()) {
        Some(announced) if announced.len() <= MAX_PROVIDER_PAYLOAD => announced.into(),
        _ => without_address(payload).into(),
    }
}

impl Node {
    /// Returns the payload for `provider` to sign. If the provider is this node and is in server
    /// mode, the payload includes the node's external address, as observed by a few contacts.
    pub(super) async fn announced_payload(&self, provider: &Keypair, payload: &[u8]) -> Bytes {
        let address = if provider.public() == self.inner.keypair.public() {
            self.announced_address().await
        } else {
            None
        };
        signed_payload(address.as_ref(), payload)
    }

    /// The address for the announcements of this node. A client has none, unless the application's stack
    /// makes it reachable.
    async fn announced_address(&self) -> Option<NodeAddress> {
        if self.inner.adapter.is_some() {
            return Some(self.contact().address);
        }
        if self.is_client() {
            return None;
        }
        self.external_address().await
    }

    /// Updates this node's leased announcements whenever its address may have changed, so that they
    /// are republished with the current address. Runs until the node stops.
    pub(super) async fn keep_announcements_current(self) {
        let mut events = self.events();
        let mut mode = self.inner.mode.clone();
        let mut reachability = self.inner.reachability.clone();
        let mut presence = self.inner.adapter.as_ref().map(Adapter::presence);
        let mut backoff = Backoff::new(MIN_ADDRESS_DELAY, MAX_ADDRESS_DELAY);
        let mut has_contacts = false;

        // Whether an update is needed. It is first set when the node gains a contact, and stays set
        // after a failed update.
        let mut is_due = false;

        loop {
            if is_due {
                self.inner.observed.clear();
                sleep(backoff.next_delay()).await;

                // Clear the observed address again, because it may have changed during the delay.
                self.inner.observed.clear();
                match self.update_announcements().await {
                    Ok(()) => backoff.reset(),
                    Err(NodeError::Stopped) => return,
                    Err(error) => {
                        tracing::debug!(error = %ErrorChain(&error), "announcements could not get the present address");
                        continue;
                    }
                }
            }

            let reachability_changed = async {
                match &mut presence {
                    Some(presence) => presence.changed().await.ok(),
                    None => reachability.as_mut()?.changed().await.ok(),
                }
            };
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

    /// Rewrites the leased announcements that lack this node's current address. Continues after a
    /// failed write, and returns the first error.
    async fn update_announcements(&self) -> Result<(), NodeError> {
        if self.inner.storage.stats().leased_bytes == 0 {
            return Ok(());
        }

        let mut result = Ok(());
        let mut address = None;
        let mut scan = Some(Scan::all(MAX_PAGE_RECORDS).due_by(UnixTime::from_secs(u64::MAX)));
        while let Some(page) = scan {
            let (slots, next) = self
                .read_store(move |reader| leased_announcements(reader, page))
                .await?;
            scan = next;

            // Finding the address can take requests to peers, so do it once, and only if it is
            // needed.
            if !slots.is_empty() && address.is_none() {
                address = Some(self.announced_address().await);
            }
            let address = address.as_ref().and_then(Option::as_ref);

            // If a server cannot learn its address because no contact answers, keep the old
            // address.
            if address.is_none() && !self.is_client() {
                continue;
            }

            for slot in slots {
                match self.update_announcement(slot, address).await {
                    // Do not retry a denied announcement. It stays leased, and would fail every
                    // time.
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
        // Retry later if a put of this announcement is running. That put may fail and end its
        // lease, and this update would then bring the lease back.
        let is_writing = self
            .inner
            .engine
            .inspect(move |machine| machine.is_writing(&slot));
        if is_writing.await? {
            return Err(QueryError::TooMany.into());
        }

        let stored = self.read_store(move |reader| reader.get(&slot)).await?;
        let Some(stored) = stored.filter(|stored| {
            stored.lease_ttl.is_some()
                && !stored.raw.is_tombstone()
                && stored.raw.author() == Some(self.keypair().public())
        }) else {
            return Ok(());
        };

        let old = stored.raw.as_bytes().slice_ref(stored.raw.value());
        let payload = signed_payload(address, &split_address::<NodeAddress>(&old, Scope::Any).1);
        if payload == old {
            return Ok(());
        }

        let issued = stored.raw.issued().unwrap_or_default();
        let ttl = Duration::from_secs(stored.raw.end().secs_since(issued));
        let now = self.now();
        let announcement = Announcement {
            key: slot.key,
            // Increment the version by just one, so that a concurrent put or withdrawal, whose
            // version is a timestamp, wins over this update.
            version: stored.raw.version().saturating_add(1),
            issued: now,
            expiry: now + ttl,
            payload: Some(&payload),
        };
        let record = Record::provider_instance(
            self.keypair(),
            stored.raw.instance(),
            &announcement,
            self.rules(),
            now,
        )?;

        let options = PutOptions::default()
            .republish(true)
            .quorum(1)
            .wait_for_all(true);
        self.put_draft(record.into(), options).await.map(drop)
    }
}

/// The slots of the leased announcements in one page, and the scan of the next page.
fn leased_announcements(
    reader: &Reader,
    scan: Scan,
) -> Result<(Vec<Slot>, Option<Scan>), StoreError> {
    let (entries, next) = reader.entries(&scan)?;
    let slots = entries.into_iter().map(|(slot, _)| slot);
    let slots = slots.filter(|slot| slot.kind == Kind::Provider);
    Ok((slots.collect(), next.map(|next| scan.after(next))))
}
