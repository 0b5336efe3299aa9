//! The operations on provider announcements.

use bytes::Bytes;
use kad_core::operation::Draft;
use kad_core::{Key, Listing};

use super::dispatch::{Items, Write, WriteMany};
use super::kind::{Announcement, Deletion};
use super::{Get, Put, PutMany, Watch};
use crate::{Node, Provider};

/// The provider announcements of a network, as returned by [`Node::providers`]. A key is the hash
/// of some content, or the [`topic_key`](crate::topic_key) of a name.
#[derive(Debug, Clone, Copy)]
pub struct Providers<'a> {
    node: &'a Node,
}

impl Node {
    /// Announces, finds and watches the providers of content and services.
    #[must_use]
    pub const fn providers(&self) -> Providers<'_> {
        Providers { node: self }
    }
}

impl Providers<'_> {
    /// Announces this node, or another [`owner`](Put::owner), as a provider of a key.
    ///
    /// If the provider is this node, in server mode, the announcement includes its address, as seen
    /// by a few contacts. It has no address if none is known, or if it does not fit beside the
    /// [`payload`](Put::payload). The node updates the address of a leased announcement whenever it
    /// changes. On an adapter, it is the address of the application, also in client mode.
    pub fn announce(self, key: Key) -> Put<Announcement> {
        self.write(key, Some(Bytes::new()))
    }

    /// Withdraws an announcement, which this node then no longer republishes.
    pub fn withdraw(self, key: Key) -> Put<Deletion<Announcement>> {
        self.write(key, None)
    }

    /// Reads the providers of a key. The list says whether it [is complete](Listing::is_complete).
    pub fn get(self, key: Key) -> Get<Announcement, Listing<Provider>> {
        Get::new(self.node, async move |node, options| {
            let limit = options.limit.unwrap_or(usize::MAX);
            let mut providers = node.read_providers(key, limit, options.read).await?;

            // Holders answer in pages, so the read may have found more providers.
            providers.is_complete &= providers.len() <= limit;
            providers.items.truncate(limit);
            Ok(providers)
        })
    }

    /// Reports the current providers of a key, and another list as soon as a provider appears,
    /// withdraws, expires, or changes its address or payload.
    ///
    /// While the key has more providers than its holders keep, the list is not complete, and
    /// changes may arrive up to a minute late.
    pub fn watch(self, key: Key) -> Watch<Listing<Provider>> {
        Watch::new(self.node, move |node, options| {
            node.watch_providers(key, options)
        })
    }

    /// Announces many keys, as [`announce`](Self::announce) does for one.
    pub fn announce_many<'a>(
        self,
        keys: impl IntoIterator<Item = Key, IntoIter: Send + 'a>,
    ) -> PutMany<'a, Announcement> {
        self.write_many(Items::new(keys.into_iter()), Some(Bytes::new()))
    }

    /// Withdraws many announcements, as [`withdraw`](Self::withdraw) does for one.
    pub fn withdraw_many<'a>(
        self,
        keys: impl IntoIterator<Item = Key, IntoIter: Send + 'a>,
    ) -> PutMany<'a, Deletion<Announcement>> {
        self.write_many(Items::new(keys.into_iter()), None)
    }

    fn write<K>(self, key: Key, payload: Option<Bytes>) -> Put<K> {
        let what = Write::Draft(Draft::Provider {
            provider: self.node.inner.keypair.clone(),
            key,
            instance: Bytes::new(),
            payload,
        });
        Put::new(self.node, what)
    }

    fn write_many<K>(self, keys: Items<'_, Key>, payload: Option<Bytes>) -> PutMany<'_, K> {
        let what = WriteMany::Provider {
            provider: self.node.inner.keypair.clone(),
            keys,
            payload,
        };
        PutMany::new(self.node, what)
    }
}
