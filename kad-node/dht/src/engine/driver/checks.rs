//! Answers the two operations of a put that involve more than the store: the policy of the node
//! decides about records, and applications may need a lease.

use kad_core::driver::{Approval, Check};
use kad_core::limits::Source;
use kad_core::record::Slot;
use kad_core::{ErrorChain, Input, Record, StoreId, StoreReply};

use super::{Completion, Driver};
use crate::{Decision, NodeError, RecordOrigin};

impl Driver {
    /// Returns the reply, unless it needs the validator or the store and so arrives later.
    pub(super) fn check(&self, id: StoreId, record: Record, purpose: Check) -> Option<StoreReply> {
        let policy = &self.parts.rpc.policy;
        let may_be_leased = purpose == Check::Lease && self.parts.reader.may_hold(record.key());
        if !policy.has_validator() && !policy.denied().has_record(&record) && !may_be_leased {
            return Some(StoreReply::Checked(Approval::Accepted { is_leased: false }));
        }

        let rpc = self.parts.rpc.clone();
        let reader = self.parts.reader.clone();
        let (origin, sender) = match purpose {
            Check::Read => (RecordOrigin::Local, Source::UNKNOWN),
            Check::Write | Check::Lease => (RecordOrigin::Application, Source::UNKNOWN),
            Check::Client(client) => (RecordOrigin::Client, client),
        };

        self.reply_later(id, async move {
            let slot = record.slot();
            let decision = rpc.policy.decide_within_quota(&record, origin, sender);
            let approval = match decision.await {
                Decision::Refuse(refusal) => Approval::Refused(refusal.to_string()),
                Decision::Later => Approval::Postponed,
                Decision::Accept if purpose == Check::Lease && reader.may_hold(slot.key) => {
                    let entry = rpc
                        .environment
                        .blocking(move || reader.entry(&slot))
                        .await??;
                    let is_leased = entry.is_some_and(|entry| entry.is_leased());
                    Approval::Accepted { is_leased }
                }
                Decision::Accept => Approval::Accepted { is_leased: false },
            };
            Ok(StoreReply::Checked(approval))
        });
        None
    }

    pub(super) fn end_lease(&self, id: StoreId, slot: Slot) {
        let storage = self.parts.storage.clone();
        self.reply_later(id, async move {
            storage.stop_republishing(vec![slot]).await?;
            Ok(StoreReply::LeaseEnded)
        });
    }

    /// Runs `work` in a task. The state machine limits its operations, and so these tasks.
    fn reply_later(
        &self,
        id: StoreId,
        work: impl Future<Output = Result<StoreReply, NodeError>> + Send + 'static,
    ) {
        let completions = self.completions.clone();
        crate::spans::spawn(async move {
            let reply = work.await.unwrap_or_else(|error| {
                tracing::debug!(error = %ErrorChain(&error), "a lease could not be read or ended");
                StoreReply::Failed
            });
            // The driver may have stopped.
            let _ = completions
                .send(Completion::Input(Input::Store { id, reply }))
                .await;
        });
    }
}
