//! `pin ls`: what a data directory pins, and how many replicas the network has.

use std::fmt;

use clap::Args;
use futures::stream::{self, StreamExt as _};
use kad_core::{Config, Holder, Key, Kind, ReplicaClass, UnixTime};
use kad_node::files::pins::{OfflinePins, OfflinePinsError, PinInfo, PinKind, PinListing, Unpinned};
use kad_node::{Node, NodeError};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::arguments::JoinArgs;
use crate::client::{dht_client, with_own_node};
use crate::control::{ControlClient, NodeArgs, Request};
use crate::format::{counted, date, table, until};
use crate::output::{self, CommandResult, Failure, Output};
use crate::progress::Progress;

/// Records whose replicas are counted at a time: a sixteenth of the queries of an application.
const MAX_PARALLEL_COUNTS: usize = 16;

impl From<OfflinePinsError> for Failure {
    fn from(error: OfflinePinsError) -> Self {
        match error {
            OfflinePinsError::NoRecords { .. } | OfflinePinsError::Directory(_) => {
                Self::usage(error).with_hint("give the directory of a node with --data")
            }
            _ => Self::usage(error),
        }
    }
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kad-node pin ls --data /var/lib/kad-node\n  \
                  kad-node pin ls --data /var/lib/kad-node --bootstrap 192.0.2.7:4000\n\n\
                  The list includes the values and signed records that this node publishes. With a bootstrap node, the \
                  command counts the copies on other nodes, of up to 33 chunks of each file.")]
pub(crate) struct ListArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    join: JoinArgs,
}

pub(crate) async fn list(args: ListArgs) -> CommandResult {
    let ListArgs { node, join } = args;
    let settings = join.network.settings()?;
    let data = node.directory(settings.data.as_ref())?;
    // A running node has locked its store.
    let mut pinned = match ControlClient::connect(&data).await {
        Ok(mut node) => node.query(Request::Pinned).await?,
        Err(_) => {
            let pins = OfflinePins::open(&data, &settings.network, &settings.parameters)?;
            PinReport::new(&pins.list(UnixTime::system())?, &settings.core())
        }
    };
    if join.has_bootstrap()? {
        let counted = async {
            let builder = dht_client(&join.settings()?)?;
            with_own_node(builder, async |node| pinned.count_replicas(node).await).await
        };
        if let Err(failure) = counted.await {
            let reason = failure.message;
            output::eprint_line(&format!("warning: copies are not counted: {reason}"));
        }
    }
    let text = pinned.to_string();
    pinned.pinned.iter_mut().for_each(|row| row.sample.clear());
    Ok(Output::new(json!(pinned), text))
}

/// The answer to `pin rm`.
pub(crate) fn unpinned(key: Key, removed: Option<Unpinned>) -> CommandResult {
    let Some(Unpinned { records, shared, .. }) = removed else {
        return Err(Failure::new(format!(
            "{key} is not pinned here; 'kad-node pin ls' lists what is"
        )));
    };
    let fields = json!({ "key": key.to_string(), "records": records, "shared": shared });
    let removed = counted(records, "chunk");
    let text = match shared {
        0 => format!("unpinned; removed {removed}"),
        _ => format!("unpinned; removed {removed}, and kept {shared} for other pinned files"),
    };
    Ok(Output::new(fields, text))
}

/// The pinned files and records of a node, as `--json` prints them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PinReport {
    pinned: Vec<PinEntry>,
    /// Number of further entries that are not listed.
    omitted: u64,
    /// Number of damaged records.
    damaged: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct PinEntry {
    key: String,
    #[serde(flatten)]
    what: EntryKind,
    bytes: u64,
    records: u64,
    /// Records that are not on this disk.
    missing: u64,
    expires: Option<String>,
    expires_unix: Option<u64>,
    /// Number of replicas that each record should have.
    replicas: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    copies: Option<ReplicaCounts>,
    /// Keys of records whose replicas are counted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    sample: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum EntryKind {
    File {
        encrypted: bool,
        code: Option<String>,
    },
    /// A file that is not downloaded yet.
    Pending,
    Value,
    Mutable {
        seq: u64,
        deleted: bool,
    },
    Provider {
        provider: String,
        withdrawn: bool,
    },
}

/// Replicas on other nodes of the records that were counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct ReplicaCounts {
    /// The target, or the number of nodes if the network has fewer.
    target: usize,
    min: usize,
    median: usize,
    max: usize,
    records_counted: usize,
}

impl PinReport {
    pub(crate) fn new(listing: &PinListing, config: &Config) -> Self {
        let rows = listing.pins.iter().map(|pin| PinEntry::new(pin, config));
        Self {
            pinned: rows.collect(),
            omitted: listing.omitted,
            damaged: listing.damaged,
        }
    }

    async fn count_replicas(&mut self, node: &Node) -> Result<(), Failure> {
        let mut records = Vec::new();
        for (index, row) in self.pinned.iter().enumerate() {
            if let Some((kind, seq)) = row.what.counted() {
                let keys = row.sample.iter().filter_map(|key| key.parse::<Key>().ok());
                records.extend(keys.map(|key| (index, key, kind, seq)));
            }
        }
        let Some((_, first, ..)) = records.first() else {
            return Ok(());
        };
        // A small network has fewer nodes than a record should have replicas.
        let nodes = node.closest(*first).await?.contacts.len();
        let (mut counts, total) = (vec![Vec::new(); self.pinned.len()], records.len());
        let progress = Progress::items("counting copies", total);
        let counting = stream::iter(records)
            .map(|(index, key, kind, seq)| async move { (index, seq, node.holders(key, kind).await) })
            .buffer_unordered(MAX_PARALLEL_COUNTS);
        let mut counting = std::pin::pin!(counting.enumerate());
        while let Some((done, (index, seq, holders))) = counting.next().await {
            counts[index].push(match holders {
                Ok(holders) => replicas(&holders, seq),
                // No node has answered.
                Err(NodeError::Query(_)) => 0,
                Err(error) => return Err(error.into()),
            });
            progress.set_count(done + 1, total);
        }
        for (row, counts) in self.pinned.iter_mut().zip(counts) {
            row.copies = ReplicaCounts::new(counts, row.replicas.min(nodes));
        }
        Ok(())
    }
}

/// Number of other nodes that have this version or a newer one.
fn replicas<A>(holders: &[Holder<A>], seq: u64) -> usize {
    let others = holders.iter().filter(|holder| holder.contact.is_some());
    others.filter(|holder| holder.seq >= seq).count()
}

impl ReplicaCounts {
    fn new(mut counts: Vec<usize>, target: usize) -> Option<Self> {
        counts.sort_unstable();
        let at = |index: usize| counts.get(index).map(|count| target.min(*count));
        Some(Self {
            target,
            min: at(0)?,
            median: at(counts.len() / 2)?,
            max: at(counts.len() - 1)?,
            records_counted: counts.len(),
        })
    }
}

impl PinEntry {
    fn new(pin: &PinInfo, config: &Config) -> Self {
        let class = match pin.kind {
            PinKind::File { replicas, .. } => replicas,
            _ => ReplicaClass::All,
        };
        let what = match pin.kind {
            PinKind::File {
                is_encrypted, code, ..
            } => EntryKind::File {
                encrypted: is_encrypted,
                code: code.map(|code| code.to_string()),
            },
            PinKind::Pending => EntryKind::Pending,
            PinKind::Mutable { seq, is_deleted } => EntryKind::Mutable {
                seq,
                deleted: is_deleted,
            },
            PinKind::Provider {
                provider,
                is_withdrawn,
            } => EntryKind::Provider {
                provider: provider.to_string(),
                withdrawn: is_withdrawn,
            },
            _ => EntryKind::Value,
        };
        Self {
            key: pin.key.to_string(),
            what,
            bytes: pin.bytes,
            records: pin.records,
            missing: pin.missing,
            expires: pin.expires.map(date),
            expires_unix: pin.expires.map(UnixTime::as_secs),
            replicas: config.replicas(class),
            copies: None,
            sample: pin.sample.iter().map(ToString::to_string).collect(),
        }
    }
}

impl EntryKind {
    /// Kind and oldest version of the records that count as replicas. `None` for announcements: a holder reports that
    /// it has providers of a key, but not which.
    const fn counted(&self) -> Option<(Kind, u64)> {
        match self {
            Self::File { .. } | Self::Pending | Self::Value => Some((Kind::Immutable, 0)),
            Self::Mutable { seq, .. } => Some((Kind::Mutable, *seq)),
            Self::Provider { .. } => None,
        }
    }
}

impl fmt::Display for PinReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replicas = "copies (min / median / max)";
        let mut table = table(&["key", "kind", "bytes", "chunks", "expires", replicas]);
        for row in &self.pinned {
            let records = match row.missing {
                0 => row.records.to_string(),
                missing => format!("{} of {}", row.records.saturating_sub(missing), row.records),
            };
            let expires = match row.expires_unix {
                Some(time) => until(UnixTime::from_secs(time)),
                None if row.missing == row.records => "not downloaded yet".to_owned(),
                None => "never".to_owned(),
            };
            let copies = row
                .copies
                .map_or_else(|| "not counted".to_owned(), |copies| copies.to_string());
            let (key, what, bytes) = (row.key.clone(), row.what.to_string(), row.bytes.to_string());
            table.add_row([key, what, bytes, records, expires, copies]);
        }
        match self.pinned.is_empty() {
            true => f.write_str("nothing is pinned")?,
            false => f.write_str(&table.trim_fmt())?,
        }
        if self.omitted > 0 {
            write!(f, "\nand {} more", self.omitted)?;
        }
        match self.damaged {
            0 => Ok(()),
            damaged => write!(f, "\ndamaged on this disk: {}", counted(damaged, "chunk")),
        }
    }
}

impl fmt::Display for ReplicaCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.records_counted {
            1 => write!(f, "{} of {}", self.min, self.target),
            _ => write!(
                f,
                "{} / {} / {} of {}",
                self.min, self.median, self.max, self.target
            ),
        }
    }
}

impl fmt::Display for EntryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { encrypted, code } => {
                f.write_str(if *encrypted { "file, encrypted" } else { "file" })?;
                code.as_ref().map_or(Ok(()), |code| write!(f, ", code {code}"))
            }
            Self::Pending => f.write_str("file"),
            Self::Value => f.write_str("value"),
            Self::Mutable { seq, deleted: true } => write!(f, "deletion {seq}"),
            Self::Mutable { seq, .. } => write!(f, "version {seq}"),
            Self::Provider { withdrawn: true, .. } => f.write_str("withdrawal"),
            Self::Provider { .. } => f.write_str("announcement"),
        }
    }
}

#[cfg(test)]
mod tests {
    use kad_core::{Contact, NodeId};

    use super::*;

    #[test]
    fn older_versions_and_the_own_copy_are_no_replicas() {
        let holder = |number: u64, seq: u64| Holder {
            contact: Some(Contact::new(NodeId::from_limbs([number, 0, 0, 0]), 0_u32)),
            seq,
            digest: [0; 32],
        };
        let here = Holder {
            contact: None,
            ..holder(0, 9)
        };
        let holders = [holder(1, 2), holder(2, 3), holder(3, 4), here];
        assert_eq!([2, 3, 4, 5].map(|seq| replicas(&holders, seq)), [3, 2, 1, 0]);
    }

    #[test]
    fn the_replicas_of_many_records_are_shown_as_minimum_median_and_maximum() {
        assert_eq!(ReplicaCounts::new(Vec::new(), 20), None);
        let shown = |counts: &[usize]| ReplicaCounts::new(counts.to_vec(), 5).unwrap().to_string();
        assert_eq!(shown(&[3]), "3 of 5");
        assert_eq!(shown(&[9, 1, 3, 2]), "1 / 3 / 5 of 5");
    }
}
