//! The spans and events of the feature `tracing`, all at the level DEBUG.
//!
//! Each command has a span, and so has each query that repairs or republishes. A span ends with one
//! event that has the quorum and the cost. Nothing here changes a decision, and nothing is allocated
//! or counted unless a subscriber wants the span.
//!
//! No value is logged. Keys and ids appear in their `Debug` form, which has eight hexadecimal digits:
//! a whole key would let a reader of the log fetch the record.
//!
//! Events enter their span, and do not just name it as their parent: the JSON format of
//! `tracing-subscriber` lists the entered spans only.

use alloc::collections::BTreeMap;
use core::fmt;

use tracing::{Span, debug, debug_span, field};

use super::Kademlia;
use crate::interface::outcome::QueryStats;
use crate::operation::PutErrorKind;
use crate::query::requests::RequestEnd;
use crate::query::{Query, Task};
use crate::quorum::{Reason, Summary};
use crate::replication::StoreReason;
use crate::slab::Handle;
use crate::{Address, Command, Contact, Event, NodeId, QueryId, RequestId};

/// The most nodes that one event lists as missing.
const MAX_LISTED: usize = 32;

/// The enabled spans of the running commands and queries, whose limits apply here too.
#[derive(Debug, Default)]
pub(super) struct Spans {
    commands: BTreeMap<QueryId, CommandSpan>,
    queries: BTreeMap<Handle, Span>,
}

#[derive(Debug)]
struct CommandSpan {
    span: Span,
    /// The votes on the latest write, or else on the latest read. In a batch: on the write with the
    /// fewest votes.
    summary: Option<Summary>,
}

impl<A: Address> Kademlia<A> {
    /// Calls `work` in the span of the command, the repair or the republishing that has caused a
    /// request. A driver can so attribute its own events, such as the error of a dial.
    ///
    /// Needs the feature `tracing`.
    pub fn in_span_of<T>(&self, request: RequestId, work: impl FnOnce() -> T) -> T {
        let request = self.requests.get(Handle::from_u64(request.0));
        match request.and_then(|request| self.span_of(request.query?)) {
            Some(span) => span.in_scope(work),
            None => work(),
        }
    }

    fn span_of(&self, query: Handle) -> Option<&Span> {
        self.spans.as_ref()?.queries.get(&query)
    }

    /// Opens the span of a command, as a child of the current span.
    pub(super) fn log_command(&mut self, id: QueryId, command: &Command<A>) {
        let span = command_span(id, command);
        if !span.is_disabled() {
            let summary = None;
            let spans = self.spans.get_or_insert_default();
            spans.commands.insert(id, CommandSpan { span, summary });
        }
    }

    /// Puts a new query into the span of its command, or into a span of its own.
    pub(super) fn log_query_start(&mut self, handle: Handle) {
        let query = &self.queries[handle];
        let span = match query.id {
            Some(id) => self.command_of(id).map(|command| command.span.clone()),
            None => own_span(query).filter(|span| !span.is_disabled()),
        };
        if let Some(span) = span {
            let spans = self.spans.get_or_insert_default();
            spans.queries.insert(handle, span);
        }
    }

    /// The command to which a query belongs. The puts of a batch have ids of their own.
    fn command_of(&mut self, id: QueryId) -> Option<&mut CommandSpan> {
        let commands = &mut self.spans.as_mut()?.commands;
        commands.get_mut(&self.operations.batch_of(id).unwrap_or(id))
    }

    /// Logs a request that the state machine has given up. The driver knows why other requests fail.
    pub(super) fn log_request_end(&self, query: Handle, peer: &Contact<A>, end: RequestEnd) {
        let problem = match end {
            RequestEnd::TimedOut => "has timed out",
            RequestEnd::Late => "is late, and the query continues without it",
            RequestEnd::UplinkStalled => "has timed out in the uplink of this node",
            RequestEnd::Invalid => "has got an invalid response",
            _ => return,
        };
        if let Some(span) = self.span_of(query) {
            let _entered = span.enter();
            debug!(peer = ?peer.id, address = ?peer.address, "a request {problem}");
        }
    }

    /// Keeps the votes of a query that is about to report its result, for the closing event of its
    /// command.
    pub(super) fn log_votes(&mut self, handle: Handle, has_ended: bool) {
        let Some(query) = self.span_of(handle).and_then(|_| self.queries.get(handle)) else {
            return;
        };
        let (Some(id), Some(new)) = (query.id, self.summarize(query, has_ended)) else {
            return;
        };

        let is_batch =
            self.operations.batch_of(id).is_some() || self.operations.batches.contains_key(&id);
        let Some(command) = self.command_of(id) else {
            return;
        };
        let keeps_old = command.summary.as_ref().is_some_and(|old| {
            old.is_write && (!new.is_write || is_batch && old.margin() <= new.margin())
        });
        if !keeps_old {
            command.summary = Some(new);
        }
    }

    /// The votes on a query. Without a quorum, they include the storing nodes that the query has not
    /// asked, because they had failed before.
    fn summarize(&self, query: &Query<A>, has_ended: bool) -> Option<Summary> {
        let mut summary = query.summarize(has_ended)?;
        if summary.margin() < 0 {
            for absent in self.absent_nodes() {
                let id = Some(absent.contact.id);
                if summary.missing.iter().all(|(listed, _)| *listed != id) {
                    summary.missing.push((id, Reason::Unreachable));
                }
            }
        }
        Some(summary)
    }

    /// Takes a query out of its span. A query of the node itself has its closing event here.
    pub(super) fn log_query_end(&mut self, handle: Handle) {
        if self.queries.get(handle).is_some_and(Query::is_awaited) {
            self.log_votes(handle, true);
        }
        let spans = self.spans.as_mut();
        let Some(span) = spans.and_then(|spans| spans.queries.remove(&handle)) else {
            return;
        };
        let Some(query) = self.queries.get(handle).filter(|query| query.id.is_none()) else {
            return;
        };

        let records = match &query.task {
            Task::AntiEntropy(task) => Some(task.transferred()),
            Task::Census(task) => Some(task.replicas().sent),
            Task::Publish(task) => task.republished().map(|done| done.records),
            _ => None,
        };
        let stats = QueryStats {
            elapsed: self.now.monotonic.since(query.started),
            ..query.stats
        };
        let summary = self.summarize(query, true);
        log_end(&span, None, records, None, summary.as_ref(), stats);
    }

    /// Closes the span of a command, if this event ends the command.
    pub(super) fn log_event(&mut self, event: &Event<A>) {
        let Some(spans) = &mut self.spans else {
            return;
        };
        let Some(ended) = event.ended() else {
            return;
        };
        let Some(CommandSpan { span, summary }) = spans.commands.remove(&ended.query) else {
            return;
        };

        let mut records = None;
        let mut failed = None;
        let mut error = event.error();
        let mut put_error = None;
        match event {
            Event::Found(ended) if let Ok(found) = &ended.result => {
                records = Some(found.records.len() as u64);
            }
            Event::Written(ended) => put_error = ended.result.as_ref().err(),
            Event::WrittenMany(ended) if let Ok(written) = &ended.result => {
                let mut errors = written.results.iter().filter_map(|put| put.as_ref().err());
                records = Some(written.results.len() as u64);
                failed = Some(errors.clone().count());
                put_error = errors.next();
            }
            _ => {}
        }
        if let Some(put_error) = put_error {
            error = Some(match put_error.kind {
                // The reason of a validator may quote the value.
                PutErrorKind::Denied(_) => &"this node refuses the record",
                _ => put_error,
            });
        }
        log_end(&span, error, records, failed, summary.as_ref(), ended.stats);
    }

    pub(super) fn log_cancel(&mut self, id: QueryId) {
        let spans = self.spans.as_mut();
        if let Some(command) = spans.and_then(|spans| spans.commands.remove(&id)) {
            let _entered = command.span.enter();
            debug!("the operation was cancelled");
        }
    }
}

fn command_span<A>(QueryId(id): QueryId, command: &Command<A>) -> Span {
    match command {
        Command::Get { key, kind, .. } => debug_span!("get", id, ?kind, ?key),
        Command::Put { draft, .. } if draft.value().is_none() => {
            debug_span!("delete", id, kind = ?draft.kind(), key = ?draft.slot().key)
        }
        Command::Put { draft, .. } => {
            debug_span!("put", id, kind = ?draft.kind(), key = ?draft.slot().key)
        }
        Command::Store { record, .. } => {
            debug_span!("put", id, kind = ?record.kind(), key = ?record.key())
        }
        Command::PutMany { .. } | Command::StoreMany { .. } => debug_span!("put_many", id),
        Command::ExtendTtl { .. } => debug_span!("extend_ttl", id),
        Command::FindNode { target: key }
        | Command::FindHolders { key }
        | Command::Trace { target: key } => debug_span!("lookup", id, ?key),
        Command::Locate { id: peer } => debug_span!("locate", id, ?peer),
        Command::Query { key, protocol, .. } => debug_span!("query", id, ?protocol, ?key),
        Command::Bootstrap { .. } => debug_span!("bootstrap", id),
        Command::Ping { contact } => debug_span!("ping", id, peer = ?contact.id),
        Command::QueryPeer { contact, .. } => debug_span!("find_node", id, peer = ?contact.id),
        Command::QuerySpace { contact } => debug_span!("space", id, peer = ?contact.id),
        Command::Forget { contact, .. } => debug_span!("forget", id, peer = ?contact.id),
        Command::Synchronize { contact } => debug_span!("synchronize", id, peer = ?contact.id),
        Command::CountReplicas { .. } => debug_span!("count_replicas", id),
    }
}

/// The span of a query that the node itself has started, if that query moves records.
fn own_span<A: Address>(query: &Query<A>) -> Option<Span> {
    Some(match &query.task {
        Task::AntiEntropy(_) => debug_span!("repair", phase = %"fetch"),
        Task::Copy(_) => debug_span!("repair", phase = %"copy"),
        Task::Census(_) => debug_span!("repair", phase = %"send"),
        Task::Publish(_) => debug_span!("republish"),
        Task::Store(task) if task.reason() == StoreReason::Republish => {
            debug_span!("republish", key = ?task.key())
        }
        Task::Store(task) => debug_span!("read_repair", key = ?task.key()),
        Task::FindValue(_) => debug_span!("read_repair", key = ?query.lookup.as_ref()?.target()),
        Task::FindNode(_)
        | Task::Call(_)
        | Task::Bootstrap(_)
        | Task::Single(_)
        | Task::IncomingOffer(_) => return None,
    })
}

/// The closing event of a span. `failed` counts the failed puts of a batch.
fn log_end(
    span: &Span,
    error: Option<&dyn fmt::Display>,
    records: Option<u64>,
    failed: Option<usize>,
    summary: Option<&Summary>,
    stats: QueryStats,
) {
    let quorum = |is_write| {
        let summary = summary.filter(|summary| summary.is_write == is_write);
        summary.map(|summary| summary.quorum)
    };
    let missing = summary.map(|summary| Missing(&summary.missing));
    let outcome = if error.is_some() { "failed" } else { "ended" };
    let _entered = span.enter();
    debug!(
        records,
        failed,
        n = summary.map(|summary| summary.replication_factor),
        w = quorum(true),
        r = quorum(false),
        votes = summary.map(|summary| summary.votes),
        missing = missing.filter(|missing| !missing.0.is_empty()).map(field::display),
        requests = stats.requests,
        failures = stats.failures,
        elapsed = ?stats.elapsed,
        error = error.map(field::display),
        "the operation has {outcome}"
    );
}

/// Displays as `[local: Full, 5f1c09aa: Unreachable]`.
struct Missing<'a>(&'a [(Option<NodeId>, Reason)]);

impl fmt::Display for Missing<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut list = f.debug_list();
        for (node, reason) in self.0.iter().take(MAX_LISTED) {
            match node {
                Some(id) => list.entry(&format_args!("{id:?}: {reason:?}")),
                None => list.entry(&format_args!("local: {reason:?}")),
            };
        }
        if self.0.len() > MAX_LISTED {
            return list.finish_non_exhaustive();
        }
        list.finish()
    }
}
