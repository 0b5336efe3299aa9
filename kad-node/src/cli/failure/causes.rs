//! Turns the errors of the library into failures, with the flags and commands that help.

use std::io;
use std::sync::Arc;

use kad_core::ErrorChain;

use super::{EXIT_USAGE, Failure};
use crate::api::types::{Code, Problem};
use crate::files::GetFileError;
use crate::files::directory::{DirectoryError, ExtractError, PackError};
use crate::identity::KeyFileError;
use crate::local_store::{DenyFileError, StoreError};
use crate::members::AdoptionError;
use crate::{JoinError, NodeError, SpawnError};

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Self {
        Problem::from(error).into()
    }
}

impl From<JoinError> for Failure {
    fn from(error: JoinError) -> Self {
        let failure = match error {
            JoinError::NoBootstrapNodes => Self::new(
                Code::NoPeers,
                "no node is running, and no bootstrap node is known",
            )
            .with_hint(
                "start a node with 'kad-node run', or name the directory of a running node with \
                 --data DIR",
            )
            .with_hint(
                "or join a network with --bootstrap HOST:PORT, KAD_BOOTSTRAP, --mdns or --mainline",
            ),
            JoinError::Unreachable { .. } => Problem {
                detail: format!("no bootstrap node can be used: {error}"),
                ..error.into()
            }
            .into(),
            _ => Problem::from(error).into(),
        };
        failure.with_status(EXIT_USAGE)
    }
}

impl From<SpawnError> for Failure {
    fn from(error: SpawnError) -> Self {
        if let SpawnError::Store(
            error @ (StoreError::ObsoleteFormat
            | StoreError::NewerFormat { .. }
            | StoreError::MissingDatabase { .. }
            | StoreError::MissingBodies { .. }
            | StoreError::ForeignBodies { .. }),
        ) = error
        {
            return error.into();
        }

        if let SpawnError::NoNetworkName = error {
            return Self::usage(&error)
                .with_hint("give all nodes and commands the same name, as in --network shop");
        }
        if let SpawnError::NoSecret = error {
            return Self::usage(&error)
                .with_hint("give all nodes the same KAD_NETWORK_SECRET or --network-secret-file")
                .with_hint("to let anybody join and write, give --network-kind open")
                .with_hint("if peers arrive with their own addresses, set KAD_BEHIND_PROXY=0");
        }
        if let SpawnError::NoNetworkKind(_) = error {
            return Self::usage(&error)
                .with_hint("for your own servers, give each --network-kind cluster and the same --network-secret-file")
                .with_hint("to let anybody join and write, give --network-kind open")
                .with_hint("to stay in the local network, give --listen the machine's private address");
        }
        if let SpawnError::SystemPort(_) = error {
            return Self::usage(&error)
                .with_hint("give a port from 1024 on, as in --listen 0.0.0.0:4000")
                .with_hint("in a private network, listen at the machine's private address")
                .with_hint(
                    "if you trust all peers, give every node --allow-private-addresses, and every \
                     node with such a port --mode server",
                );
        }

        let hint = match &error {
            SpawnError::Conversion(_) => {
                "; no record is lost: make space on the disk, or mend the store, and start the node \
                 again"
            }
            SpawnError::MissingStore { file: None, .. } => {
                "; to change to this database, fill it with 'kad-node admin store copy'"
            }
            SpawnError::InUse { .. } => "; give another directory with --data",
            SpawnError::Bind(_) => "; give another address with --listen (port 0 is any free port)",
            SpawnError::Store(StoreError::OtherNode { .. } | StoreError::OtherNetwork { .. }) => {
                "; or start once with --reassign-store"
            }
            SpawnError::Application(cause) => match cause.downcast_ref() {
                Some(AdoptionError::OtherMember { .. }) => {
                    "; give another directory with --data, or start once with --reassign-store"
                }
                Some(AdoptionError::NeedsMembership { .. }) => {
                    "; give that file with --join, or use an empty store"
                }
                _ => "",
            },
            SpawnError::Store(StoreError::Corrupt { .. }) => {
                "; restore it from a backup; or, to fetch the replicas of other nodes, give another \
                 directory with --data, or move records.redb and records.redb.bodies away and create the \
                 empty file start-empty in their place"
            }
            SpawnError::Store(_) => "; move it away, or give another directory with --data",
            SpawnError::Data { source, .. } | SpawnError::Records { source, .. } => io_hint(source),
            SpawnError::Key(
                KeyFileError::Unwritable { source, .. } | KeyFileError::Unreadable { source, .. },
            ) => io_hint(source),
            // The error has its own hint.
            SpawnError::Key(KeyFileError::Empty { .. }) => "",
            SpawnError::Key(_) => {
                "; restore it from a backup, as a new key would give the node another id"
            }
            _ => "",
        };

        Self::usage(format!("{}{hint}", ErrorChain(&error)))
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        let usage = Self::usage(error.to_string());
        match &error {
            StoreError::NeedsBucket => Self::new(Code::Unavailable, &error).with_hint(
                "give its bucket with --object-store, or to 'admin store copy' with --from-object-store",
            ),
            StoreError::ObsoleteFormat => usage
                .with_hint(
                    "read the data with the version that wrote it, and store it in a new data \
                     directory (--data) or database",
                )
                .with_hint("to keep the node id, copy the file 'key' into the new directory"),
            StoreError::NewerFormat { .. } => usage.with_hint(
                "install the newer version again, or restore a backup from before the upgrade",
            ),
            StoreError::MissingBodies { marker, .. } => usage.with_hint(format!(
                "if the large records are lost, create the empty file {}, and its directory if \
                 necessary, to keep the pins and names",
                marker.display()
            )),
            StoreError::MissingDatabase { .. } | StoreError::ForeignBodies { .. } => usage,
            _ => Self::new(Code::Unavailable, ErrorChain(&error)),
        }
    }
}

/// The hint for an I/O error in the data directory.
fn io_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "; let this user read and write it, run the node as its owner, or give another \
             directory with --data"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
            "; make space there, or give another directory with --data"
        }
        io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => {
            "; the path names a file, so give a directory with --data"
        }
        _ => "; give another directory with --data",
    }
}

impl From<GetFileError> for Failure {
    fn from(error: GetFileError) -> Self {
        match error {
            GetFileError::TooLarge { .. } => {
                Self::new(Code::TooLarge, error).with_hint("raise the limit with --max-bytes")
            }
            GetFileError::DiskFull { .. } => Self::new(Code::LocalFile, error)
                .with_hint("make space there, or give another file with -o"),
            GetFileError::Target { .. } | GetFileError::Write(_) => {
                Self::new(Code::LocalFile, ErrorChain(&error))
                    .with_hint("give another file with -o")
            }
            _ => Problem::from(error).into(),
        }
    }
}

impl From<PackError> for Failure {
    fn from(error: PackError) -> Self {
        match error {
            PackError::Limit(_) | PackError::TooLarge => {
                Self::new(Code::TooLarge, error).with_hint("store its subdirectories one by one")
            }
            _ => Self::new(Code::LocalFile, error),
        }
    }
}

impl From<DirectoryError> for Failure {
    fn from(error: DirectoryError) -> Self {
        match error {
            DirectoryError::Read(error) => error
                .downcast()
                .unwrap_or_else(|error| Self::new(Code::Incomplete, ErrorChain(&error))),
            DirectoryError::NotADirectory => {
                Self::new(Code::WrongKind, error).with_hint("fetch a file with -o FILE")
            }
            _ => Problem::from(error).into(),
        }
    }
}

impl From<ExtractError> for Failure {
    fn from(error: ExtractError) -> Self {
        match error {
            ExtractError::Directory(error) => Arc::try_unwrap(error).map_or_else(
                |error| Self::new(Code::Incomplete, ErrorChain(&error)),
                Self::from,
            ),
            ExtractError::NotFound(_) => Self::new(Code::NoSuchEntry, error)
                .with_hint("'kad-node file ls' lists the entries"),
            _ => {
                Self::new(Code::LocalFile, error).with_hint("give another directory with --extract")
            }
        }
    }
}

impl From<DenyFileError> for Failure {
    fn from(error: DenyFileError) -> Self {
        Self::new(Code::LocalFile, ErrorChain(&error))
    }
}

#[cfg(test)]
mod tests {
    use crate::ReplicaCount;

    use super::*;
    use crate::cli::failure::EXIT_FAILURE;

    #[test]
    fn each_cause_is_named_once() {
        let io = io::Error::other("the cable is out");
        let error = SpawnError::Data {
            path: "/data".into(),
            source: io,
        };
        assert_eq!(
            ErrorChain(&error).to_string(),
            "the data directory /data cannot be used: the cable is out"
        );
    }

    #[test]
    fn an_unusable_file_is_named_with_advice_that_fits_the_reason() {
        let records = Failure::from(SpawnError::Records {
            path: "/data/records.redb".into(),
            source: io::ErrorKind::PermissionDenied.into(),
        });
        assert!(
            records.to_string().contains("/data/records.redb"),
            "{records:?}"
        );
        assert!(
            records.to_string().contains("run the node as its owner"),
            "{records:?}"
        );
        let key = Failure::from(SpawnError::Key(KeyFileError::Unwritable {
            path: "/data/key".into(),
            source: io::ErrorKind::StorageFull.into(),
        }));
        assert!(key.to_string().contains("make space there"), "{key:?}");
    }

    #[test]
    fn the_advice_for_a_damaged_file_is_a_backup() {
        let damaged = [
            SpawnError::Store(StoreError::Corrupt {
                what: "it is truncated".to_owned(),
            }),
            SpawnError::Key(KeyFileError::Malformed {
                path: "/data/key".into(),
            }),
        ];
        for error in damaged {
            let failure = Failure::from(error);
            assert!(failure.to_string().contains("from a backup"), "{failure:?}");
        }
    }

    #[test]
    fn errors_name_the_flag_that_helps() {
        let lost = Failure::from(JoinError::NoBootstrapNodes);
        assert_eq!(lost.status, EXIT_USAGE);
        assert!(lost.to_string().contains("--bootstrap"));
        let mut replicas = ReplicaCount::default();
        replicas.replicas = 1;
        replicas.replication_factor = 3;
        let few = Failure::from(NodeError::QuorumNotMet {
            stale: None,
            shortfall: replicas.check(None).unwrap_err(),
            replicas: Some(Box::new(replicas)),
        });
        assert_eq!(few.status, EXIT_FAILURE);
        assert_eq!(
            few.lines(),
            [
                "error: quorum not met: 1 of 2 acknowledgements",
                "hint: add nodes",
                "hint: or accept fewer nodes with --quorum 1"
            ]
        );
    }
}
