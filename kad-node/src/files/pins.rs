//! Pins: what this node keeps in the network until the pin is removed.
//!
//! The node has a full copy of each pinned file. It renews the copies at other nodes, restores lost
//! copies, and fetches again what its own disk has lost. Pins are in the store, so they outlast a
//! restart, and only space limits their number. A file has one pin for each of its labels and
//! [names](Names), and stays until its last pin is removed.
//!
//! In a network of [members](crate::members), the pins of files belong to the network. Any member
//! lists, adds and removes them, also while it reaches no other member, and a concurrent addition
//! wins over a removal. The chunks of a pinned file never expire on the members that hold them, and
//! only a member that [asks for it](Pins::local) has a full copy.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use kad_node::files::PutFileOptions;
//! use kad_node::files::pins::PinFilter;
//!
//! let node = kad_node::Node::builder().listen("127.0.0.1:0".parse()?).spawn().await?;
//! let stored = node.pins().put("notes.txt", &b"to be kept"[..], PutFileOptions::default(), |_| ()).await?;
//!
//! let page = node.pins().list(PinFilter::All, None, 100).await?;
//! assert_eq!((page.pins[0].key, page.pins[0].label.as_str()), (stored.key, "notes.txt"));
//!
//! node.pins().remove(stored.key, None).await?;
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! Records that were written with [`PutOptions::pin`](crate::PutOptions::pin) are pins too, and so
//! are the key-value pairs that the node renews.

mod error;
mod health;
mod list;
mod names;
pub(crate) mod pinner;
mod secrets;
mod shared;

use kad_core::{Key, NodeId, UnixTime};
use kad_net::WireAddress;
use kad_net::quic::QuicAddress;
use kad_store::{Store, StoreError};
use tokio::io::AsyncRead;
use tokio::sync::broadcast;

pub use self::error::PinError;
pub use self::health::PinProblem;
pub use self::list::{Cursor, MAX_PAGE, Pin, PinCopies, PinFilter, PinKind, PinPage, PinState};
pub use self::names::{MAX_KEEP, Names, Version};
use crate::files::lease::Lease;
use crate::files::tables::leases::LeaseId;
use crate::files::tables::names::NAMES;
use crate::files::tables::{self as tables, FILES, PAGE_SIZE, Reason};
use crate::files::{GetFileError, Name, Progress, PutFileOptions, StoredFile};
use crate::{Node, NodeError};

/// The longest label, in characters.
pub const MAX_LABEL: usize = 255;

/// The pins of a node, as returned by [`Node::pins`].
#[derive(Clone)]
pub struct Pins<'a, A = QuicAddress> {
    node: &'a Node<A>,
    is_local: bool,
}

impl<A: Clone> Copy for Pins<'_, A> {}

/// The result of removing pins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unpinned {
    /// The number of removed pins.
    pub pins: u64,
    /// The bytes that this node has freed at once. Chunks of other pinned files stay, and chunks
    /// that the node holds for the network stay until they expire.
    pub freed_bytes: u64,
    /// Among members, when the chunks without another pin expire: after 24 h. Until then,
    /// [`Pins::add`] and [`Pins::restore`] undo the removal. A member that is off now keeps its
    /// chunks for 24 h after its return.
    pub expires: Option<UnixTime>,
}

impl<A: WireAddress> Node<A> {
    /// Adds, lists and removes pins.
    #[must_use]
    pub fn pins(&self) -> Pins<'_, A> {
        Pins {
            node: self,
            is_local: false,
        }
    }
}

impl<A: WireAddress> Pins<'_, A> {
    /// Whether a member keeps a full copy of the files that this handle pins, until their last pin
    /// is removed. Default false. A node that is not a member always keeps one.
    #[must_use]
    pub const fn local(self, is_local: bool) -> Self {
        Self { is_local, ..self }
    }

    /// Stores a file as [`Files::put`](crate::files::Files::put) does, and pins it with a label,
    /// which may be empty.
    ///
    /// # Errors
    /// [`PinError::LabelTooLong`] or [`PinError::Put`]. No pin is added. Among members also
    /// [`PinError::NotShared`].
    ///
    /// # Cancel safety
    /// After dropping the future, or after a crash, either the whole file is pinned or none of it.
    pub async fn put(
        self,
        label: &str,
        mut reader: impl AsyncRead + Unpin + Send,
        options: PutFileOptions,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<StoredFile<A>, PinError> {
        if self.node.is_member() {
            return Box::pin(self.put_shared(
                labelled(label)?,
                &mut reader,
                options,
                &mut progress,
            ))
            .await;
        }
        Ok(self
            .node
            .files()
            .put_pinned(labelled(label)?, reader, options, progress)
            .await?)
    }

    /// Pins a stored file or value, and waits until this node has all of it. Missing copies are
    /// restored meanwhile. An encrypted file needs no secret. Without a label, a file that has a
    /// labelled pin gets no further pin.
    ///
    /// A member waits until it has found each chunk at a member, and keeps the pin after any error
    /// once it has found the root.
    ///
    /// # Errors
    /// [`PinError`]. If only parts of the file are unavailable, the error is
    /// [`PinError::Incomplete`]: the pin stays, and the node keeps trying. After other errors, a
    /// pin that this call has added is removed.
    ///
    /// # Cancel safety
    /// If the future is dropped after the pin was added, the download continues in the background.
    pub async fn add(
        self,
        key: Key,
        label: Option<&str>,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<Pin, PinError> {
        if self.node.is_member() {
            let bytes = self.node.files().size(key).await.map_err(PinError::Get)?;
            let reason = self.add_shared(key, label, Some(bytes)).await?;
            self.verify(key, progress).await?;
            return self.get(key, &reason).await;
        }
        let (reason, is_new) = self.insert(key, label).await?;
        if let Err(error) = self.complete(key, progress).await {
            if is_new && error.is_final() {
                let storage = self.node.storage();
                let lease = storage.shrink(move |store| {
                    store.update_meta(|meta| tables::remove(meta, key, &reason))
                });
                self.release(key, vec![lease.await?]).await?;
            }
            return Err(error);
        }
        self.get(key, &reason).await
    }

    /// Like [`add`](Self::add), but returns once the pin is on disk. The node downloads the file,
    /// and retries after any failure. Until then, its [health](Node::health) is degraded.
    ///
    /// # Errors
    /// [`PinError::LabelTooLong`], or [`PinError::Node`] if the store fails.
    pub async fn add_in_background(self, key: Key, label: Option<&str>) -> Result<Pin, PinError> {
        if self.node.is_member() {
            let reason = self.add_shared(key, label, None).await?;
            self.request_copy(key).await?;
            return self.get(key, &reason).await;
        }
        let (reason, _) = self.insert(key, label).await?;
        self.node.files_state().on_pin_changed(key);
        self.get(key, &reason).await
    }

    /// Removes the pin of a file with this label, or all pins of a key. Removing the last pin ends
    /// a download, and lets the copies at other nodes expire. Works on a full disk, and reads no
    /// chunk.
    ///
    /// # Errors
    /// [`PinError::NotPinned`], [`PinError::CurrentVersion`], or [`PinError::Node`] if the store
    /// fails.
    ///
    /// # Cancel safety
    /// If the future is dropped after the pins were removed, the node frees their space in the
    /// background.
    pub async fn remove(self, key: Key, label: Option<&str>) -> Result<Unpinned, PinError> {
        let only = label.map(labelled).transpose()?;
        let local = self.node.id();
        let mut leases = Vec::new();
        // The pins of signed records belong to their node.
        if self.node.is_member()
            && let Some(unpinned) = self.remove_shared(key, only.clone()).await?
        {
            return Ok(unpinned);
        }
        loop {
            let only = only.clone();
            let page = self
                .node
                .storage()
                .shrink(move |store| remove_page(store, key, only, local))
                .await?;
            let page = page.map_err(PinError::CurrentVersion)?;
            leases.extend(&page);
            if page.len() < PAGE_SIZE {
                return self.release(key, leases).await;
            }
        }
    }

    /// The keys of files and names whose pins change from now on. A receiver that falls more than
    /// 256 changes behind misses the oldest changes, and gets their number.
    #[must_use]
    pub fn changes(self) -> broadcast::Receiver<Key> {
        self.node.files_state().changed_pins.subscribe()
    }

    /// Stops renewing a mutable record, which stays until it expires. A new version alone does not
    /// end a pin.
    ///
    /// # Errors
    /// [`NodeError::Store`].
    pub async fn stop_renewing_record(self, name: &Name) -> Result<(), NodeError> {
        self.stop_renewing(
            name.key(self.node.id()),
            Reason::Record(name.salt().to_owned()),
        )
        .await
    }

    /// Stops renewing an announcement, which stays until it expires.
    ///
    /// # Errors
    /// [`NodeError::Store`].
    pub async fn stop_renewing_announcement(
        self,
        provider: NodeId,
        key: Key,
    ) -> Result<(), NodeError> {
        self.stop_renewing(key, Reason::Announcement(provider))
            .await
    }

    async fn stop_renewing(self, key: Key, reason: Reason) -> Result<(), NodeError> {
        self.node
            .storage()
            .shrink(move |store| tables::remove_signed(store, key, &reason))
            .await
    }

    /// Adds a pin to the tables. Returns its reason, and whether it is new.
    async fn insert(self, key: Key, label: Option<&str>) -> Result<(Reason, bool), PinError> {
        let given = label.map(labelled).transpose()?;
        let inserted = self.node.storage().update_meta(move |meta| {
            let reason = list::label_or_default(meta, key, given)?;
            Ok((reason.clone(), tables::add(meta, key, reason, None)?))
        });
        Ok(inserted.await?)
    }

    /// Downloads what a pinned file lacks. If another task is doing that, this one continues in its
    /// place.
    async fn complete(
        self,
        key: Key,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<(), PinError> {
        let mut takes_over = true;
        while let Some(id) = self.lease_of(key).await? {
            // Only the first attempt cancels another task, or two callers would cancel each other
            // forever.
            let lease = Lease::lock(self.node, id, std::mem::take(&mut takes_over)).await;
            if let Some(result) = self.download(key, lease, Some(&mut progress)).await? {
                return result;
            }
        }
        Err(PinError::NotPinned)
    }

    /// Makes one attempt to complete a file, and records its result. `None` if it was cancelled.
    /// Background work has no `progress`.
    async fn download(
        self,
        key: Key,
        lease: Lease<'_, A>,
        progress: Option<&mut (dyn FnMut(Progress) + Send)>,
    ) -> Result<Option<Result<(), PinError>>, NodeError> {
        let id = lease.id;
        let file = self
            .node
            .read_meta(move |meta| FILES.get(meta, [key]))
            .await?;
        let Some(file) = file.filter(|file| file.lease == id) else {
            return Ok(None);
        };
        let attempt = async {
            if self.node.is_member() {
                self.maintain(key, file, &lease, progress).await
            } else {
                Ok(lease
                    .download(key, file.bytes.is_none(), progress.unwrap_or(&mut |_| ()))
                    .await
                    .map(Some))
            }
        };
        let downloaded = tokio::select! {
            downloaded = Box::pin(attempt) => downloaded?,
            () = lease.cancelled() => return Ok(None),
            result = self.detached(key, id) => return result.map(|()| None),
        };
        let recorded = downloaded
            .as_ref()
            .copied()
            .map_err(GetFileError::to_string);
        let check = lease.loss_check();
        self.node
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

    /// Records a failed attempt for a file whose download has panicked.
    async fn record_panic(self, key: Key) {
        let recorded = self.node.storage().update_meta(move |meta| {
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

    /// Waits until a file has lost a lease, for example because another member has removed its pin.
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
            .read_meta(move |meta| FILES.get(meta, [key]))
            .await?;
        Ok(file.map(|file| file.lease))
    }

    /// Frees the space of removed pins. `leases` has an item for each pin.
    async fn release(self, key: Key, leases: Vec<Option<LeaseId>>) -> Result<Unpinned, PinError> {
        if leases.is_empty() {
            return Err(PinError::NotPinned);
        }
        let pins = leases.len() as u64;
        let mut freed_bytes = 0;
        let locks = leases
            .into_iter()
            .flatten()
            .map(|id| Lease::lock(self.node, id, true));
        for lease in futures::future::join_all(locks).await {
            freed_bytes += lease.release().await?;
        }
        self.node.files_state().on_pin_changed(key);
        Ok(Unpinned {
            pins,
            freed_bytes,
            expires: None,
        })
    }
}

fn labelled(label: &str) -> Result<Reason, PinError> {
    let fits = label.chars().count() <= MAX_LABEL;
    fits.then(|| Reason::Label(label.to_owned()))
        .ok_or(PinError::LabelTooLong)
}

/// Removes a page of the pins of a key, and returns an item for each pin. Refuses with a name that
/// needs the file.
fn remove_page(
    store: &mut Store,
    key: Key,
    only: Option<Reason>,
    local: NodeId,
) -> Result<Result<Vec<Option<LeaseId>>, Name>, StoreError> {
    let rows = store.update_meta(|meta| match only {
        Some(reason) => Ok(Vec::from_iter(tables::PINS.get(meta, [reason.tag(), key])?)),
        None => Ok(list::rows_of_key(meta, key, None, PAGE_SIZE)?
            .into_iter()
            .map(|(_, row)| row)
            .collect()),
    })?;
    for row in &rows {
        if let Reason::Name(name) = &row.reason
            && store
                .update_meta(|meta| NAMES.get(meta, [name.key(local)]))?
                .is_some_and(|name| name.needs(key))
        {
            return Ok(Err(name.clone()));
        }
    }
    for slot in rows.iter().filter_map(|row| row.reason.signed_slot(key)) {
        store.unpin(&slot, true)?;
    }
    store
        .update_meta(|meta| {
            rows.iter()
                .map(|row| tables::remove(meta, key, &row.reason))
                .collect()
        })
        .map(Ok)
}
