//! Signing of provider announcements, one or many with the same payload.

use std::time::Duration;

use bytes::Bytes;
use kad_core::record::MAX_PROVIDER_PAYLOAD;
use kad_core::{Announcement, Key, Keypair, Record, RecordError, Rules, UnixTime};
use kad_net::WireAddress;
use kad_net::wire::announcement::{with_address, without_address};

use crate::node::Node;

/// Signs announcements, or withdrawals of announcements, that differ only in their key.
pub(crate) struct Announcer {
    provider: Keypair,
    rules: Rules,
    lifetime: Duration,
    /// `None` withdraws.
    payload: Option<Bytes>,
}

impl Announcer {
    /// Announces with this payload. If `provider` is this node, in server mode, the announcement includes its address,
    /// which a few contacts are asked for once.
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
            lifetime,
            payload: Some(announced.into()),
        }
    }

    /// Withdraws. The withdrawal lives as long as the longest-lived announcement that it may replace.
    pub(crate) fn withdrawing<A: WireAddress>(node: &Node<A>, provider: &Keypair) -> Self {
        Self {
            provider: provider.clone(),
            rules: node.inner.rules,
            lifetime: node.inner.rules.max_lifetime,
            payload: None,
        }
    }

    /// Signs the record for one key.
    pub(crate) fn record(&self, key: Key) -> Result<Record, RecordError> {
        let issued = UnixTime::system();
        let announcement = Announcement {
            key,
            issued,
            expiry: issued + self.lifetime,
            payload: self.payload.as_deref(),
        };
        Record::provider(&self.provider, &announcement, &self.rules, issued)
    }
}
