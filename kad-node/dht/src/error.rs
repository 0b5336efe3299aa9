//! Errors of a node, one enum for each kind of operation. Their messages are sentences for the
//! user. A message does not include the source of its error; [`ErrorChain`] displays both.

use std::any::Any;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kad_core::operation::{PutError, PutErrorKind};
use kad_core::quorum::{Reason, Shortfall};
use kad_core::{ErrorChain, NodeId, QueryError, RecordError, RecordTypeId, TooManyBans};
use kad_net::admission::InvalidGateConfig;
use kad_net::quic::BindError;
use kad_store::StoreError;

use crate::peers::PeerError;
use crate::{Refusal, ReplicaCount, Stale};

/// Why a node could not be started. No task is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SpawnError {
    /// The socket could not be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The listening or external address has this port. Peers at public addresses ignore ports below
    /// 1024 ([`Scope::Global`](crate::net::Scope::Global)), so the node could never become their
    /// server. A node may use such a port if it listens at a private address, and has no public
    /// bootstrap node.
    #[error("port {0} cannot be used: peers at public addresses ignore ports below 1024")]
    SystemPort(u16),
    /// The node would listen or join beyond loopback, and was given no [name](crate::Builder::network) for
    /// its network.
    #[error(
        "beyond loopback a network needs a name; one that had no name so far is called \"nautilus\""
    )]
    NoNetworkName,
    /// A daemon that may be behind a proxy, as in a container, would trust its peers without a secret.
    #[error(
        "a proxy may hide the addresses of strangers, so a cluster or a private network needs a secret"
    )]
    NoSecret,
    /// A daemon with this public address would found a network, and was given no kind for it.
    #[error("this node has the public address {0}, so its new network needs a kind")]
    NoNetworkKind(std::net::IpAddr),
    /// A node on an adapter has no bootstrap node, and was given no kind for its new network.
    #[error(
        "a node without a bootstrap node founds a network, and needs its kind: call \
         `network_kind` with `Open`, or with `Private` or `Cluster` and a secret"
    )]
    FounderWithoutKind,
    /// The store could not be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store belongs to a network that admits only certified nodes, and this node was started
    /// without the application that certifies them. The store was not changed.
    #[error(
        "the store belongs to a closed network; start the node with its membership, or use another store"
    )]
    ClosedNetworkStore,
    /// A node has used the data directory before, but its store is missing or empty. Nothing was
    /// changed.
    #[error(
        "{}; restore the store, or create the empty file {} to start without it and fetch the \
         replicas of other nodes",
        describe_missing_store(.file.as_deref()),
        .start_empty.display()
    )]
    MissingStore {
        /// The file of the embedded store; `None` for another [store](crate::Builder::store).
        file: Option<PathBuf>,
        /// A file at this path allows one start with an empty store.
        start_empty: PathBuf,
    },
    /// The store has failed while its records were carried over to the node's key and network. No
    /// record is lost, and the next start continues.
    #[error("the stored records could not be carried over to this node's key and network")]
    Conversion(#[source] StoreError),
    /// The data directory cannot be used.
    #[error("the data directory {path} cannot be used", path = .path.display())]
    Data {
        /// The directory.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The records in the data directory cannot be used.
    #[error("the records {path} cannot be used", path = .path.display())]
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
    /// An application refuses to start, for instance with a `members::AdoptionError`.
    #[error(transparent)]
    Application(Box<dyn Error + Send + Sync>),
    /// The store could not be prepared.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The parameters of the network are invalid.
    #[error("invalid network parameters: {0}")]
    Parameters(&'static str),
    /// The metadata or the proof is too long.
    #[error(transparent)]
    Gate(#[from] InvalidGateConfig),
    /// [`Builder::record_type`](crate::Builder::record_type) was called twice with this id.
    #[error("two record types have the id {}; give each type its own", .0.to_u8())]
    DuplicateType(RecordTypeId),
}

fn describe_missing_store(file: Option<&Path>) -> String {
    let cause = match file {
        Some(file) => format!("{} is missing or empty", file.display()),
        None => "its database is empty".to_owned(),
    };
    format!("the node has lost its store: it has run before, but {cause}")
}

/// Why an operation of a [`Node`](crate::Node) failed.
///
/// A write of a record with versions, which is any record but an immutable value, has changed nothing
/// unless its error is [`Unconfirmed`](Self::Unconfirmed).
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The query failed.
    #[error(transparent)]
    Query(QueryError),
    /// The record is invalid, for instance too large.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// Too few nodes have acknowledged a write, or have answered a read. The message names the most
    /// frequent cause.
    #[error("{shortfall}")]
    QuorumNotMet {
        /// The missing acknowledgements or answers, and their cause.
        shortfall: Shortfall,
        /// The replicas that a write has made, which stay until they expire; `None` if nothing was
        /// sent.
        replicas: Option<Box<ReplicaCount>>,
        /// The value that a read has found; see [`stale`](Self::stale).
        stale: Option<Box<Stale>>,
    },
    /// This node could not lease the record. Other nodes may have stored it.
    #[error(
        "the local store could not lease it: the disk failed, or the store is overloaded; try again"
    )]
    NotLeased,
    /// The node was started without a secret, so it has none to change.
    #[error("this node was started without a secret; restart it with one")]
    NoSecret,
    /// A member and a standalone node have their own mode and metadata. Nothing has changed.
    #[error("the mode and the metadata of a member or a standalone node cannot be changed")]
    Managed,
    /// The metadata is too long. Nothing has changed.
    #[error(transparent)]
    Metadata(#[from] InvalidGateConfig),
    /// The TTL is below 1 s, or below 10 s for a record that is to be republished. No node has
    /// stored the record.
    #[error("the TTL must be at least {} s for this write", .min.as_secs())]
    TtlTooShort {
        /// The shortest TTL with these options.
        min: std::time::Duration,
    },
    /// This node could not lease the record, because its store has reached `Limits::max_bytes`, or
    /// its disk is nearly full. Other nodes may have stored it.
    #[error("the local store is full")]
    StoreFull,
    /// Holders have a newer version, or another one than expected. Usually another writer was
    /// faster.
    #[error("{}, which conflicts with this write; read it again", describe_version(*.current))]
    Conflict {
        /// The newest version that a holder reported; `None` if the record does not exist.
        current: Option<u64>,
    },
    /// An open network takes 1 write/s per key, with a burst of 14, and the turn of this write has not
    /// come within 60 s.
    #[error("rate limit exceeded: 1 write/s per key; write the record less often")]
    RateLimited,
    /// A write has failed for this reason after the record was sent. Some nodes may have stored the
    /// new version, which may still spread to the other holders and reach readers. This node
    /// keeps the lease of a key-value pair, as that pair ends the lease of its predecessor. It
    /// republishes another record only if it has republished an earlier version.
    #[error("the write is not confirmed, but its value may still spread")]
    Unconfirmed(#[source] Box<Self>),
    /// This node could not republish a record that is to be leased.
    #[error(
        "this node cannot republish the record, as it lacks the signing key or the type returns no \
         fresh value; write the record without a lease"
    )]
    NotRepublishable,
    /// The network has no version of the record that was to be kept.
    #[error("the network has no such record to keep; publish it first")]
    NothingToKeep,
    /// The read of a page may have missed entries: its holders have refused some for lack of space, most of them
    /// have failed, or the validator has postponed some.
    #[error("the list may lack entries, as its key is full or its holders have failed")]
    IncompleteList,
    /// The validator of this node has postponed the record, has panicked, or has missed its deadline.
    #[error("the validator of this node has not decided about the record; try again later")]
    Undecided,
    /// The deny list or the validator of this node refuses the record or its key. No request was
    /// sent.
    #[error("this node refuses the record: {0}")]
    Denied(Refusal),
    /// The store could not be read or written.
    #[error("the local store failed")]
    Store(#[source] Arc<StoreError>),
    /// The node has stopped, or is about to.
    #[error("the node has stopped")]
    Stopped,
    /// The node has [stopped](crate::Node::shutdown), but its store was temporary, and it could not
    /// hand all records over. [`Cluster::leave`](crate::cluster::Cluster::leave) has no time limit, and
    /// keeps the node running if it fails.
    #[error(
        "the node has stopped without handing all its records over; give it a data directory, or let \
         it leave before it stops"
    )]
    HandoverIncomplete(Box<crate::ShutdownReport>),
    /// The ban does not apply.
    #[error(transparent)]
    TooManyBans(#[from] TooManyBans),
    /// No usable node answers at an address.
    #[error(transparent)]
    Peer(Box<PeerError>),
    /// The operation has panicked with this message, for instance in a
    /// [`Backend`](crate::local_store::Backend). The node continues.
    #[error("the operation has panicked: {0}")]
    Panicked(String),
}

impl NodeError {
    /// The reason of an [`Unconfirmed`](Self::Unconfirmed) write, or else this error.
    #[must_use]
    pub fn reason(&self) -> &Self {
        match self {
            Self::Unconfirmed(cause) => cause,
            other => other,
        }
    }

    /// The value that a read has found without its quorum, if it has found one.
    #[must_use]
    pub fn stale(&self) -> Option<&Stale> {
        match self {
            Self::QuorumNotMet { stale, .. } => stale.as_deref(),
            _ => None,
        }
    }

    /// Whether the operation has failed because this node reaches no storing peer.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        match self.reason() {
            Self::Query(QueryError::NoContacts) => true,
            Self::QuorumNotMet { shortfall, .. } => {
                shortfall.cause.is_some_and(|cause| match cause.reason {
                    Reason::PeersLost | Reason::NotJoined => true,
                    Reason::Unreachable => cause.is_unanimous,
                    _ => false,
                })
            }
            _ => false,
        }
    }

    /// Marks the error of a write whose record was sent.
    #[doc(hidden)]
    #[must_use]
    pub fn unconfirmed(self) -> Self {
        match self {
            Self::Unconfirmed(_) => self,
            cause => Self::Unconfirmed(Box::new(cause)),
        }
    }
}

impl From<QueryError> for NodeError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::QuorumNotMet(shortfall) => Self::QuorumNotMet {
                shortfall,
                replicas: None,
                stale: None,
            },
            QueryError::Undecided => Self::Undecided,
            error => Self::Query(error),
        }
    }
}

impl From<PutErrorKind> for NodeError {
    fn from(kind: PutErrorKind) -> Self {
        match kind {
            PutErrorKind::Record(error) => error.into(),
            PutErrorKind::Query(error) => error.into(),
            PutErrorKind::Denied(reason) => Refusal::new(reason).into(),
            PutErrorKind::TtlTooShort { min } => Self::TtlTooShort { min },
            PutErrorKind::NotRepublishable => Self::NotRepublishable,
            PutErrorKind::RateLimited => Self::RateLimited,
            PutErrorKind::Conflict { current } => Self::Conflict { current },
            PutErrorKind::QuorumNotMet {
                shortfall,
                replicas,
            } => Self::QuorumNotMet {
                shortfall,
                replicas: Some(replicas),
                stale: None,
            },
            PutErrorKind::StoreFull => Self::StoreFull,
            PutErrorKind::StoreFailed => Self::NotLeased,
            other => Refusal::new(other.to_string()).into(),
        }
    }
}

impl From<PutError> for NodeError {
    fn from(error: PutError) -> Self {
        let reason = Self::from(error.kind);
        if error.may_spread {
            reason.unconfirmed()
        } else {
            reason
        }
    }
}

impl From<Refusal> for NodeError {
    fn from(refusal: Refusal) -> Self {
        Self::Denied(refusal)
    }
}

impl From<PeerError> for NodeError {
    fn from(error: PeerError) -> Self {
        Self::Peer(Box::new(error))
    }
}

impl From<StoreError> for NodeError {
    fn from(error: StoreError) -> Self {
        Self::Store(Arc::new(error))
    }
}

/// Why a node has stopped by itself; see [`Node::failure`](crate::Node::failure).
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum NodeFailure {
    /// A task that the node needs has panicked.
    #[error("the task '{task}' has panicked: {message}")]
    TaskPanicked {
        /// The name of the task.
        task: &'static str,
        /// The message of the panic.
        message: String,
    },
    /// A task that the node needs has ended, for instance because the transport was closed.
    #[error("the task '{task}' has ended")]
    TaskEnded {
        /// The name of the task.
        task: &'static str,
    },
    /// The store will never accept a write again, as another node has taken it over.
    #[error(transparent)]
    Store(Arc<StoreError>),
}

/// The text of a panic.
pub(super) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    text.or(formatted).unwrap_or("no message").to_owned()
}

/// Why a node has not joined. It tries again while it runs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// No other node is known.
    #[error("no bootstrap node is known, and none was found in the local network")]
    NoBootstrapNodes,
    /// No known node could be used.
    #[error("{}", describe_attempt(.bootstrap, *.lookup))]
    Unreachable {
        /// The errors of the bootstrap nodes.
        bootstrap: Vec<PeerError>,
        /// The error of the first lookup; `None` if the node had no contact to ask.
        lookup: Option<QueryError>,
    },
    /// The bootstrap nodes have refused this node for its secret or for its address.
    #[error("this node is not admitted: {0}")]
    Refused(kad_net::admission::AdmissionError),
    /// No node of the Mainline DHT has answered; with the entry points, or why their names cannot
    /// be resolved.
    #[error(
        "the Mainline DHT does not answer ({0}); check that this network allows outgoing UDP and \
         that its DNS is not filtered"
    )]
    MainlineUnreachable(String),
    /// The Mainline DHT has answered, but no peer was reached within 30 seconds.
    #[error("no member was reached through the Mainline DHT")]
    NoMemberFound,
    /// The node has stopped, or is about to.
    #[error("the node has stopped")]
    Stopped,
}

impl JoinError {
    /// The error of a bootstrap node that explains the failure best. An answer, such as a refusal or
    /// another id, comes before a missing answer.
    #[must_use]
    pub fn main_cause(&self) -> Option<&PeerError> {
        match self {
            Self::Unreachable { bootstrap, .. } => bootstrap
                .iter()
                .max_by_key(|error| error.kind.specificity()),
            _ => None,
        }
    }
}

/// Addresses that are listed for each reason; further ones are counted.
const MAX_LISTED: usize = 4;

/// Lists the addresses that have failed for the same reason together: `a, b: no answer`.
fn describe_attempt(bootstrap: &[PeerError], lookup: Option<QueryError>) -> String {
    let mut groups: Vec<(String, Vec<String>)> = Vec::new();
    for error in bootstrap {
        let reason = ErrorChain(&error.kind).to_string();
        let address = error.address();
        match groups.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, addresses)) if addresses.contains(&address) => {}
            Some((_, addresses)) => addresses.push(address),
            None => groups.push((reason, vec![address])),
        }
    }
    let mut parts = Vec::new();
    for (reason, addresses) in groups {
        let listed = addresses[..addresses.len().min(MAX_LISTED)].join(", ");
        parts.push(match addresses.len().saturating_sub(MAX_LISTED) {
            0 => format!("{listed}: {reason}"),
            more => format!("{listed} and {more} more: {reason}"),
        });
    }
    parts.extend(lookup.map(|error| format!("joining through the known nodes failed: {error}")));
    parts.join("; ")
}

/// The state of a record in the message of a conflict.
fn describe_version(version: Option<u64>) -> String {
    match version {
        None => "the record does not exist".to_owned(),
        Some(version) => format!("the record has version {version}"),
    }
}

#[cfg(test)]
mod tests {
    use std::{io, iter};

    use super::*;
    use crate::peers::PeerErrorKind::{self, ThisNode, Timeout};

    fn message(errors: &[(&str, PeerErrorKind)], lookup: Option<QueryError>) -> String {
        let bootstrap = errors.iter().map(|(peer, kind)| PeerError {
            peer: peer.parse().unwrap(),
            kind: kind.clone(),
        });
        let bootstrap = bootstrap.collect();
        JoinError::Unreachable { bootstrap, lookup }.to_string()
    }

    #[test]
    fn an_error_does_not_print_its_source() {
        let error = NodeError::from(StoreError::from(io::Error::other("unplugged")));

        let chain = iter::successors(Some(&error as &dyn Error), |&error| error.source());
        let messages: Vec<String> = chain.map(ToString::to_string).collect();

        let expected = "the local store failed: the store cannot access the disk: unplugged";
        assert_eq!(messages.join(": "), expected);
        assert_eq!(ErrorChain(&error).to_string(), expected);
    }

    #[test]
    fn addresses_with_the_same_reason_are_grouped() {
        let mixed = [
            ("192.0.2.7:4000", Timeout),
            ("192.0.2.8:4000", ThisNode),
            ("[2001:db8::7]:4000", Timeout),
            ("192.0.2.7:4000", Timeout),
        ];
        assert_eq!(
            message(&mixed, None),
            format!("192.0.2.7:4000, [2001:db8::7]:4000: {Timeout}; 192.0.2.8:4000: {ThisNode}")
        );
        let many = ["a:1", "b:1", "c:1", "d:1", "e:1"].map(|peer| (peer, Timeout));
        assert_eq!(
            message(&many, None),
            format!("a:1, b:1, c:1, d:1 and 1 more: {Timeout}")
        );
        let lookup = QueryError::Unanswered;
        assert_eq!(
            message(&[], Some(lookup)),
            format!("joining through the known nodes failed: {lookup}")
        );
    }
}
