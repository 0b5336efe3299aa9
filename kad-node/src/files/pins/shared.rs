//! Pins that belong to a network of members. Each operation writes an edit to the shared set, and
//! the store derives the list of pins from the edits (`storage/pins/additions.rs`).

mod import;
mod names;
pub(super) mod upkeep;

use kad_core::{Key, Record};
use kad_net::WireAddress;
use kad_store::{Meta, StoreError};
use tokio::io::AsyncRead;

use super::{Pin, PinError, Pins, Unpinned, labelled, list};
use crate::NodeError;
use crate::files::lease::Lease;
use crate::files::tables::additions::{self, Addition, AdditionId, Edit};
use crate::files::tables::{self as tables, PAGE_SIZE, PINS, PinRow, Reason, UNRETAINED};
use crate::files::{GetFileError, Name, Progress, PutFileOptions, StoredFile};
use crate::members::shared_set::Collection;

/// The bytes of an edit without its removals, with the longest label, and the bytes of each
/// removal.
const ADDITION_BYTES: usize = 1900;
const REMOVAL_BYTES: usize = 67;

impl<'a, A: WireAddress> Pins<'a, A> {
    /// Undoes the removal of the pins with this label or name in a network of members, and returns
    /// them. That is possible until [`Unpinned::expires`], on each member that had the pins.
    ///
    /// # Errors
    /// [`PinError::NotPinned`] if there are no such pins, and otherwise as for [`add`](Self::add).
    /// If the root of a file is unavailable, only the other pins are restored, and the error is
    /// [`PinError::Get`].
    ///
    /// # Cancel safety
    /// After dropping the future, some of the pins may be restored.
    pub async fn restore(self, label: &str) -> Result<Vec<Pin>, PinError> {
        self.refresh().await?;
        let name = label
            .parse()
            .ok()
            .map(|name: Name| Reason::Name(name.without_owner()));
        let now = self.node.now();
        let mut restored = Vec::new();
        let mut availability = Ok(());
        for reason in [labelled(label)?].into_iter().chain(name) {
            for removed in self
                .node
                .read_meta(move |meta| additions::restorable(meta, &reason, now))
                .await?
            {
                let Addition {
                    file, pin, bytes, ..
                } = removed;
                // A member that was off remembers a removal for longer than the holders keep the
                // file.
                if let Err(error) = self.node.files().size(file).await {
                    availability = Err(PinError::Get(error));
                    continue;
                }
                restored.push((file, pin.reason.clone()));
                self.edit(move |meta| addition_of(meta, file, pin, bytes))
                    .await?;
            }
        }
        let mut pins = Vec::new();
        for (file, reason) in restored {
            self.verify(file, |_| ()).await?;
            pins.push(self.get(file, &reason).await?);
        }
        availability?;
        (!pins.is_empty())
            .then_some(pins)
            .ok_or(PinError::NotPinned)
    }

    /// Brings the list of a member up to date with those of the members that answer.
    pub(super) async fn refresh(self) -> Result<(), NodeError> {
        if self.node.is_member() {
            self.node.shared().synchronize().await?;
            self.import().await?;
        }
        Ok(())
    }

    pub(super) async fn put_shared(
        self,
        reason: Reason,
        reader: &mut (dyn AsyncRead + Unpin + Send),
        options: PutFileOptions,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<StoredFile<A>, PinError> {
        let min_copies = options.put.min_copies;
        let (stored, lease) = self.upload(reader, options, progress).await?;
        let file = stored.key;
        let bytes = stored.bytes;
        let pin = PinRow::new(reason, None, self.node.now());
        self.keep_copy(lease, &stored, &pin).await?;
        let entries = self
            .edit_locally(move |meta| addition_of(meta, file, pin, Some(bytes)))
            .await?;
        self.confirm(entries, &stored, min_copies).await?;
        Ok(stored)
    }

    /// Adds a pin, and returns its reason. `bytes` is the size of the file, if this node has found
    /// the file.
    pub(super) async fn add_shared(
        self,
        file: Key,
        label: Option<&str>,
        bytes: Option<u64>,
    ) -> Result<Reason, PinError> {
        let given = label.map(labelled).transpose()?;
        self.refresh().await?;
        let reason = self
            .node
            .read_meta(move |meta| list::label_or_default(meta, file, given))
            .await?;
        let pin = PinRow::new(reason.clone(), None, self.node.now());
        self.edit(move |meta| addition_of(meta, file, pin, bytes))
            .await?;
        Ok(reason)
    }

    /// Waits until the members are known to have all of a pinned file, or this node if the handle
    /// is [local](Self::local).
    pub(super) async fn verify(
        self,
        file: Key,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<(), PinError> {
        self.request_copy(file).await?;
        let result = self.complete(file, progress).await;
        if matches!(result, Err(PinError::Get(GetFileError::PinLimit { .. }))) {
            self.set_partial(file, true).await?;
        }
        result
    }

    /// Lets the node fetch a full copy of a pinned file if the handle is [local](Self::local).
    pub(super) async fn request_copy(self, file: Key) -> Result<(), NodeError> {
        if self.is_local {
            self.set_partial(file, false).await
        } else {
            Ok(())
        }
    }

    /// Removes the pin of a file with this reason, or all pins of the file. Returns `None` if there
    /// are none.
    pub(super) async fn remove_shared(
        self,
        file: Key,
        only: Option<Reason>,
    ) -> Result<Option<Unpinned>, PinError> {
        self.refresh().await?;
        let selected = self.node.read_meta(move |meta| {
            let mut pins = Vec::new();
            let mut after = None;
            while let page @ [.., ([last, _], _)] =
                &list::rows_of_key(meta, file, after, PAGE_SIZE)?[..]
            {
                pins.extend(page.iter().map(|(_, pin)| (file, pin.clone())));
                after = Some(*last);
            }
            pins.retain(|(_, pin)| {
                pin.reason.signed_slot(file).is_none()
                    && only.as_ref().is_none_or(|only| *only == pin.reason)
            });
            for (_, pin) in &pins {
                if let Reason::Name(name) = &pin.reason
                    && additions::versions(meta, &pin.reason)?
                        .first()
                        .is_some_and(|(current, _)| *current == file)
                {
                    return Ok(Err(PinError::CurrentVersion(name.clone())));
                }
            }
            Ok(Ok(pins))
        });
        Ok(self.remove_all(selected.await??).await?)
    }

    async fn remove_all(self, pins: Vec<(Key, PinRow)>) -> Result<Option<Unpinned>, NodeError> {
        if pins.is_empty() {
            return Ok(None);
        }
        let expires = Some(self.node.now() + self.node.shared().lifetime());
        let unpinned = Unpinned {
            pins: pins.len() as u64,
            freed_bytes: 0,
            expires,
        };
        self.edit(move |meta| {
            Ok(Edit {
                add: None,
                remove: ids_of(meta, &pins)?,
            })
        })
        .await?;
        Ok(Some(unpinned))
    }

    /// Stores a file for the lifetime within which the members retain its records. The lease has a
    /// full copy.
    async fn upload(
        self,
        reader: &mut (dyn AsyncRead + Unpin + Send),
        mut options: PutFileOptions,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(StoredFile<A>, Option<Lease<'a, A>>), PinError> {
        options.put = options.put.pin(false).ttl(self.node.shared().lifetime());
        if !self.is_local {
            return Ok((
                self.node.files().put(reader, options, progress).await?,
                None,
            ));
        }
        let (stored, lease) = self
            .node
            .files()
            .put_leased(reader, options, progress)
            .await?;
        Ok((stored, Some(lease)))
    }

    /// Pins the full copy of an upload on this node. After a crash, [`import`](Self::import) adds
    /// the pin to the shared set.
    async fn keep_copy(
        self,
        lease: Option<Lease<'_, A>>,
        stored: &StoredFile<A>,
        pin: &PinRow,
    ) -> Result<(), NodeError> {
        match lease {
            Some(lease) => {
                lease
                    .pin_upload(stored.key, stored.bytes, pin.reason.clone(), pin.seq)
                    .await
            }
            None => Ok(()),
        }
    }

    /// Waits until the pin of an upload has as many copies as its chunks need, and this node has
    /// retained its share.
    async fn confirm(
        self,
        entries: Vec<Record>,
        stored: &StoredFile<A>,
        min_copies: Option<usize>,
    ) -> Result<(), PinError> {
        for entry in entries {
            let sent = self.node.shared().send(entry, min_copies).await;
            sent.map_err(|source| PinError::NotShared {
                file: Box::new(stored.reference()),
                source,
            })?;
        }
        // The upload has proven the copies, and the node retries by itself.
        if let Some(id) = self.lease_of(stored.key).await? {
            let lease = Lease::lock(self.node, id, false).await;
            let file = stored.key;
            if self
                .node
                .read_meta(move |meta| UNRETAINED.has_any(meta, file))
                .await?
            {
                self.download(file, lease, None).await?;
            }
        }
        Ok(())
    }

    /// Writes an edit, also while no other member answers.
    async fn edit(
        self,
        plan: impl FnOnce(&Meta<'_>) -> Result<Edit, StoreError> + Send + 'static,
    ) -> Result<(), NodeError> {
        for entry in self.edit_locally(plan).await? {
            self.node.shared().offer(entry).await?;
        }
        Ok(())
    }

    /// Writes an edit to this node's store, and returns its entries: one, unless its removals
    /// exceed the largest value.
    async fn edit_locally(
        self,
        plan: impl FnOnce(&Meta<'_>) -> Result<Edit, StoreError> + Send + 'static,
    ) -> Result<Vec<Record>, NodeError> {
        let Edit {
            mut add,
            mut remove,
        } = self.node.read_meta(plan).await?;
        if let Some(addition) = &mut add {
            addition.nonce = Key::from_bytes(self.node.environment().random());
        }
        let most =
            (self.node.rules().max_value.saturating_sub(ADDITION_BYTES) / REMOVAL_BYTES).max(1);
        let mut entries = Vec::new();
        while add.is_some() || !remove.is_empty() {
            let part = Edit {
                add: add.take(),
                remove: remove.split_off(remove.len().saturating_sub(most)),
            };
            let payload = serde_json::to_vec(&part).expect("an edit consists of numbers and text");
            entries.push(
                self.node
                    .shared()
                    .insert_locally(Collection::Pins, &payload)
                    .await?,
            );
        }
        Ok(entries)
    }

    async fn set_partial(self, file: Key, is_partial: bool) -> Result<(), NodeError> {
        self.node
            .storage()
            .update_meta(move |meta| additions::set_partial(meta, file, is_partial))
            .await?;
        self.node.files_state().on_pin_changed(file);
        Ok(())
    }
}

/// The edit that adds a pin in place of its known additions. A pin that exists keeps its date.
fn addition_of(
    meta: &Meta<'_>,
    file: Key,
    pin: PinRow,
    bytes: Option<u64>,
) -> Result<Edit, StoreError> {
    let pin = PINS
        .get(meta, [pin.reason.tag(), file])?
        .filter(|old| old.seq == pin.seq)
        .unwrap_or(pin);
    let bytes = tables::FILES
        .get(meta, [file])?
        .and_then(|known| known.bytes)
        .or(bytes);
    let remove = ids_of(meta, &[(file, pin.clone())])?;
    Ok(Edit {
        add: Some(Addition {
            // `edit_locally` draws the nonce.
            nonce: Key::default(),
            file,
            pin,
            bytes,
        }),
        remove,
    })
}

/// The known additions of these pins.
fn ids_of(meta: &Meta<'_>, pins: &[(Key, PinRow)]) -> Result<Vec<AdditionId>, StoreError> {
    let mut ids = Vec::new();
    for (file, pin) in pins {
        ids.extend(
            additions::of_pin(meta, *file, &pin.reason)?
                .into_iter()
                .map(|(id, _)| id),
        );
    }
    Ok(ids)
}
