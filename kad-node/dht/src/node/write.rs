//! Passes writes to the state machine, and converts their results.
//!
//! A put goes through these steps:
//!
//! 1. The `Put` future (`operations/put.rs`) collects the options. When it is first polled,
//!    `operations/dispatch.rs` prepares a `Draft`, the description of the record to write.
//! 2. `put_draft` sends the draft to the driver as a `Command::Put`.
//! 3. The state machine (`kad_core::operation`) builds the record, sends it to the replica set, and
//!    decides whether the quorum was met.
//! 4. Each holder commits the record in `storage/writer.rs` before acknowledging it.
//!
//! A record that this node republishes is said to be *leased*. The lease is saved with the record
//! in the local store, which the state machine polls for records that are due.

use std::time::Duration;

use kad_core::operation::{Draft, PutOptions, Writer};
use kad_core::record::MAX_RECORD;
use kad_core::{Command, Kademlia, Kind, QueryError, Record, UnixTime, Verdict};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::{Node, Stored};
use crate::NodeError;
use crate::engine::driver::DriverCommand;

/// How often a shutdown polls for background writes. It has to poll, because no event marks the end
/// of a bulk write.
const BACKGROUND_CHECK_INTERVAL: Duration = Duration::from_millis(10);

impl Node {
    /// Writes one record.
    pub(crate) async fn put_draft(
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

    /// Gives the applications a chance to delay or refuse a write, unless the caller has set an
    /// explicit quorum.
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

    /// Converts the error of a write into the error that the caller sees.
    pub(super) fn write_error(&self, error: NodeError, kind: Kind) -> NodeError {
        match error {
            // `Unconfirmed` warns that a failed write may still take effect. That is harmless for
            // an immutable value, which overwrites nothing, so return the underlying error.
            NodeError::Unconfirmed(reason) if kind == Kind::Immutable => {
                self.write_error(*reason, kind)
            }
            NodeError::Unconfirmed(reason) => self.write_error(*reason, kind).unconfirmed(),
            // A storing node can write to its own store even without peers. If it reports
            // `NoContacts`, the real cause is that its store is full or failing.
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

    /// Waits until all acknowledged writes have finished sending their remaining replicas, or the
    /// node has stopped.
    pub(super) async fn background_writes_ended(&self) {
        let engine = &self.inner.engine;
        while let Ok(true) = engine.inspect(Kademlia::has_background_writes).await {
            sleep(BACKGROUND_CHECK_INTERVAL).await;
        }
    }

    /// Stores a record locally and schedules it for republishing, starting at `due`.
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

/// Converts the local store's verdict on a leased record into a result.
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
