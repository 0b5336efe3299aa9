//! Storing and reading values and provider announcements.

use kad_core::outcome::{self, Holder, QueryStats};
use kad_core::record::chosen_key;
use kad_core::{Command, Contact, Key, Keypair, Kind, Listing, NodeId, QueryError, Read, Record};
use kad_net::quic::NodeAddress;
use kad_net::wire::announcement::split_address;

use super::announcer::Announcer;
use super::{Node, Provider, PutOptions, Stored, Value};
use crate::{JoinState, NodeError, Refusal};

/// The key of a topic, to [announce](Node::provide) a service and to find its
/// [providers](Node::providers) by name. It is the key that [`put`](Node::put) returns for the name
/// as a value, and the key in the DHT of key-value pairs and typed records under these bytes.
#[must_use]
pub fn topic_key(name: impl AsRef<[u8]>) -> Key {
    chosen_key(name.as_ref())
}

impl Node {
    /// Stores a value of at most 256 KiB at the nodes closest to its hash.
    ///
    /// # Errors
    /// [`NodeError::Record`] if the value is too large or the TTL too long,
    /// [`NodeError::Denied`] if the deny list or the validator of this node refuses it,
    /// [`NodeError::TooFewReplicas`], [`NodeError::Query`].
    pub async fn put(
        &self,
        value: impl AsRef<[u8]>,
        options: PutOptions,
    ) -> Result<Stored, NodeError> {
        let now = self.now();
        let record = Record::immutable(value.as_ref(), now + options.ttl, &self.inner.rules, now)?;
        self.store(record, options).await
    }

    /// The value with this hash, or `None` if none of the closest nodes has it.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered, [`NodeError::Denied`] if the key
    /// is on this node's deny list.
    pub async fn get(&self, key: Key) -> Result<Option<Value>, NodeError> {
        self.read_value(key, Read::First).await
    }

    pub(crate) async fn read_value(
        &self,
        key: Key,
        read: Read,
    ) -> Result<Option<Value>, NodeError> {
        let (found, stats) = self.find(key, Kind::Immutable, read).await?;
        Ok(Value::of(&found.records, stats))
    }

    /// Announces that `provider` has the content that `key` names, with a payload of at most 1 KiB.
    ///
    /// If `provider` is this node, in server mode, the announcement includes its address, as seen
    /// by a few contacts. It has no address if none is known, or if it does not fit beside the
    /// payload. The node updates the address of a leased announcement whenever it changes.
    ///
    /// # Errors
    /// As for [`put_mutable`](Self::put_mutable).
    pub async fn provide(
        &self,
        provider: &Keypair,
        key: Key,
        payload: &[u8],
        options: PutOptions,
    ) -> Result<Stored, NodeError> {
        let announcer = Announcer::new(self, provider, payload, options.ttl).await;
        announcer.announce(key, options).await
    }

    /// Withdraws an announcement.
    ///
    /// # Errors
    /// As for [`put_mutable`](Self::put_mutable).
    pub async fn stop_providing(&self, provider: &Keypair, key: Key) -> Result<Stored, NodeError> {
        let announcer = Announcer::withdrawing(self, provider);
        // Lease the withdrawal, so that it replaces a leased announcement, which would be
        // republished otherwise.
        announcer
            .announce(key, PutOptions::default().republish(true))
            .await
    }

    /// Providers of the content that a key names: at least `count` different ones if there are
    /// enough, chosen at random. With `usize::MAX` it asks for all, up to about 1,000. The list says
    /// whether it [is complete](Listing::is_complete).
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered.
    pub async fn providers(&self, key: Key, count: usize) -> Result<Listing<Provider>, NodeError> {
        let (found, _) = self
            .find(key, Kind::Provider, Read::Providers(count))
            .await?;
        let providers = found
            .records
            .iter()
            .filter_map(|record| self.provider_of(record));
        Ok(Listing {
            items: providers.collect(),
            is_complete: found.is_complete,
        })
    }

    pub(super) fn provider_of(&self, announcement: &Record) -> Option<Provider> {
        let public_key = announcement.author()?;
        let (address, payload) = split_address(&announcement.value(), self.scope());
        Some(Provider {
            id: NodeId::from_public_key(&public_key),
            address,
            public_key,
            payload,
            expires: announcement.expiry(),
        })
    }

    /// The replicas of a record, with their versions. Asks all k closest nodes.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered.
    pub async fn holders(
        &self,
        key: Key,
        kind: Kind,
    ) -> Result<Vec<Holder<NodeAddress>>, NodeError> {
        Ok(self.find(key, kind, Read::CountReplicas).await?.0.holders)
    }

    pub(super) async fn find(
        &self,
        key: Key,
        kind: Kind,
        read: Read,
    ) -> Result<(outcome::Found<NodeAddress>, QueryStats), NodeError> {
        if self.inner.policy.denies_key(key) {
            return Err(Refusal::new("the key is on the deny list").into());
        }
        let command = Command::FindValue { key, kind, read };
        let (found, stats): (outcome::Found<NodeAddress>, _) =
            self.inner.engine.ask(command).await?;
        // Only the validator makes the read of a single record partial.
        if !kind.has_subkeys() && found.records.is_empty() && !found.is_complete && !stats.timed_out
        {
            return Err(NodeError::Undecided);
        }
        Ok((found, stats))
    }

    /// Like [`find`](Self::find), but a node that has no network to join knows that a record is absent.
    pub(super) async fn find_or_alone(
        &self,
        key: Key,
        kind: Kind,
        read: Read,
    ) -> Result<(outcome::Found<NodeAddress>, QueryStats), NodeError> {
        match self.find(key, kind, read).await {
            Err(NodeError::Query(QueryError::NoContacts))
                if self.join_state() == JoinState::Alone =>
            {
                let nothing = outcome::Found {
                    records: Vec::new(),
                    withdrawals: Vec::new(),
                    holders: Vec::new(),
                    is_complete: true,
                };
                Ok((nothing, QueryStats::default()))
            }
            found => found,
        }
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
