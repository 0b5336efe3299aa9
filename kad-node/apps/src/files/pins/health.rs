//! The health check for pins, which finds unreadable, incomplete and under-replicated files.
//!
//! It builds on the DHT's *census*, the count of replicas of the records that this node holds, and
//! adds the pinned chunks that the census does not cover.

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

/// How long to wait for a member to check newly pinned files.
const QUICK_PINS: Duration = Duration::from_secs(1);

/// The maximum number of files that a problem lists by name.
const MAX_NAMED: usize = 5;

/// A reason why the pins of a node are not healthy; see
/// [`HealthProblem::downcast_ref`](kad_dht::diagnostics::HealthProblem::downcast_ref). A file has
/// at most one of these problems.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PinProblem {
    /// Some chunks of these files are not available from any reachable node.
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
        /// The error of one failed download, or `None` if no download has failed.
        error: Option<String>,
    },
    /// Chunks of these files [lack replicas](FileReplicas::is_under_replicated).
    #[error("{} too few replicas: {}", .0.subject("has", "have"), .0)]
    UnderReplicated(AffectedFiles),
}

/// The pinned files that have a [`PinProblem`]. Use [`Pins::replicas`] or [`Pins::list`] for the
/// full list.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AffectedFiles {
    /// The number of files.
    pub count: u64,
    /// Up to 5 of the files, each represented by one of its pins.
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

    /// Finds the pinned files that have a problem. If `is_degraded` is false, the census has found
    /// no missing replicas of the chunks that this node holds.
    pub(in crate::files) async fn check_health(
        self,
        is_degraded: bool,
    ) -> Result<Vec<ApplicationProblem>, NodeError> {
        let replicas = self.count_for_health(is_degraded).await?;
        let mut incomplete = self.incomplete_files().await?;

        // Report each file only under its worst problem: unreadable, then incomplete, then
        // under-replicated.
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

        // Skip this problem on a degraded node without peers. Every file has a single replica
        // there, which the census has already reported.
        if !is_degraded || !self.node.peers().contacts().await?.is_empty() {
            let files = self.affected(under_replicated).await?;
            problems.extend(files.map(PinProblem::UnderReplicated));
        }
        Ok(problems.into_iter().map(Into::into).collect())
    }

    /// Reports the files that would become unreadable if `peer` were lost.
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

    /// Counts the replicas of the chunks that the census does not cover. A degraded node counts all
    /// chunks, so that it can name the affected files.
    async fn count_for_health(self, is_degraded: bool) -> Result<Vec<FileReplicas>, NodeError> {
        // In an open network, the census covers only a sample, so count all chunks there too.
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

    /// Schedules a background check for up to `PAGE_SIZE` of these files. The check rebuilds
    /// missing chunks if a file has parity.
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
