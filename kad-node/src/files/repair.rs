//! Restores missing replicas and pins records while a file is fetched.
//!
//! Failures do not abort the fetch; they are counted in [`Repaired`].

use bytes::Bytes;
use futures::future::join_all;
use kad_core::record::{Content, immutable_key};
use kad_core::{Key, UnixTime};

use super::Repaired;
use super::chunks::{Chunks, put_with_retries};
use super::stripe::{FetchStats, Fetcher, Upkeep};
use super::tree::Stripe;
use crate::NodeError;

/// What maintaining a record has changed.
enum Outcome {
    /// Nothing was necessary.
    Unchanged,
    /// The record was stored again.
    Stored,
    /// The record was added to this node's own, and not stored again.
    Pinned,
}

impl<C: Chunks> Fetcher<'_, C> {
    /// Whether all records of a stripe are already among this node's own.
    pub(super) async fn is_pinned(&self, stripe: &Stripe) -> bool {
        let data = stripe.data.iter().map(|position| position.key);
        for key in data.chain(stripe.parity.iter().copied()) {
            if !self.chunks.is_pinned(key).await {
                return false;
            }
        }
        true
    }

    /// Maintains the replicas of all data and parity chunks of a stripe.
    pub(super) async fn maintain_stripe(&self, stats: &mut FetchStats, stripe: &Stripe, data: &[Bytes]) {
        let (repaired, expires) = (&mut stats.repair, stats.expires);
        let content = self.shape.format().chunks();
        let mut all = data.to_vec();
        if let Some(code) = self.shape.format().code {
            let data = all.clone();
            let parity = tokio::task::spawn_blocking(move || code.encode(&data)).await;
            // The index may name parity that was not computed from these chunks, and such parity cannot be restored.
            let named = |(key, bytes): &(&Key, Bytes)| immutable_key(content, bytes) == **key;
            let parity = stripe.parity.iter().zip(parity.unwrap_or_default());
            all.extend(parity.filter(named).map(|(_, bytes)| bytes));
            repaired.failed += (stripe.data.len() + stripe.parity.len() - all.len()) as u64;
        }
        let maintaining = all.iter().map(|bytes| async {
            let mut repaired = Repaired::default();
            self.maintain(&mut repaired, content, bytes, expires).await;
            repaired
        });
        for result in join_all(maintaining).await {
            repaired.checked += result.checked;
            repaired.stored += result.stored;
            repaired.pinned += result.pinned;
            repaired.failed += result.failed;
            repaired.no_room += result.no_room;
        }
    }

    /// Maintains the replicas of a record, if requested. `expires` is when the fetched copy expires.
    pub(super) async fn maintain(
        &self,
        repaired: &mut Repaired,
        content: Content,
        value: &Bytes,
        expires: UnixTime,
    ) {
        let Some(upkeep) = self.upkeep else {
            return;
        };
        let _permit = self.permits.acquire().await;
        repaired.checked += 1;
        match self.try_to_maintain(upkeep, content, value, expires).await {
            Ok(Outcome::Unchanged) => {}
            Ok(Outcome::Pinned) => repaired.pinned += 1,
            Ok(Outcome::Stored) => {
                repaired.stored += 1;
                repaired.pinned += u64::from(matches!(upkeep, Upkeep::Pin(_)));
            }
            Err(error) => {
                tracing::debug!(%error, "the replicas of a record could not be maintained");
                repaired.failed += 1;
                repaired.no_room += u64::from(matches!(error, NodeError::NoRoom));
            }
        }
    }

    async fn try_to_maintain(
        &self,
        upkeep: Upkeep,
        content: Content,
        value: &Bytes,
        expires: UnixTime,
    ) -> Result<Outcome, NodeError> {
        let (repair, put) = match upkeep {
            Upkeep::Repair(repair) => (repair, repair.put),
            Upkeep::Pin(repair) => (repair, repair.put.pin(true)),
        };
        if matches!(upkeep, Upkeep::Pin(_)) && self.chunks.is_pinned(immutable_key(content, value)).await {
            return Ok(Outcome::Unchanged);
        }
        if self
            .chunks
            .lacks_copies(content, value, content.replicas().of(repair.copies))
            .await?
        {
            put_with_retries(self.chunks, content, value, put, self.plan.first_pause).await?;
            return Ok(Outcome::Stored);
        }
        if let Upkeep::Repair(_) = upkeep {
            return Ok(Outcome::Unchanged);
        }
        self.chunks.pin(content, value, put.ttl, expires).await?;
        Ok(Outcome::Pinned)
    }
}
