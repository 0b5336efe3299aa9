//! The background task that completes pins, follows names, releases leases, and notices lost
//! copies.
//!
//! All its work is listed in the store, so it continues after a restart.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::stream::{self, Stream, TryStreamExt as _};
use kad_core::raw::NetworkKind;
use kad_core::{Key, UnixTime};
use kad_net::WireAddress;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::shared::upkeep;
use super::{MAX_PAGE, PinError, PinFilter, PinKind};
use crate::dht::storage::table::Table;
use crate::files::Name;
use crate::files::lease::Lease;
use crate::files::tables::leases::UNOWNED;
use crate::files::tables::names::NAMES;
use crate::files::tables::{Attempts, FILES, INCOMPLETE, PAGE_SIZE};
use crate::{Node, NodeError, WatchOptions};

/// Downloads that run or wait for their turn. Further files wait in the store.
const MAX_DOWNLOADS: usize = 32;

/// The delay after the first failed download of a file, which doubles up to [`MAX_RETRY_DELAY`].
/// Also the longest interval between two looks at the tables.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The shortest interval between two looks at the tables.
const MIN_INTERVAL: Duration = Duration::from_millis(200);

/// The longest interval between two looks at the table of names, and the number of own names that
/// are read at a time.
const NAMES_INTERVAL: Duration = Duration::from_secs(10);
const PARALLEL_NAMES: usize = 8;

/// This node's own names are read after the start and then once an hour, unless a write was
/// interrupted.
const ROUNDS_PER_OWN_NAME: u32 = 360;

/// The copies of pins are counted after this time for each contact, as a count asks each node of a
/// region.
const COUNT_INTERVAL_PER_CONTACT: Duration = Duration::from_secs(10);

/// The pause after a count lasts at least this many times as long as the count.
const COUNT_PAUSE_FACTOR: u32 = 10;

/// Runs until the node stops.
pub(crate) async fn run<A: WireAddress>(node: Node<A>) {
    let work = async {
        // If joining fails, the downloads report that.
        let _ = node.joined().await;
        let names = async {
            if node.is_member() {
                upkeep::run(&node).await
            } else {
                tokio::join!(follow_names(&node), settle_names(&node)).0
            }
        };
        tokio::join!(complete_pins(&node), names, count_copies(&node))
    };
    tokio::select! {
        () = node.stopped() => {}
        _ = work => {}
    }
}

async fn complete_pins<A: WireAddress>(node: &Node<A>) -> Infallible {
    let mut downloads = JoinSet::new();
    let mut checked_rebuilds = 0;
    loop {
        // The store reports its own failures.
        let is_working = release_leases(node).await.is_ok()
            && node.store_error().is_none()
            && check_after_rebuild(node, &mut checked_rebuilds)
                .await
                .is_ok()
            && start_downloads(node, &mut downloads).await.is_ok();
        sleep(if is_working {
            MIN_INTERVAL
        } else {
            RETRY_DELAY
        })
        .await;
        let _ = timeout(RETRY_DELAY, node.inner.transfers.pinner.notified()).await;
    }
}

/// Lets the downloads check all pinned files if the database has lost commits since the last check.
async fn check_after_rebuild<A: WireAddress>(
    node: &Node<A>,
    checked: &mut u64,
) -> Result<(), NodeError> {
    let rebuilds = node.inner.storage.stats().rebuilds;
    if rebuilds > *checked {
        node.pins().check_all().await?;
        *checked = rebuilds;
    }
    Ok(())
}

async fn release_leases<A: WireAddress>(node: &Node<A>) -> Result<(), NodeError> {
    let mut unowned = pin!(rows(node, &UNOWNED));
    while let Some(([id], ())) = unowned.try_next().await? {
        if let Some(lease) = Lease::try_lock(node, id) {
            lease.release().await?;
        }
    }
    Ok(())
}

async fn start_downloads<A: WireAddress>(
    node: &Node<A>,
    downloads: &mut JoinSet<()>,
) -> Result<(), NodeError> {
    let mut incomplete = pin!(rows(node, &INCOMPLETE));
    while let Some(([key], attempts)) = incomplete.try_next().await? {
        if !is_due(&attempts, *node.inner.transfers.retry_before.borrow()) {
            continue;
        }
        while downloads.len() >= MAX_DOWNLOADS {
            if timeout(RETRY_DELAY, downloads.join_next()).await.is_err() {
                release_leases(node).await?;
            }
        }
        let node = node.clone();
        downloads.spawn(async move {
            if let Err(error) = download(&node, key, attempts).await {
                tracing::debug!(%key, %error, "the state of a pin could not be saved");
            }
        });
    }
    Ok(())
}

/// A restart or a new contact may have removed the cause of a failure, and the clock may have been
/// set back.
fn is_due(attempts: &Attempts, retry_before: UnixTime) -> bool {
    let delay =
        RETRY_DELAY.saturating_mul(2_u32.saturating_pow(attempts.failures.saturating_sub(1)));
    let failed_at = UnixTime::from_secs(attempts.failed_at);
    let now = UnixTime::system();
    failed_at < retry_before && retry_before <= now
        || !(failed_at..failed_at + delay.min(MAX_RETRY_DELAY)).contains(&now)
}

async fn download<A: WireAddress>(
    node: &Node<A>,
    key: Key,
    before: Attempts,
) -> Result<(), NodeError> {
    let pins = node.pins();
    let Some(lease) = pins
        .lease_of(key)
        .await?
        .and_then(|id| Lease::try_lock(node, id))
    else {
        return Ok(());
    };
    match pins.download(key, lease, None).await? {
        Some(Ok(())) if !node.is_member() => {
            let page = pins.list(PinFilter::Key(key), None, MAX_PAGE).await?;
            for pin in page.pins {
                if let (PinKind::Version, Ok(name)) = (pin.kind, pin.label.parse::<Name>())
                    && !name.belongs_to(node.id())
                {
                    node.names().promote(name.key(node.id()), None).await?;
                }
            }
        }
        Some(Err(error)) if before.failures == 0 => {
            tracing::warn!(%key, %error, "a pinned file could not be fetched; the node keeps trying");
        }
        _ => {}
    }
    Ok(())
}

/// Runs one task for each followed name.
async fn follow_names<A: WireAddress>(node: &Node<A>) -> Infallible {
    let mut tasks = HashMap::<Key, JoinSet<()>>::new();
    loop {
        let mut changed_pins = node.inner.transfers.changed_pins.subscribe();
        let names = rows(node, &NAMES).map_ok(|([key], row)| (key, row.name));
        // The store reports its own failures.
        if let Ok(mut names) = names.try_collect::<HashMap<_, _>>().await {
            names.retain(|_, name| !name.belongs_to(node.id()));
            tasks.retain(|key, _| names.contains_key(key));
            for (key, name) in names {
                tasks
                    .entry(key)
                    .or_insert_with(|| JoinSet::from_iter([follow(node.clone(), name)]));
            }
        }
        sleep(MIN_INTERVAL).await;
        let _ = timeout(NAMES_INTERVAL, changed_pins.recv()).await;
    }
}

/// Updates a name after each change of its record, and again while a version is incomplete or the
/// update fails.
async fn follow<A: WireAddress>(node: Node<A>, name: Name) {
    let key = name.key(node.id());
    let is_complete = || async {
        let row = node.read_meta(move |meta| NAMES.get(meta, [key])).await;
        row.is_ok_and(|row| row.is_none_or(|row| row.proposed.is_none()))
    };
    let mut changes = node.watch(key, WatchOptions::default());
    let mut delay = Duration::MAX;
    loop {
        delay = match timeout(delay, changes.next()).await {
            Ok(Some(Ok(_))) => MIN_INTERVAL,
            Ok(Some(Err(_))) => continue,
            Ok(None) => return,
            Err(_) => delay.saturating_mul(2).min(NAMES_INTERVAL),
        };
        let was_complete = is_complete().await;
        match node.names().update(&name).await {
            Err(PinError::Node(error)) => {
                tracing::debug!(%name, %error, "a name could not be read")
            }
            _ if was_complete && is_complete().await => delay = Duration::MAX,
            _ => {}
        }
    }
}

/// Makes the pins of this node's own names agree with their records.
async fn settle_names<A: WireAddress>(node: &Node<A>) -> Infallible {
    let mut round = 0;
    loop {
        let updates =
            rows(node, &NAMES).try_for_each_concurrent(PARALLEL_NAMES, |(_, row)| async move {
                if (round == 0 || row.proposed.is_some())
                    && row.name.belongs_to(node.id())
                    && let Err(error) = node.names().update(&row.name).await
                {
                    tracing::debug!(name = %row.name, %error, "a name could not be read");
                }
                Ok(())
            });
        // The store reports its own failures.
        let _ = updates.await;
        sleep(NAMES_INTERVAL).await;
        round = (round + 1) % ROUNDS_PER_OWN_NAME;
    }
}

/// A count that misses copies starts a repair. A storing node among one's own machines needs no
/// count, because a peer that has lost records compares its store with this node's.
async fn count_copies<A: WireAddress>(node: &Node<A>) -> Infallible {
    let mut pause = COUNT_INTERVAL_PER_CONTACT;
    loop {
        sleep(pause).await;
        let Ok(stats) = node.stats().await else {
            continue;
        };
        let began = Instant::now();
        let is_compared = node.is_storing() && node.network_kind() == NetworkKind::Own;
        let files = node.read_meta(|meta| FILES.list(meta, &[], None, 1));
        if !is_compared && files.await.is_ok_and(|files| !files.is_empty()) {
            // The next count makes up for a failure.
            let _ = node.count(true).await;
        }
        pause = (COUNT_INTERVAL_PER_CONTACT * stats.core.contacts.max(1) as u32)
            .max(began.elapsed() * COUNT_PAUSE_FACTOR);
    }
}

/// All rows of a table, read page by page.
fn rows<A: WireAddress, V: Serialize + DeserializeOwned + Send + Sync>(
    node: &Node<A>,
    table: &'static Table<1, V>,
) -> impl Stream<Item = Result<([Key; 1], V), NodeError>> + Send {
    let pages = stream::try_unfold(None, move |after| async move {
        let page = node
            .read_meta(move |meta| table.list(meta, &[], after, PAGE_SIZE))
            .await?;
        let last = page.last().map(|(key, _)| *key);
        Ok::<_, NodeError>(last.map(|last| (stream::iter(page.into_iter().map(Ok)), Some(last))))
    });
    pages.try_flatten()
}
