//! The hooks of applications in a running node, and the methods of [`Node`] that only applications
//! of this crate can call.
#![cfg_attr(
    not(feature = "files"),
    allow(dead_code, reason = "only files use all hooks")
)]

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use kad_core::outcome::Synchronized;
use kad_core::raw::{Command, Config};
use kad_core::{Contact, NodeId, Parameters};
use kad_net::WireAddress;
use kad_store::{Meta, Reader, StoreError};

use super::{ApplicationProblem, Node};
use crate::dht::environment::Environment;
use crate::dht::error::NodeError;
use crate::dht::storage::Storage;
use crate::dht::storage::hooks::StoreHooks;
use crate::dht::tasks::Tasks;

/// The result of an asynchronous hook.
pub(crate) type HookFuture<'a, T> = BoxFuture<'a, Result<T, NodeError>>;

/// The state of an application on one node, with its hooks.
#[expect(unused_variables, reason = "the names document the hooks")]
pub(crate) trait Application<A>: StoreHooks + Any {
    /// The name of the application's task in errors.
    fn name(&self) -> &'static str;

    /// The task of the application. It is dropped when the node stops, and stops the node if it
    /// panics or ends earlier. `node` does not keep the node running.
    fn run(&self, node: Node<A>) -> BoxFuture<'static, ()>;

    /// Refuses or delays a write that has to get the wanted number of copies.
    fn before_write<'a>(&'a self, node: &'a Node<A>) -> HookFuture<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    /// Keeps the node from leaving, after it has handed over its records.
    fn before_leave<'a>(&'a self, node: &'a Node<A>) -> HookFuture<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    /// Runs before a health check compares the records. A problem that makes the node unhealthy
    /// ends the check. Another problem is reported if the check finds nothing else.
    fn before_health_check<'a>(
        &'a self,
        node: &'a Node<A>,
    ) -> HookFuture<'a, Option<ApplicationProblem>> {
        Box::pin(ready(Ok(None)))
    }

    /// Adds problems to a health check. Unless `is_degraded`, the check has found that all records of
    /// this node have their copies.
    fn check_health<'a>(
        &'a self,
        node: &'a Node<A>,
        is_degraded: bool,
    ) -> HookFuture<'a, Vec<ApplicationProblem>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    /// The data that would be lost if the peer `id` were gone for good.
    fn check_loss_of<'a>(
        &'a self,
        node: &'a Node<A>,
        id: NodeId,
    ) -> HookFuture<'a, Option<ApplicationProblem>> {
        Box::pin(ready(Ok(None)))
    }
}

/// The applications of a node, in the order in which their hooks are called.
pub(crate) type Applications<A> = Vec<Arc<dyn Application<A>>>;

impl<A> Node<A> {
    /// The state of an application, if the node has that application.
    pub(crate) fn application<T: Any>(&self) -> Option<&T> {
        let mut applications = self.inner.applications.iter();
        applications.find_map(|application| (&**application as &dyn Any).downcast_ref())
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.inner.environment
    }

    pub(crate) fn tasks(&self) -> &Tasks {
        &self.inner.tasks
    }

    /// Changes the rows and the pins in the store.
    pub(crate) fn storage(&self) -> &Storage {
        &self.inner.storage
    }

    /// Reads the store as of its last flush. Most of its methods block.
    pub(crate) fn reader(&self) -> &Reader {
        &self.inner.reader
    }

    /// The configuration of the state machine.
    pub(crate) fn config(&self) -> &Config {
        &self.inner.config
    }

    /// The parameters of the network.
    pub(crate) fn parameters(&self) -> Parameters {
        self.inner.parameters
    }

    /// The requested listening addresses, which may be wildcards.
    pub(crate) fn requested_addresses(&self) -> &[SocketAddr] {
        &self.inner.listen
    }

    /// The address of [`Builder::external_address`](crate::Builder::external_address).
    pub(crate) fn given_external_address(&self) -> Option<SocketAddr> {
        self.inner.external_address
    }
}

impl<A: WireAddress> Node<A> {
    /// Reads the store on a thread that may block.
    pub(crate) async fn read_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reader) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let reader = self.inner.reader.clone();
        // With a box, the blocking task is compiled once for each result type.
        let read: Box<dyn FnOnce() -> _ + Send> = Box::new(move || read(&reader));
        Ok(self.inner.environment.blocking(read).await??)
    }

    /// Reads the rows of applications, as of the last flush.
    pub(crate) async fn read_meta<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Meta<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        self.read_store(move |reader| reader.read_meta(read)).await
    }

    /// Asks the applications which of their data would be lost with a peer.
    pub(crate) async fn check_loss_of(
        &self,
        id: NodeId,
    ) -> Result<Option<ApplicationProblem>, NodeError> {
        for application in &self.inner.applications {
            if let Some(problem) = application.check_loss_of(self, id).await? {
                return Ok(Some(problem));
            }
        }
        Ok(None)
    }

    /// Fetches the entries of the shared set that a peer has and this node lacks.
    pub(crate) async fn synchronize(&self, contact: Contact<A>) -> Result<Synchronized, NodeError> {
        let command = Command::Synchronize { contact };
        let (outcome, _) = self.inner.engine.ask(command).await?;
        Ok(outcome)
    }
}
