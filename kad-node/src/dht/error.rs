//! Errors of a node, one enum for each kind of operation. Their messages are sentences for the
//! user.

use std::path::PathBuf;

use kad_core::{NodeId, QueryError, RecordError};
use kad_net::quic::BindError;
use kad_store::StoreError;

use crate::{CopyCount, Refusal};

/// Why a node could not be started. No task is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SpawnError {
    /// The socket could not be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The store could not be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The data directory cannot be used.
    #[error("the data directory {path} cannot be used: {source}", path = .path.display())]
    Data {
        /// The directory.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The records in the data directory cannot be used.
    #[error("the records {path} cannot be used: {source}", path = .path.display())]
    Records {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// Another process runs with the same data directory.
    #[error("the data directory {path} is in use by another node", path = .path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The key file cannot be used.
    #[error(transparent)]
    Key(#[from] crate::identity::KeyFileError),
    /// The transport belongs to another key pair than the node.
    #[error(
        "the transport belongs to node {transport}, but the key pair to {keypair}; use one key \
         pair for both"
    )]
    OtherIdentity {
        /// The id of the transport.
        transport: NodeId,
        /// The id of the key pair.
        keypair: NodeId,
    },
    /// The transport belongs to another network than the node.
    #[error(
        "the transport belongs to another network; open it with the name and the parameters of the \
         builder"
    )]
    OtherNetwork,
    /// The store belongs to a member with another name or network.
    #[error("the store belongs to the member {recorded}")]
    OtherMember {
        /// The name of that member, and the id of its network.
        recorded: String,
    },
    /// The store belongs to a member, and the node has no membership. Such a store has only a share
    /// of each pinned file, and would show the members, pins and services of its network to any
    /// peer.
    #[error("the store belongs to the member {recorded}, and cannot be used without a join file")]
    NeedsMembership {
        /// The name of that member, and the id of its network.
        recorded: String,
    },
    /// The parameters of the network are invalid.
    #[error("invalid network parameters: {0}")]
    Parameters(&'static str),
    /// The operating system provides no random bytes or no thread.
    #[error("the operating system refused: {0}")]
    System(std::io::Error),
}

/// Why an operation of a [`Node`](crate::Node) failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The query failed.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// The record is invalid, for instance too large.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// Too few nodes acknowledged the record. Those that did store it until it expires.
    #[error("{}", .copies.shortfall(*.needed))]
    TooFewCopies {
        /// The copies that were made, and why others are missing.
        copies: CopyCount,
        /// The number that was needed.
        needed: usize,
    },
    /// This node could not pin the record. Other nodes may have stored it.
    #[error(
        "the local store could not pin it: the disk failed, or the store is overloaded; try again"
    )]
    NotPinned,
    /// The lifetime of a pinned record is too short to renew it in time. No node has stored it.
    #[error("a pinned record must live for at least {} s to be renewed in time; give a longer \
             ttl", .min.as_secs())]
    LifetimeTooShort {
        /// The shortest lifetime that can be renewed.
        min: std::time::Duration,
    },
    /// This node could not pin the record, because its store has reached `Limits::max_bytes`, or
    /// its disk is nearly full. Other nodes may have stored it.
    #[error("the local store is full")]
    StoreFull,
    /// Holders have a newer version, or another one than expected. Usually another writer was
    /// faster.
    #[error("the record has version {current}, which conflicts with this write; read it again")]
    Conflict {
        /// The newest version that a holder reported; 0 if there is none.
        current: u64,
    },
    /// At least as many nodes refused the version as stored it, because the record changes too
    /// fast.
    #[error(
        "{refused} nodes refused it and {acknowledged} stored it, because the record is rewritten \
         too often; wait some seconds and write it again"
    )]
    RateLimited {
        /// Number of acknowledgements.
        acknowledged: usize,
        /// Number of refusals.
        refused: usize,
    },
    /// The deny list or the validator of this node refuses the record or its key. No request was
    /// sent.
    #[error("this node refuses it: {0}")]
    Denied(#[from] Refusal),
    /// The store could not be read or written.
    #[error("the local store failed: {0}")]
    Store(String),
    /// The node has stopped, or is about to.
    #[error("the node has stopped")]
    Stopped,
    /// The request to the peer failed.
    #[error("{0}")]
    Peer(String),
}

/// Why a node has not joined. It tries again while it runs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// No other node is known.
    #[error("no bootstrap node is known, and none was found in the local network")]
    NoBootstrapNodes,
    /// No known node could be used; one sentence for each.
    #[error("{}", group_by_reason(.0))]
    Unreachable(Vec<String>),
    /// No node of the Mainline DHT has answered; with the entry points, or why their names cannot
    /// be resolved.
    #[error(
        "the Mainline DHT does not answer ({0}); check that this network allows outgoing UDP and \
         that its DNS is not filtered"
    )]
    MainlineUnreachable(String),
    /// The Mainline DHT has answered, but no member was reached within 30 seconds.
    #[error("no member was reached through the Mainline DHT")]
    NoMemberFound,
    /// The node has stopped, or is about to.
    #[error("the node has stopped")]
    Stopped,
}

/// Addresses that are listed for each reason; further ones are counted.
const MAX_LISTED: usize = 4;

/// Groups addresses with the same reason: `a, b: no answer`.
fn group_by_reason(sentences: &[String]) -> String {
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    for sentence in sentences {
        let (address, reason) = sentence.split_once(": ").unwrap_or(("", sentence));
        let group = groups.iter().position(|(known, _)| *known == reason);
        let group = group.unwrap_or_else(|| {
            groups.push((reason, Vec::new()));
            groups.len() - 1
        });
        let addresses = &mut groups[group].1;
        if !address.is_empty() && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    let grouped = groups.into_iter().map(|(reason, addresses)| {
        let named = addresses[..addresses.len().min(MAX_LISTED)].join(", ");
        match addresses.len().checked_sub(MAX_LISTED) {
            _ if named.is_empty() => reason.to_owned(),
            None | Some(0) => format!("{named}: {reason}"),
            Some(more) => format!("{named} and {more} more: {reason}"),
        }
    });
    grouped.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_with_the_same_reason_are_grouped() {
        let message = |sentences: &[&str]| {
            JoinError::Unreachable(sentences.iter().map(ToString::to_string).collect()).to_string()
        };
        assert_eq!(
            message(&[
                "192.0.2.7:4000: no answer",
                "[2001:db8::7]:4000: no answer",
                "192.0.2.8:4000: another network",
            ]),
            "192.0.2.7:4000, [2001:db8::7]:4000: no answer; 192.0.2.8:4000: another network"
        );
        assert_eq!(
            message(&["a: no", "b: no", "c: no", "d: no", "e: no"]),
            "a, b, c, d and 1 more: no"
        );
        assert_eq!(
            message(&["a: no", "a: no"]),
            "a: no",
            "an address that was given twice"
        );
        assert_eq!(
            message(&["nothing came of it", "nothing came of it"]),
            "nothing came of it"
        );
        assert_eq!(message(&["nothing came of it"]), "nothing came of it");
    }
}
