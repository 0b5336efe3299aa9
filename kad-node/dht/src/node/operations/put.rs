//! The `Put` future, which writes one record, and its options.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kad_core::operation::Draft;
use kad_core::{Keypair, Record};

use super::dispatch::Write;
use super::kind::{
    Announcement, HasInstance, HasLease, HasOwner, HasTtl, HasVersion, Prebuilt, Signed,
};
use super::lazy::Lazy;
use super::to_bytes;
use crate::node::PutOptions;
use crate::{Node, NodeError, Stored};

/// A future that writes or deletes one record of the [kind](super::kind) `K`. Set its options, then
/// await or spawn it.
///
/// The writes of one record through one node run one at a time. An open network takes 1 write/s per
/// key, after a burst of 14, so a faster write waits for up to 60 s. Of the waiting writes that differ
/// only in their values, the last is sent, and the others get its result with
/// [`Stored::is_superseded`].
///
/// # Errors
/// [`NodeError::Unconfirmed`] if the write failed after the record was sent, because too few nodes
/// stored it or a concurrent version was found. The write may still take effect. An immutable value
/// has no versions, so it fails with the underlying error instead, such as
/// [`NodeError::QuorumNotMet`].
///
/// After any other error nothing was written: [`NodeError::Record`] for a key, a value or a TTL
/// that is too long; [`NodeError::Denied`] or [`NodeError::Undecided`] from the deny list or the
/// validator of this node; [`NodeError::Conflict`], [`NodeError::RateLimited`],
/// [`NodeError::Query`], or [`NodeError::QuorumNotMet`] from the read that precedes the write.
///
/// # Panics
/// Setting an option after the first poll panics.
///
/// # Cancel safety
/// Dropping the future cancels the requests in flight, but some nodes may already have stored the
/// record. If republishing was requested and the record was sent, this node still republishes it.
#[must_use = "a write does nothing until it is awaited or spawned"]
pub struct Put<K> {
    write: Lazy<'static, Arguments, BoxFuture<'static, Result<Stored, NodeError>>>,
    kind: PhantomData<fn() -> K>,
}

struct Arguments {
    what: Write,
    options: PutOptions,
}

impl Node {
    /// Stores a complete record of any kind, for example a record that another program has signed.
    /// The record has its own expiry.
    pub fn put_record(&self, record: Record) -> Put<Prebuilt> {
        Put::new(self, Write::Draft(record.into()))
    }
}

impl<K> Put<K> {
    pub(super) fn new(node: &Node, what: Write) -> Self {
        let node = node.clone();
        let options = PutOptions::default();
        let start =
            |Arguments { what, options }| async move { node.write(what, options).await }.boxed();
        Self {
            write: Lazy::new(Arguments { what, options }, start),
            kind: PhantomData,
        }
    }

    /// Sets how many acknowledgements the write needs to succeed. With 1, a node that is cut off
    /// writes to its own store. Defaults to the [quorum rule](kad_core::quorum), which requires at
    /// least a majority of the replica set.
    ///
    /// A quorum of 0 is treated as 1. If the quorum exceeds the replication factor, the write fails
    /// even though the record is stored.
    pub fn quorum(mut self, quorum: impl Into<Option<usize>>) -> Self {
        self.options().quorum = quorum.into();
        self
    }

    /// Waits for the answers of the whole replica set. By default, the write returns once enough
    /// nodes have acknowledged it, and finishes in the background.
    ///
    /// In an open network, a subnet that is much slower than all others counts as unreachable after
    /// 4 s, unless the quorum needs it. Set a [`quorum`](Self::quorum) to require a number of replicas.
    pub fn wait_for_all(mut self) -> Self {
        self.options().wait_for_all = true;
        self
    }

    /// Sets the time after which the record expires: at most the maximum TTL of the network, 7 days
    /// by default. Without a TTL, a key-value pair [stays](crate::Retention) until it is
    /// replaced, and so does a signed record among trusted nodes. Any other record lasts for
    /// [24 hours](crate::DEFAULT_TTL).
    ///
    /// A signed record never ends before the TTL of the version that it replaces. To remove a record
    /// sooner, delete it.
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Self
    where
        K: HasTtl,
    {
        self.options().ttl = ttl.into();
        self
    }

    /// Takes a *lease* on the record: this node keeps a replica, and republishes the record before
    /// it expires, until the lease [is ended](crate::local_store::LocalStore::end_lease).
    ///
    /// A failed write does not end an existing lease, and normally does not create one. The
    /// exception is a key-value pair that may still take effect: it is leased, because it displaces
    /// the previous value along with that value's lease.
    ///
    /// The record is republished with the same TTL each time, which is at least 24 hours for an
    /// immutable value. [`Stored::retention`] says how long the record survives after this node
    /// stops. With a TTL below 10 s, the write fails with [`NodeError::TtlTooShort`].
    ///
    /// The node can republish immutable values, records with a [horizon](Put::horizon), records of its own key and of its
    /// [signers](crate::Builder::signer), and typed records whose type returns
    /// [fresh values](crate::RecordType::republish). Any other write fails with
    /// [`NodeError::NotRepublishable`]. If the local store does not take the replica, the
    /// [reason](NodeError::reason) is [`NodeError::StoreFull`] or [`NodeError::NotLeased`].
    pub fn republish(mut self) -> Self
    where
        K: HasLease,
    {
        self.options().republish = true;
        self
    }

    /// Sets the key pair that owns and signs the record. Default: the key pair of this node.
    pub fn owner(mut self, keypair: &Keypair) -> Self
    where
        K: HasOwner,
    {
        if let Write::Draft(
            Draft::Signed { owner, .. }
            | Draft::Provider {
                provider: owner, ..
            },
        ) = self.what()
        {
            *owner = Arc::new(keypair.clone());
        }
        self
    }

    /// Names one of several instances of a service, with at most 64 bytes. Each instance of a provider has
    /// its own announcement, and withdraws alone. Default: empty.
    pub fn instance(mut self, name: impl AsRef<[u8]>) -> Self
    where
        K: HasInstance,
    {
        if let Write::Draft(Draft::Provider { instance, .. }) = self.what() {
            *instance = to_bytes(name);
        }
        self
    }

    /// Sets the version to write. Default: the clock in microseconds since 1970, or one more than
    /// the newest version if that is greater.
    pub fn version(mut self, number: impl Into<Option<u64>>) -> Self
    where
        K: HasVersion,
    {
        if let Write::Draft(Draft::Signed { version, .. }) = self.what() {
            *version = number.into();
        }
        self
    }

    /// Makes the write conditional on `version` being the newest version. Pass 0 if the record
    /// should not exist or should have expired. A tombstone counts as a version.
    ///
    /// The write succeeds if a majority of the replica set has stored it, and no holder
    /// reports a concurrent version afterwards. This detects a concurrent writer, but
    /// elects no winner: after a [`NodeError::Conflict`], read again.
    pub fn expected(mut self, version: impl Into<Option<u64>>) -> Self
    where
        K: HasVersion,
    {
        self.options().expected = version.into();
        self
    }

    pub(crate) fn options(&mut self) -> &mut PutOptions {
        &mut self.write.arguments().options
    }

    fn what(&mut self) -> &mut Write {
        &mut self.write.arguments().what
    }
}

impl Put<Signed> {
    /// Signs, in place of a TTL, for how long this version is valid: up to
    /// [10 years](crate::MAX_HORIZON).
    ///
    /// Trusted nodes store the record for that long. An open network stores it for the maximum TTL at a
    /// time, so it lasts only while a node [keeps](super::SignedRecords::keep) it, which needs no key. With
    /// [`republish`](Self::republish), this node does that.
    pub fn horizon(mut self, horizon: impl Into<Option<Duration>>) -> Self {
        self.options().horizon = horizon.into();
        self
    }
}

impl Put<Announcement> {
    /// Adds at most 1 KiB of the application's data to the announcement. Default: empty.
    pub fn payload(mut self, bytes: impl AsRef<[u8]>) -> Self {
        if let Write::Draft(Draft::Provider { payload, .. }) = self.what() {
            *payload = Some(to_bytes(bytes));
        }
        self
    }
}

impl<K> Future for Put<K> {
    type Output = Result<Stored, NodeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.write.running().poll_unpin(context)
    }
}

impl<K> fmt::Debug for Put<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Put").finish_non_exhaustive()
    }
}
