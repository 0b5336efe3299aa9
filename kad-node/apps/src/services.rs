//! Services: ports that peers reach by name, through tunnels between nodes. `docs/apps/members.md`
//! is the guide.
//!
//! ```
//! # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use kad_node::services::{Allowed, Service, Target};
//! use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
//!
//! let builder = kad_node::Node::builder().listen("127.0.0.1:0".parse()?);
//! let node = kad_node::Apps::new().spawn(builder).await?;
//! let server = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
//! let target = Target::Port(server.local_addr()?.port());
//! node.services().add(Service::new("web".parse()?, target).allow(Allowed::Anyone)).await?;
//!
//! // Other nodes write `web@ID`, or just `web` in a network of members.
//! let mut tunnel = node.services().connect(&"web".parse()?).await?;
//! tunnel.write_u8(7).await?;
//! // The node may also connect to check that the port accepts connections.
//! while server.accept().await?.0.read_u8().await.ok() != Some(7) {}
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

mod address;
mod announce;
mod claims;
mod client;
mod connections;
mod definition;
mod error;
mod list;
mod pipes;
mod server;
mod splice;
mod target;
mod tunnel;

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use futures::future::BoxFuture;
use kad_core::ErrorChain;
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::sleep;

pub use self::address::{Allowed, Invitation, ParseError, ServiceAddress, ServiceName};
use self::claims::ClaimCache;
pub use self::client::Forwarded;
use self::connections::Connections;
pub use self::definition::{
    DEFAULT_HALF_CLOSE_TIMEOUT, DEFAULT_MAX_CONNECTIONS, MAX_CONNECTIONS, Naming, Service,
};
pub use self::error::{ServiceError, TunnelError};
pub use self::list::{ListedService, ServiceState};
pub use self::pipes::PipeListener;
use self::server::RunningService;
pub use self::splice::Transferred;
pub use self::target::Target;
pub use self::tunnel::Tunnel;
use crate::AppNode;
use crate::table::Table;
use kad_dht::unstable::{Application, StoreHooks};
use kad_dht::{Node, NodeError};

/// The most services of one node: half of the listeners of its transport.
pub const MAX_SERVICES: usize = 128;

/// The services of this node, by the key of their name.
const SERVICES: Table<1, Service> = Table::new("service/");

/// The pause before a failing store is asked for the services again.
const RESTORE_DELAY: Duration = Duration::from_secs(5);

/// The services of a node and its tunnels to other nodes, as returned by [`AppNode::services`](crate::AppNode::services).
///
/// # Cancel safety
/// Dropping a future that opens a tunnel cancels the attempt. A cancelled [`add`](Self::add) or
/// [`remove`](Self::remove) is completed in the background.
#[derive(Debug, Clone, Copy)]
pub struct Services<'a> {
    node: &'a AppNode,
}

/// The result of [`Services::add`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Added {
    /// Whether the target accepts connections now.
    pub is_up: bool,
    /// Whether no other member has answered, so that the name may be taken without this node
    /// knowing.
    pub is_unchecked: bool,
}

/// What a node keeps in memory for this module.
#[derive(Default)]
pub(crate) struct State {
    running: Mutex<BTreeMap<ServiceName, RunningService>>,
    /// Set once the saved services run.
    restored: SetOnce<()>,
    /// Held during a change, so that the store, the claims and `running` agree.
    change: tokio::sync::Mutex<()>,
    connections: Connections,
    claims: ClaimCache,
}

impl AppNode {
    /// The services of this node, and tunnels to the services of other nodes.
    #[must_use]
    pub const fn services(&self) -> Services<'_> {
        Services { node: self }
    }
}

impl<'a> Services<'a> {
    /// Offers a service until it is removed, also after a restart. It replaces this node's service
    /// of that name, whose tunnels stay open if their peers are still admitted.
    ///
    /// # Errors
    /// [`ServiceError::Taken`] if the name belongs to another member, [`ServiceError::NoneAllowed`]
    /// without admitted peers outside a network of members, [`ServiceError::Member`] for an unknown
    /// member, and [`ServiceError::Limit`]; nothing has changed then. After [`ServiceError::Node`],
    /// the name may be claimed.
    pub async fn add(self, service: Service) -> Result<Added, ServiceError> {
        service.check(self.node)?;
        let node = self.node.clone();
        let adding = tokio::spawn(async move { node.services().add_now(service).await });
        adding.await.map_err(|_| NodeError::Stopped)?
    }

    /// Removes a service of this node, ends its tunnels, and frees its name.
    ///
    /// # Errors
    /// [`ServiceError::Taken`] if only other members provide it, [`ServiceError::Unknown`], or
    /// [`ServiceError::Node`] if the store fails.
    pub async fn remove(self, name: &ServiceName) -> Result<(), ServiceError> {
        let node = self.node.clone();
        let name = name.clone();
        let removing = tokio::spawn(async move { node.services().remove_now(name).await });
        removing.await.map_err(|_| NodeError::Stopped)?
    }

    async fn add_now(self, service: Service) -> Result<Added, ServiceError> {
        self.restore().await?;
        let _change = self.state().change.lock().await;
        if !self.is_running(&service.name) && self.state().running.lock().len() >= MAX_SERVICES {
            return Err(ServiceError::Limit {
                what: "the number of services of a node",
                max: MAX_SERVICES,
            });
        }
        let is_unchecked = self.node.is_member()
            && !self.node.shared().synchronize().await?
            && self.node.members().certificates().len() > 1;
        self.claim(&service.name, Some(service.naming)).await?;
        let row = service.clone();
        let target = service.target.clone();
        let saving = self.node.internals().storage().update_meta(move |meta| {
            SERVICES.insert(meta, [row.name.key()], &row);
            Ok(())
        });
        saving.await?;
        self.start(service)?;
        Ok(Added {
            is_up: target.is_up().await,
            is_unchecked,
        })
    }

    async fn remove_now(self, name: ServiceName) -> Result<(), ServiceError> {
        self.restore().await?;
        let _change = self.state().change.lock().await;
        // A crash may have left a claim without a service.
        let owners: Vec<_> = self
            .claims_of(&name)
            .await?
            .iter()
            .map(|claim| claim.owner)
            .collect();
        if !self.is_running(&name) && !owners.contains(&self.node.id()) {
            return Err(match owners.first() {
                Some(&owner) => ServiceError::Taken {
                    name,
                    owner: self.node.members().name_or_id(owner),
                },
                None => ServiceError::Unknown(name),
            });
        }
        let key = name.key();
        // Access must end also if the disk is full.
        let removing = self.node.internals().storage().shrink(move |store| {
            store.update_meta(|meta| {
                SERVICES.remove(meta, [key]);
                Ok(())
            })
        });
        removing.await?;
        let running = self.state().running.lock().remove(&name);
        if let Some(running) = running {
            running.stop().await;
        }
        tokio::join!(
            self.claim(&name, None),
            announce::withdraw(self.node, &name)
        )
        .0
    }

    /// Starts the saved services, unless they run already.
    async fn restore(self) -> Result<(), ServiceError> {
        let State {
            restored, change, ..
        } = self.state();
        if restored.initialized() {
            return Ok(());
        }
        let _change = change.lock().await;
        for (_, service) in self
            .node
            .internals()
            .read_meta(|meta| SERVICES.list(meta, &[], None, MAX_SERVICES))
            .await?
        {
            self.start(service)?;
        }
        // Two calls may have waited for the lock.
        let _ = restored.set(());
        Ok(())
    }

    /// Claims the names of services that were added before the node became a member.
    async fn claim_saved(self) -> Result<(), ServiceError> {
        let _change = self.state().change.lock().await;
        let saved: Vec<_> = self
            .state()
            .running
            .lock()
            .values()
            .map(RunningService::service)
            .collect();
        for Service { name, naming, .. } in saved {
            let is_claimed = self
                .claims_of(&name)
                .await?
                .iter()
                .any(|claim| claim.owner == self.node.id());
            if self.node.is_member() && !is_claimed {
                // A new member that has reached no other member does not know which names are
                // taken.
                let is_informed = self.node.shared().synchronize().await?
                    || self.node.diagnostics().join_state()
                        == kad_dht::diagnostics::JoinState::Alone;
                if !is_informed || self.claim(&name, Some(naming)).await.is_err() {
                    tracing::warn!(service = %name, "another member may have this name, so callers have to name this member");
                    self.claim(&name, Some(Naming::Qualified)).await?;
                }
            }
        }
        Ok(())
    }

    fn start(self, service: Service) -> Result<(), ServiceError> {
        let mut running = self.state().running.lock();
        match running.get(&service.name) {
            Some(running) => running.replace(service),
            None => {
                running.insert(
                    service.name.clone(),
                    RunningService::start(self.node, service)?,
                );
            }
        }
        Ok(())
    }

    fn is_running(self, name: &ServiceName) -> bool {
        self.state().running.lock().contains_key(name)
    }

    fn state(self) -> &'a State {
        self.node.state()
    }
}

impl StoreHooks for State {}

impl Application for State {
    fn name(&self) -> &'static str {
        "services"
    }

    /// Starts the saved services, and closes unused connections. Only QUIC has tunnels.
    fn run(&self, node: Node) -> BoxFuture<'static, ()> {
        let node = AppNode::attached(node);
        if !node.internals().has_quic() {
            return Box::pin(pending());
        }

        let guard = StopServices(node);
        Box::pin(async move {
            // The task has to own the whole guard.
            let guard = guard;
            let services = guard.0.services();
            loop {
                let restored = services.restore().await;
                let claimed = services.claim_saved().await;
                let Err(error) = restored.and(claimed) else {
                    break;
                };
                tracing::warn!(error = %ErrorChain(&error), "the saved services cannot be started; trying again");
                sleep(RESTORE_DELAY).await;
            }
            services.state().connections.close_unused().await;
        })
    }
}

/// Ends the tasks of the services when it is dropped. They refer to the node, and would keep it
/// running.
struct StopServices(AppNode);

impl Drop for StopServices {
    fn drop(&mut self) {
        self.0.services().state().running.lock().clear();
        self.0.services().state().connections.clear();
    }
}
