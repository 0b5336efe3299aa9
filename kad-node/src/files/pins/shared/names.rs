//! Names that belong to a network of members. A name consists only of the pins of its versions, and
//! has no signed record.

use futures::stream::{self, BoxStream, StreamExt as _};
use kad_core::UnixTime;
use kad_core::{Key, QueryError, Record};
use kad_net::WireAddress;
use tokio::io::AsyncRead;

use super::{addition_of, ids_of};
use crate::NodeError;
use crate::files::pins::secrets::check_secret;
use crate::files::pins::{PinError, Pins, Unpinned, Version};
use crate::files::tables::additions::{self, MIRRORED};
use crate::files::tables::{PinRow, Reason};
use crate::files::{GetFileError, Name, Progress, PutFileOptions, StoredFile};
use crate::members::shared_set::Collection;

impl<A: WireAddress> Pins<'_, A> {
    pub(in crate::files::pins) async fn put_version(
        self,
        name: &Name,
        keep: Option<u16>,
        reader: &mut (dyn AsyncRead + Unpin + Send),
        options: PutFileOptions,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(StoredFile<A>, Version), PinError> {
        let min_copies = options.put.min_copies;
        let secret = options.secret.clone();
        let (stored, lease) = self.upload(reader, options, progress).await?;
        // This fetches the versions that other members have stored during the upload.
        check_secret(self.node, name, secret.as_ref()).await?;
        let turn = self.node.files_state().naming.lock().await;
        let version = self.next_version(name, stored.key).await?;
        self.keep_copy(lease, &stored, &pin_of(&version, self.node.now()))
            .await?;
        let entries = self.add_version(&version, Some(stored.bytes), keep).await?;
        drop(turn);
        self.confirm(entries, &stored, min_copies).await?;
        Ok((stored, version))
    }

    /// Points a name to a pinned file.
    pub(in crate::files::pins) async fn publish_version(
        self,
        name: &Name,
        keep: Option<u16>,
        file: Key,
    ) -> Result<Version, PinError> {
        self.refresh().await?;
        self.verify(file, |_| ()).await?;
        let _guard = self.node.files_state().naming.lock().await;
        let version = self.next_version(name, file).await?;
        for entry in self.add_version(&version, None, keep).await? {
            self.node.shared().offer(entry).await?;
        }
        Ok(version)
    }

    /// The network pins each version anyway, so this only requests full copies if the handle is
    /// local.
    pub(in crate::files::pins) async fn follow_versions(
        self,
        name: &Name,
    ) -> Result<Version, PinError> {
        let version = self.resolve(name).await?;
        if self.is_local {
            self.set_mirrored(name, true).await?;
        }
        self.request_copy(version.key).await?;
        Ok(version)
    }

    /// Like [`verify`](Self::verify). If a full copy does not fit, the node fetches no further
    /// versions either.
    pub(in crate::files::pins) async fn verify_version(
        self,
        version: Version,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<Version, PinError> {
        let result = self.verify(version.key, progress).await;
        if matches!(result, Err(PinError::Get(GetFileError::PinLimit { .. }))) {
            self.set_mirrored(&version.name, false).await?;
        }
        result.map(|()| version)
    }

    async fn set_mirrored(self, name: &Name, is_mirrored: bool) -> Result<(), NodeError> {
        let tag = reason_of(name).tag();
        let updated = self.node.storage().update_meta(move |meta| {
            if is_mirrored {
                MIRRORED.insert(meta, [tag], &());
            } else {
                MIRRORED.remove(meta, [tag]);
            }
            Ok(())
        });
        updated.await
    }

    pub(in crate::files::pins) async fn remove_versions(
        self,
        name: &Name,
    ) -> Result<Unpinned, PinError> {
        self.refresh().await?;
        self.remove_all(self.versions(name).await?)
            .await?
            .ok_or(PinError::NotPinned)
    }

    pub(in crate::files::pins) async fn resolve(self, name: &Name) -> Result<Version, PinError> {
        self.refresh().await?;
        match self.current_version(name).await? {
            Some(version) => Ok(version),
            None if self.node.shared().is_current() => {
                Err(PinError::UnknownSharedName(name.without_owner()))
            }
            None => Err(NodeError::Query(QueryError::NoContacts).into()),
        }
    }

    /// The current version, if the name exists, and then each change; `None` is a removal.
    pub(in crate::files::pins) fn watch_versions(
        self,
        name: &Name,
    ) -> BoxStream<'static, Result<Option<Version>, NodeError>> {
        let state = (
            self.node.clone(),
            name.clone(),
            self.node.shared().changes(Collection::Pins),
            None,
        );
        let changes = stream::try_unfold(state, |(node, name, mut changes, known)| async move {
            loop {
                let current = node.pins().current_version(&name).await?;
                if current != known {
                    return Ok(Some((current.clone(), (node, name, changes, current))));
                }
                tokio::select! {
                    _ = changes.changed() => {}
                    () = node.stopped() => return Err(NodeError::Stopped),
                }
            }
        });
        changes.boxed()
    }

    pub(in crate::files::pins) async fn current_version(
        self,
        name: &Name,
    ) -> Result<Option<Version>, NodeError> {
        let current = self.versions(name).await?.into_iter().next();
        Ok(current.map(|(key, pin)| Version {
            name: name.without_owner(),
            seq: pin.seq.unwrap_or_default(),
            key,
        }))
    }

    pub(super) async fn versions(self, name: &Name) -> Result<Vec<(Key, PinRow)>, NodeError> {
        let reason = reason_of(name);
        self.node
            .read_meta(move |meta| additions::versions(meta, &reason))
            .await
    }

    /// The file of the current version makes no new version. Versions that can still be restored
    /// stay older than a new version.
    async fn next_version(self, name: &Name, key: Key) -> Result<Version, NodeError> {
        let reason = reason_of(name);
        let seq = match self.current_version(name).await? {
            Some(current) => current.seq.saturating_add((current.key != key).into()),
            None => {
                let now = self.node.now();
                let removed = self
                    .node
                    .read_meta(move |meta| additions::restorable(meta, &reason, now))
                    .await?;
                removed
                    .iter()
                    .filter_map(|version| version.pin.seq)
                    .max()
                    .unwrap_or(0)
                    .saturating_add(1)
            }
        };
        Ok(Version {
            name: name.without_owner(),
            seq,
            key,
        })
    }

    /// Adds a version, and with `keep` removes the older versions beyond it in the same edit.
    async fn add_version(
        self,
        version: &Version,
        bytes: Option<u64>,
        keep: Option<u16>,
    ) -> Result<Vec<Record>, NodeError> {
        let file = version.key;
        let pin = pin_of(version, self.node.now());
        let edited = self.edit_locally(move |meta| {
            let mut dropped = Vec::new();
            if let Some(keep) = keep {
                let versions = additions::versions(meta, &pin.reason)?;
                let older = versions.into_iter().filter(|(other, _)| *other != file);
                dropped.extend(older.skip(usize::from(keep).saturating_sub(1)));
            }
            let mut edit = addition_of(meta, file, pin, bytes)?;
            edit.remove.extend(ids_of(meta, &dropped)?);
            Ok(edit)
        });
        edited.await
    }
}

fn reason_of(name: &Name) -> Reason {
    Reason::Name(name.without_owner())
}

fn pin_of(version: &Version, now: UnixTime) -> PinRow {
    PinRow::new(reason_of(&version.name), Some(version.seq), now)
}
