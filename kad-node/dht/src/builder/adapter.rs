//! Starts a node on the connections of an application.

use std::sync::Arc;

use kad_core::{Keypair, NetworkKind};
use kad_net::adapter::Adapter;

use super::Builder;
use super::assemble::Network;
use super::open_store::KeyOrigin;
use super::recorded::Recorded;
use crate::node::Applications;
use crate::storage::data_directory::DataDirectory;
use crate::transport::DynTransport;
use crate::{Node, SpawnError};

impl Builder {
    pub(super) async fn start_on_adapter(
        mut self,
        keypair: Keypair,
        adapter: Adapter,
        applications: Applications,
    ) -> Result<Node, SpawnError> {
        let transport = DynTransport::new(Arc::new(adapter.clone()));
        self.check_transport(&keypair, &transport)?;
        if let Some(given) = &self.keypair {
            self.check_transport(given, &transport)?;
        }
        if !self.is_named {
            return Err(SpawnError::NoNetworkName);
        }
        self.standalone_key = None;

        let data = self.data.clone();
        let open_directory = move || data.as_deref().map(DataDirectory::open).transpose();
        let files = self.environment.blocking(open_directory).await??;
        let saved = self.saved_state(files).await?;
        let recorded = self.with_saved(&saved, Recorded::open).await??;
        self.check_has_store(&saved, recorded).await?;

        // The addresses of the application say nothing about trust, so a joiner assumes none.
        self.recorded_kind = recorded.network_kind();
        self.is_newcomer = !self.peers.is_empty() && self.recorded_kind.is_none();
        let guess = self.is_newcomer.then_some(NetworkKind::Open);
        let kind = self.network_kind.or(self.recorded_kind).or(guess);
        self.network_kind = Some(kind.ok_or(SpawnError::FounderWithoutKind)?);
        self.choose_max_storage(recorded);

        let gate = self.open_gate(keypair.node_id(), &saved).await?;
        let mut store = self
            .open_store(&keypair, KeyOrigin::Lasting, saved, &applications)
            .await?;
        self.record_start(&mut store, recorded, kind).await?;

        let network = Network {
            transport,
            gate,
            reachability: None,
            quic: None,
            adapter: Some(adapter),
        };
        self.assemble(keypair, network, store, applications).await
    }
}
