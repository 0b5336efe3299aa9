//! The state of the members on one node, and its hooks in the DHT node.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use kad_core::record::Content;
use kad_core::{ErrorChain, QueryError, Record, RecordError, Rules, Verdict};
use kad_dht::diagnostics::{ApplicationProblem, HealthState};
use kad_dht::unstable::{Application, ClosedNetwork, Environment, HookFuture, StoreHooks};
use kad_dht::{Node, NodeError, SpawnError};
use kad_store::{Backend, Meta, Put, Store, StoreError};
use tokio::sync::Mutex;

use super::entries::Entries;
use super::join_file::JoinFile;
use super::membership::Membership;
use super::pin_list::PinList;
use super::shared_set::entry::revocation_in;
use super::shared_set::rows::SharedRows;
use super::shared_set::{gossip, purge};
use super::{adoption, upkeep};
use crate::AppNode;

/// A reason why a member is not healthy; see
/// [`Problem::downcast_ref`](kad_dht::diagnostics::HealthProblem::downcast_ref).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberProblem {
    /// The authority has revoked this member.
    #[error("this member was revoked, and the other members refuse it")]
    Revoked,
    /// No other member is known to have this node's latest pins, services and revocations.
    #[error("no other member has confirmed the list of pins and members")]
    NotShared,
}

impl From<MemberProblem> for ApplicationProblem {
    fn from(problem: MemberProblem) -> Self {
        let state = match problem {
            MemberProblem::Revoked => HealthState::Unhealthy,
            MemberProblem::NotShared => HealthState::Degraded,
        };
        kad_dht::unstable::problem(state, problem)
    }
}

/// The state of the members on one node.
pub(crate) struct State {
    /// `None` outside a network of members.
    pub(super) member: Option<Member>,
    pub(super) rows: SharedRows,
    /// Held while a member is added, so that two concurrent calls cannot give one name.
    pub(super) adding: Mutex<()>,
    environment: Environment,
}

/// What makes a node a member.
pub(super) struct Member {
    pub(super) file: JoinFile,
    pub(super) membership: Membership,
}

impl State {
    pub(crate) fn new(
        file: Option<&JoinFile>,
        pins: Arc<dyn PinList>,
        environment: &Environment,
    ) -> Self {
        let member = file.map(|file| Member {
            membership: file.membership(),
            file: file.clone(),
        });
        Self {
            member,
            rows: SharedRows::new(pins),
            adding: Mutex::default(),
            environment: environment.clone(),
        }
    }

    /// The settings of the node that result from its join file.
    pub(crate) fn closed_network(&self) -> Option<ClosedNetwork> {
        let Member { file, membership } = self.member.as_ref()?;
        Some(ClosedNetwork {
            id: file.network_id(),
            parameters: file.parameters,
            keypair: file.keypair().clone(),
            gate: membership.gate().clone(),
            replication_factor: file.replication_factor,
            stores: file.certificate().stores(),
            bootstrap: file.bootstrap.clone(),
            mainline_seed: file.mainline_seed,
        })
    }

    /// Records whether the node has compared the shared set with another member.
    pub(crate) fn set_current(&self, is_current: bool) {
        self.rows.is_current.store(is_current, Ordering::Release);
    }
}

impl StoreHooks for State {
    fn check_store(&self, backend: &dyn Backend, may_reassign: bool) -> Result<(), SpawnError> {
        let file = self.member.as_ref().map(|member| &member.file);
        adoption::check(backend, file, may_reassign)
    }

    fn on_open(&self, store: &mut Store, _: &Rules) -> Result<(), StoreError> {
        let Some(Member { file, membership }) = &self.member else {
            return Ok(());
        };
        store.set_time(self.environment.now());
        adoption::run(store, file, self.rows.pins())?;
        // A node has to start on a full disk.
        if let Err(error) = self.rows.apply_unread(store) {
            store.roll_back();
            tracing::warn!(error = %ErrorChain(&error), "entries that an earlier version could not read wait for the next start");
        }
        // The revocations apply before the transport accepts a connection.
        store
            .reader()
            .read_meta(|meta| Entries::load(meta, membership))?;
        Ok(())
    }

    /// A revocation takes effect before it is stored, as a member whose store fails still provides
    /// its services.
    fn on_received(&self, record: &Record) {
        if let Some(member) = &self.member
            && record.content() == Content::SHARED
            && let Some(revocation) = revocation_in(&record.value())
        {
            member.membership.revoke(revocation);
        }
    }

    /// The rows come first, as a full batch may be flushed in between, and repair fetches only a
    /// missing entry.
    fn before_put(&self, store: &mut Store, put: Put<'_>) -> Result<Option<Verdict>, StoreError> {
        let Some(Member { file, membership }) = &self.member else {
            return Ok(None);
        };
        if put.record.content() != Content::SHARED {
            return Ok(None);
        }
        let is_admitted = self.rows.admit(store, put.record, membership, file)?;
        Ok((!is_admitted).then_some(Verdict::Refused(RecordError::Denied)))
    }

    fn on_flushed(&self) {
        self.rows.report_changes();
    }

    fn may_delete(&self, _: &Meta<'_>) -> Result<bool, StoreError> {
        Ok(self.member.is_none() || self.rows.knows_all_pins())
    }
}

impl Application for State {
    fn name(&self) -> &'static str {
        "members"
    }

    fn run(&self, node: Node) -> BoxFuture<'static, ()> {
        let node = AppNode::attached(node);
        Box::pin(async move {
            let Some(member) = &node.members_state().member else {
                return pending().await;
            };
            tokio::select! {
                () = gossip::run(&node) => {}
                never = purge::run(&node) => match never {},
                never = upkeep::run(&node, &member.membership, &member.file) => match never {},
            }
        })
    }

    fn before_write<'a>(&'a self, node: &'a Node) -> HookFuture<'a, ()> {
        let node = AppNode::attached(node.clone());
        Box::pin(async move { node.shared().check_has_met_members().await })
    }

    fn has_caught_up<'a>(&'a self, node: &'a Node) -> HookFuture<'a, bool> {
        let node = AppNode::attached(node.clone());
        Box::pin(async move {
            if !node.members().is_isolated() {
                return Ok(true);
            }
            // The other members may all be clients, with which this node cannot compare.
            let is_alone = node.peers().contacts().await?.is_empty();
            Ok(is_alone && node.shared().check_has_met_members().await.is_ok())
        })
    }

    fn before_leave<'a>(&'a self, node: &'a Node) -> HookFuture<'a, ()> {
        let node = AppNode::attached(node.clone());
        Box::pin(async move {
            if node.is_member() && !node.shared().is_replicated().await? {
                return Err(NodeError::from(QueryError::Unanswered));
            }
            Ok(())
        })
    }

    fn before_health_check<'a>(
        &'a self,
        node: &'a Node,
    ) -> HookFuture<'a, Option<ApplicationProblem>> {
        let node = AppNode::attached(node.clone());
        Box::pin(async move {
            if node.members().is_revoked(node.id()) {
                return Ok(Some(MemberProblem::Revoked.into()));
            }
            if !node.is_member() {
                return Ok(None);
            }
            let is_shared =
                node.shared().synchronize().await? && node.shared().is_replicated().await?;
            Ok((!is_shared).then(|| MemberProblem::NotShared.into()))
        })
    }
}
