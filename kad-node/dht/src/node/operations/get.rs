//! The read of one key, and its options.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::kind::{Announcement, HasReadQuorum};
use super::lazy::Lazy;
use crate::node::ReadOptions;
use crate::{Node, NodeError};

/// The read of one key of the [kind](super::kind) `K`, which returns a `T`. Set its options, and
/// then await or spawn it. Holders of older versions are repaired.
///
/// # Errors
/// [`NodeError::QuorumNotMet`] if too few nodes have answered, with the [value](NodeError::stale) that
/// the read has found; [`NodeError::Query`] if no node is known or none has answered;
/// [`NodeError::Record`] for an
/// invalid key, or a kind that this node lacks; [`NodeError::Denied`] or [`NodeError::Undecided`]
/// from the deny list or the validator of this node.
///
/// # Panics
/// Setting an option after the first poll panics.
///
/// # Cancel safety
/// Dropping the future cancels the requests in flight.
#[must_use = "a read does nothing until it is awaited or spawned"]
pub struct Get<K, T> {
    read: Lazy<'static, GetOptions, BoxFuture<'static, Result<T, NodeError>>>,
    kind: PhantomData<fn() -> K>,
}

#[derive(Default)]
pub(super) struct GetOptions {
    pub(super) read: ReadOptions,
    pub(super) limit: Option<usize>,
}

impl<K, T> Get<K, T> {
    pub(super) fn new<F>(
        node: &Node,
        read: impl FnOnce(Node, GetOptions) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<T, NodeError>> + Send + 'static,
    {
        let node = node.clone();
        Self {
            read: Lazy::new(GetOptions::default(), |options| read(node, options).boxed()),
            kind: PhantomData,
        }
    }

    /// Sets the number of answers that confirm the read. Default: enough answers to overlap with
    /// the default quorum of a write. 0 counts as 1.
    pub fn quorum(mut self, quorum: impl Into<Option<usize>>) -> Self
    where
        K: HasReadQuorum,
    {
        self.read.arguments().read.quorum = quorum.into();
        self
    }

    /// Whether a read without its quorum returns the value that it has found, with `is_confirmed`
    /// false. A newer version or a deletion may then exist. If it has found no value, it still fails.
    /// Default false.
    pub fn allow_stale(mut self, is_allowed: bool) -> Self
    where
        K: HasReadQuorum,
    {
        self.read.arguments().read.allow_stale = is_allowed;
        self
    }
}

impl<T> Get<Announcement, T> {
    /// Stops after `limit` providers, which are chosen at random. Providers that holders in several
    /// subnets have named are preferred. Default: all providers, up to about 1,000.
    pub fn limit(mut self, limit: usize) -> Self {
        self.read.arguments().limit = Some(limit);
        self
    }
}

impl<K, T> Future for Get<K, T> {
    type Output = Result<T, NodeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.read.running().poll_unpin(context)
    }
}

impl<K, T> fmt::Debug for Get<K, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Get").finish_non_exhaustive()
    }
}
