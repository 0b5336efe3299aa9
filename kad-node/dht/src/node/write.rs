//! Passes writes to the state machine, which has all their steps (`kad_core::operation`).

use std::time::Duration;

use kad_core::operation::{Draft, PutOptions, Writer};
use kad_core::record::MAX_RECORD;
use kad_core::{Command, Kademlia, Kind, QueryError, Record, UnixTime, Verdict};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::{Node, Stored};
use crate::NodeError;
use crate::engine::driver::DriverCommand;

/// How often a shutdown checks for background writes. A bulk write ends without an event.
const BACKGROUND_CHECK_INTERVAL: Duration = Duration::from_millis(10);

impl Node {
    /// Writes one record.
    pub(super) async fn put_draft(
        &self,
        draft: Draft,
        options: PutOptions,
    ) -> Result<Stored, NodeError> {
        self.before_write(options).await?;

        let kind = draft.kind();
        let writer = self.writer();
        let command = Command::Put {
            draft,
            options,
            writer,
        };
        match self.inner.engine.query(command).await {
            Ok((query, written, stats)) => Ok(Stored::new(written, query, stats)),
            // The node may have sent the record before it stopped.
            Err(NodeError::Stopped) => {
                Err(self.write_error(NodeError::Stopped.unconfirmed(), kind))
            }
            Err(error) => Err(self.write_error(error, kind)),
        }
    }

    /// Lets the applications delay or refuse a write with the default quorum.
    pub(super) async fn before_write(&self, options: PutOptions) -> Result<(), NodeError> {
        if options.quorum.is_none() {
            for application in &self.inner.applications {
                application.before_write(self).await?;
            }
        }
        Ok(())
    }

    pub(super) fn writer(&self) -> Writer {
        Writer::new(self.inner.rules.clone(), self.inner.signers.clone())
    }

    /// The error of a write as the application gets it.
    pub(super) fn write_error(&self, error: NodeError, kind: Kind) -> NodeError {
        match error {
            // An immutable value replaces nothing, so it does not matter whether it still spreads.
            NodeError::Unconfirmed(reason) if kind == Kind::Immutable => {
                self.write_error(*reason, kind)
            }
            NodeError::Unconfirmed(reason) => self.write_error(*reason, kind).unconfirmed(),
            // A storing node always has its own verdict, unless its store is full or fails.
            NodeError::Query(QueryError::NoContacts) if self.is_storing() => {
                let storage = &self.inner.storage;
                if storage.stats().free_bytes < MAX_RECORD as u64 {
                    return NodeError::StoreFull;
                }
                storage.error().map_or(error, NodeError::Store)
            }
            error => error,
        }
    }

    /// Waits until no acknowledged write sends replicas any more, or the node has stopped.
    pub(super) async fn background_writes_ended(&self) {
        let engine = &self.inner.engine;
        while let Ok(true) = engine.inspect(Kademlia::has_background_writes).await {
            sleep(BACKGROUND_CHECK_INTERVAL).await;
        }
    }

    /// Leases a record without publishing it before `due`.
    pub(crate) async fn lease_record(
        &self,
        record: Record,
        due: UnixTime,
    ) -> Result<(), NodeError> {
        let (answer, verdict) = oneshot::channel();
        let command = DriverCommand::Lease {
            record,
            due,
            answer,
        };
        self.inner.engine.send(command).await?;
        check_leased(verdict.await.unwrap_or(Verdict::Failed))
    }
}

/// Checks the verdict of this node's own store.
fn check_leased(verdict: Verdict) -> Result<(), NodeError> {
    match verdict {
        Verdict::Stored | Verdict::Unchanged => Ok(()),
        Verdict::Full | Verdict::KeyFull => Err(NodeError::StoreFull),
        Verdict::Stale { current } | Verdict::Conflict { current } => Err(NodeError::Conflict {
            current: Some(current),
        }),
        Verdict::Refused(reason) => Err(NodeError::Record(reason)),
        // The other verdicts occur only for records of other nodes, or if the disk fails.
        _ => Err(NodeError::NotLeased),
    }
}
