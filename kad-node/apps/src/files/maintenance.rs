//! Restores missing replicas and pins records while a file is fetched.
//!
//! Failures do not abort the fetch; they are counted in [`RepairStats`].

use bytes::Bytes;
use futures::future::join_all;
use kad_core::record::{Content, immutable_key};
use kad_core::{ErrorChain, QueryError, UnixTime};
use kad_dht::NodeError;
use kad_dht::unstable::PutOptions;

use super::RepairStats;
use super::chunk_store::{ChunkStore, put_with_retries};
use super::fetcher::{Fetcher, Maintenance};
use super::tree::{Format, Stripe};

/// A record with fewer replicas is stored again: three quarters of the default k.
/// The number is scaled down by the record's replica class, and in small networks.
const MIN_REPLICAS: usize = 15;

impl<C: ChunkStore> Fetcher<'_, C> {
    /// Whether all records of a stripe are already pinned.
    pub(super) async fn is_pinned(&self, stripe: &Stripe) -> bool {
        let pinned = join_all(
            stripe
                .keys()
                .into_iter()
                .map(|key| self.chunks.is_pinned(key)),
        )
        .await;
        !pinned.contains(&false)
    }

    /// Maintains the replicas of all data and parity chunks of a stripe.
    pub(super) async fn maintain_stripe(
        &self,
        format: Format,
        stripe: &Stripe,
        mut chunks: Vec<Bytes>,
        expires: UnixTime,
    ) -> RepairStats {
        let content = format.chunks();
        let mut repaired = RepairStats::default();
        if let Some(code) = format.code {
            let data = chunks.clone();
            let parity = self
                .chunks
                .environment()
                .blocking(move || code.encode(&data))
                .await;
            for (key, bytes) in stripe.parity.iter().zip(parity.unwrap_or_default()) {
                // The index may name parity that was not computed from these chunks, which cannot
                // be restored.
                if immutable_key(content, &bytes) == *key {
                    chunks.push(bytes);
                }
            }
            repaired.failed = (stripe.len() - chunks.len()) as u64;
        }
        for one in join_all(
            chunks
                .iter()
                .map(|bytes| self.maintain(content, bytes, expires)),
        )
        .await
        {
            repaired.add(one);
        }
        repaired
    }

    /// Maintains the replicas of a record, if requested. `expires` is when the fetched replica
    /// expires.
    pub(super) async fn maintain(
        &self,
        content: Content,
        value: &Bytes,
        expires: UnixTime,
    ) -> RepairStats {
        let mut repaired = RepairStats::default();
        let (ttl, pin) = match self.maintenance {
            None => return repaired,
            Some(Maintenance::Repair(ttl)) => (ttl, false),
            Some(Maintenance::Pin(ttl)) => (ttl, true),
        };
        repaired.checked = 1;

        let maintained = async {
            if pin && self.chunks.is_pinned(immutable_key(content, value)).await {
                return Ok(false);
            }

            let lacks_replicas = self
                .chunks
                .is_under_replicated(content, value, MIN_REPLICAS)
                .await;

            // A node without peers cannot count replicas, and its own store may lack the record. A
            // repair therefore stores the record, while a pin takes the `pin` branch below.
            let is_alone = matches!(
                lacks_replicas,
                Err(NodeError::Query(QueryError::NoContacts))
            );
            let lacks_replicas = if is_alone { Ok(!pin) } else { lacks_replicas };

            if matches!(lacks_replicas, Ok(true)) {
                // Use a quorum of 1: any new replica is an improvement, and pinning must work while
                // other nodes are down.
                let put = PutOptions::default().ttl(ttl).republish(pin).quorum(1);
                put_with_retries(self.chunks, content, value, put, self.plan.retry_delay).await?;
                repaired.stored = 1;
            } else if pin {
                self.chunks.pin(content, value, ttl, expires).await?;
            }

            // A failed count does not fail a pin, because the replicas are counted again when the
            // record is republished.
            if pin {
                Ok(true)
            } else {
                lacks_replicas.map(|_| false)
            }
        };

        match self.window.run(maintained).await {
            Ok(is_newly_pinned) => repaired.pinned = is_newly_pinned.into(),
            Err(error) => {
                tracing::debug!(error = %ErrorChain(&error), "the replicas of a record could not be maintained");
                repaired.failed = 1;
                repaired.over_limit = matches!(error, NodeError::StoreFull).into();
            }
        }
        repaired
    }
}
