//! A member's background work for the pins of its network.
//!
//! For each pinned file, a member lists the chunks in the file's lease and *retains* the chunks
//! that it holds, so that they do not expire. It then checks that the file is available, or
//! downloads it if a full copy was requested. Until its chunks are retained, a file is listed in
//! `UNRETAINED`, and the member deletes no expired records because they might belong to that file.

use std::convert::Infallible;

use kad_core::{Event, Key};
use kad_dht::NodeError;

use crate::AppNode;
use crate::files::lease::Lease;
use crate::files::pins::Pins;
use crate::files::tables::{self as tables, FILES, FileRow, UNRETAINED};
use crate::files::{GetFileError, Progress};

/// Reacts to changes in membership. Retries failed files when a member appears. Checks all files
/// when a storing member is removed, so that chunks that have lost their last holder are rebuilt
/// from parity.
pub(super) async fn follow_holders(node: &AppNode) -> Infallible {
    let mut events = node.events();
    let mut known = Vec::new();
    loop {
        let storing = node.cluster().storing_nodes().await.unwrap_or_default();
        let storing: Vec<_> = storing.into_iter().map(|node| node.contact.id).collect();

        // If scheduling the check fails, keep the old list so that the next event tries again.
        if known.iter().all(|id| storing.contains(id)) || node.pins().check_all().await.is_ok() {
            known = storing;
        }

        loop {
            // Treat a lagging receiver as a change, because it may have missed one of these events.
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
    /// Makes one attempt to retain and check a pinned file on a member, and returns the file's
    /// size. Even a member that stores nothing lists the chunks, so that its health check covers
    /// them.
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
            // Clear the `UNRETAINED` mark on success, and also if no member has ever seen the file.
            // Otherwise pinning a nonexistent file would block the deletion of expired records.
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

    /// Marks all pinned files as incomplete, so that the background task checks their records.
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
