//! Opens the store of a node: checks its identity, claims it, and starts its thread.

use std::path::PathBuf;
use std::sync::Arc;

use kad_core::raw::NetworkKind;
use kad_core::{NodeId, Rules};
use kad_net::membership::Membership;
use kad_store::{
    CallMonitor, Deadlines, Identity, Limits, Reader, RedbBackend, RedbConfig, Store, StoreError,
    TAKEOVER_DELAY,
};

use super::Builder;
use crate::dht::storage::Storage;
use crate::dht::storage::data_directory::{DataDirectory, RECORDS_FILE};
use crate::dht::storage::policy::Policy;
use crate::dht::storage::saved_state::SavedState;
use crate::files::purge::purge;
use crate::members::adoption;
use crate::members::entries::Entries;
use crate::members::join_file::JoinFile;
use crate::members::shared_set::rows as shared;
use crate::{Mode, SpawnError, private};

/// A store that belongs to the starting node.
pub(super) struct OpenStore {
    pub(super) storage: Arc<Storage>,
    pub(super) reader: Reader,
    pub(super) policy: Arc<Policy>,
    pub(super) saved: SavedState,
    pub(super) identity: Identity,
    pub(super) membership: Option<Membership>,
}

impl Builder {
    /// Reads the documents of the last run.
    pub(super) async fn saved_state(
        &self,
        files: Option<DataDirectory>,
    ) -> Result<SavedState, SpawnError> {
        let saved = SavedState::new(files);
        match self.store.0.clone() {
            Some(backend) => {
                blocking(move || Ok(saved.with_rows_of(&Deadlines::new(backend))?)).await
            }
            None => Ok(saved),
        }
    }

    /// Opens the store, starts its thread, and removes records on the deny list. `node` is `None`
    /// if the key of the node ends with its process.
    pub(super) async fn open_store(
        &mut self,
        node: Option<NodeId>,
        saved: SavedState,
    ) -> Result<OpenStore, SpawnError> {
        // Invalid settings must not leave a claim behind.
        self.core_config(Mode::Server)?;
        let network = self.standalone_key.is_none().then(|| self.network_id());
        let identity = Identity { node, network };
        let rules = Rules::new(self.network_id(), &self.parameters);
        let deny_list = self.deny_list.take().unwrap_or_default();
        let policy = Arc::new(Policy::new(rules, self.validator.clone(), deny_list));
        let limits = Limits {
            max_bytes: self.max_storage.unwrap_or(self.limits.max_bytes),
            has_shares: self.network_kind.unwrap_or_default() == NetworkKind::Open,
            ..self.limits
        };
        let backend = self.store.0.take();
        let put_rule = self.put_rule.0.take();
        let file = saved
            .files
            .as_ref()
            .filter(|_| backend.is_none())
            .map(|files| files.path(RECORDS_FILE));
        let has_shared_set = self.membership.is_some();
        let join_file = self.membership.clone();
        let may_reassign = self.reassign_store;
        let membership = self.membership.as_ref().map(JoinFile::membership);
        // Opening reads an index entry of each record, which takes a second for a million of them.
        blocking(move || {
            let claim = |backend: Deadlines| {
                if join_file.is_none() {
                    adoption::check_not_adopted(&backend)?;
                }
                match &join_file {
                    _ if may_reassign => {}
                    Some(file) => adoption::check(&backend, file)?,
                    None => identity.check(&backend)?,
                }
                let monitor = backend.monitor();
                Ok::<_, SpawnError>((Store::claim(backend, limits, TAKEOVER_DELAY)?, monitor))
            };
            let (mut store, monitor) = match (backend, file.clone()) {
                (Some(backend), _) => claim(Deadlines::new(backend))?,
                (None, Some(path)) => claim(Deadlines::new(open_redb(path)?))?,
                (None, None) => (Store::in_memory(limits), CallMonitor::default()),
            };
            if let Some(put_rule) = put_rule {
                store = store.with_put_rule(put_rule);
            }
            if has_shared_set {
                store = store.with_shared_set();
                store.suspend_deletion(true);
            }
            let reader = store.reader();
            if let (Some(file), Some(membership)) = (&join_file, &membership) {
                adoption::adopt(&mut store, file, &rules)?;
                // A node has to start on a full disk.
                if let Err(error) = shared::apply_unread(&mut store) {
                    store.roll_back();
                    tracing::warn!(%error, "entries that an earlier version could not read wait for the next start");
                }
                // The revocations apply before the transport accepts a connection.
                reader.read_meta(|meta| Entries::load(meta, membership))?;
            }
            let storage = Storage::start(store, monitor, file, policy.clone()).map_err(SpawnError::System)?;
            let removed = purge(&reader, &storage, &policy, &rules)?;
            if removed > 0 {
                tracing::info!(removed, "records on the deny list were removed");
            }
            Ok(OpenStore {
                storage: Arc::new(storage),
                reader,
                policy,
                saved,
                identity,
                membership,
            })
        })
        .await
    }
}

impl OpenStore {
    /// A failure is only logged, as a node has to start on a full disk.
    pub(super) async fn record_identity(&self) {
        let identity = self.identity;
        if self.saved.is_persistent()
            && let Err(error) = self
                .storage
                .update_meta(move |meta| identity.record(meta))
                .await
        {
            tracing::warn!(%error, "the store could not record its node and network; the next start tries again");
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SpawnError> + Send + 'static,
) -> Result<T, SpawnError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| SpawnError::System(error.into()))?
}

/// Opens the database, and makes its file private.
fn open_redb(path: PathBuf) -> Result<RedbBackend, SpawnError> {
    let backend = match RedbBackend::open(&path, &RedbConfig::default()) {
        Err(StoreError::Io(source)) => return Err(SpawnError::Records { path, source }),
        opened => opened?,
    };
    private::restrict(&path).map_err(|source| SpawnError::Records { path, source })?;
    Ok(backend)
}
