//! Reads the store for the state machine, so that a slow or hanging store does not keep the node
//! from asking its peers.
//!
//! The state machine asks no peer before the local store has answered. So if the local read of an
//! immutable value is slow, the driver reports a failure, and the query goes on. If no peer has the
//! value, the driver repeats the query with the result of the slow read: a slow disk must not make
//! the only copy look absent.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kad_core::raw::{
    CallAnswer, Command, Event, Finished, Input, QueryStats, Read, Slot, StoreId, StoreOp,
    StoreReply,
};
use kad_core::{Contact, Kind, QueryError, QueryId, UnixTime};
use kad_net::Transport;
use kad_store::answer::{self, Damage};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{Completion, Driver};
use crate::dht::storage::Storage;

/// Reads that run at once; further reads wait. The application shares tokio's 512 blocking threads
/// with them.
pub(super) const MAX_READS: usize = 64;

/// The time after which a read counts as slow.
const SLOW_READ: Duration = Duration::from_millis(500);

/// A running read of the store.
pub(super) type Reading = JoinHandle<StoreReply>;

/// A running query of the application.
pub(super) struct Query<A> {
    pub(super) answer: oneshot::Sender<Event<A>>,
    peer_answers: Option<mpsc::Sender<(Contact<A>, CallAnswer)>>,
    /// The command, if the query may go on without its local read.
    repeatable: Option<Command<A>>,
    /// The local read without which the query has gone on.
    slow_read: Option<Reading>,
}

impl<T: Transport> Driver<T> {
    pub(super) fn start_query(
        &mut self,
        command: Command<T::Address>,
        answer: oneshot::Sender<Event<T::Address>>,
        peer_answers: Option<mpsc::Sender<(Contact<T::Address>, CallAnswer)>>,
    ) {
        let is_value = matches!(
            command,
            Command::FindValue {
                kind: Kind::Immutable,
                read: Read::First | Read::Large,
                ..
            }
        );
        let repeatable = is_value.then(|| command.clone());
        self.run_query(
            command,
            Query {
                answer,
                peer_answers,
                repeatable,
                slow_read: None,
            },
        );
    }

    fn run_query(&mut self, command: Command<T::Address>, query: Query<T::Address>) {
        let now = self.parts.clock.now();
        let id = self.parts.machine.query(now, command, &mut self.outbox);
        self.queries.insert(id, query);
        self.drain(now, Some(id));
    }

    /// Passes the last event of a query to its caller, unless the query has to be repeated.
    pub(super) fn end_query(&mut self, id: QueryId, event: Event<T::Address>) {
        let Some(mut query) = self.queries.remove(&id) else {
            return;
        };
        let is_found = matches!(&event, Event::Found(ended) if ended.result.as_ref().is_ok_and(|found| !found.records.is_empty()));
        match query.repeatable.take() {
            Some(command) if query.slow_read.is_some() && !is_found => {
                // The remaining outputs do not belong to the repeated query.
                self.drain(self.parts.clock.now(), None);
                self.run_query(command, query);
            }
            // The caller may have dropped the future.
            _ => drop(query.answer.send(event)),
        }
    }

    /// Passes the answer of a peer to the caller of a query. If the caller has too many unread
    /// answers, the query ends as incomplete.
    pub(super) fn on_answered(
        &mut self,
        id: QueryId,
        from: Contact<T::Address>,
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

    /// Answers an operation that only reads. `started` is the query whose start has caused the
    /// operation.
    pub(super) fn read(
        &mut self,
        id: StoreId,
        op: StoreOp,
        now: UnixTime,
        started: Option<QueryId>,
    ) {
        let mut earlier = None;
        let mut repeatable = None;
        if let (StoreOp::Get { .. }, Some(query)) =
            (&op, started.and_then(|id| self.queries.get_mut(&id)))
        {
            earlier = query.slow_read.take();
            repeatable = started.filter(|_| query.repeatable.is_some());
        }
        let mut reading = earlier.unwrap_or_else(|| self.start_reading(op, now));
        let completions = self.completions.clone();
        tokio::spawn(async move {
            let done = |reply: Result<_, _>| {
                Completion::Input(Input::Store {
                    id,
                    reply: reply.unwrap_or(StoreReply::Failed),
                })
            };
            let completion = match repeatable {
                Some(query) => match timeout(SLOW_READ, &mut reading).await {
                    Ok(reply) => done(reply),
                    Err(_) => Completion::SlowRead(query, id, reading),
                },
                None => done(reading.await),
            };
            // The driver may have stopped.
            let _ = completions.send(completion).await;
        });
    }

    /// Reads on a blocking thread. The read fails if it panics, or if it is slow while the store is
    /// unresponsive.
    fn start_reading(&self, op: StoreOp, now: UnixTime) -> Reading {
        let reader = self.parts.reader.clone();
        let storage = self.parts.storage.clone();
        let rules = self.parts.rpc.codec.rules().clone();
        let policy = self.parts.rpc.policy.clone();
        let signers = self.parts.signers.clone();
        let environment = self.parts.rpc.environment.clone();
        let on_damage = on_damage(storage.clone());
        let is_page = matches!(&op, StoreOp::Get { query, .. } if query.kind.has_subkeys());
        let for_application = matches!(
            op,
            StoreOp::Get {
                for_application: true,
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
        let read = async move {
            let permit = limit.acquire_owned().await;
            environment
                .blocking(move || {
                    let _permit = permit;
                    let reply = answer::read(&reader, &op, &signers, &rules, now, on_damage);
                    reply.map(|reply| policy.filter_reply(reply))
                })
                .await
        };
        tokio::spawn(async move {
            let mut read = pin!(read);
            loop {
                match timeout(SLOW_READ, &mut read).await {
                    Ok(Ok(Ok(reply))) => match validator {
                        Some(policy) => return policy.filter_local_read(reply).await,
                        None => return reply,
                    },
                    Ok(Ok(Err(error))) => storage.on_read_error(error),
                    Ok(Err(error)) => tracing::error!(%error, "the store could not be read"),
                    Err(_) if storage.is_unresponsive() => {}
                    Err(_) => continue,
                }
                return StoreReply::Failed;
            }
        })
    }
}

/// Handles damaged records in the store: logs them, and removes unreadable ones, so that the next
/// comparison with other nodes fetches them again. Records that only break the network's rules
/// stay: the clock may be wrong, or the store may come from another network.
fn on_damage(storage: Arc<Storage>) -> impl FnMut(&Slot, Damage) + Send {
    move |slot, damage| {
        tracing::error!(key = %slot.key, %damage, "a stored record is damaged; it is ignored");
        if damage == Damage::Unreadable {
            storage.discard(*slot);
        }
    }
}
