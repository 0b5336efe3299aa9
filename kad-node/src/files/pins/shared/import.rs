//! Adds the pins that only this node has to the shared set: pins and names from before it became a
//! member, and files and values that were written with [`PutOptions::pin`](crate::PutOptions::pin).
//! The node keeps its full copies of them.

use futures::stream::{self, TryStreamExt as _};
use kad_core::Key;
use kad_net::WireAddress;

use super::addition_of;
use crate::NodeError;
use crate::files::Name;
use crate::files::pins::Pins;
use crate::files::tables::additions::Edit;
use crate::files::tables::names::{self, NameRow, VersionRow};
use crate::files::tables::{PAGE_SIZE, PINS, PinRow, Reason, UNSHARED};

/// Pins that are imported at a time, so that they share commits.
const PARALLEL_PINS: usize = 64;

impl<A: WireAddress> Pins<'_, A> {
    /// Whether all pins of this member are in the shared set.
    pub(crate) async fn is_imported(self) -> Result<bool, NodeError> {
        self.node
            .read_meta(|meta| Ok(UNSHARED.list(meta, &[], None, 1)?.is_empty()))
            .await
    }

    /// Takes one read if there is nothing to import. Names wait until the node knows the names of
    /// its network.
    pub(super) async fn import(self) -> Result<(), NodeError> {
        let node = self.node;
        let mut after = None;
        if self.is_imported().await? {
            return Ok(());
        }
        let _guard = node.files_state().naming.lock().await;
        while node.shared().is_current()
            && let Some((key, row)) = node.read_meta(names::next_to_import).await?
        {
            self.import_name(key, row).await?;
        }
        loop {
            let page = node
                .read_meta(move |meta| UNSHARED.list(meta, &[], after, PAGE_SIZE))
                .await?;
            let Some(&(last, ())) = page.last() else {
                return Ok(());
            };
            after = Some(last);
            stream::iter(page.into_iter().map(Ok))
                .try_for_each_concurrent(PARALLEL_PINS, |(row, ())| self.import_pin(row))
                .await?;
        }
    }

    async fn import_pin(self, [tag, file]: [Key; 2]) -> Result<(), NodeError> {
        let edited = self.edit_locally(move |meta| match PINS.get(meta, [tag, file])? {
            Some(pin) if !matches!(&pin.reason, Reason::Name(name) if name.owner().is_some()) => {
                addition_of(meta, file, pin, None)
            }
            _ => Ok(Edit {
                add: None,
                remove: Vec::new(),
            }),
        });
        edited.await.map(drop)
    }

    async fn import_name(self, key: Key, row: NameRow) -> Result<(), NodeError> {
        let name = self.free_name(&row).await?;
        let known = self.versions(&name).await?;
        for (file, seq) in self.versions_to_import(row.clone()).await? {
            let pin = PinRow::new(Reason::Name(name.clone()), Some(seq), self.node.now());
            if known.iter().all(|(other, _)| *other != file) {
                self.edit_locally(move |meta| addition_of(meta, file, pin, None))
                    .await?;
            }
            self.set_partial(file, false).await?;
        }
        self.node
            .storage()
            .update_meta(move |meta| names::remove(meta, key, &row.name).map(drop))
            .await
    }

    /// The files and sequence numbers of a name of this node, the current version first.
    async fn versions_to_import(self, row: NameRow) -> Result<Vec<(Key, u64)>, NodeError> {
        let Some(current) = row.current.or(row.proposed) else {
            return Ok(Vec::new());
        };
        let older = self
            .node
            .read_meta(move |meta| names::older_versions(meta, &row))
            .await?;
        let mut versions = vec![(current.file, current.seq)];
        // Among members, the version with the greatest number is current.
        let greatest = current.seq.saturating_sub(1);
        for (file, pin) in older {
            versions.push((file, pin.seq.unwrap_or_default().min(greatest)));
        }
        Ok(versions)
    }

    /// The name itself, unless the network has it without this node's current version.
    /// Then it gets the first free suffix of `.2`, `.3` and so on.
    async fn free_name(self, row: &NameRow) -> Result<Name, NodeError> {
        let mut name = row.name.without_owner();
        let mut number = 1_u32;
        loop {
            let taken = self.versions(&name).await?;
            // The other versions are older, so they cannot replace the network's current version.
            let is_known = |current: &VersionRow| {
                taken
                    .iter()
                    .any(|(file, pin)| (*file, pin.seq) == (current.file, Some(current.seq)))
            };
            if taken.is_empty() || row.current.as_ref().is_some_and(is_known) {
                if number > 1 {
                    tracing::warn!(
                        "the network already has the name {}, so this node's name is now {name}",
                        row.name.salt()
                    );
                }
                return Ok(name);
            }
            number += 1;
            name = format!("{:.52}.{number}", row.name.salt())
                .parse()
                .expect("a name may have 63 such characters");
        }
    }
}
