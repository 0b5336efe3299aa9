//! The bulk operations, and their options.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kad_core::record::chosen_key;
use kad_core::{Key, Keypair, RecordError};

use super::dispatch::{Items, WriteMany};
use super::kind::{Announcement, HasLease, HasOwner, HasReadQuorum, HasTtl};
use super::lazy::Lazy;
use super::to_bytes;
use crate::node::many::ReadKind;
use crate::node::{BatchReport, KeyOutcome, PutOptions, ReadOptions};
use crate::{Node, NodeError, Stored};

type Batch<'a> = BoxFuture<'a, Result<BatchReport, NodeError>>;

type OnOutcome<'a, T> = Box<dyn FnMut(KeyOutcome<T>) + Send + 'a>;

/// The write of many records of the [kind](super::kind) `K`, at least as fast as concurrent single
/// writes. From about 500 records on, it also takes far fewer requests. It can be spawned unless
/// its input or its callback borrows data.
///
/// The failure of one record does not stop the write. At most 16,384 records or 32 MiB are taken
/// from the input at a time.
///
/// If peers are busy, the write waits and sends those records again. They fail once no record has been
/// stored for 60 s.
///
/// # Errors
/// The error of the first record that has failed, once all records were tried. With
/// [`on_outcome`](Self::on_outcome), the callback gets these errors instead.
///
/// [`NodeError::Stopped`]; records without an outcome may have been stored.
///
/// # Panics
/// Setting an option after the first poll panics.
///
/// # Cancel safety
/// Dropping the future cancels the requests in flight. Records without an outcome may be stored by
/// some nodes, and leased.
#[must_use = "a write does nothing until it is awaited or spawned"]
pub struct PutMany<'a, K> {
    write: Lazy<'a, Arguments<'a>, Batch<'a>>,
    kind: PhantomData<fn() -> K>,
}

struct Arguments<'a> {
    what: WriteMany<'a>,
    options: PutOptions,
    done: Option<OnOutcome<'a, Stored>>,
}

impl Arguments<'_> {
    async fn run(mut self, node: Node) -> Result<BatchReport, NodeError> {
        let mut first_error = None;
        let done = |one: KeyOutcome<Stored>| match &mut self.done {
            Some(done) => done(one),
            None if first_error.is_none() => first_error = one.outcome.err(),
            None => {}
        };
        let report = node.write_many(self.what, self.options, done).await?;
        first_error.map_or(Ok(report), Err)
    }
}

impl<'a, K> PutMany<'a, K> {
    pub(super) fn new(node: &Node, what: WriteMany<'a>) -> Self {
        let node = node.clone();
        let arguments = Arguments {
            what,
            options: PutOptions::default(),
            done: None,
        };
        let start = |write: Arguments<'a>| write.run(node).boxed();
        Self {
            write: Lazy::new(arguments, start),
            kind: PhantomData,
        }
    }

    /// Calls `done` with the outcome of each record, in no particular order. It must not block.
    /// [`Stored::stats`] covers the whole query that has stored the record.
    pub fn on_outcome(mut self, done: impl FnMut(KeyOutcome<Stored>) + Send + 'a) -> Self {
        self.write.arguments().done = Some(Box::new(done));
        self
    }

    /// Sets the [quorum](super::Put::quorum) of each record.
    pub fn quorum(mut self, quorum: impl Into<Option<usize>>) -> Self {
        self.write.arguments().options.quorum = quorum.into();
        self
    }

    /// [Waits for all holders](super::Put::wait_for_all) of each record.
    pub fn wait_for_all(mut self) -> Self {
        self.write.arguments().options.wait_for_all = true;
        self
    }

    /// Sets the [TTL](super::Put::ttl) of each record.
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Self
    where
        K: HasTtl,
    {
        self.write.arguments().options.ttl = ttl.into();
        self
    }

    /// Takes a [lease](super::Put::republish) on each record.
    pub fn republish(mut self) -> Self
    where
        K: HasLease,
    {
        self.write.arguments().options.republish = true;
        self
    }

    /// Sets the [owner](super::Put::owner) of each record.
    pub fn owner(mut self, keypair: &Keypair) -> Self
    where
        K: HasOwner,
    {
        if let WriteMany::Provider { provider, .. } = &mut self.write.arguments().what {
            *provider = Arc::new(keypair.clone());
        }
        self
    }
}

impl PutMany<'_, Announcement> {
    /// Sets the [payload](super::Put::payload) of each announcement.
    pub fn payload(mut self, bytes: impl AsRef<[u8]>) -> Self {
        if let WriteMany::Provider { payload, .. } = &mut self.write.arguments().what {
            *payload = Some(to_bytes(bytes));
        }
        self
    }
}

impl<K> Future for PutMany<'_, K> {
    type Output = Result<BatchReport, NodeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.write.running().poll_unpin(context)
    }
}

impl<K> fmt::Debug for PutMany<'_, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PutMany").finish_non_exhaustive()
    }
}

/// The read of many keys of the [kind](super::kind) `K`. It can be spawned unless its input or its
/// callback borrows data.
///
/// The callback gets one outcome for each key, in no particular order. The failure of one key does
/// not stop the read.
///
/// At most 256 keys ([`max_queries`](kad_core::Config::max_queries)) are taken from the input at a
/// time. All bulk reads of a node share that number of queries, and other calls have a reserve of
/// a further quarter.
///
/// # Errors
/// [`NodeError::Stopped`]. The callback gets the errors of single keys.
///
/// # Panics
/// Setting an option after the first poll panics, and so does a poll outside of a Tokio runtime.
///
/// # Cancel safety
/// Dropping the future cancels the requests in flight.
#[must_use = "a read does nothing until it is awaited or spawned"]
pub struct GetMany<'a, K> {
    read: Lazy<'a, ReadOptions, Batch<'a>>,
    kind: PhantomData<fn() -> K>,
}

impl<'a, K> GetMany<'a, K> {
    pub(super) fn new<T: 'a>(
        node: &Node,
        keys: Items<'a, (Key, Result<(), RecordError>)>,
        what: ReadKind<T>,
        done: impl FnMut(KeyOutcome<T>) + Send + 'a,
    ) -> Self {
        let node = node.clone();
        let start =
            |options| async move { node.read_many(keys, what, options, done).await }.boxed();
        Self {
            read: Lazy::new(ReadOptions::default(), start),
            kind: PhantomData,
        }
    }

    /// The read of a kind whose keys the writer chooses.
    pub(super) fn with_chosen_keys<T: 'a>(
        node: &Node,
        keys: impl Iterator<Item: AsRef<[u8]>> + Send + 'a,
        what: ReadKind<T>,
        done: impl FnMut(KeyOutcome<T>) + Send + 'a,
    ) -> Self {
        let reader = node.clone();
        let kind = what.kind;
        let keys = keys.map(move |key| match reader.checked_key(kind, key.as_ref()) {
            Ok(key) => (key, Ok(())),
            Err(error) => (chosen_key(key.as_ref()), Err(error)),
        });
        Self::new(node, Items::new(keys), what, done)
    }

    /// Sets the [quorum](super::Get::quorum) of each key.
    pub fn quorum(mut self, quorum: impl Into<Option<usize>>) -> Self
    where
        K: HasReadQuorum,
    {
        self.read.arguments().quorum = quorum.into();
        self
    }

    /// [Allows a stale value](super::Get::allow_stale) for each key.
    pub fn allow_stale(mut self, is_allowed: bool) -> Self
    where
        K: HasReadQuorum,
    {
        self.read.arguments().allow_stale = is_allowed;
        self
    }
}

impl<K> Future for GetMany<'_, K> {
    type Output = Result<BatchReport, NodeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.read.running().poll_unpin(context)
    }
}

impl<K> fmt::Debug for GetMany<'_, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GetMany").finish_non_exhaustive()
    }
}
