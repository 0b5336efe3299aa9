//! Pins, which keep a file in the network until they are removed.
//!
//! A node keeps a full copy of each file that it pins. It republishes the file to other nodes,
//! restores lost replicas, and downloads again any chunk that its own disk has lost. Pins are saved
//! in the store, so they survive a restart, and their number is limited only by space. A file has
//! one pin for each of its labels and [names](Names), and is kept until its last pin is removed.
//!
//! In a network of [members](crate::members), the list of pins is shared. Every member sees all
//! pins, but can add and remove only its own, which also works offline. The chunks of a pinned file
//! never expire on the members that hold them, so a member keeps a full copy only [on
//! request](Pins::local).
//!
//! Each removal can be [undone](Pins::restore) for the [undo period](crate::Apps::undo_period).
//!
//! ```
//! # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use kad_node::files::PutFileOptions;
//! use kad_node::files::pins::PinFilter;
//!
//! let builder = kad_node::Node::builder().listen("127.0.0.1:0".parse()?);
//! let node = kad_node::Apps::new().spawn(builder).await?;
//! let stored = node.pins().put("notes.txt", &b"to be kept"[..], PutFileOptions::default(), |_| ()).await?;
//!
//! let page = node.pins().list(PinFilter::All, None, 100).await?;
//! assert_eq!((page.pins[0].key, page.pins[0].label.as_str()), (stored.key, "notes.txt"));
//!
//! node.pins().remove(stored.key, None).await?;
//! node.pins().restore(PinFilter::Key(stored.key)).await?;
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! An immutable value that was put with [`Put::republish`](kad_dht::Put::republish) is
//! pinned as a file without a label.
//! [`LocalStore::leases`](kad_dht::local_store::LocalStore::leases) lists the other records that
//! the node republishes.

// How pinning works:
//
// 1. `editor` writes the pin to the store's tables (see `files/tables.rs`). A pin is identified by
//    its file and its *tag*, an id derived from its owner and its label or name.
// 2. Each pinned file has a *lease*: the set of records that the node keeps for that file. Only one
//    task can lock a lease at a time.
// 3. A file that lacks records is listed in `INCOMPLETE`. Either the caller or the background task
//    in `pinner` completes it with `Pins::download`.
// 4. Removing the last pin sets the lease aside, so that `undo` can bring the file back until the
//    undo period ends.
//
// A member does not download the whole file by default. It *retains* the chunks that it holds,
// which keeps them from expiring (see `upkeep`).

pub(super) mod editor;
mod error;
mod health;
mod list;
mod names;
pub(crate) mod pinner;
mod records;
mod replicas;
mod secrets;
mod undo;
mod upkeep;

use futures::future::try_join_all;
use kad_core::{ErrorChain, Key, Keypair, Record, UnixTime};
use kad_store::Store;
use tokio::io::AsyncRead;
use tokio::sync::broadcast;

use self::editor::{EditError, Editor};
pub use self::error::PinError;
pub use self::health::{AffectedFiles, PinProblem};
pub use self::list::{Cursor, MAX_PAGE, Pin, PinFilter, PinKind, PinPage, PinState};
pub use self::names::{MAX_KEEP, Names, Version};
pub use self::replicas::{FileReplicas, Verified};
pub use self::undo::{Collected, Recovered};
use crate::AppNode;
use crate::files::lease::Lease;
use crate::files::tables::leases::LeaseId;
use crate::files::tables::{
    self as tables, ASIDE, FILES, PAGE_SIZE, PINS, PinRow, Reason, UNRETAINED, additions,
};
use crate::files::{GetFileError, Progress, PutFileOptions, StoredFile};
use crate::members::shared_set::Collection;
use crate::members::{MemberError, NameOrId, ResolveError};
use kad_dht::NodeError;

/// The maximum number of shared-set entries that a member pushes after an edit. The other members
/// fetch the rest through anti-entropy.
const MAX_SENT_ENTRIES: usize = 32;

/// The maximum number of earlier files with the same label or name that are examined to estimate
/// how much of an upload is already stored.
const MAX_PREDECESSORS: usize = 16;

/// The maximum length of a label, in characters.
pub const MAX_LABEL: usize = 255;

/// The pins of a node, as returned by [`AppNode::pins`](crate::AppNode::pins).
#[derive(Clone)]
pub struct Pins<'a> {
    node: &'a AppNode,
    is_local: bool,
    authority: Option<&'a Keypair>,
}

impl Copy for Pins<'_> {}

/// The result of removing pins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unpinned {
    /// The number of removed pins.
    pub pins: u64,
    /// The end of this node's undo period. Until then, [`Pins::restore`] can undo the removal;
    /// afterwards, chunks that no other pin needs are freed. `None` if no pin was removed.
    pub restorable_until: Option<UnixTime>,
}

/// A file that was stored, and is about to be pinned.
struct Upload<'a> {
    stored: StoredFile,
    /// The lease on this node's full copy, or `None` if the node keeps no full copy.
    lease: Option<Lease<'a>>,
    quorum: Option<usize>,
}

impl AppNode {
    /// Adds, lists and removes pins.
    #[must_use]
    pub fn pins(&self) -> Pins<'_> {
        Pins {
            node: self,
            is_local: false,
            authority: None,
        }
    }
}

impl<'a> Pins<'a> {
    /// Sets whether a member keeps a full copy of the files pinned through this handle, until their
    /// last pin is removed. Defaults to false. A node that is not a member always keeps a full
    /// copy.
    #[must_use]
    pub const fn local(self, is_local: bool) -> Self {
        Self { is_local, ..self }
    }

    /// Lets this handle also remove, restore and [recover](Self::recover) the pins and names of
    /// revoked members.
    ///
    /// # Errors
    /// [`MemberError::WrongAuthority`], [`MemberError::NotAMember`] or [`MemberError::Revoked`].
    pub fn authority(self, authority: &'a Keypair) -> Result<Self, MemberError> {
        self.node.members().check_authority(authority)?;
        Ok(Self {
            authority: Some(authority),
            ..self
        })
    }

    /// The names of the node, with the settings of this handle.
    #[must_use]
    pub const fn names(self) -> Names<'a> {
        Names::new(self)
    }

    /// Stores a file as [`Files::put`](crate::files::Files::put) does, and pins it with a label,
    /// which may be empty.
    ///
    /// # Errors
    /// [`PinError::LabelTooLong`], [`PinError::Put`] or, on a member, [`PinError::TooMany`], in
    /// which case no pin is added. After [`PinError::NotShared`], the pin does exist.
    ///
    /// # Cancel safety
    /// After dropping the future, or after a crash, either the whole file is pinned or none of it.
    pub async fn put(
        self,
        label: &str,
        mut reader: impl AsyncRead + Unpin + Send,
        options: PutFileOptions,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<StoredFile, PinError> {
        let reason = labelled(label)?;
        let owner = self.local_owner();
        let tag = (!label.is_empty()).then(|| reason.tag(owner.as_ref()));
        let mut upload = Box::pin(self.upload(tag, &mut reader, options, &mut progress)).await?;

        let pin = PinRow::new(reason, owner, self.node.now());
        let entries = self.pin_upload(&mut upload, pin, |_| Ok(())).await?;
        Box::pin(self.confirm(entries, &upload)).await?;
        Ok(upload.stored)
    }

    /// Pins a file or value that is already in the network, and waits until this node has all of
    /// it. Missing replicas are restored along the way. An encrypted file can be pinned without its
    /// secret. If `label` is `None` and this node has already pinned the file under a label, that
    /// pin is reused.
    ///
    /// A member instead waits until it has located every chunk on some member. Once it has found
    /// the root of the file, it keeps the pin even if an error follows.
    ///
    /// # Errors
    /// [`PinError`]. If only parts of the file are unavailable, the error is
    /// [`PinError::Incomplete`]: the pin stays, and the node keeps trying. A pin that this call has
    /// added is rolled back only after [`PinError::Get`], and never on a member or if an earlier
    /// removal of the file can still be undone.
    ///
    /// # Cancel safety
    /// If the future is dropped after the pin was added, the download continues in the background.
    pub async fn add(
        self,
        key: Key,
        label: Option<&str>,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<Pin, PinError> {
        let given = label.map(labelled).transpose()?;
        self.refresh().await?;

        let (removed, _) = self.removals(PinFilter::Key(key), None, 1).await?;
        if let Some(removal) = removed.first() {
            // The file was unpinned recently. Add the pin before reading anything, because the
            // holders serve a removed file again only after they have received its new pin.
            let (pin, _) = self.insert(key, given, removal.addition.bytes).await?;
            self.wait_for_restored(&[(key, pin.clone())], &mut progress)
                .await?;
            return self.get(key, &pin).await;
        }

        let mut bytes = None;
        if self.node.is_member() {
            bytes = Some(self.node.files().size(key).await.map_err(PinError::Get)?);
        }
        let (pin, is_new) = self.insert(key, given, bytes).await?;

        if let Err(error) = self.wait_for_file(key, &mut progress).await {
            if is_new && error.is_final() && !self.node.is_member() {
                self.discard(key, pin).await?;
            }
            return Err(error);
        }
        self.get(key, &pin).await
    }

    /// Like [`add`](Self::add), but returns once the pin is on disk. The node downloads the file,
    /// and retries after any failure. Until then, its
    /// [health](kad_dht::diagnostics::Diagnostics::health) is degraded.
    ///
    /// # Errors
    /// [`PinError::LabelTooLong`], or [`PinError::Node`] if the store fails.
    pub async fn add_in_background(self, key: Key, label: Option<&str>) -> Result<Pin, PinError> {
        let given = label.map(labelled).transpose()?;
        self.refresh().await?;
        let (pin, _) = self.insert(key, given, None).await?;
        self.request_copy(key).await?;
        self.get(key, &pin).await
    }

    /// Removes this node's pin with the given label, or all its pins of the file if `label` is
    /// `None`.
    ///
    /// Removing the last pin cancels any download and lets the replicas expire, although their data
    /// is kept for the [undo period](crate::Apps::undo_period). The call reads no chunks, and works
    /// on a full disk.
    ///
    /// # Errors
    /// [`PinError::NotPinned`], [`PinError::OtherOwner`], [`PinError::CurrentVersion`], or
    /// [`PinError::Node`] if the store fails.
    ///
    /// # Cancel safety
    /// If the future is dropped, the pins may have been removed.
    pub async fn remove(self, key: Key, label: Option<&str>) -> Result<Unpinned, PinError> {
        let only = label.map(labelled).transpose()?;
        self.refresh().await?;

        let all = self
            .node
            .internals()
            .read_meta(move |meta| list::pins_of_file(meta, key));
        let mut pins = all.await?;
        pins.retain(|(_, pin)| only.as_ref().is_none_or(|only| *only == pin.reason));
        let allowed = self.keep_changeable(&mut pins);

        for name in pins.iter().filter_map(|(_, pin)| pin.name()) {
            if self.names().needs(&name, key).await? {
                return Err(PinError::CurrentVersion(name));
            }
        }

        // Pins of other owners are an error only if there was nothing else to remove.
        let unpinned = self.remove_all(pins).await?;
        if unpinned.pins == 0 {
            allowed?;
            return Err(PinError::NotPinned);
        }
        Ok(unpinned)
    }

    /// Subscribes to the keys of the files and names whose pins change. A receiver that lags by
    /// more than 256 changes loses the oldest changes, and gets an error with the number lost.
    #[must_use]
    pub fn changes(self) -> broadcast::Receiver<Key> {
        self.node.files_state().changed_pins.subscribe()
    }

    /// The owner of this node's labelled pins; `None` outside a network of members.
    fn local_owner(self) -> Option<NameOrId> {
        let author = self.node.files_state().author.as_ref()?;
        Some(author.name().clone().into())
    }

    /// Fails unless this handle may change the pins of an owner.
    fn check_owner(self, owner: Option<&NameOrId>) -> Result<(), PinError> {
        let Some(owner @ NameOrId::Name(name)) = owner.filter(|_| self.node.is_member()) else {
            return Ok(());
        };

        let is_revoked = || {
            matches!(
                self.node.members().resolve(owner),
                Err(ResolveError::Revoked(_))
            )
        };
        if self.local_owner().as_ref() == Some(owner) || self.authority.is_some() && is_revoked() {
            return Ok(());
        }
        Err(PinError::OtherOwner(name.clone()))
    }

    /// Drops from `pins` every pin that this handle may not change, and returns the error for the
    /// first pin dropped.
    fn keep_changeable(self, pins: &mut Vec<(Key, PinRow)>) -> Result<(), PinError> {
        let check = |(_, pin): &(Key, PinRow)| self.check_owner(pin.owner.as_ref());
        let first_refusal = pins.iter().try_for_each(check);
        pins.retain(|pin| check(pin).is_ok());
        first_refusal
    }

    /// On a member, synchronizes the list of pins with the reachable members.
    async fn refresh(self) -> Result<(), NodeError> {
        if self.node.is_member() {
            self.node.shared().synchronize().await?;
        }
        Ok(())
    }

    /// Stores a file that is about to be pinned. `tag` selects earlier files with the same label or
    /// name.
    async fn upload(
        self,
        tag: Option<Key>,
        reader: &mut (dyn AsyncRead + Unpin + Send),
        mut options: PutFileOptions,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<Upload<'a>, PinError> {
        let files = self.node.files();
        let quorum = options.put.quorum;

        // The size is used to check for space in advance. An unencrypted file may share chunks with
        // its predecessors, so count only the amount by which it has grown.
        let is_encrypted = options.encrypt || options.secret.is_some();
        if let (Some(size), Some(tag), false) = (options.size, tag, is_encrypted) {
            options.size = Some(size.saturating_sub(self.largest_file(tag).await?));
        }

        // Among members, the TTL only has to last until the holders see the pin and retain the
        // chunks.
        if self.node.is_member() {
            options.put.ttl = Some(files.replica_ttl());
        }

        let (stored, lease) = if self.is_local || !self.node.is_member() {
            let (stored, lease) = files.put_leased(reader, options, progress).await?;
            (stored, Some(lease))
        } else {
            (files.put_unpinned(reader, options, progress).await?, None)
        };
        Ok(Upload {
            stored,
            lease,
            quorum,
        })
    }

    /// Returns the size of the largest of the first `MAX_PREDECESSORS` files with this tag.
    async fn largest_file(self, tag: Key) -> Result<u64, NodeError> {
        let largest = self.node.internals().read_meta(move |meta| {
            let mut largest = None;
            for ([_, key], _) in PINS.list(meta, &[tag], None, MAX_PREDECESSORS)? {
                largest = largest.max(FILES.get(meta, [key])?.and_then(|file| file.bytes));
            }
            Ok(largest.unwrap_or(0))
        });
        largest.await
    }

    /// Pins an uploaded file, and runs `further` in the same commit. Returns the new shared-set
    /// entries, which the caller passes to `confirm`.
    async fn pin_upload(
        self,
        upload: &mut Upload<'a>,
        pin: PinRow,
        further: impl FnOnce(&mut Editor<'_>) -> Result<(), EditError> + Send + 'static,
    ) -> Result<Vec<Record>, PinError> {
        let file = upload.stored.key;
        let bytes = upload.stored.bytes;
        let lease = upload.lease.take();
        let copy = lease.as_ref().map(|lease| (lease.id, lease.loss_check()));

        let edited = self.edit(Queue::Writes, move |editor| {
            match copy {
                Some((lease, check)) => {
                    editor.meta(|meta| check(meta))?;
                    editor.add_with_lease(file, pin, bytes, lease)?;
                }
                None => editor.add(file, pin, Some(bytes))?,
            }
            further(editor)
        });
        let ((), entries) = edited.await?;
        Ok(entries)
    }

    /// On a member, waits until a quorum has stored the pin of an upload, and this node has
    /// retained the chunks that it holds.
    async fn confirm(self, entries: Vec<Record>, upload: &Upload<'a>) -> Result<(), PinError> {
        let file = upload.stored.key;
        if !self.node.is_member() {
            return Ok(());
        }

        for entry in entries {
            let sent = self.node.shared().send(entry, upload.quorum).await;
            sent.map_err(|source| PinError::NotShared {
                file: Box::new(upload.stored.reference()),
                source,
            })?;
        }

        // Retain the local chunks now. A failed attempt is ignored, because the upload has already
        // confirmed the replicas, and the background task retries.
        if let Some(id) = self.lease_of(file).await? {
            let lease = Lease::lock(self.node, id, false).await;
            let is_unretained = self
                .node
                .internals()
                .read_meta(move |meta| UNRETAINED.has_any(meta, file));
            if is_unretained.await? {
                self.download(file, lease, &mut |_| ()).await?;
            }
        }
        Ok(())
    }

    /// Adds a labelled pin. Returns the pin and whether it is new. `bytes` is the size of the file,
    /// if known.
    async fn insert(
        self,
        key: Key,
        label: Option<Reason>,
        bytes: Option<u64>,
    ) -> Result<(PinRow, bool), PinError> {
        let now = self.node.now();
        let inserted = self.edit_and_share(Queue::Writes, move |editor| {
            let owner = editor.local_owner();
            let reason =
                editor.meta(|meta| list::label_or_default(meta, key, owner.as_ref(), label))?;
            let pin = PinRow::new(reason, owner, now);
            let old = editor.meta(|meta| PINS.get(meta, [pin.tag(), key]))?;
            editor.add(key, pin.clone(), bytes)?;
            Ok((pin, old.is_none()))
        });
        inserted.await
    }

    /// Removes pins. They remain restorable for the undo period.
    async fn remove_all(self, pins: Vec<(Key, PinRow)>) -> Result<Unpinned, PinError> {
        let now = self.node.now();
        for page in pins.chunks(PAGE_SIZE) {
            let page = page.to_vec();
            let removed = self.edit_and_share(Queue::Removals, move |editor| {
                editor.remove(&page)?;
                let mut leases = Vec::new();
                for (file, _) in page {
                    let aside = editor.meta(|meta| ASIDE.get(meta, [file]))?;
                    leases.extend(aside.map(|file| file.lease));
                }
                Ok(leases)
            });

            // These leases belong to files that have lost their last pin. Cancel their downloads,
            // and stop republishing their records.
            for lease in removed.await? {
                Lease::lock(self.node, lease, true).await.release().await?;
            }
        }

        let undo_period = self.node.files_state().undo_period;
        Ok(Unpinned {
            pins: pins.len() as u64,
            restorable_until: (!pins.is_empty()).then(|| now + undo_period),
        })
    }

    /// Rolls back a pin whose download has failed, without an undo period. Not used by members.
    async fn discard(self, key: Key, pin: PinRow) -> Result<(), PinError> {
        let lease = self.lease_of(key).await?;
        let discard = move |store: &mut Store| {
            store.update_meta(|meta| additions::discard_pin(meta, key, &pin))
        };
        self.node.internals().storage().shrink(discard).await?;
        self.node.files_state().on_pin_changed(key);

        if let Some(lease) = lease
            && !self.contains(key).await?
        {
            Lease::lock(self.node, lease, true).await.release().await?;
        }
        Ok(())
    }

    /// Commits an edit locally, then pushes its entries to the reachable members. Succeeds even if
    /// no other member answers.
    async fn edit_and_share<T: Send + 'static>(
        self,
        queue: Queue,
        plan: impl FnOnce(&mut Editor<'_>) -> Result<T, EditError> + Send + 'static,
    ) -> Result<T, PinError> {
        let (result, mut entries) = self.edit(queue, plan).await?;

        entries.truncate(MAX_SENT_ENTRIES);
        let shared = self.node.shared();
        Box::pin(try_join_all(
            entries.into_iter().map(|entry| shared.offer(entry)),
        ))
        .await?;
        Ok(result)
    }

    /// Runs `plan` in the store's writer, and waits until the edit is durable. Returns the result
    /// of `plan` and, on a member, the new shared-set entries.
    async fn edit<T: Send + 'static>(
        self,
        queue: Queue,
        plan: impl FnOnce(&mut Editor<'_>) -> Result<T, EditError> + Send + 'static,
    ) -> Result<(T, Vec<Record>), PinError> {
        let node = self.node.clone();
        let authority = self.authority.cloned();
        let change = move |store: &mut Store| {
            let authority = authority.as_ref().map(|key| (key, node.rules()));
            let mut editor = Editor::new(store, node.files_state(), authority);

            // Nest a `PinError` inside `Ok`, so that the writer does not treat it as a store
            // failure.
            match plan(&mut editor) {
                Ok(result) => Ok(Ok((result, editor.entries))),
                Err(EditError::Pin(error)) => Ok(Err(error)),
                Err(EditError::Store(error)) => Err(error),
            }
        };

        let storage = self.node.internals().storage();
        let (edited, collection) = match queue {
            Queue::Writes => (storage.enqueue(change).await.await?, Collection::Additions),
            Queue::Removals => (storage.shrink(change).await?, Collection::Removals),
        };
        self.node.shared().on_appended(collection);
        edited
    }

    /// Waits until this node has all of a pinned file. A member whose handle is not
    /// [local](Self::local) waits until the members are known to have it.
    async fn wait_for_file(
        self,
        file: Key,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), PinError> {
        self.request_copy(file).await?;
        let result = Box::pin(self.complete(file, progress)).await;

        // If a full copy does not fit, fall back to holding only this member's share of the chunks.
        if self.node.is_member() && is_too_large(&result) {
            self.set_partial(file, true).await?;
        }
        result
    }

    /// Lets a member fetch a full copy of a pinned file if the handle is [local](Self::local).
    async fn request_copy(self, file: Key) -> Result<(), NodeError> {
        if self.is_local && self.node.is_member() {
            self.set_partial(file, false).await?;
        }
        Ok(())
    }

    async fn set_partial(self, file: Key, is_partial: bool) -> Result<(), NodeError> {
        self.node
            .internals()
            .storage()
            .update_meta(move |meta| tables::set_partial(meta, file, is_partial))
            .await?;
        self.node.files_state().on_pin_changed(file);
        Ok(())
    }

    /// Downloads the missing records of a pinned file, taking over from any task that is already
    /// downloading it.
    async fn complete(
        self,
        key: Key,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), PinError> {
        let mut takes_over = true;
        while let Some(id) = self.lease_of(key).await? {
            // Only the first attempt cancels another task, or two callers would cancel each other
            // forever.
            let lease = Lease::lock(self.node, id, std::mem::take(&mut takes_over)).await;
            if let Some(result) = self.download(key, lease, progress).await? {
                return result;
            }
        }
        Err(PinError::NotPinned)
    }

    /// Makes one attempt to complete a file, and saves the outcome in the store.
    ///
    /// Returns `None` if another task cancelled the attempt, or if the lease no longer belongs to
    /// the file. Otherwise the inner result is the outcome of the download. The outer error means
    /// that the file's state could not be read or saved.
    async fn download(
        self,
        key: Key,
        lease: Lease<'_>,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<Option<Result<(), PinError>>, NodeError> {
        let id = lease.id;
        let file = self
            .node
            .internals()
            .read_meta(move |meta| FILES.get(meta, [key]))
            .await?;
        let Some(file) = file.filter(|file| file.lease == id) else {
            return Ok(None);
        };

        let attempt = async {
            if self.node.is_member() {
                self.maintain(key, file, &lease, progress).await
            } else {
                self.revive(key, &lease).await?;
                Ok(lease.download(key, file.bytes.is_none(), progress).await)
            }
        };
        let downloaded = tokio::select! {
            downloaded = Box::pin(attempt) => downloaded?,
            () = lease.cancelled() => return Ok(None),
            result = self.detached(key, id) => return result.map(|()| None),
        };

        // Save the outcome, unless the database has lost commits during the attempt. In that case,
        // records that were reported as stored may be missing.
        let recorded = downloaded
            .as_ref()
            .copied()
            .map_err(|error| ErrorChain(error).to_string());
        let check = lease.loss_check();
        self.node
            .internals()
            .storage()
            .update_meta(move |meta| {
                check(meta).and_then(|()| tables::end_attempt(meta, key, id, recorded))
            })
            .await?;
        self.node.files_state().on_pin_changed(key);

        Ok(Some(
            downloaded
                .map(drop)
                .map_err(|error| PinError::of_download(key, error)),
        ))
    }

    /// If the file's pin was just restored, revives the local records that expired while it was
    /// removed, so that the download finds them. Not used by members.
    async fn revive(self, key: Key, lease: &Lease<'_>) -> Result<(), NodeError> {
        let is_restored = self
            .node
            .internals()
            .read_meta(move |meta| UNRETAINED.has_any(meta, key));
        if !is_restored.await? {
            return Ok(());
        }

        lease.revive().await?;
        let revived = self.node.internals().storage().update_meta(move |meta| {
            UNRETAINED.remove(meta, [key]);
            Ok(())
        });
        revived.await
    }

    /// Records a failed attempt for a file whose download has panicked.
    async fn record_panic(self, key: Key) {
        let recorded = self.node.internals().storage().update_meta(move |meta| {
            let Some(file) = FILES.get(meta, [key])? else {
                return Ok(());
            };
            tables::end_attempt(
                meta,
                key,
                file.lease,
                Err("the download has panicked".to_owned()),
            )
        });
        // The store reports its own failures.
        let _ = recorded.await;
    }

    /// Waits until `lease` no longer belongs to the file, for example because another member has
    /// removed its pin.
    async fn detached(self, key: Key, lease: LeaseId) -> Result<(), NodeError> {
        let mut changes = self.changes();
        loop {
            // A receiver that lags may have missed this key.
            let is_other_key = changes.recv().await.is_ok_and(|changed| changed != key);
            if !is_other_key && self.lease_of(key).await? != Some(lease) {
                return Ok(());
            }
        }
    }

    async fn lease_of(self, key: Key) -> Result<Option<LeaseId>, NodeError> {
        let file = self
            .node
            .internals()
            .read_meta(move |meta| FILES.get(meta, [key]))
            .await?;
        Ok(file.map(|file| file.lease))
    }
}

/// How an edit reaches the store.
#[derive(Clone, Copy)]
enum Queue {
    /// The edit is committed in a batch with other writes.
    Writes,
    /// The edit is committed on its own, and is attempted even if the disk is full.
    Removals,
}

/// Whether a full copy of a file does not fit into this node's store.
const fn is_too_large(result: &Result<(), PinError>) -> bool {
    matches!(result, Err(PinError::Get(GetFileError::PinLimit { .. })))
}

fn labelled(label: &str) -> Result<Reason, PinError> {
    let fits = label.chars().count() <= MAX_LABEL;
    fits.then(|| Reason::Label(label.to_owned()))
        .ok_or(PinError::LabelTooLong)
}
