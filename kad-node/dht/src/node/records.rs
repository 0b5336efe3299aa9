//! Passes reads to the state machine, and converts their results.

use kad_core::outcome::{self, QueryStats};
use kad_core::record::chosen_key;
use kad_core::{Command, Contact, Key, Kind, Listing, NodeId, Read, Record, Subkey};
use kad_net::WireAddress as _;
use kad_net::quic::NodeAddress;
use kad_net::wire::announcement::split_address;

use super::{Node, Page, Provider, Value};

use crate::{Entry, NodeError, Refusal};

/// The key of a topic, to announce a service and to find its [providers](Node::providers) by name.
/// It is the key of the name as an [immutable value](Node::immutable), and the key in the DHT of
/// key-value pairs and typed records under these bytes.
#[must_use]
pub fn topic_key(name: impl AsRef<[u8]>) -> Key {
    chosen_key(name.as_ref())
}

/// The options of a read that concern its quorum.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReadOptions {
    pub(crate) quorum: Option<usize>,
    pub(crate) allow_stale: bool,
}

impl ReadOptions {
    pub(crate) const ALLOW_STALE: Self = Self {
        quorum: None,
        allow_stale: true,
    };
}

impl Node {
    pub(crate) async fn read_value(
        &self,
        key: Key,
        read: Read,
    ) -> Result<Option<Value>, NodeError> {
        let (found, stats) = self
            .find(key, Kind::Immutable, read, ReadOptions::default())
            .await?;
        Ok(Value::of(&found.records, stats))
    }

    /// The entries of a typed record, in the order of their subkeys.
    pub(super) async fn read_entries(
        &self,
        key: Key,
        kind: Kind,
        options: ReadOptions,
    ) -> Result<Listing<Entry>, NodeError> {
        let (found, _) = self.find(key, kind, Read::Quorum, options).await?;
        Ok(self.entries_of(&found))
    }

    /// The entries of a typed record after a cursor.
    pub(super) async fn read_page(
        &self,
        key: Key,
        kind: Kind,
        after: Option<Subkey>,
        options: ReadOptions,
    ) -> Result<Page, NodeError> {
        let (found, _) = self.find(key, kind, Read::Page(after), options).await?;
        Ok(Page {
            entries: self.entries_of(&found),
            next: found.next,
        })
    }

    pub(super) fn entries_of(&self, found: &outcome::Found<NodeAddress>) -> Listing<Entry> {
        let to_entry = |record| self.inner.policy.entry(record);
        let mut items = Vec::from_iter(found.records.iter().map(to_entry));
        items.sort_by_key(|entry| entry.subkey);
        Listing::new(items, found.is_complete, found.is_confirmed())
    }

    /// At least `count` providers if there are enough, chosen at random.
    pub(super) async fn read_providers(
        &self,
        key: Key,
        count: usize,
        options: ReadOptions,
    ) -> Result<Listing<Provider>, NodeError> {
        let (found, _) = self
            .find(key, Kind::Provider, Read::Providers(count), options)
            .await?;
        Ok(self.providers_of(&found))
    }

    pub(super) fn providers_of(&self, found: &outcome::Found<NodeAddress>) -> Listing<Provider> {
        let records = found.records.iter();
        let providers = records.filter_map(|record| self.provider_of(record));
        Listing::new(providers.collect(), found.is_complete, found.is_confirmed())
    }

    pub(super) fn provider_of(&self, announcement: &Record) -> Option<Provider> {
        let public_key = announcement.author()?;
        let (address, payload) = split_address(&announcement.value(), self.scope());
        let address =
            address.and_then(
                |address: NodeAddress| match self.local().address.locator() {
                    Some(_) => Some(address),
                    None => NodeAddress::new(address.ip_sockets()),
                },
            );
        Some(Provider {
            id: NodeId::from_public_key(&public_key),
            address,
            public_key,
            payload,
            instance: announcement.as_bytes().slice_ref(announcement.instance()),
            expires: announcement.end(),
        })
    }

    pub(crate) async fn find(
        &self,
        key: Key,
        kind: Kind,
        read: Read,
        options: ReadOptions,
    ) -> Result<(outcome::Found<NodeAddress>, QueryStats), NodeError> {
        if self.inner.policy.denies_key(key) {
            return Err(Refusal::new("the key is on the deny list").into());
        }

        // The error of the state machine has no place for the records that were found.
        let command = Command::Get {
            key,
            kind,
            read,
            quorum: options.quorum,
            allow_stale: true,
        };
        let (found, stats) = self.inner.engine.ask(command).await?;
        if !options.allow_stale {
            self.check_confirmed(kind, &found, stats)?;
        }
        Ok((found, stats))
    }

    /// The first k nodes in the order of holders of a key. Unlike in [`closest`](Self::closest), the
    /// ids of one subnet cannot displace the other subnets.
    pub(crate) async fn closest_holders(
        &self,
        key: Key,
    ) -> Result<Vec<Contact<NodeAddress>>, NodeError> {
        let (outcome::Closest(contacts), _) =
            self.inner.engine.ask(Command::FindHolders { key }).await?;
        Ok(contacts)
    }
}
