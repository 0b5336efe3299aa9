//! The part of a health check that concerns pins.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use kad_core::{Key, NodeId};
use kad_dht::diagnostics::{ApplicationProblem, HealthState};
use kad_dht::{NetworkKind, NodeError};
use kad_store::Store;
use tokio::time::{Instant, timeout_at};

use super::replicas::{FileReplicas, Task};
use super::{Pin, PinFilter, PinKind, Pins, list};
use crate::files::tables::{self, FILES, INCOMPLETE, PAGE_SIZE};

/// The longest wait for a member to check the files of new pins.
const QUICK_PINS: Duration = Duration::from_secs(1);

/// The files that a problem names.
const MAX_NAMED: usize = 5;

/// A reason why the pins of a node are not healthy; see
/// [`HealthProblem::downcast_ref`](kad_dht::diagnostics::HealthProblem::downcast_ref). A file has
/// at most one of these problems.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PinProblem {
    /// No node that answers has some chunks of these files.
    #[error("{} unreadable, as chunks are missing: {}", .0.subject("is", "are"), .0)]
    Unreadable(AffectedFiles),
    /// This node has not fetched or checked all records of these files.
    #[error(
        "{} incomplete{}: {files}",
        .files.subject("is", "are"),
        .error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default()
    )]
    Incomplete {
        /// The files.
        files: AffectedFiles,
        /// Why the download of one of them has failed; `None` if no download has.
        error: Option<String>,
    },
    /// Chunks of these files [lack replicas](FileReplicas::is_under_replicated).
    #[error("{} too few replicas: {}", .0.subject("has", "have"), .0)]
    UnderReplicated(AffectedFiles),
}

/// The pinned files that have a [`PinProblem`]. [`Pins::replicas`] and [`Pins::list`] cover all of
/// them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AffectedFiles {
    /// The number of files.
    pub count: u64,
    /// One pin each of up to 5 of the files.
    pub first: Vec<Pin>,
}

impl AffectedFiles {
    /// For example "2 pinned files are".
    fn subject(&self, singular: &str, plural: &str) -> String {
        match self.count {
            1 => format!("1 pinned file {singular}"),
            count => format!("{count} pinned files {plural}"),
        }
    }
}

/// For example `docs@home version 3 (1a2b3c4d), "photos" (5e6f7a8b), and 4 more`.
impl fmt::Display for AffectedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (
            position,
            Pin {
                key,
                kind,
                label,
                version,
                ..
            },
        ) in self.first.iter().enumerate()
        {
            if position > 0 {
                f.write_str(", ")?;
            }
            let start = &key.to_string()[..8];
            match (kind, version) {
                (PinKind::Version, Some(version)) => {
                    write!(f, "{label} version {version} ({start})")?;
                }
                _ if label.is_empty() => write!(f, "{key}")?,
                _ => write!(f, "{label:?} ({start})")?,
            }
        }
        match self.count.saturating_sub(self.first.len() as u64) {
            0 => Ok(()),
            more => write!(f, ", and {more} more"),
        }
    }
}

impl From<PinProblem> for ApplicationProblem {
    fn from(problem: PinProblem) -> Self {
        kad_dht::unstable::problem(HealthState::Degraded, problem)
    }
}

impl Pins<'_> {
    /// Gives a member a moment to check new and failed files.
    pub(in crate::files) async fn wait_for_new_pins(self) -> Result<(), NodeError> {
        let node = self.node;
        if !node.is_member() {
            return Ok(());
        }
        let mut changes = self.changes();
        node.retry_pins();
        let deadline = Instant::now() + QUICK_PINS;
        while Instant::now() < deadline {
            let incomplete = node
                .internals()
                .read_meta(|meta| INCOMPLETE.list(meta, &[], None, 1));
            if incomplete.await?.is_empty() {
                break;
            }
            let _ = timeout_at(deadline, changes.recv()).await;
        }
        Ok(())
    }

    /// Finds the files with a problem. Unless the node `is_degraded`, its own chunks have their
    /// replicas.
    pub(in crate::files) async fn check_health(
        self,
        is_degraded: bool,
    ) -> Result<Vec<ApplicationProblem>, NodeError> {
        let replicas = self.count_for_health(is_degraded).await?;
        let mut incomplete = self.incomplete_files().await?;
        let mut unreadable = Vec::new();
        let mut under_replicated = Vec::new();
        for file in replicas {
            if file.missing_chunks > 0 {
                incomplete.remove(&file.key);
                unreadable.push(file.key);
            } else if file.is_under_replicated && !incomplete.contains_key(&file.key) {
                under_replicated.push(file.key);
            }
        }
        self.request_checks(&unreadable).await?;

        let mut problems = Vec::new();
        problems.extend(self.affected(unreadable).await?.map(PinProblem::Unreadable));
        let error = incomplete.values().find_map(Clone::clone);
        let files = self.affected(incomplete.into_keys().collect()).await?;
        problems.extend(files.map(|files| PinProblem::Incomplete { files, error }));
        // Without peers all files have one replica, which the census has reported.
        if !is_degraded || !self.node.peers().contacts().await?.is_empty() {
            let files = self.affected(under_replicated).await?;
            problems.extend(files.map(PinProblem::UnderReplicated));
        }
        Ok(problems.into_iter().map(Into::into).collect())
    }

    /// The files that would be unreadable without a peer.
    pub(in crate::files) async fn check_loss_of(
        self,
        peer: NodeId,
    ) -> Result<Option<ApplicationProblem>, NodeError> {
        let files = self.files(PinFilter::All).await?;
        self.list_chunks(&files).await?;
        let read = self
            .survey(files, Task::ReadWithout(peer), &mut |_| ())
            .await?;
        let lost = read.files.iter().filter(|file| file.missing_chunks > 0);
        let lost = self.affected(lost.map(|file| file.key).collect()).await?;
        Ok(lost.map(|files| PinProblem::Unreadable(files).into()))
    }

    /// Counts the chunks that the census does not cover, and all chunks if files have to be named.
    async fn count_for_health(self, is_degraded: bool) -> Result<Vec<FileReplicas>, NodeError> {
        // In an open network, the census is a sample.
        let task = if is_degraded || self.node.diagnostics().network_kind() == NetworkKind::Open {
            Task::Count
        } else {
            Task::CountElsewhere
        };
        let files = self.files(PinFilter::All).await?;
        Ok(self.survey(files, task, &mut |_| ()).await?.files)
    }

    /// The incomplete files, each with the error of its last download.
    pub(super) async fn incomplete_files(self) -> Result<BTreeMap<Key, Option<String>>, NodeError> {
        let rows = self
            .node
            .internals()
            .read_meta(|meta| INCOMPLETE.list_all(meta, &[]));
        let rows = rows.await?.into_iter();
        Ok(rows
            .map(|([key], attempts)| (key, attempts.error))
            .collect())
    }

    /// Lets the node restore the missing chunks of a page of these files from parity, if they have any.
    async fn request_checks(self, files: &[Key]) -> Result<(), NodeError> {
        if files.is_empty() || self.node.members().is_isolated() {
            return Ok(());
        }
        let page = Vec::from_iter(files.iter().copied().take(PAGE_SIZE));
        let request = move |store: &mut Store| {
            store.update_meta(|meta| {
                page.into_iter()
                    .try_for_each(|file| tables::request_check(meta, file))
            })
        };
        self.node.internals().storage().enqueue(request).await.await
    }

    /// Describes those of the files that are still pinned; `None` if there are none.
    async fn affected(self, files: Vec<Key>) -> Result<Option<AffectedFiles>, NodeError> {
        if files.is_empty() {
            return Ok(None);
        }
        let node = self.node.clone();
        let affected = self.node.internals().read_meta(move |meta| {
            let mut count = 0;
            let mut first = Vec::new();
            for key in files {
                count += u64::from(FILES.has_any(meta, key)?);
                if first.len() < MAX_NAMED
                    && let Some((_, pin)) = list::pins_of_file(meta, key)?.pop()
                {
                    first.push(list::describe(meta, &node, key, pin)?);
                }
            }
            Ok((count > 0).then_some(AffectedFiles { count, first }))
        });
        affected.await
    }
}
