//! **Unstable.** What the applications and the CLI of Nautilus KAD need beyond the API of [`Node`].
//!
//! Any release may change or remove these items, also a patch release. A crate that uses them has to
//! depend on an exact version of this crate. Most programs need none of them: a
//! [`RecordType`](crate::RecordType), a [`Validator`](crate::Validator), a
//! [handler](Builder::handler) and a [rule for peers](Builder::admit_peers) are stable.
//!
//! An application implements [`Application`] and [`StoreHooks`], and adds itself to a builder with
//! [`attach`]. The node then calls its hooks and runs its task. [`Internals`] gives it the store and
//! the further operations of the running node. `docs/design/architecture.md` lists the hooks with
//! their users.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;

use kad_core::outcome::{ReplicaCensus, Synchronized};
use kad_core::record::ReplicaClass;
use kad_core::{Command, Config, Contact, Key, NodeId, Parameters, Read, Record, UnixTime};
use kad_net::quic::NodeAddress;
use kad_store::{Meta, Reader, StoreError};

pub use crate::builder::{Attachment, ClosedNetwork};
#[cfg(all(fuzzing, feature = "mdns"))]
pub use crate::connectivity::mdns::fuzzing as mdns_fuzzing;
use crate::diagnostics::{ApplicationProblem, HealthState};
pub use crate::engine::holdings::Check;
pub use crate::environment::Environment;
pub use crate::node::holders::{HolderCount, HolderCounter};
pub use crate::node::hooks::{Application, HookFuture};
pub use crate::node::{Extended, PutOptions};
pub use crate::storage::Storage;
pub use crate::storage::hooks::StoreHooks;
pub use crate::tasks::{TaskGuard, Tasks};
use crate::{Builder, Node, NodeError, Put, SpawnError, Value};

pub mod atomic_file;
pub mod gateway;
pub mod private;
pub mod secrets;

/// Adds applications to a builder, in place of those of an earlier call. A builder can start
/// several nodes, so each start calls `create` for a new state.
#[must_use]
pub fn attach(
    builder: Builder,
    create: impl Fn(&Environment) -> Result<Attachment, SpawnError> + Send + Sync + 'static,
) -> Builder {
    builder.with_applications(Arc::new(create))
}

/// A problem for the health hooks of an [`Application`]. `state` is the verdict on a node with this
/// problem.
pub fn problem(
    state: HealthState,
    cause: impl std::error::Error + Send + Sync + 'static,
) -> ApplicationProblem {
    ApplicationProblem::new(state, cause)
}

/// Replaces all options of a write, whether they apply to its kind or not.
pub fn with_options<K>(mut put: Put<K>, options: PutOptions) -> Put<K> {
    *put.options() = options;
    put
}

/// The parts and operations of a running node that are not in its API.
#[derive(Debug, Clone, Copy)]
pub struct Internals<'a> {
    node: &'a Node,
}

impl<'a> Internals<'a> {
    /// The internals of a node.
    #[must_use]
    pub const fn of(node: &'a Node) -> Self {
        Self { node }
    }

    /// The state of an application, if the node has that application.
    #[must_use]
    pub fn application<T: Application>(self) -> Option<&'a T> {
        let mut applications = self.node.inner.applications.iter();
        applications.find_map(|application| (&**application as &dyn Any).downcast_ref())
    }

    /// A handle that does not keep the tasks of the applications running, for a task that ends with
    /// them.
    #[must_use]
    pub fn background_handle(self) -> Node {
        self.node.background_handle()
    }

    /// The clocks, the random numbers and the threads of the node.
    #[must_use]
    pub fn environment(self) -> &'a Environment {
        &self.node.inner.environment
    }

    /// The supervisor of the node's tasks.
    #[must_use]
    pub fn tasks(self) -> &'a Tasks {
        &self.node.inner.tasks
    }

    /// The writer of the store.
    #[must_use]
    pub fn storage(self) -> &'a Storage {
        &self.node.inner.storage
    }

    /// Reads the store as of its last flush. Most methods of the reader block.
    #[must_use]
    pub fn reader(self) -> &'a Reader {
        &self.node.inner.reader
    }

    /// The configuration of the state machine.
    #[must_use]
    pub fn config(self) -> &'a Config {
        &self.node.inner.config
    }

    /// The parameters of the network.
    #[must_use]
    pub fn parameters(self) -> Parameters {
        self.node.inner.parameters
    }

    /// The requested listening addresses, which may be wildcards.
    #[must_use]
    pub fn requested_addresses(self) -> &'a [SocketAddr] {
        &self.node.inner.listen
    }

    /// The address of [`Builder::external_address`].
    #[must_use]
    pub fn given_external_address(self) -> Option<crate::Peer> {
        Some(self.node.inner.external_address.as_ref()?.given.clone())
    }

    /// Whether the node has its own QUIC transport, and so can [connect](Node::connect) to peers.
    #[must_use]
    pub fn has_quic(self) -> bool {
        self.node.inner.quic.is_some()
    }

    /// Drops all packets from now on, in both directions, as if the machine had been unplugged.
    /// Returns false if the transport is not QUIC.
    #[must_use]
    pub fn blackhole(self) -> bool {
        let Some(quic) = &self.node.inner.quic else {
            return false;
        };
        quic.blackhole();
        true
    }

    /// Reads the store on a thread that may block.
    ///
    /// # Errors
    /// [`NodeError::Store`] with the error of `read`.
    pub async fn read_store<T: Send + 'static>(
        self,
        read: impl FnOnce(&Reader) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        self.node.read_store(read).await
    }

    /// Reads the rows of applications, as of the last flush.
    ///
    /// # Errors
    /// [`NodeError::Store`] with the error of `read`.
    pub async fn read_meta<T: Send + 'static>(
        self,
        read: impl FnOnce(&Meta<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        self.read_store(move |reader| reader.read_meta(read)).await
    }

    /// Reads an immutable value from one holder at a time, so that it is transferred once.
    ///
    /// # Errors
    /// As for [`Get`](crate::Get).
    pub async fn get_large(self, key: Key) -> Result<Option<Value>, NodeError> {
        self.node.read_value(key, Read::Large).await
    }

    /// Extends the TTL of immutable values of one class. Holders that lack a value fetch it from
    /// other holders. A key succeeds by the same rule as a put with `options`.
    ///
    /// # Errors
    /// [`NodeError::Stopped`]. The result has the errors of single keys.
    pub async fn extend_ttl(
        self,
        keys: Vec<Key>,
        class: ReplicaClass,
        expiry: UnixTime,
        options: PutOptions,
    ) -> Result<Extended, NodeError> {
        self.node.extend_ttl(keys, class, expiry, options).await
    }

    /// Stores a record on this node, which republishes it from `due` on.
    ///
    /// # Errors
    /// If the store refuses the record, or fails.
    pub async fn republish_from(self, record: Record, due: UnixTime) -> Result<(), NodeError> {
        self.node.lease_record(record, due).await
    }

    /// The bytes of new records of a class that writes with these options can still store. `None`
    /// if that is unknown: the network has more than k nodes, or too few of them answer.
    pub async fn capacity(self, class: ReplicaClass, options: PutOptions) -> Option<u64> {
        self.node.capacity(class, options).await
    }

    /// Like [`Diagnostics::replicas`](crate::diagnostics::Diagnostics::replicas), for only the
    /// records that this node republishes.
    ///
    /// # Errors
    /// As for [`Diagnostics::replicas`](crate::diagnostics::Diagnostics::replicas).
    pub async fn count_republished(self) -> Result<ReplicaCensus, NodeError> {
        self.node.count(true).await
    }

    /// The number of storing nodes that do not answer, and that no other node can replace.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn count_unreachable(self) -> Result<usize, NodeError> {
        self.node.count_unreachable().await
    }

    /// Asks the applications which of their data would be lost with a peer.
    ///
    /// # Errors
    /// The first error of [`Application::check_loss_of`].
    pub async fn check_loss_of(self, id: NodeId) -> Result<Option<ApplicationProblem>, NodeError> {
        for application in &self.node.inner.applications {
            if let Some(problem) = application.check_loss_of(self.node, id).await? {
                return Ok(Some(problem));
            }
        }
        Ok(None)
    }

    /// Fetches the fully replicated records that a peer has and this node lacks.
    ///
    /// # Errors
    /// [`NodeError::Query`] if the peer does not answer.
    pub async fn synchronize(self, peer: Contact<NodeAddress>) -> Result<Synchronized, NodeError> {
        let command = Command::Synchronize { contact: peer };
        let (outcome, _) = self.node.inner.engine.ask(command).await?;
        Ok(outcome)
    }
}
