//! The background work of a member for the pins of its network.

use std::convert::Infallible;

use kad_core::{Event, Key};
use kad_dht::NodeError;

use crate::AppNode;
use crate::files::lease::Lease;
use crate::files::pins::Pins;
use crate::files::tables::{self as tables, FILES, FileRow, UNRETAINED};
use crate::files::{GetFileError, Progress};

/// Checks failed files again when a member appears, and all files when a storing member no longer
/// counts, so that parity restores the chunks that have lost their last holder.
pub(super) async fn follow_holders(node: &AppNode) -> Infallible {
    let mut events = node.events();
    let mut known = Vec::new();
    loop {
        let storing = node.cluster().storing_nodes().await.unwrap_or_default();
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

impl Pins<'_> {
    /// Makes one attempt to do this member's part for a pinned file, and returns the size of the
    /// file. A member that stores nothing also lists the chunks, so that its health covers them.
    pub(super) async fn maintain(
        self,
        key: Key,
        file: FileRow,
        lease: &Lease<'_>,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<Result<u64, GetFileError>, NodeError> {
        let is_unretained = self
            .node
            .internals()
            .read_meta(move |meta| UNRETAINED.has_any(meta, key));
        if file.bytes.is_none() || is_unretained.await? {
            let retained = lease.retain_file(key).await;
            // A file that no member has ever seen must not keep the members from deleting expired
            // records.
            if retained.is_ok() || file.bytes.is_none() {
                let check = lease.loss_check();
                let finished = self.node.internals().storage().update_meta(move |meta| {
                    if FILES.get(meta, [key])? == Some(file) {
                        UNRETAINED.remove(meta, [key]);
                    }
                    check(meta)
                });
                finished.await?;
            }
            if let Err(error) = retained {
                return Ok(Err(error));
            }
        }
        if file.is_partial {
            return Ok(lease.check_file(key).await);
        }
        Ok(lease.download(key, true, progress).await)
    }

    /// Lets the node check the records of all pinned files.
    pub(super) async fn check_all(self) -> Result<(), NodeError> {
        let mut after = None;
        while let Some(last) = self
            .node
            .internals()
            .storage()
            .update_meta(move |meta| tables::mark_incomplete(meta, after))
            .await?
        {
            after = Some(last);
        }
        Ok(())
    }
}
