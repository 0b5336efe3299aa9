//! The background task of a node that downloads its pinned files, and restores records that it has lost.

mod schedule;

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use futures::stream::{self, StreamExt as _};
use kad_core::{Key, UnixTime};
use kad_node::Node;
use kad_node::files::pin_list::{PinList, PinListError, PinnedFile};
use kad_node::files::pins::Unpinned;
use kad_node::files::{FetchedFile, GetFileError, GetFileOptions};
use serde_json::json;
use tokio::sync::Notify;

use self::schedule::{Outcome, Schedule};
use super::output::{self, Failure};

/// Files that are checked at a time. With their chunks, they use an eighth of the queries of an application.
const MAX_FILES: usize = 2;

/// Chunks in flight for one file. Each file then holds two stripes with their parity in memory, about 40 MiB.
const PARALLEL_CHUNKS: usize = 20;

/// The list of pinned files of a running node, which other commands change through the control socket.
pub(crate) struct Pinner {
    node: Node,
    files: Mutex<PinList>,
    added: Notify,
}

impl Pinner {
    /// Opens the list in a data directory, and adds `keys`.
    pub(crate) fn open(node: Node, data: &Path, keys: Vec<Key>) -> Result<Self, PinListError> {
        let mut files = PinList::open(data, node.network())?;
        files.add(keys, UnixTime::system())?;
        Ok(Self {
            node,
            files: Mutex::new(files),
            added: Notify::new(),
        })
    }

    pub(crate) fn files(&self) -> MutexGuard<'_, PinList> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Pins files, and returns how many of them are new.
    pub(crate) fn add(&self, keys: Vec<Key>) -> Result<usize, PinListError> {
        let added = self.files().add(keys, UnixTime::system())?;
        self.added.notify_one();
        Ok(added)
    }

    /// Unpins a file or record. `None` if it is not pinned.
    pub(crate) async fn remove(&self, key: Key) -> Result<Option<Unpinned>, Failure> {
        // The list comes first, so that no check fetches the records again.
        let unlisted = self.files().remove(key);
        let roots = self.files().keys();
        let removed = self.node.files().unpin(key, roots).await?;
        // A full disk has space for the new list only now.
        let was_listed = unlisted.or_else(|_| self.files().remove(key))?;
        Ok(removed.or_else(|| was_listed.then(Unpinned::default)))
    }

    /// Checks the pinned files according to the schedule, and never returns. `max_bytes` limits the size of a
    /// file that is not complete yet.
    pub(crate) async fn run(self: Arc<Self>, max_bytes: u64) {
        let options = GetFileOptions::default()
            .max_bytes(max_bytes)
            .parallel(PARALLEL_CHUNKS);
        let mut schedule = Schedule::default();
        loop {
            // If joining has failed, the download reports it.
            let _ = self.node.joined().await;
            let due = schedule.due(self.files().files(), Instant::now());
            self.check(due, options, &mut schedule).await;
            let wait = schedule.wait(Instant::now());
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.added.notified() => {}
            }
        }
    }

    async fn check(&self, due: Vec<PinnedFile>, options: GetFileOptions, schedule: &mut Schedule) {
        let checking = stream::iter(due)
            .map(|file| async move {
                // A complete file needs no further space, even if the limit was lowered below its size.
                let options = if file.is_complete {
                    options.max_bytes(u64::MAX)
                } else {
                    options
                };
                (file, self.node.files().pin(file.key, options, |_| ()).await)
            })
            .buffer_unordered(MAX_FILES);
        let mut checking = std::pin::pin!(checking);
        while let Some((file, checked)) = checking.next().await {
            if !self.files().keys().contains(&file.key) {
                // It was unpinned meanwhile, and the check has pinned its records again.
                if let Err(failure) = self.remove(file.key).await {
                    tracing::error!(key = %file.key, error = failure.message, "an unpinned file could not be removed");
                }
                continue;
            }
            let outcome = outcome(&checked);
            let is_new = schedule.record(file.key, outcome, Instant::now());
            match &checked {
                Ok(checked) if outcome == Outcome::Complete => {
                    if !file.is_complete || checked.repair.pinned > 0 {
                        report(checked);
                    }
                }
                Ok(checked) => tracing::warn!(
                    key = %file.key,
                    failed = checked.repair.failed,
                    "some records of a pinned file could not be stored; trying again"
                ),
                Err(error) if outcome == Outcome::NoSpace => {
                    if is_new {
                        tracing::warn!(key = %file.key, %error, "there is no space for a pinned file");
                    }
                }
                Err(error) => {
                    tracing::warn!(key = %file.key, %error, "a pinned file could not be fetched; trying again");
                }
            }
            if let Err(error) = self.files().set_complete(file.key, outcome == Outcome::Complete) {
                tracing::error!(%error, "the list of pinned files could not be saved");
            }
        }
    }
}

fn outcome(checked: &Result<FetchedFile, GetFileError>) -> Outcome {
    match checked {
        Ok(file) if file.repair.failed == 0 => Outcome::Complete,
        Err(GetFileError::PinLimit { .. } | GetFileError::TooLarge { .. }) => Outcome::NoSpace,
        Ok(_) | Err(_) => Outcome::Failed,
    }
}

fn report(file: &FetchedFile) {
    let (key, bytes, records) = (file.key, file.bytes, file.repair.checked);
    let fields = json!({
        "pinned": key.to_string(),
        "bytes": bytes,
        "records": records,
        "fetched": file.repair.pinned,
        "restored": file.restored,
        "stored": file.repair.stored,
    });
    let text = format!("pinned   {key} ({records} records, {bytes} bytes)");
    output::print_item(&fields, text);
}
