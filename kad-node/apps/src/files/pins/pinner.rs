//! The background task that completes pins, follows names, releases leases, and notices lost
//! replicas.
//!
//! The task runs these loops concurrently:
//!
//! - `complete_pins` downloads incomplete files, and releases the leases that no file needs.
//! - `follow_names` and `publish_names` keep pins in sync with the signed records of names. A
//!   member runs `upkeep::follow_holders` instead.
//! - `count_replicas` looks for lost replicas, which triggers their repair.
//!
//! All pending work is listed in the store's tables, so it resumes after a restart.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::{self, Stream, TryStreamExt as _};
use kad_core::{ErrorChain, Key, UnixTime};
use kad_dht::NodeError;
use kad_dht::unstable::TaskGuard;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{MAX_PAGE, PinError, PinFilter, PinKind, upkeep};
use crate::AppNode;
use crate::files::Name;
use crate::files::lease::Lease;
use crate::files::tables::leases::{Ending, UNOWNED};
use crate::files::tables::{Attempts, FILES, INCOMPLETE, NAMES, PAGE_SIZE};
use crate::table::Table;

/// The maximum number of download tasks. Any other incomplete files wait in the store.
const MAX_DOWNLOADS: usize = 32;

/// The delay after the first failed download of a file, which doubles up to [`MAX_RETRY_DELAY`].
/// Also the pause after a failure of the store.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The minimum interval between two scans of the tables.
const MIN_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum delay before a change to the table of names is noticed.
const NAMES_INTERVAL: Duration = Duration::from_secs(10);
/// The number of this node's own names that are updated concurrently.
const PARALLEL_NAMES: usize = 8;

/// How often this node checks the records of its own names, beginning at startup. A name whose
/// write was interrupted is retried sooner.
const OWN_NAMES_INTERVAL: Duration = Duration::from_secs(3600);

/// The interval between replica counts, per contact in the routing table. It grows with the number
/// of contacts, because a count queries every node of a region.
const COUNT_INTERVAL_PER_CONTACT: Duration = Duration::from_secs(10);

/// The pause after a count lasts at least this many times as long as the count.
const COUNT_PAUSE_FACTOR: u32 = 10;

/// The running downloads. A failed download is recorded in the store, so a task returns an error
/// only if it cannot read or save that state.
type Downloads = JoinSet<Result<(), NodeError>>;

/// Runs until it is dropped.
pub(crate) async fn run(node: AppNode) {
    // If joining fails, the downloads report that.
    let _ = node.joined().await;

    let names = async {
        if node.is_member() {
            upkeep::follow_holders(&node).await
        } else {
            tokio::join!(follow_names(&node), publish_names(&node)).0
        }
    };
    tokio::join!(complete_pins(&node), names, count_replicas(&node));
}

/// Releases unused leases and starts downloads, whenever the tables change or a retry is due.
async fn complete_pins(node: &AppNode) -> Infallible {
    let mut downloads = JoinSet::new();
    let mut checked_rebuilds = 0;
    let mut row_changes = node.internals().storage().row_changes();

    loop {
        row_changes.mark_unchanged();
        let round = async {
            collect_downloads(&mut downloads)?;
            release_leases(node).await?;
            if let Some(error) = node.local_store().error() {
                return Err(NodeError::Store(error));
            }
            check_after_rebuild(node, &mut checked_rebuilds).await?;
            start_downloads(node, &mut downloads).await
        };
        let next_retry = match round.await {
            Ok(next_retry) => next_retry,
            Err(error) => {
                log_failure(node, &error);
                sleep(RETRY_DELAY).await;
                continue;
            }
        };

        let retry = sleep(next_retry);
        sleep(MIN_INTERVAL).await;
        tokio::select! {
            () = retry => {}
            () = node.files_state().pinner.notified() => {}
            _ = row_changes.changed() => {}
        }
    }
}

/// Removes the downloads that have ended. Fails if a download could not read or save its state.
fn collect_downloads(downloads: &mut Downloads) -> Result<(), NodeError> {
    let mut result = Ok(());
    while let Some(ended) = downloads.try_join_next() {
        if let Ok(Err(error)) = ended {
            result = Err(error);
        }
    }
    result
}

/// Logs a failure. A store error is a warning, unless the store has already reported itself as
/// failing.
fn log_failure(node: &AppNode, error: &NodeError) {
    if matches!(error, NodeError::Store(_)) && node.local_store().error().is_none() {
        tracing::warn!(error = %ErrorChain(&error), "pins and names cannot be read or saved; the node keeps trying");
    } else {
        tracing::debug!(error = %ErrorChain(&error), "the upkeep of pins and names has failed");
    }
}

/// Schedules a check of all pinned files if the database has lost commits since the last call.
async fn check_after_rebuild(node: &AppNode, checked: &mut u64) -> Result<(), NodeError> {
    let rebuilds = node.internals().storage().stats().rebuilds;
    if rebuilds > *checked {
        node.pins().check_all().await?;
        *checked = rebuilds;
    }
    Ok(())
}

/// Releases the leases that belong to no pinned file, skipping any that a task has locked.
async fn release_leases(node: &AppNode) -> Result<(), NodeError> {
    let mut unowned = pin!(rows(node, &UNOWNED));
    while let Some(([id], _)) = unowned.try_next().await? {
        if let Some(lease) = Lease::try_lock(node, id) {
            lease.release().await?;
        }
    }
    Ok(())
}

/// Releases the leases of removed files, and waits for those that another task is releasing.
pub(super) async fn release_removed(node: &AppNode) -> Result<(), NodeError> {
    let mut unowned = pin!(rows(node, &UNOWNED));
    while let Some(([id], ending)) = unowned.try_next().await? {
        if ending != Ending::Upload {
            Lease::lock(node, id, true).await.release().await?;
        }
    }
    Ok(())
}

/// Starts a download for each incomplete file that is due. Returns the time until the next retry.
async fn start_downloads(node: &AppNode, downloads: &mut Downloads) -> Result<Duration, NodeError> {
    let mut next_retry = Duration::MAX;
    let mut incomplete = pin!(rows(node, &INCOMPLETE));
    while let Some(([key], attempts)) = incomplete.try_next().await? {
        let retry_before = *node.files_state().retry_before.borrow();
        if let Some(due) = postponed_until(&attempts, retry_before, node.now()) {
            next_retry = next_retry.min(node.internals().environment().until(due));
            continue;
        }

        // Wait for a free slot. Downloads can take a long time, so keep releasing leases meanwhile.
        while downloads.len() >= MAX_DOWNLOADS {
            match timeout(RETRY_DELAY, downloads.join_next()).await {
                Ok(Some(Ok(Err(error)))) => log_failure(node, &error),
                Ok(_) => {}
                Err(_) => release_leases(node).await?,
            }
        }

        let node = node.clone();
        downloads.spawn(async move {
            let attempt = AssertUnwindSafe(download(&node, key, attempts)).catch_unwind();
            let Ok(result) = attempt.await else {
                // The panic hook has logged the message. Record a failure, so that the next attempt
                // backs off.
                node.pins().record_panic(key).await;
                return Ok(());
            };
            if result.is_err() {
                // Wake the loop explicitly, because no row has changed that would trigger a retry.
                node.files_state().pinner.notify_one();
            }
            result
        });
    }
    Ok(next_retry)
}

/// Returns when to retry a failed download, or `None` if it is due now. Failures before
/// `retry_before` skip the backoff.
fn postponed_until(attempts: &Attempts, retry_before: UnixTime, now: UnixTime) -> Option<UnixTime> {
    let failed_at = UnixTime::from_secs(attempts.failed_at);
    // A restart or a new contact may have removed the cause of the failure.
    if failed_at < retry_before && retry_before <= now {
        return None;
    }

    let factor = 2_u32.saturating_pow(attempts.failures.saturating_sub(1));
    let due = failed_at + RETRY_DELAY.saturating_mul(factor).min(MAX_RETRY_DELAY);

    // If `now` is before the failure, the clock was set back, so retry immediately.
    (failed_at..due).contains(&now).then_some(due)
}

/// Makes one attempt to complete a file, unless another task has locked its lease.
async fn download(node: &AppNode, key: Key, before: Attempts) -> Result<(), NodeError> {
    let pins = node.pins();
    let Some(lease) = pins
        .lease_of(key)
        .await?
        .and_then(|id| Lease::try_lock(node, id))
    else {
        return Ok(());
    };

    match pins.download(key, lease, &mut |_| ()).await? {
        Some(Ok(())) if !node.is_member() => {
            // If the file is a version of a followed name, older versions can now be unpinned.
            let page = pins.list(PinFilter::Key(key), None, MAX_PAGE).await?;
            for pin in page.pins {
                if let (PinKind::Version, Ok(name)) = (pin.kind, pin.label.parse::<Name>())
                    && let Err(PinError::Node(error)) = node.names().settle(&name).await
                {
                    return Err(error);
                }
            }
        }
        Some(Err(error)) if before.failures == 0 => {
            tracing::warn!(%key, error = %ErrorChain(&error), "a pinned file could not be fetched; the node keeps trying");
        }
        _ => {}
    }
    Ok(())
}

/// Runs one task for each followed name.
async fn follow_names(node: &AppNode) -> Infallible {
    let mut tasks = BTreeMap::<Key, TaskGuard>::new();
    let mut row_changes = node.internals().storage().row_changes();

    loop {
        row_changes.mark_unchanged();
        let mut changed_pins = node.files_state().changed_pins.subscribe();
        let names = rows(node, &NAMES).map_ok(|([key], row)| (key, row.name));
        let names = names.try_collect::<BTreeMap<_, _>>().await;
        let names = names.inspect_err(|error| log_failure(node, error));
        let has_failed = names.is_err();
        if let Ok(mut names) = names {
            names.retain(|_, name| !node.names().is_own(name));
            tasks.retain(|key, _| names.contains_key(key));
            for (key, name) in names {
                tasks.entry(key).or_insert_with(|| {
                    TaskGuard::spawn(
                        node.internals()
                            .tasks()
                            .finite("followed name", follow(node.clone(), key, name)),
                    )
                });
            }
        }

        sleep(MIN_INTERVAL).await;

        // React to a changed pin immediately, but to other row changes only after a delay, because
        // uploads change rows all the time.
        let other_change = async {
            if !has_failed {
                let _ = row_changes.changed().await;
            }
            sleep(NAMES_INTERVAL).await;
        };
        tokio::select! {
            _ = changed_pins.recv() => {}
            () = other_change => {}
        }
    }
}

/// Follows one name. Updates its pins whenever its record changes, and polls with backoff while a
/// version is incomplete or the update fails.
async fn follow(node: AppNode, key: Key, name: Name) {
    let is_complete = || async { matches!(node.names().is_fetching(&name).await, Ok(false)) };
    let mut changes = node.signed().watch_by_key(key);
    let mut delay = Duration::MAX;

    loop {
        delay = match timeout(delay, changes.next()).await {
            Ok(Some(Ok(_))) => MIN_INTERVAL,
            Ok(Some(Err(_))) => continue,
            Ok(None) => return,
            Err(_) => delay.saturating_mul(2).min(NAMES_INTERVAL),
        };

        // `update` ignores new versions during a download. Stop polling only if there was no
        // download before or after the call, so that no version is missed.
        let was_complete = is_complete().await;
        match node.names().update(&name).await {
            Err(PinError::Node(error)) => {
                tracing::debug!(%name, error = %ErrorChain(&error), "a name could not be read");
            }
            _ if was_complete && is_complete().await => delay = Duration::MAX,
            _ => {}
        }
    }
}

/// Keeps the signed records of this node's own names in sync with their pins.
async fn publish_names(node: &AppNode) -> Infallible {
    let mut row_changes = node.internals().storage().row_changes();
    let mut next_full_round = Instant::now();

    loop {
        row_changes.mark_unchanged();
        let is_full_round = Instant::now() >= next_full_round;
        if is_full_round {
            next_full_round = Instant::now() + OWN_NAMES_INTERVAL;
        }

        let mut has_unpublished = false;
        let updates = rows(node, &NAMES).try_for_each_concurrent(PARALLEL_NAMES, |(_, row)| {
            let is_own = node.names().is_own(&row.name);
            has_unpublished |= is_own && row.is_unpublished;
            async move {
                if is_own
                    && (is_full_round || row.is_unpublished)
                    && let Err(error) = node.names().update(&row.name).await
                {
                    tracing::debug!(name = %row.name, error = %ErrorChain(&error), "a name could not be read");
                }
                Ok(())
            }
        });
        let updated = updates.await;
        let has_failed = updated
            .inspect_err(|error| log_failure(node, error))
            .is_err();

        sleep(NAMES_INTERVAL).await;
        if !has_unpublished && !has_failed {
            let _ = timeout_at(next_full_round, row_changes.changed()).await;
        }
    }
}

/// Periodically counts the replicas of pinned files, which starts a repair if any are missing.
///
/// A storing node in a trusted network skips the count, because a peer that has lost records finds
/// them by comparing its store with this node's store.
async fn count_replicas(node: &AppNode) -> Infallible {
    let mut pause = COUNT_INTERVAL_PER_CONTACT;
    let mut row_changes = node.internals().storage().row_changes();

    loop {
        sleep(pause).await;
        row_changes.mark_unchanged();
        let files = node
            .internals()
            .read_meta(|meta| FILES.list(meta, &[], None, 1));
        if files.await.is_ok_and(|files| files.is_empty()) {
            // Nothing is pinned, so wait for a change. This cannot fail, as the node owns the
            // sender.
            let _ = row_changes.changed().await;
            continue;
        }

        let Ok(stats) = node.diagnostics().stats().await else {
            continue;
        };
        let began = Instant::now();
        let is_compared =
            node.diagnostics().is_storing() && node.diagnostics().network_kind().is_trusted();
        if !is_compared {
            // Ignore a failure, since the count is repeated anyway.
            let _ = node.internals().count_republished().await;
        }

        pause = (COUNT_INTERVAL_PER_CONTACT * stats.core.contacts.max(1) as u32)
            .max(began.elapsed() * COUNT_PAUSE_FACTOR);
    }
}

/// All rows of a table, read page by page.
fn rows<V: Serialize + DeserializeOwned + Send + Sync>(
    node: &AppNode,
    table: &'static Table<1, V>,
) -> impl Stream<Item = Result<([Key; 1], V), NodeError>> + Send {
    let pages = stream::try_unfold(None, move |after| async move {
        let page = node
            .internals()
            .read_meta(move |meta| table.list(meta, &[], after, PAGE_SIZE))
            .await?;
        let last = page.last().map(|(key, _)| *key);
        Ok::<_, NodeError>(last.map(|last| (stream::iter(page.into_iter().map(Ok)), Some(last))))
    });
    pages.try_flatten()
}
