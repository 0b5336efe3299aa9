//! Lists pairs in two steps. The storing nodes name their keys, in pages that are merged. An
//! ordinary read then decides about each key, with its quorum, its validator and its read repair.

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use kad_core::cluster::scan::{KeyScan, Position, Visit};
use kad_core::outcome::QueryStats;
use kad_core::quorum::Reason;
use kad_core::record::{Slot, reissue};
use kad_core::{Key, Kind, QueryError, Read};
use kad_store::StoreError;

use super::machines::Caller;
use super::{ListedPair, PairsError};
use crate::engine::pairs::PairsServer;
use crate::node::ReadOptions;
use crate::node::signed::NewestVersion;
use crate::{Node, NodeError, Pair};

type Items = BoxStream<'static, Result<ListedPair, PairsError>>;

/// The pairs of a trusted network, and the number of its storing nodes.
pub(super) async fn of_network(node: Node, prefix: Bytes) -> Result<(Items, usize), PairsError> {
    let (caller, machines) = Caller::find(node).await?;
    machines.check_coverage()?;
    let nodes = machines.count();

    let visit = Visit::List {
        prefix: prefix.clone(),
    };
    let scan = KeyScan::new(machines, visit);
    let batches = stream::try_unfold((caller, scan), |(caller, mut scan)| async move {
        let batch = caller.next_keys(&mut scan).await?;
        if batch.is_empty() {
            return Ok::<_, PairsError>(None);
        }
        let reads = Vec::from_iter(
            batch
                .into_iter()
                .map(|key| read_confirmed(&caller.node, key)),
        );
        let pairs = join_all(reads).await.into_iter();
        let pairs = pairs.filter_map(|pair| pair.map_err(PairsError::from).transpose());
        Ok(Some((stream::iter(pairs), (caller, scan))))
    });

    let items = with_prefix(batches.try_flatten().boxed(), prefix);
    Ok((report_damage_last(items), nodes))
}

/// Drops the other pairs. A holder also names the pairs whose names it has lost.
fn with_prefix(items: Items, prefix: Bytes) -> Items {
    let matches = move |listed: &ListedPair| std::future::ready(listed.key.starts_with(&prefix));
    items.try_filter(matches).boxed()
}

/// Ends a list at its first error, but goes on after damaged pairs, so that all readable pairs can be
/// saved.
fn report_damage_last(items: Items) -> Items {
    let items = stream::try_unfold((items, None), |(mut items, mut damage)| async move {
        loop {
            match items.next().await {
                Some(Ok(pair)) => return Ok(Some((pair, (items, damage)))),
                Some(Err(PairsError::Node(error))) if is_damage(&error) => damage = Some(error),
                Some(Err(error)) => return Err(error),
                None => return damage.map_or(Ok(None), |error| Err(error.into())),
            }
        }
    });
    items.boxed()
}

fn is_damage(error: &NodeError) -> bool {
    match error {
        NodeError::Query(QueryError::Damaged) => true,
        NodeError::Store(error) => matches!(**error, StoreError::Corrupt { .. }),
        NodeError::QuorumNotMet { shortfall, .. } => shortfall
            .cause
            .is_some_and(|cause| cause.reason == Reason::Damaged),
        _ => false,
    }
}

async fn read_confirmed(node: &Node, key: Key) -> Result<Option<ListedPair>, NodeError> {
    let _permit = node.inner.bulk_reads.acquire().await;
    let mut found = node
        .find(key, Kind::KeyValue, Read::Quorum, ReadOptions::default())
        .await;

    // A node has just listed the key. If a quorum knows nothing of it, only a minority holds it.
    if matches!(&found, Ok((found, _)) if found.records.is_empty()) {
        found = node
            .find(key, Kind::KeyValue, Read::All, ReadOptions::default())
            .await;
    }

    let (found, stats) = match found {
        // The deny list hides a key from reads too.
        Err(NodeError::Denied(_)) => return Ok(None),
        found => found?,
    };
    Ok(listed(node, &NewestVersion::new(found, stats)))
}

pub(super) fn of_node(node: Node, prefix: Bytes) -> Items {
    let server = PairsServer {
        reader: node.inner.reader.clone(),
        storage: node.inner.storage.clone(),
        environment: node.inner.environment.clone(),
    };
    let visit = Visit::List {
        prefix: prefix.clone(),
    };
    let pages = stream::try_unfold(Position::START, move |after| {
        let server = server.clone();
        let visit = visit.clone();
        async move {
            if after == Position::END {
                return Ok::<_, NodeError>(None);
            }
            let page = server.visit(visit, after).await?;
            let last = page.last.clone();
            Ok(Some((stream::iter(page.into_keys()).map(Ok), last)))
        }
    });
    let pairs = pages.try_flatten().try_filter_map(move |key| {
        let node = node.clone();
        async move { read_local(&node, key).await }
    });
    report_damage_last(with_prefix(pairs.map_err(PairsError::from).boxed(), prefix))
}

async fn read_local(node: &Node, key: Key) -> Result<Option<ListedPair>, NodeError> {
    let slot = Slot::new(key, Kind::KeyValue);
    let Some(stored) = node.read_store(move |reader| reader.get(&slot)).await? else {
        return Ok(None);
    };
    let now = node.now();
    if stored.lease_ttl.is_none() && !stored.raw.is_live(now) {
        return Ok(None);
    }

    // A lease ends while its node is off or has no peers, and is then signed again.
    let rules = node.rules();
    let mut record = stored.verify(rules, now)?;
    if !record.is_live(now) {
        record = reissue(&record, &node.inner.signers, rules, now).unwrap_or(record);
    }

    let newest = NewestVersion {
        record: Some(record),
        holders: 1,
        stats: QueryStats::default(),
        is_confirmed: false,
    };
    Ok(listed(node, &newest))
}

fn listed(node: &Node, newest: &NewestVersion) -> Option<ListedPair> {
    let record = newest.record.as_ref()?;
    Some(ListedPair {
        key: record.as_bytes().slice_ref(record.name()),
        pair: Pair::new(newest.version(node.now())?),
        expires: node.rules().end_of_ttl(record),
    })
}
