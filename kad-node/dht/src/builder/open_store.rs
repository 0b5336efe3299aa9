//! Opens the store of a node: checks its identity, claims it, converts it, and starts its writer.

use std::path::PathBuf;
use std::sync::Arc;

use kad_core::{ErrorChain, Keypair, Rules};
use kad_store::{
    Backend, CallMonitor, Deadlines, Identity, Limits, Meta, Reader, RedbBackend, RedbConfig,
    Store, StoreError, TAKEOVER_DELAY, Table,
};

use super::Builder;
use super::conversion::{Conversion, Converted, Target};
use crate::node::Applications;
use crate::storage::data_directory::{DataDirectory, RECORDS_FILE};
use crate::storage::hooks::{AllStoreHooks, StoreHooks};
use crate::storage::policy::Policy;
use crate::storage::saved_state::SavedState;
use crate::storage::{Storage, StorageParts, purge};
use crate::tasks::Tasks;
use crate::unstable::private;
use crate::{Mode, NodeError, SpawnError, identity};

/// A row that exists in the store of a node of a [`ClosedNetwork`](super::ClosedNetwork).
const CLOSED_NETWORK_ROW: &str = "identity/closed-network";

/// Where the key of a starting node comes from.
pub(super) enum KeyOrigin {
    /// The application, or the key file of the data directory.
    Lasting,
    /// A new key. It is saved at this path only once the store has accepted it, so that it does not
    /// take the place of a lost key.
    New(PathBuf),
    /// A new key that ends with the process.
    Ephemeral,
}

/// A store that belongs to the starting node.
pub(super) struct OpenStore {
    /// The defaults that the start has recorded; `None` with a custom transport.
    pub(super) recorded: Option<super::recorded::Recorded>,
    pub(super) storage: Arc<Storage>,
    pub(super) reader: Reader,
    pub(super) policy: Arc<Policy>,
    pub(super) hooks: AllStoreHooks,
    pub(super) saved: Arc<SavedState>,
    pub(super) identity: Identity,
    converted: Option<Converted>,
    is_in_closed_network: bool,
    /// The tasks of the node, of which the writer is the first.
    pub(super) tasks: Tasks,
}

impl Builder {
    /// Reads the documents of the last run.
    pub(super) async fn saved_state(
        &self,
        files: Option<DataDirectory>,
    ) -> Result<Arc<SavedState>, SpawnError> {
        let mut saved = SavedState::new(files);
        if let Some(backend) = self.store.0.clone() {
            let read = move || saved.with_rows_of(&Deadlines::new(backend));
            saved = self.environment.blocking(read).await??;
        }
        Ok(Arc::new(saved))
    }

    /// Reads or writes saved documents on a thread that may block.
    pub(super) async fn with_saved<T: Send + 'static>(
        &self,
        saved: &Arc<SavedState>,
        work: impl FnOnce(&SavedState) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        let saved = saved.clone();
        self.environment.blocking(move || work(&saved)).await
    }

    /// Opens the store, starts its writer, and removes records on the deny list.
    pub(super) async fn open_store(
        &mut self,
        keypair: &Keypair,
        key_origin: KeyOrigin,
        saved: Arc<SavedState>,
        applications: &Applications,
    ) -> Result<OpenStore, SpawnError> {
        // Validate the settings first, so that an invalid configuration does not leave the store
        // claimed.
        let config = self.core_config(Mode::Server)?;
        // A node that has merely lost its settings must not leave its named network.
        let is_in_network = self.standalone_key.is_none() || self.recorded_kind.is_some();
        let network = is_in_network.then(|| self.network_id());
        let node = (!matches!(key_origin, KeyOrigin::Ephemeral)).then(|| keypair.node_id());
        let identity = Identity { node, network };
        let rules = self.rules();

        let deny_list = self.deny_list.take().unwrap_or_default();
        let policy = Policy::new(
            self.validator.clone(),
            deny_list,
            self.closed_network.is_some(),
        );
        policy.set_quotas(!config.network_kind.is_trusted());
        let policy = Arc::new(policy);
        let hooks: AllStoreHooks = applications
            .iter()
            .map(|application| application.clone() as Arc<dyn StoreHooks>)
            .collect();

        let file = match (&self.store.0, &saved.files) {
            (None, Some(files)) => Some(files.path(RECORDS_FILE)),
            _ => None,
        };
        let is_in_memory = self.store.0.is_none() && file.is_none();

        // A client does not know yet whether its network is open.
        let kind = self.network_kind.filter(|_| !self.is_guessing_client());
        let signers = self.all_signers(keypair);
        let conversion = Conversion {
            target: Target::new(rules.clone(), keypair.clone(), signers, kind),
            node,
            is_requested: self.reassign_store,
            hooks: hooks.clone(),
        };

        // Opening reads an index entry of each record, which takes a second for a million of them.
        let open = {
            let builder = self.clone();
            let file = file.clone();
            let hooks = hooks.clone();
            let rules = rules.clone();
            let keypair = keypair.clone();
            move || {
                let backend = builder.open_backend(file, identity, &hooks)?;
                if let KeyOrigin::New(path) = key_origin {
                    identity::write_new(&path, &keypair)?;
                }
                let (mut store, calls) = builder.claim(backend, &hooks, &rules)?;
                store.set_authors(
                    builder
                        .signers
                        .iter()
                        .chain([&keypair])
                        .map(Keypair::node_id),
                );

                let now = builder.environment.now();
                store.set_time(now);
                let converted = conversion
                    .run(&mut store, now)
                    .map_err(SpawnError::Conversion)?;
                Ok::<_, SpawnError>((store, calls, converted))
            }
        };
        let (store, calls, converted) = self.environment.blocking(open).await??;

        // Drop the builder's reference to the backend, so that closing the store closes the
        // backend.
        self.store.0 = None;

        let reader = store.reader();
        let tasks = Tasks::default();
        let parts = StorageParts {
            store,
            calls,
            file,
            is_in_memory,
            policy: policy.clone(),
            hooks: hooks.clone(),
            environment: self.environment.clone(),
        };

        // Starting the writer can block, because it first measures the free disk space.
        let start = {
            let tasks = tasks.clone();
            move || Storage::start(parts, &tasks)
        };
        let storage = self.environment.blocking(start).await?;

        let removed = purge(
            &storage,
            &reader,
            policy.denied(),
            &hooks,
            &rules,
            &self.environment,
        )
        .await?;
        if removed > 0 {
            tracing::info!(removed, "records on the deny list were removed");
        }

        Ok(OpenStore {
            storage: Arc::new(storage),
            reader,
            policy,
            hooks,
            saved,
            identity,
            converted,
            recorded: None,
            is_in_closed_network: self.closed_network.is_some(),
            tasks,
        })
    }

    /// Opens the given backend, or else the database in `file`, and checks that this node may use it.
    /// Blocks.
    fn open_backend(
        &self,
        file: Option<PathBuf>,
        identity: Identity,
        hooks: &AllStoreHooks,
    ) -> Result<Option<Deadlines>, SpawnError> {
        let backend = match (self.store.0.clone(), file) {
            (Some(backend), _) => Deadlines::new(backend),
            (None, Some(path)) => Deadlines::new(open_redb(path)?),
            (None, None) => return Ok(None),
        };
        for hook in hooks.iter() {
            hook.check_store(&backend, self.reassign_store)?;
        }

        // The application of a closed network decides which stores its nodes may bring.
        if self.closed_network.is_none() {
            check_not_of_closed_network(&backend)?;
            if !self.reassign_store {
                identity.check(&backend)?;
            }
        }
        Ok(Some(backend))
    }

    /// Opens the store in a backend, or else in memory. Blocks.
    fn claim(
        &self,
        backend: Option<Deadlines>,
        hooks: &AllStoreHooks,
        rules: &Rules,
    ) -> Result<(Store, CallMonitor), SpawnError> {
        let defaults = Limits::default();
        let limits = Limits::default()
            .with_max_bytes(self.max_storage.unwrap_or(defaults.max_bytes))
            .with_max_subkeys(self.max_subkeys)
            .with_quotas(!self.network_kind.unwrap_or_default().is_trusted());
        let (mut store, calls) = match backend {
            None => (Store::in_memory(limits), CallMonitor::default()),
            Some(backend) => {
                let calls = backend.monitor();
                (Store::claim(backend, limits, TAKEOVER_DELAY)?, calls)
            }
        };
        store.set_rules(rules.clone());
        if let Some(put_rule) = self.put_rule.0.clone() {
            store = store.with_put_rule(put_rule);
        }
        if self.closed_network.is_some() {
            store = store.with_shared_set();
        }
        for hook in hooks.iter() {
            store.set_time(self.environment.now());
            hook.on_open(&mut store, rules)?;
        }
        Ok((store, calls))
    }
}

impl OpenStore {
    /// Returns whether the store has recorded the identity. A failure is only logged, as a node has
    /// to start on a full disk.
    pub(super) async fn record_identity(&mut self) -> bool {
        if !self.saved.is_persistent() {
            return false;
        }

        let identity = self.identity;
        let converted = self.converted.take();
        let is_in_closed_network = self.is_in_closed_network;
        let record = move |meta: &mut Meta<'_>| {
            if is_in_closed_network && meta.get(CLOSED_NETWORK_ROW.as_bytes())?.is_none() {
                meta.insert(CLOSED_NETWORK_ROW, Vec::new());
            }
            if let Some(converted) = converted {
                converted.record(meta)?;
            }
            identity.record(meta)
        };

        let recorded = self.storage.update_meta(record).await;
        if let Err(error) = &recorded {
            tracing::warn!(error = %ErrorChain(error), "the store could not record its node and network; the next start tries again");
        }
        recorded.is_ok()
    }
}

/// Refuses the store of a closed network. Only the application of that network knows which records
/// must outlast their TTL, and which peers may read them.
fn check_not_of_closed_network(backend: &dyn Backend) -> Result<(), SpawnError> {
    let rows = backend.get(Table::Meta, &[CLOSED_NETWORK_ROW.as_bytes()])?;
    if rows.iter().any(Option::is_some) {
        return Err(SpawnError::ClosedNetworkStore);
    }
    Ok(())
}

/// Opens the database, and makes its directory private.
fn open_redb(path: PathBuf) -> Result<RedbBackend, SpawnError> {
    let backend = match RedbBackend::open(&path, &RedbConfig::default()) {
        Err(StoreError::Io(source)) => return Err(SpawnError::Records { path, source }),
        opened => opened?,
    };
    private::restrict(&path).map_err(|source| SpawnError::Records { path, source })?;
    Ok(backend)
}
