//! Turns the errors of the library into problem documents (RFC 9457), each with its remedy.

use std::fmt;

use axum::Json;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use kad_core::quorum::Reason;
use kad_core::{ErrorChain, QueryError, RecordError};
use kad_net::admission::AdmissionError;
use kad_net::quic::QuicError;
use kad_store::StoreError;

use super::types::{Code, MissingReplicas, Problem, Replicas};
use crate::files::directory::DirectoryError;
use crate::files::pins::PinError;
use crate::files::{GetFileError, PutFileError};
use crate::pairs::PairsError;
use crate::peers::PeerErrorKind;
use crate::{JoinError, NodeError, ReplicaCount};

pub(super) const STORE_REMEDY: &str = "make space on its disk, or replace the disk";

const LOCAL_SPACE_REMEDY: &str = "raise --max-storage, make space on the disk, or delete data: \
    pairs with 'kad-node rm', files with 'kad-node file pin rm' and then 'kad-node file gc'";

/// The hint for an empty input that would replace a version with content.
pub(crate) const EMPTY_REMEDY: &str = "check the source, such as a disk that is not mounted; to store it \
    anyway, add --allow-empty (in the HTTP API: allow_empty=true)";

pub(super) const TOMBSTONES_REMEDY: &str =
    "'kad-node admin drop-tombstones --older-than AGE' frees the space of deleted pairs";

const TTL_REMEDY: &str = "give a shorter TTL with --ttl: at most 7 days by default";

impl Problem {
    /// A problem without a hint.
    #[must_use]
    pub fn new(code: Code, detail: impl fmt::Display) -> Self {
        Self {
            title: http_status(code)
                .canonical_reason()
                .unwrap_or_default()
                .to_owned(),
            status: code.status(),
            code,
            detail: detail.to_string(),
            hint: None,
            replicas: None,
            reference: None,
            may_spread: false,
            stale: None,
        }
    }

    /// Sets the hint.
    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self {
            hint: Some(hint.into()),
            ..self
        }
    }

    pub(super) fn invalid(detail: impl fmt::Display) -> Self {
        Self::new(Code::InvalidRequest, detail)
    }

    /// The code and the hint of a cause, with the text of the error that contains the cause.
    fn caused_by(cause: NodeError, detail: String) -> Self {
        Self {
            detail,
            ..cause.into()
        }
    }

    /// The problem of a batch or an import, if any of its parts has failed. The first part with the
    /// lowest status gives the code and the hint, so wrong input comes before a fault that may pass.
    pub(super) fn of_parts<'a>(
        failed: impl IntoIterator<Item = &'a Self, IntoIter: Clone>,
        has_written: bool,
        describe: impl FnOnce(&Self) -> String,
    ) -> Option<Self> {
        let mut failed = failed.into_iter();
        let main = failed.clone().min_by_key(|problem| problem.status)?;
        let may_spread = has_written || failed.any(|problem| problem.may_spread);

        // The status 429 tells a client that nothing was written.
        let code = match main.code {
            Code::RateLimited if may_spread => Code::QuorumNotMet,
            code => code,
        };
        Some(Self {
            hint: main.hint.clone(),
            may_spread,
            ..Self::new(code, describe(main))
        })
    }

    /// The problem of a write that has failed after its record was sent.
    fn unconfirmed(reason: &NodeError, detail: String) -> Self {
        let problem = match reason {
            // The status 429 tells a client that nothing was written.
            NodeError::RateLimited => {
                Self::new(Code::QuorumNotMet, detail).with_hint("write the record less often")
            }
            _ => Self::caused_by(reason.clone(), detail),
        };
        Self {
            may_spread: true,
            ..problem
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)
    }
}

impl std::error::Error for Problem {}

fn http_status(code: Code) -> StatusCode {
    StatusCode::from_u16(code.status()).expect("each code has a status of three digits")
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = http_status(self.code);
        let mut response = (
            status,
            [(CONTENT_TYPE, "application/problem+json")],
            Json(self),
        )
            .into_response();
        response.headers_mut().extend(match status {
            StatusCode::UNAUTHORIZED => {
                Some((WWW_AUTHENTICATE, HeaderValue::from_static("Bearer")))
            }
            StatusCode::TOO_MANY_REQUESTS => Some((RETRY_AFTER, 1.into())),
            StatusCode::SERVICE_UNAVAILABLE => Some((RETRY_AFTER, 5.into())),
            _ => None,
        });
        response
    }
}

pub(super) async fn unknown_route() -> Problem {
    Problem::new(Code::UnknownRoute, "no route has this path").with_hint(
        "the API lists its routes at /v1/openapi.json; a gateway serves /files/KEY/ and \
         /names/NAME/",
    )
}

pub(super) async fn unknown_method() -> Problem {
    Problem::new(Code::UnknownMethod, "the route does not have this method")
}

#[deny(
    clippy::wildcard_enum_match_arm,
    reason = "each variant needs its own code"
)]
impl From<NodeError> for Problem {
    fn from(error: NodeError) -> Self {
        let problem = |code| Self::new(code, ErrorChain(&error));
        match error {
            NodeError::Query(QueryError::NoContacts) => {
                problem(Code::NoPeers).with_hint("'kad-node status' says how to get peers")
            }
            NodeError::Query(QueryError::NoRoster) => problem(Code::NoPeers).with_hint(
                "'kad-node status' says what the node waits for; all nodes need the same --network-kind",
            ),
            NodeError::Query(QueryError::NoNetworkKind) => {
                problem(Code::NoPeers).with_hint(NO_KIND_REMEDY)
            }
            NodeError::Query(QueryError::OtherNetworkKind { .. }) => {
                problem(Code::NoPeers).with_hint(OTHER_KIND_REMEDY)
            }
            NodeError::Query(QueryError::TooMany | QueryError::StillJoining)
            | NodeError::NotLeased
            | NodeError::Undecided
            | NodeError::HandoverIncomplete(_)
            | NodeError::Stopped => problem(Code::Unavailable),
            NodeError::Query(QueryError::NotAdmitted) => problem(Code::NoAnswer).with_hint(
                "ask the operators of the peers about their secret, their bans and their rule for peers",
            ),
            NodeError::Query(QueryError::WrongClock) => {
                problem(Code::Unavailable).with_hint(remedy(Reason::Clock))
            }
            NodeError::Query(QueryError::Damaged) => {
                problem(Code::StoreFailed).with_hint(remedy(Reason::Damaged))
            }
            NodeError::Query(_) | NodeError::Peer(_) => problem(Code::NoAnswer)
                .with_hint("check this machine's connection, and that other nodes are running"),
            NodeError::Record(RecordError::BadKeyLength) => problem(Code::InvalidRequest),
            NodeError::Record(RecordError::TooLarge) | NodeError::Metadata(_) => problem(Code::TooLarge),
            NodeError::Record(RecordError::BadTtl) => {
                problem(Code::NetworkLimit).with_hint(TTL_REMEDY)
            }
            NodeError::TooManyBans(_) | NodeError::NoSecret | NodeError::Managed => problem(Code::Conflict),
            NodeError::TtlTooShort { .. } => problem(Code::NetworkLimit),
            NodeError::Record(RecordError::BadHorizon) => problem(Code::NetworkLimit)
                .with_hint("give a --horizon of at most 10y"),
            NodeError::Record(RecordError::InstanceTooLong) => problem(Code::InvalidRequest),
            NodeError::NothingToKeep => problem(Code::NotFound),
            NodeError::IncompleteList => problem(Code::QuorumNotMet)
                .with_hint("try again, or spread the entries over several keys"),
            NodeError::Denied(_) | NodeError::Record(RecordError::Denied) => problem(Code::Denied),
            NodeError::Record(_) => problem(Code::InvalidRecord),
            NodeError::QuorumNotMet {
                shortfall,
                ref replicas,
                ref stale,
            } => {
                let reason = shortfall.cause.map(|cause| cause.reason);
                let code = match reason {
                    None => Code::NetworkLimit,
                    Some(Reason::Full) => Code::NoSpace,
                    Some(_) => Code::QuorumNotMet,
                };

                let mut hint = reason.map_or("add nodes", remedy).to_owned();
                if shortfall.cause.is_some_and(|cause| {
                    cause.reason == Reason::Full && cause.kind == kad_core::Kind::KeyValue
                }) {
                    hint = format!("{hint}; among trusted nodes, {TOMBSTONES_REMEDY}");
                }

                // Suggest a lower `--quorum` only where it would help. File reads have no quorum,
                // because any one replica is enough.
                let reads_file = shortfall.is_read
                    && shortfall
                        .cause
                        .is_some_and(|cause| cause.kind == kad_core::Kind::Immutable);

                // A key-value put that reached no peer has skipped the local replica too. It
                // reports no acknowledgements, although a quorum of 1 is attainable.
                let skips_local = !shortfall.is_read
                    && shortfall.cause.is_some_and(|cause| {
                        cause.kind == kad_core::Kind::KeyValue
                            && cause.reason == Reason::Unreachable
                            && cause.is_unanimous
                    });
                let attainable = shortfall.received.max(usize::from(skips_local));

                // Do not suggest relying on a single subnet, which may be hostile.
                let is_one_subnet = shortfall.counts_subnets && attainable == 1;
                if stale.is_some() {
                    hint = format!("{hint}; or accept a value that may be outdated with --allow-stale");
                } else if attainable > 0 && !is_one_subnet && !reads_file && reason != Some(Reason::Clock)
                {
                    hint = format!("{hint}; or accept fewer nodes with --quorum {attainable}");
                }

                let made = |&count: &ReplicaCount| Replicas {
                    warning: None,
                    ..count.into()
                };
                Self {
                    replicas: replicas.as_deref().map(made).map(Box::new),
                    ..problem(code).with_hint(hint)
                }
            }
            NodeError::StoreFull => problem(Code::NoSpace).with_hint(LOCAL_SPACE_REMEDY),
            NodeError::Conflict { .. } => problem(Code::VersionConflict),
            NodeError::RateLimited => problem(Code::RateLimited),
            NodeError::Unconfirmed(ref reason) => {
                Self::unconfirmed(reason, ErrorChain(&error).to_string())
            }
            NodeError::NotRepublishable => {
                problem(Code::NotOwner).with_hint("give a TTL with --ttl")
            }
            NodeError::Panicked(_) => problem(Code::Internal),
            NodeError::Store(ref cause) if matches!(**cause, StoreError::Corrupt { .. }) => {
                problem(Code::StoreFailed).with_hint("check the disk; 'kad-node status' says more")
            }
            NodeError::Store(_) => problem(Code::StoreFailed).with_hint(STORE_REMEDY),
            _ => problem(Code::Internal),
        }
    }
}

impl From<PairsError> for Problem {
    fn from(error: PairsError) -> Self {
        match error {
            PairsError::Node(error) => Self::without_options(error),
            PairsError::Unanswered { .. } => {
                Self::new(Code::QuorumNotMet, error).with_hint(remedy(Reason::Unreachable))
            }
            PairsError::NotRepaired { .. } => Self::new(Code::Conflict, error)
                .with_hint("try again after the next repair, within an hour; a full node needs space for that first"),
            PairsError::UnknownNetworkKind => Self::new(Code::QuorumNotMet, error)
                .with_hint("check that the bootstrap nodes are running, or give --network-kind"),
            PairsError::NotACluster => Self::new(Code::Conflict, error)
                .with_hint("in an open network, a tombstone expires after the maximum TTL"),
            _ => Self::new(Code::Internal, error),
        }
    }
}

impl Problem {
    /// The problem of an operation that takes neither `--quorum` nor `--allow-stale`.
    pub(super) fn without_options(error: NodeError) -> Self {
        match error {
            NodeError::QuorumNotMet { shortfall, .. } if let Some(cause) = shortfall.cause => {
                Self::from(error).with_hint(remedy(cause.reason))
            }
            _ => error.into(),
        }
    }
}

impl From<JoinError> for Problem {
    fn from(error: JoinError) -> Self {
        Self::new(Code::NoPeers, &error).with_hint(join_remedy(&error))
    }
}

pub(super) fn join_remedy(error: &JoinError) -> &'static str {
    match error {
        JoinError::NoBootstrapNodes => {
            "give --bootstrap HOST:PORT, or find members with --mainline"
        }
        JoinError::Unreachable {
            lookup: Some(QueryError::NotAdmitted),
            ..
        } => REFUSED_REMEDY,
        JoinError::Unreachable {
            lookup: Some(QueryError::OtherNetworkKind { .. }),
            ..
        } => OTHER_KIND_REMEDY,
        JoinError::Unreachable {
            lookup: Some(QueryError::NoNetworkKind),
            ..
        } => NO_KIND_REMEDY,
        JoinError::Refused(_) => SECRET_REMEDY,
        JoinError::Unreachable { .. } => error
            .main_cause()
            .map_or(SILENCE_REMEDY, |cause| peer_remedy(&cause.kind)),
        JoinError::MainlineUnreachable(_) => {
            "give a node of that DHT with --mainline-entry IP:PORT, or a member with --bootstrap \
             HOST:PORT"
        }
        JoinError::NoMemberFound => {
            "check that a member is running with --mainline and the same network, or give one with \
             --bootstrap HOST:PORT"
        }
        JoinError::Stopped => "start it again",
        _ => "'kad-node status' says what to do",
    }
}

const NO_KIND_REMEDY: &str = "for your own servers, give each --network-kind cluster and the same \
                              --network-secret-file; to let anybody join, give --network-kind open";

pub(super) const SECRET_REMEDY: &str =
    "give all nodes the same secret, with --network-secret-file FILE or in KAD_NETWORK_SECRET";

const OTHER_KIND_REMEDY: &str = "give the kind of the network with --network-kind";

const SILENCE_REMEDY: &str =
    "check that the bootstrap nodes are running, and that no firewall blocks UDP";

const REFUSED_REMEDY: &str = "ask its operator about its secret, its bans and its rule for peers; a \
                              network of members admits only nodes that run with --join FILE";

/// The remedy for a bootstrap node that cannot be used. Only a missing answer suggests a firewall.
fn peer_remedy(kind: &PeerErrorKind) -> &'static str {
    match kind {
        PeerErrorKind::Unresolved(_) => "check the host name, or give an IP address",
        PeerErrorKind::NoUsableAddress | PeerErrorKind::LinkLocal => {
            "give a private or public address of that machine"
        }
        PeerErrorKind::OtherNode(_) => {
            "if that node has a new key, change or leave out the id in --bootstrap"
        }
        PeerErrorKind::ThisNode => "start a second node, or give another node with --bootstrap",
        PeerErrorKind::Transport(error) if !kind.is_unanswered() => {
            match (error.downcast_ref(), error.downcast_ref()) {
                (Some(QuicError::OtherNetwork), _) => {
                    "give its --network and parameters; a network of members admits only nodes that \
                 run with --join FILE"
                }
                (Some(QuicError::EarlierRelease), _) => {
                    "stop all nodes of the network, replace the program on each, and start them again"
                }
                (Some(QuicError::NoSocket), _) => {
                    "give an address in a family for which this node has a socket and a route"
                }
                (Some(QuicError::Admission(error)), _) | (_, Some(error)) => match error {
                    AdmissionError::Refused => REFUSED_REMEDY,
                    AdmissionError::OtherSecret | AdmissionError::PublicAddress => SECRET_REMEDY,
                    _ => "check this node's deny list, its bans and its rule for peers",
                },
                _ => "try again later, or give another node with --bootstrap",
            }
        }
        _ => SILENCE_REMEDY,
    }
}

#[deny(
    clippy::wildcard_enum_match_arm,
    reason = "each variant needs its own code"
)]
impl From<PutFileError> for Problem {
    fn from(error: PutFileError) -> Self {
        let detail = ErrorChain(&error).to_string();
        match error {
            PutFileError::Read(error) => error
                .downcast()
                .unwrap_or_else(|error| Self::invalid(ErrorChain(&error))),
            PutFileError::Chunk { source, .. }
            | PutFileError::Parity { source, .. }
            | PutFileError::Index { source, .. }
            | PutFileError::Extension { source, .. }
            | PutFileError::Pin(source) => Self::caused_by(source, detail),
            PutFileError::NoSpace { .. } => Self::new(Code::NoSpace, detail).with_hint(
                "raise --max-storage on the full nodes, make space on their disks, or run \
                 'kad-node file gc' there to delete what was unpinned; outside a network of members, \
                 unpinned chunks stay until they expire, by default within 24 hours; with --local, \
                 or outside a network of members, a pin also needs a full copy on this node",
            ),
            PutFileError::TtlTooLong => {
                Self::new(Code::NetworkLimit, detail).with_hint(TTL_REMEDY)
            }
            PutFileError::MaxValueTooSmall { .. } => Self::new(Code::NetworkLimit, detail),
            PutFileError::Lost { .. } => Self::new(Code::QuorumNotMet, detail),
            PutFileError::TooLarge => Self::new(Code::TooLarge, detail),
            _ => Self::new(Code::Internal, detail),
        }
    }
}

#[deny(
    clippy::wildcard_enum_match_arm,
    reason = "each variant needs its own code"
)]
impl From<GetFileError> for Problem {
    fn from(error: GetFileError) -> Self {
        use GetFileError as Error;
        let detail = ErrorChain(&error).to_string();
        match error {
            Error::NotFound { .. } => Self::new(Code::NotFound, detail),
            Error::Lookup { source, key, .. } if source.is_cut_off() => Self::caused_by(
                source,
                format!("this node does not have {key}, and has no peers to ask"),
            ),
            Error::Lookup { source, .. } => Self::caused_by(source, detail),
            Error::MissingChunk { .. }
            | Error::NoHolder { .. }
            | Error::MissingIndex { .. }
            | Error::LostStripe { .. } => Self::new(Code::Incomplete, detail)
                .with_hint("start the nodes that hold or pin the file"),
            Error::Encrypted | Error::WrongSecret | Error::NotEncrypted => {
                Self::new(Code::WrongSecret, detail)
            }
            Error::NotPinned { .. } => Self::new(Code::Incomplete, detail),
            Error::PinLimit { .. } => {
                Self::new(Code::NoSpace, detail).with_hint(LOCAL_SPACE_REMEDY)
            }
            Error::BadParity { .. }
            | Error::Forged { .. }
            | Error::WrongChunk { .. }
            | Error::NoIndex { .. }
            | Error::BadIndex { .. }
            | Error::MaxValueTooSmall => Self::new(Code::Malformed, detail),
            Error::TooLarge { .. } => Self::new(Code::TooLarge, detail),
            Error::DiskFull { .. } => Self::new(Code::NoSpace, detail),
            Error::Write(_) | Error::Target { .. } => Self::new(Code::Internal, detail),
            _ => Self::new(Code::Internal, detail),
        }
    }
}

impl From<DirectoryError> for Problem {
    fn from(error: DirectoryError) -> Self {
        match error {
            DirectoryError::Read(error) => match error.downcast::<GetFileError>() {
                Ok(error) => error.into(),
                Err(error) => error
                    .downcast()
                    .unwrap_or_else(|error| Self::new(Code::Incomplete, ErrorChain(&error))),
            },
            DirectoryError::NotADirectory => Self::new(Code::WrongKind, error),
            _ => Self::new(Code::Malformed, error),
        }
    }
}

#[deny(
    clippy::wildcard_enum_match_arm,
    reason = "each variant needs its own code"
)]
impl From<PinError> for Problem {
    fn from(error: PinError) -> Self {
        match error {
            PinError::LabelTooLong | PinError::Keep => Self::invalid(error),
            PinError::NotAMirror(_) => Self::new(Code::Conflict, error)
                .with_hint("leave out --keep, or give it to 'kad-node file put'"),
            PinError::NotPinned => {
                Self::new(Code::NotPinned, error).with_hint("'kad-node file pin ls' lists the pins")
            }
            PinError::CurrentVersion(ref name) => Self::new(Code::Conflict, &error)
                .with_hint(format!("'kad-node file pin rm {name}' removes all versions")),
            PinError::UnknownName(ref name) if name.owner().is_none() => Self::new(Code::NotFound, &error)
                .with_hint(format!("a name of another node is {name}@OWNER_ID")),
            PinError::UnknownName(_) => Self::new(Code::NotFound, error),
            PinError::UnknownSharedName(_) => Self::new(Code::NotFound, error)
                .with_hint("'kad-node file pin ls' lists the names, and with --removed the removed names"),
            PinError::NotAName(_) => Self::new(Code::WrongKind, error)
                .with_hint("use another name, or 'kad-node record get' to read the record"),
            PinError::OtherSecret(_) => Self::new(Code::WrongSecret, error).with_hint(
                "give the saved secret with --secret-file, or in the header Kad-Secret; for \
                 another secret or none, use another name",
            ),
            PinError::UnknownSecret { ref name, .. } => Self::new(Code::Incomplete, ErrorChain(&error)).with_hint(format!(
                "start the nodes that hold it; if it is lost for good, use another name, or remove \
                 all versions with 'kad-node file pin rm {name}'"
            )),
            PinError::NotOwner(_) => Self::new(Code::NotOwner, error),
            PinError::OtherOwner(_) => Self::new(Code::NotOwner, error).with_hint(
                "run the command on that member; if it was revoked, give the authority's key with \
                 --authority FILE",
            ),
            PinError::Ambiguous(_) => {
                Self::new(Code::Conflict, error).with_hint("give the name with its owner")
            }
            PinError::Owner(error) => error.into(),
            PinError::Empty(_) => Self::new(Code::Conflict, error).with_hint(EMPTY_REMEDY),
            PinError::NotRevoked(_) => Self::new(Code::Conflict, error)
                .with_hint("revoke a stolen member first, with 'kad-node member revoke --force'"),
            PinError::UnknownTime => Self::new(Code::Conflict, error)
                .with_hint("give a past time in UTC, on a member that was online then"),
            PinError::TooMany => Self::new(Code::NoSpace, error).with_hint(
                "give this member a new key: revoke it, and run 'kad-node member add --inherit'",
            ),
            PinError::MayLackPins => Self::new(Code::Conflict, error).with_hint(
                "'kad-node status' says why: no other member answers, a pinned file is unreadable, or the \
                 disk has no space for new pins; --force may delete the last replica of a pinned chunk",
            ),
            PinError::Unconfirmed { ref file, ref source } | PinError::NotShared { ref file, ref source } => {
                Self {
                    reference: Some(file.reveal().as_str().into()),
                    ..Self::caused_by(source.clone(), ErrorChain(&error).to_string())
                }
            }
            PinError::Put(error) => error.into(),
            PinError::Get(error) => error.into(),
            PinError::Incomplete(error) => Self::from(error).with_hint(
                "the node keeps trying; start the nodes that hold the file, or run 'kad-node file pin \
                 rm KEY'",
            ),
            PinError::Node(error) => Self::without_options(error),
_ => Self::new(Code::Internal, error),
        }
    }
}

impl From<ReplicaCount> for Replicas {
    fn from(count: ReplicaCount) -> Self {
        let ReplicaCount {
            replicas,
            replication_factor,
            subnets,
            full,
            key_full,
            failing,
            refusing,
            unreachable,
            ..
        } = count;
        let missing = count.is_degraded().then_some(MissingReplicas {
            full,
            key_full,
            failing,
            refusing,
            unreachable,
        });
        let hint = count
            .cause
            .map_or("add nodes", |cause| remedy(cause.reason));
        let warning = missing
            .is_some()
            .then(|| format!("stored with only {count}; {hint}"));
        Self {
            replicas,
            replication_factor,
            subnets,
            pending: count.pending,
            missing,
            warning,
        }
    }
}

/// What to do about nodes that have not voted for this reason.
const fn remedy(reason: Reason) -> &'static str {
    match reason {
        Reason::Full => {
            "raise --max-storage on the full nodes, make space on their disks, or add a node"
        }
        Reason::KeyFull => {
            "spread the entries over several keys, or try again when entries have expired"
        }
        Reason::Damaged => {
            "start all nodes, and check their disks; if no node has the record, write it again, or run \
             'kad-node admin drop-damaged' where 'kad-node status' lists damaged records"
        }
        Reason::Failing => "try again, or see 'kad-node status' on the failing nodes",
        Reason::Unreachable => {
            "check this machine's connection, and start the unreachable nodes; if the majority of a \
             cluster is gone for good, run 'kad-node admin recover'"
        }
        Reason::CannotVote => {
            "try again; if this lasts, 'kad-node status' on these nodes says what they wait for"
        }
        Reason::Joining => "try again in a minute, and check that the older nodes are running",
        Reason::PeersLost => "check this machine's connection, and that its peers are running",
        Reason::NotJoined => "check that the bootstrap nodes are running",
        Reason::NotAdmitted => {
            "ask the operators of the peers about their bans and their rule for peers"
        }
        Reason::Clock => "check the clocks of this machine and of its peers with 'kad-node status'",
        Reason::NotACluster => "start all storing nodes with the same --network-kind",
        Reason::TtlTooLong => "give a shorter --ttl",
        Reason::Denied | Reason::Invalid => {
            "check the validators, record types and deny lists of the nodes"
        }
        Reason::UnknownKind | Reason::StoresNothing => "add nodes that store this kind of record",
        Reason::RateLimited => "write the record less often",
        Reason::NewerVersion => "read the record again",
        _ => "try again later",
    }
}
