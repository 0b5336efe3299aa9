//! Publishes and follows names through signed records. Members do not use these records.
//!
//! The owner's pins are the source of truth. The owner first commits a new version and marks the
//! name as unpublished, then writes the record, and finally clears the mark. After a crash, the
//! mark makes the background task finish the write.
//!
//! A follower, or *mirror*, watches the record and pins each version that it finds. It serves the
//! newest version that it has fully downloaded.

use futures::future::ready;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use kad_core::record::Slot;
use kad_core::{ErrorChain, Key, Kind, QueryError, UnixTime};
use kad_dht::unstable::{PutOptions, with_options};
use kad_dht::{Change, NodeError};
use kad_store::{Meta, Store, StoreError};

use super::editor::{EditError, Editor};
use super::names::{Names, PREFIX, Version, version_of};
use super::{PinError, Queue};
use crate::files::Name;
use crate::files::tables::{INCOMPLETE, NAMES, NameRow, PinRow, additions, names as table};
use crate::members::NameOrId;

impl Names<'_> {
    /// Returns the key of a name's record. The owner is this node, unless the name includes a node
    /// id.
    pub(super) fn record_key(self, name: &Name) -> Key {
        match name.owner() {
            Some(NameOrId::Id(owner)) => name.key(*owner),
            _ => name.key(self.pins.node.id()),
        }
    }

    pub(super) async fn row(self, name: &Name) -> Result<Option<NameRow>, NodeError> {
        let key = self.record_key(name);
        let node = self.pins.node;
        node.internals()
            .read_meta(move |meta| NAMES.get(meta, [key]))
            .await
    }

    /// Reads the record of a name from its holders, and returns its version and its expiry.
    pub(super) async fn read_record(self, name: &Name) -> Result<(Version, UnixTime), PinError> {
        let exact = self.qualify(name)?;
        let found = self
            .pins
            .node
            .signed()
            .get_by_key(self.record_key(&exact))
            .await?;
        let Some(Change::Written(record)) = found else {
            return Err(PinError::UnknownName(name.clone()));
        };

        let version = Version {
            name: exact,
            version: record.version,
            key: file_of(&record.value).ok_or_else(|| PinError::NotAName(name.clone()))?,
        };
        Ok((version, record.expires))
    }

    /// Reads the published version number of this node's name, and the file that it points to
    /// (`None` for a tombstone). Returns `None` on a member, or if no record is found.
    pub(super) async fn published(
        self,
        name: &Name,
    ) -> Result<Option<(u64, Option<Key>)>, NodeError> {
        let node = self.pins.node;
        if node.is_member() {
            return Ok(None);
        }

        // Falling back to a quorum of 1 is safe, because the write that follows has its own quorum
        // and detects a newer version.
        let read = || node.signed().get_by_key(self.record_key(name));
        let found = match read().allow_stale(true).await {
            Err(NodeError::QuorumNotMet { .. }) => read().quorum(1).await,
            found => found,
        };
        match found {
            Ok(Some(Change::Written(record))) => Ok(Some((record.version, file_of(&record.value)))),
            Ok(Some(change)) => Ok(change.version().map(|version| (version, None))),
            Ok(None) | Err(NodeError::Query(QueryError::NoContacts)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns an edit step that marks a name as unpublished, so that the background task writes
    /// its record if the caller does not. The step does nothing on a member.
    pub(super) fn mark_unpublished(
        self,
        name: &Name,
    ) -> impl FnOnce(&mut Editor<'_>) -> Result<(), EditError> + Send + use<> {
        let key = self.record_key(name);
        let row = NameRow {
            is_unpublished: true,
            ..NameRow::new(name.clone())
        };
        let has_record = !self.pins.node.is_member();
        move |editor| {
            if has_record {
                editor.meta(|meta| {
                    NAMES.insert(meta, [key], &row);
                    Ok(())
                })?;
            }
            Ok(())
        }
    }

    /// Publishes `version` in the name's record, and clears the unpublished mark. Does nothing on a
    /// member. The caller must hold the `naming` lock.
    pub(super) async fn write_record(
        self,
        version: &Version,
        options: PutOptions,
    ) -> Result<(), NodeError> {
        let node = self.pins.node;
        if node.is_member() {
            return Ok(());
        }

        let name = &version.name;
        let value = version.value();
        let put = options.republish(true).ttl(node.rules().max_ttl);
        let write =
            || with_options(node.signed().put(name.salt(), &value), put).version(version.version);
        if let Err(error) = write().await {
            tracing::debug!(%name, error = %ErrorChain(&error), "a name could not be written; retrying");
            tokio::time::sleep(2 * node.internals().config().tuning.rewrite_interval).await;
            write().await?;
        }

        self.set_row(name, Some(NameRow::new(name.clone()))).await
    }

    /// Stops publishing or following a name. If this node owns the name, also deletes its record.
    /// The caller must hold the `naming` lock.
    pub(super) async fn withdraw(self, name: &Name) -> Result<(), NodeError> {
        let node = self.pins.node;
        if !self.is_own(name) {
            return self.set_row(name, None).await;
        }

        // Give the tombstone an explicit version. The default is a timestamp, and any later version
        // of the name would have to continue from that huge number.
        let version = match self.next_version_number(name, None).await {
            Ok(version) => version,
            Err(NodeError::Query(_) | NodeError::QuorumNotMet { .. }) => {
                let newest = self.versions(name).await?.into_iter().next();
                let version = newest.and_then(|(_, pin)| pin.version).unwrap_or_default();
                version.saturating_add(1)
            }
            Err(error) => return Err(error),
        };

        // A keep continues with the tombstone, as an earlier version may have a horizon.
        let slot = Slot::new(self.record_key(name), Kind::Signed);
        node.local_store().stop_reissuing(slot).await?;
        self.set_row(name, None).await?;

        let deleted = node
            .signed()
            .delete(name.salt().as_bytes())
            .version(version)
            .quorum(1)
            .wait_for_all();
        if let Err(error) = deleted.await {
            tracing::warn!(%name, error = %ErrorChain(&error), "a removed name could not be deleted at other nodes, and will expire there");
        }
        Ok(())
    }

    /// Resumes publishing or following a name after its versions were restored.
    pub(super) async fn resume(self, name: &Name) -> Result<(), PinError> {
        if self.pins.node.is_member() || self.row(name).await?.is_some() {
            return Ok(());
        }

        if !self.is_own(name) {
            return Ok(self.set_row(name, Some(NameRow::new(name.clone()))).await?);
        }
        if let Some((file, _)) = self.versions(name).await?.first() {
            self.publish(name, *file).await?;
        }
        Ok(())
    }

    /// Starts following a qualified name, and pins its current version.
    pub(super) async fn mirror(self, name: &Name, keep: Option<u16>) -> Result<Version, PinError> {
        let (found, expires) = self.read_record(name).await?;

        let key = self.record_key(name);
        let edited = self.pins.edit_and_share(Queue::Writes, move |editor| {
            editor.meta(|meta| {
                let known = NAMES.get(meta, [key])?;
                let row = NameRow {
                    follower_keep: keep,
                    ..known.unwrap_or_else(|| NameRow::new(found.name.clone()))
                };
                NAMES.insert(meta, [key], &row);
                Ok(())
            })?;
            add_found(editor, key, found, expires)
        });
        edited.await
    }

    /// Rolls back `mirror` after the first version could not be downloaded.
    pub(super) async fn stop_mirroring(self, version: &Version) -> Result<(), PinError> {
        self.set_row(&version.name, None).await?;
        let pin = PinRow::version(&version.name, version.version, self.pins.node.now());
        self.pins.discard(version.key, pin).await
    }

    /// Reconciles the pins of a name with its signed record.
    pub(super) async fn update(self, name: &Name) -> Result<(), PinError> {
        if self.is_own(name) {
            return self.update_own(name).await;
        }

        let (found, expires) = self.read_record(name).await?;
        let key = self.record_key(name);
        let edited = self.pins.edit_and_share(Queue::Writes, move |editor| {
            // Let a running download finish before pinning a newer version. Otherwise a name that
            // changes faster than its files download would never have a complete version.
            let is_downloading = editor.meta(|meta| {
                let Some(file) = fetched_version(meta, &found.name)? else {
                    return Ok(false);
                };
                let attempts = INCOMPLETE.get(meta, [file])?;
                Ok(attempts.is_some_and(|attempts| attempts.error.is_none()))
            })?;
            if !is_downloading {
                add_found(editor, key, found, expires)?;
            }
            Ok(())
        });
        edited.await?;
        self.settle(name).await
    }

    /// Publishes a version after an interrupted write, and pins the published version after the store
    /// was restored from a backup.
    async fn update_own(self, name: &Name) -> Result<(), PinError> {
        let node = self.pins.node;
        let _guard = node.files_state().naming.lock().await;
        let newest = self.versions(name).await?.into_iter().next();
        let Some((row, (file, pin))) = self.row(name).await?.zip(newest) else {
            return Ok(());
        };

        let newest = version_of(name, file, &pin);
        match self.published(name).await? {
            Some((version, Some(file))) if version > newest.version => {
                // The network is ahead of the local pins, so adopt its version.
                let pin = PinRow::version(name, version, node.now());
                let add = move |editor: &mut Editor<'_>| editor.add(file, pin, None);
                self.pins.edit_and_share(Queue::Writes, add).await?;
            }
            // Do not overwrite a tombstone or a different file that is at least as new.
            Some((version, other)) if version >= newest.version && other != Some(file) => {}
            // The record is up to date.
            Some((version, _)) if version == newest.version && !row.is_unpublished => {}
            // The record is missing or outdated, or its write was never confirmed.
            _ => return Ok(self.write_record(&newest, PutOptions::default()).await?),
        }

        if row.is_unpublished {
            self.set_row(name, Some(NameRow::new(name.clone()))).await?;
        }
        Ok(())
    }

    /// Whether the newest version of a followed name has yet to be fully downloaded.
    pub(super) async fn is_fetching(self, name: &Name) -> Result<bool, NodeError> {
        let name = name.clone();
        let node = self.pins.node;
        let file = node
            .internals()
            .read_meta(move |meta| fetched_version(meta, &name));
        Ok(file.await?.is_some())
    }

    /// Unpins all but the newest `keep` versions of a followed name, once the newest version is
    /// complete.
    pub(super) async fn settle(self, name: &Name) -> Result<(), PinError> {
        let Some(keep) = self.row(name).await?.and_then(|row| row.follower_keep) else {
            return Ok(());
        };

        let name = name.clone();
        let edited = self.pins.edit_and_share(Queue::Writes, move |editor| {
            if editor.meta(|meta| fetched_version(meta, &name))?.is_some() {
                return Ok(());
            }
            let versions = editor.meta(|meta| table::versions(meta, &name, &|_| false))?;
            editor.remove(versions.get(usize::from(keep)..).unwrap_or_default())
        });
        edited.await
    }

    pub(super) fn watch_record(
        self,
        name: &Name,
    ) -> Result<BoxStream<'static, Result<Option<Version>, NodeError>>, PinError> {
        let name = self.qualify(name)?;
        let key = self.record_key(&name);
        let changes = self.pins.node.signed().watch_by_key(key);
        let version = move |change: Change| match change {
            Change::Written(record) => Some(Version {
                name: name.clone(),
                version: record.version,
                key: file_of(&record.value)?,
            }),
            _ => None,
        };
        let changes = changes.try_filter(|change| ready(*change != Change::Recovered));
        Ok(changes.map_ok(version).boxed())
    }

    /// Replaces or removes the row of a name, also on a full disk.
    async fn set_row(self, name: &Name, row: Option<NameRow>) -> Result<(), NodeError> {
        let node = self.pins.node;
        let key = self.record_key(name);
        let update = move |store: &mut Store| {
            store.update_meta(|meta| {
                match &row {
                    Some(row) => NAMES.insert(meta, [key], row),
                    None => NAMES.remove(meta, [key]),
                }
                Ok(())
            })
        };
        node.internals().storage().shrink(update).await?;
        node.files_state().on_pin_changed(key);
        Ok(())
    }
}

/// Pins a version that was found in the record `key` of a followed name, unless a newer version is
/// pinned. Returns the newest version.
fn add_found(
    editor: &mut Editor<'_>,
    key: Key,
    found: Version,
    expires: UnixTime,
) -> Result<Version, EditError> {
    let Some(row) = editor.meta(|meta| NAMES.get(meta, [key]))? else {
        return Err(PinError::NotPinned.into());
    };

    let now = editor.meta(|meta| Ok(meta.now()))?;
    let versions = editor.meta(|meta| table::versions(meta, &found.name, &|_| false))?;
    let mut pin = PinRow::version(&found.name, found.version, now);
    if let Some((file, newest)) = versions.first() {
        // Ignore a version that is not newer, so that a holder cannot roll the name back. The
        // exception is a deleted name, which starts again at version 1 once its tombstone has
        // expired. Accept such a restart only after the last known record has expired.
        let is_newer = pin.version > newest.version;
        let has_restarted = !is_newer && found.key != *file && row.expires <= now.as_secs();
        if !is_newer && !has_restarted {
            return Ok(version_of(&found.name, *file, newest));
        }
        pin.restarts = newest.restarts.saturating_add(has_restarted.into());
    }

    editor.add(found.key, pin, None)?;
    editor.meta(|meta| {
        let expires = expires.as_secs();
        NAMES.insert(meta, [key], &NameRow { expires, ..row });

        // Drop the previous version if it was never fully downloaded.
        match versions.first() {
            Some((file, pin)) if *file != found.key && !table::was_complete(meta, *file)? => {
                additions::discard_pin(meta, *file, pin)
            }
            _ => Ok(()),
        }
    })?;
    Ok(found)
}

/// Returns the file of a followed name's newest version, if it has yet to be fully downloaded.
fn fetched_version(meta: &Meta<'_>, name: &Name) -> Result<Option<Key>, StoreError> {
    match table::versions(meta, name, &|_| false)?.first() {
        Some((file, _)) if !table::was_complete(meta, *file)? => Ok(Some(*file)),
        _ => Ok(None),
    }
}

/// The file to which the value of a record points.
fn file_of(value: &[u8]) -> Option<Key> {
    let text = str::from_utf8(value).ok()?;
    text.strip_prefix(PREFIX)?.trim_end().parse().ok()
}
