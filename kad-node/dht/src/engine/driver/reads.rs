//! Reads the store for the state machine, so that a slow or hanging store does not keep the node
//! from asking its peers.
//!
//! The state machine asks no peer before the local store has answered. So if the local read of an
//! immutable value is slow, the driver reports a failure, and the query goes on. If no peer has the
//! value, the driver repeats the query with the result of the slow read: a slow disk must not make
//! the only replica look absent. Neither must a failed read: if no peer has the record, the caller
//! gets the error of the store.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kad_core::outcome::{Finished, QueryStats};
use kad_core::protocol::CallAnswer;
use kad_core::record::Slot;
use kad_core::{
    Command, Contact, ErrorChain, Event, Input, Kind, QueryError, QueryId, Read, StoreId, StoreOp,
    StoreReply, UnixTime,
};
use kad_net::quic::NodeAddress;
use kad_store::StoreError;
use kad_store::answer::{self, Damage};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tracing::Span;

use super::{Completion, Driver};
use crate::environment::run_in_place;
use crate::error::{NodeError, panic_message};
use crate::spans;
use crate::storage::Storage;

/// Reads that run concurrently; further reads wait. The application shares tokio's 512 blocking
/// threads with them.
pub(super) const MAX_READS: usize = 64;

/// The time after which a read counts as slow.
const SLOW_READ: Duration = Duration::from_millis(500);

/// A read of the store.
pub(super) type Reading = BoxFuture<'static, Result<StoreReply, NodeError>>;

/// Takes the event that ends a query, or the error of its local read.
pub(crate) type Answer = oneshot::Sender<Result<Event<NodeAddress>, NodeError>>;

/// A running query of the application.
pub(super) struct Query {
    pub(super) answer: Answer,
    peer_answers: Option<mpsc::Sender<(Contact<NodeAddress>, CallAnswer)>>,
    /// The parent of the span that the state machine opens.
    span: Span,
    /// The command, if the query may go on without its local read.
    repeatable: Option<Command<NodeAddress>>,
    /// The local read without which the query has gone on.
    slow_read: Option<Reading>,
    /// The error with which the local read has failed.
    read_error: Option<NodeError>,
    /// Whether the query counts replicas. A damaged local replica is then simply not counted.
    is_count: bool,
}

impl Driver {
    pub(super) fn start_query(
        &mut self,
        command: Command<NodeAddress>,
        answer: Answer,
        peer_answers: Option<mpsc::Sender<(Contact<NodeAddress>, CallAnswer)>>,
        caller: &Span,
    ) {
        let span = spans::node_within(
            caller,
            self.parts.tasks.span(),
            self.parts.machine.local_id(),
        );
        let is_value = matches!(
            command,
            Command::Get {
                kind: Kind::Immutable,
                read: Read::First | Read::Large,
                ..
            }
        );
        let is_count = matches!(
            command,
            Command::Get {
                read: Read::CountReplicas,
                ..
            }
        );
        let repeatable = is_value.then(|| command.clone());
        self.run_query(
            command,
            Query {
                answer,
                peer_answers,
                span,
                repeatable,
                slow_read: None,
                read_error: None,
                is_count,
            },
        );
    }

    fn run_query(&mut self, mut command: Command<NodeAddress>, query: Query) {
        if let Command::Put { writer, .. } | Command::PutMany { writer, .. } = &mut command {
            writer.clock = Some(self.parts.rpc.environment.wall_clock());
        }

        let now = self.parts.clock.now();
        let start = || self.parts.machine.query(now, command, &mut self.outbox);
        let id = query.span.in_scope(start);
        self.queries.insert(id, query);
        self.drain(now);
    }

    /// Passes the last event of a query to its caller, unless the query has to be repeated.
    pub(super) fn end_query(&mut self, id: QueryId, event: Event<NodeAddress>) {
        let Some(mut query) = self.queries.remove(&id) else {
            return;
        };
        let is_missing = match &event {
            Event::Found(ended) => ended.result.iter().all(|found| found.holders.is_empty()),
            _ => false,
        };
        if is_missing
            && query.slow_read.is_some()
            && let Some(command) = query.repeatable.take()
        {
            return self.run_query(command, query);
        }
        let answer = match query.read_error {
            Some(error) if is_missing => Err(error),
            _ => Ok(event),
        };
        // The caller may have dropped the future.
        drop(query.answer.send(answer));
    }

    /// Passes the answer of a peer to the caller of a query. If the caller has too many unread
    /// answers, the query ends as incomplete.
    pub(super) fn on_answered(
        &mut self,
        id: QueryId,
        from: Contact<NodeAddress>,
        answer: CallAnswer,
    ) {
        let sender = self
            .queries
            .get(&id)
            .and_then(|query| query.peer_answers.as_ref());
        let is_empty = matches!(answer, CallAnswer::Nothing | CallAnswer::NoHandler);
        if is_empty || sender.is_none_or(|sender| sender.try_send((from, answer)).is_ok()) {
            return;
        }
        let now = self.parts.clock.now();
        self.parts
            .machine
            .handle(now, Input::Cancel { query: id }, &mut self.outbox);
        let ended = Finished {
            query: id,
            result: Err(QueryError::Incomplete),
            stats: QueryStats::default(),
        };
        self.end_query(id, Event::Closest(ended));
    }

    pub(super) fn on_slow_read(&mut self, query: QueryId, id: StoreId, reading: Reading) {
        if let Some(query) = self.queries.get_mut(&query) {
            query.slow_read = Some(reading);
        }
        let reply = StoreReply::Failed;
        self.feed(Input::Store { id, reply });
    }

    pub(super) fn on_failed_read(&mut self, query: QueryId, id: StoreId, error: NodeError) {
        let is_damage = matches!(&error, NodeError::Store(cause) if matches!(**cause, StoreError::Corrupt { .. }));
        if let Some(query) = self.queries.get_mut(&query)
            && !(query.is_count && is_damage)
        {
            query.read_error = Some(error);
        }
        let reply = StoreReply::Failed;
        self.feed(Input::Store { id, reply });
    }

    /// Answers an operation that only reads.
    pub(super) fn read(&mut self, id: StoreId, op: StoreOp, now: UnixTime) {
        let operation = match op {
            StoreOp::Get { operation, .. } => operation,
            _ => None,
        };
        let query = operation.and_then(|id| self.queries.get_mut(&id));
        let is_repeatable = query
            .as_ref()
            .is_some_and(|query| query.repeatable.is_some());
        let earlier = query.and_then(|query| query.slow_read.take());
        let done = move |result: Result<StoreReply, NodeError>| match (result, operation) {
            (Err(error), Some(query)) => Completion::FailedRead(query, id, error),
            (result, _) => Completion::Input(Input::Store {
                id,
                reply: result.unwrap_or(StoreReply::Failed),
            }),
        };
        let mut reading = earlier.unwrap_or_else(|| self.reading(op, now, is_repeatable));

        let completions = self.completions.clone();
        spans::spawn(async move {
            let completion = match operation {
                Some(query) if is_repeatable => match timeout(SLOW_READ, &mut reading).await {
                    Ok(result) => done(result),
                    Err(_) => Completion::SlowRead(query, id, in_background(reading)),
                },
                _ => done(reading.await),
            };
            // The driver may have stopped.
            let _ = completions.send(completion).await;
        });
    }

    /// A store read. It runs on a blocking thread, unless it gets a single record from an
    /// in-memory store.
    ///
    /// A slow read fails if the store is unresponsive, so that its query can ask the peers instead.
    /// A repeatable query asks the peers anyway, so its read fails only after a store call has
    /// timed out.
    fn reading(&self, op: StoreOp, now: UnixTime, is_repeatable: bool) -> Reading {
        let reader = self.parts.reader.clone();
        let storage = self.parts.storage.clone();
        let rules = self.parts.rpc.codec.rules().clone();
        let policy = self.parts.rpc.policy.clone();
        let signers = self.parts.signers.clone();
        let environment = self.parts.rpc.environment.clone();
        let on_damage = on_damage(storage.clone());

        let is_page = matches!(&op, StoreOp::Get { query, .. } if query.kind.has_subkeys());
        let is_short = storage.is_in_memory && !is_page && matches!(op, StoreOp::Get { .. });
        let for_application = matches!(
            op,
            StoreOp::Get {
                operation: Some(_),
                ..
            }
        );
        let validator = for_application.then(|| policy.clone());

        let limit = if is_page {
            &self.page_reads
        } else {
            &self.reads
        }
        .clone();
        let requester = self.requester;
        let read = async move {
            let permit = limit.acquire(requester).await;
            let read = move || {
                // The closure owns the permit, so a read counts against the limit until it really
                // ends, even if nothing waits for it any more.
                let _permit = permit;
                let reply = answer::read(&reader, &op, &signers, &rules, now, on_damage);
                reply.map(|reply| policy.filter_reply(reply))
            };
            if is_short {
                run_in_place(read)
            } else {
                environment.blocking(read).await
            }
        };

        // The timeout does not cancel the read. It only wakes this task to check on the store.
        let watched = async move {
            let mut read = pin!(read);
            loop {
                match timeout(SLOW_READ, &mut read).await {
                    Ok(Ok(Ok(reply))) => match validator {
                        Some(policy) => return Ok(policy.filter_local_read(reply).await),
                        None => return Ok(reply),
                    },
                    Ok(Ok(Err(error))) => {
                        let error = Arc::new(error);
                        storage.on_read_error(&error);
                        return Err(NodeError::Store(error));
                    }
                    Ok(Err(error)) => {
                        tracing::error!(error = %ErrorChain(&error), "the store could not be read");
                        return Err(error);
                    }
                    Err(_) if is_repeatable && !storage.has_timed_out() => {}
                    Err(_) if storage.is_unresponsive() => return Err(StoreError::Timeout.into()),
                    Err(_) => {}
                }
            }
        };
        let panicked =
            |panic: Box<dyn Any + Send>| Err(NodeError::Panicked(panic_message(&*panic)));
        let caught = AssertUnwindSafe(watched).catch_unwind();
        Box::pin(caught.map(move |result| result.unwrap_or_else(panicked)))
    }
}

/// Lets a read go on while nothing waits for it.
fn in_background(reading: Reading) -> Reading {
    let task = spans::spawn(reading);
    Box::pin(async { task.await.unwrap_or(Err(NodeError::Stopped)) })
}

/// Lets the writer flag unreadable records, so that they are fetched again. Records that only break
/// the network's rules are logged: the clock may be wrong, or the store may come from another network.
fn on_damage(storage: Arc<Storage>) -> impl FnMut(&Slot, Damage) + Send {
    move |slot, damage| match damage {
        Damage::Unreadable => storage.check_damage(),
        _ => tracing::error!(key = %slot.key, %damage, "a stored record is invalid; it is ignored"),
    }
}
