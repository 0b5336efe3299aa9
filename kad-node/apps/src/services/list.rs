//! Lists the services of this node and of the other members.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_core::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Services;
use super::address::ServiceName;
use super::client::exchange;
use super::connections::{dial, open_remote};
use super::definition::{Naming, Service};
use super::error::{ServiceError, TunnelError};
use super::server::CHECK;

/// The time for a provider to report the state of a service.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Concurrent checks: half of the connections that two nodes may have.
const MAX_CHECKS: usize = 16;

/// One service of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedService {
    /// The name.
    pub name: ServiceName,
    /// The node that provides it.
    pub provider: NodeId,
    /// The claim of that node to the name.
    pub naming: Naming,
    /// What a caller on this node would find.
    pub state: ServiceState,
    /// The definition, for a service of this node.
    pub definition: Option<Service>,
    /// The open tunnels of a service of this node.
    pub connections: usize,
    /// The tunnels that a service of this node has refused at its limit since the start.
    pub refused: u64,
}

/// Whether a service can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceState {
    /// Its target accepts connections.
    Up,
    /// Its provider runs, but its target accepts no connections.
    Down,
    /// It has reached its limit on connections.
    Full,
    /// It does not admit this node.
    NotAdmitted,
    /// Its provider has not answered within 3 s.
    Unreachable,
}

impl Services<'_> {
    /// The services of this node and of all members, by name. Each provider has 3 s to report the
    /// state of its service.
    ///
    /// # Errors
    /// [`ServiceError::Node`] if the store cannot be read.
    pub async fn list(self) -> Result<Vec<ListedService>, ServiceError> {
        self.restore().await?;
        if self.node.is_member() {
            self.node.shared().synchronize().await?;
        }
        let own = |(name, running): (&ServiceName, &super::RunningService)| {
            ((name.clone(), self.node.id()), running.service().naming)
        };
        let mut all: BTreeMap<_, _> = self.state().running.lock().iter().map(own).collect();
        for claim in self.claims(|_| true).await? {
            all.insert((claim.name, claim.owner), claim.naming.unwrap_or_default());
        }
        let checks: Vec<_> = all
            .into_iter()
            .map(|((name, provider), naming)| self.describe(name, provider, naming))
            .collect();
        Ok(stream::iter(checks).buffered(MAX_CHECKS).collect().await)
    }

    async fn describe(self, name: ServiceName, provider: NodeId, naming: Naming) -> ListedService {
        let is_own = provider == self.node.id();
        let own = self
            .state()
            .running
            .lock()
            .get(&name)
            .map(|running| (running.service(), running.counts()));
        let (definition, counts) = own.filter(|_| is_own).unzip();
        let (connections, refused) = counts.unwrap_or_default();
        let state = match &definition {
            Some(service) if connections >= service.max_connections.into() => ServiceState::Full,
            Some(service) if timeout(CHECK_TIMEOUT, service.target.is_up()).await == Ok(true) => {
                ServiceState::Up
            }
            _ if is_own => ServiceState::Down,
            _ => self.ask_state(&name, provider).await,
        };
        ListedService {
            name,
            provider,
            naming,
            state,
            definition,
            connections,
            refused,
        }
    }

    /// Asks over a connection that is closed afterwards, as a member may have more services than
    /// connections.
    async fn ask_state(self, name: &ServiceName, provider: NodeId) -> ServiceState {
        let asking = async {
            let connection = dial(self.node, provider, name.protocol()).await?;
            exchange(open_remote(&connection).await?, CHECK).await
        };
        match timeout(CHECK_TIMEOUT, asking).await {
            Ok(Ok(_)) => ServiceState::Up,
            Ok(Err(TunnelError::Down | TunnelError::NotListening)) => ServiceState::Down,
            Ok(Err(TunnelError::Full)) => ServiceState::Full,
            Ok(Err(TunnelError::NotAdmitted)) => ServiceState::NotAdmitted,
            _ => ServiceState::Unreachable,
        }
    }
}
