//! The background work of a member for the pins of its network.

use std::convert::Infallible;
use std::time::Duration;

use kad_core::Key;
use kad_core::raw::Event;
use kad_net::WireAddress;
use tokio::time::sleep;

use crate::files::lease::Lease;
use crate::files::pins::Pins;
use crate::files::tables::{self as tables, FILES, FileRow, SKIPPED, UNRETAINED};
use crate::files::{GetFileError, Progress};
use crate::{Node, NodeError};

/// The shortest interval at which the node looks for pins that are not in the shared set.
const IMPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(in crate::files::pins) async fn run<A: WireAddress>(node: &Node<A>) -> Infallible {
    // The store reports its own failures.
    let importing = async {
        while node.config().stores {
            match resume_skipped(node).await {
                Ok(()) => break,
                Err(_) => sleep(IMPORT_INTERVAL).await,
            }
        }
        let mut rows = node.storage().row_changes();
        loop {
            rows.mark_unchanged();
            let _ = node.pins().import().await;
            let is_imported = matches!(node.pins().is_imported().await, Ok(true));
            sleep(IMPORT_INTERVAL).await;
            if is_imported {
                // The node has the sender.
                let _ = rows.changed().await;
            }
        }
    };
    tokio::select! {
        never = importing => never,

        never = follow_holders(node) => never,
    }
}

/// Repair gives a storing member the chunks of all pins, also of pins from a run in which it stored
/// nothing.
async fn resume_skipped<A: WireAddress>(node: &Node<A>) -> Result<(), NodeError> {
    let mut is_done = false;
    while !is_done {
        is_done = node.storage().update_meta(tables::resume_skipped).await?;
    }
    node.retry_pins();
    Ok(())
}

/// Checks failed files again when a member appears, and all files when a storing member no longer
/// counts: no census finds a chunk that has lost its last holder.
async fn follow_holders<A: WireAddress>(node: &Node<A>) -> Infallible {
    let mut events = node.events();
    let mut known = Vec::new();
    loop {
        let storing = node.storing_nodes().await.unwrap_or_default();
        let storing: Vec<_> = storing.into_iter().map(|node| node.contact.id).collect();
        if known.iter().all(|id| storing.contains(id)) || node.pins().check_all().await.is_ok() {
            known = storing;
        }
        loop {
            // A receiver that lags may have missed such an event.
            if let Ok(Event::ContactAdded(_) | Event::StoringNodesChanged) | Err(_) =
                events.recv().await
            {
                break;
            }
        }
        node.retry_pins();
    }
}

impl<A: WireAddress> Pins<'_, A> {
    /// Makes one attempt to do this member's part for a pinned file, and returns the size of the
    /// file if it has read its root. A member that stores nothing has no part, unless a caller
    /// waits with `progress`.
    pub(in crate::files::pins) async fn maintain(
        self,
        key: Key,
        file: FileRow,
        lease: &Lease<'_, A>,
        progress: Option<&mut (dyn FnMut(Progress) + Send)>,
    ) -> Result<Result<Option<u64>, GetFileError>, NodeError> {
        let stores = self.node.config().stores;
        // A member that has stored before may have the last copy of a chunk.
        let has_part =
            stores || !file.is_partial || progress.is_some() || self.node.reader().may_hold(key);
        if !stores
            || file.bytes.is_none()
            || self
                .node
                .read_meta(move |meta| UNRETAINED.has_any(meta, key))
                .await?
        {
            let retained = if has_part {
                lease.retain_file(key).await
            } else {
                Ok(())
            };
            // A file that no member has ever seen must not keep the members from deleting expired
            // records.
            if retained.is_ok() || file.bytes.is_none() {
                let check = lease.loss_check();
                let finished = self.node.storage().update_meta(move |meta| {
                    if FILES.get(meta, [key])? == Some(file) {
                        UNRETAINED.remove(meta, [key]);
                        if !has_part {
                            SKIPPED.insert(meta, [key], &());
                        }
                    }
                    check(meta)
                });
                finished.await?;
            }
            if let Err(error) = retained {
                return Ok(Err(error));
            }
        }
        if !file.is_partial {
            let downloaded = lease
                .download(key, true, progress.unwrap_or(&mut |_| ()))
                .await;
            return Ok(downloaded.map(Some));
        }
        if !has_part {
            return Ok(Ok(None));
        }
        Ok(lease.check_file(key).await.map(Some))
    }

    /// Lets the node check the records of all pinned files.
    pub(in crate::files::pins) async fn check_all(self) -> Result<(), NodeError> {
        let mut after = None;
        while let Some(last) = self
            .node
            .storage()
            .update_meta(move |meta| tables::mark_incomplete(meta, after))
            .await?
        {
            after = Some(last);
        }
        Ok(())
    }
}
