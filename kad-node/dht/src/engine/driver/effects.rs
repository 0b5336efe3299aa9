//! Executes the outputs of the state machine.

use std::time::Duration;

use kad_core::driver::Origin;
use kad_core::protocol::{FindValue, Response};
use kad_core::{
    Event, Input, Now, Output, Record, ReplyId, StoreId, StoreOp, StoreReply, UnixTime, Verdict,
};
use kad_net::quic::NodeAddress;
use kad_net::{Reply as _, Transport};
use kad_store::Store;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Completion, Driver, PendingReply};
use crate::engine::join_state::TableState;
use crate::peer::identify_at;
use crate::spans;

/// The minimum interval between dials to addresses that peers have for this node's id.
const OWN_ID_DIAL_INTERVAL: Duration = Duration::from_secs(60);

impl Driver {
    pub(super) fn drain(&mut self, now: Now) {
        while let Some(output) = self.outbox.pop() {
            match output {
                Output::Request { id, to, request } => self.request(id, to, request),
                Output::Cancel { id } => drop(self.requests.remove(&id)),
                Output::Response { reply_to, response } => self.respond(reply_to, response),
                Output::Store { id, op } => self.store(now, id, op),
                Output::Event(event) => self.emit(event),
                Output::Deadline(at) => self.deadline = self.parts.clock.at(at),
            }
        }
    }

    fn respond(&mut self, reply_to: ReplyId, mut response: Response<NodeAddress>) {
        for contact in response.contacts_mut().into_iter().flatten() {
            self.parts.rpc.transport.add_confirmed_addresses(contact);
        }
        let Some(PendingReply {
            reply,
            version,
            call,
            exchange,
        }) = self.replies.remove(&reply_to)
        else {
            return;
        };
        if let Some(exchange) = exchange {
            exchange.on_sent(&response);
        }
        let rpc = &self.parts.rpc;
        if let (Some((from, call)), Response::Called { closer, .. }) = (call, &mut response) {
            return rpc.answer_call(&from, call, std::mem::take(closer), reply, version);
        }
        let codec = rpc.codec.clone().in_version(version);
        let now = rpc.environment.now();
        spans::spawn(async move {
            let frame = codec.encode_response(now, &response);
            // A peer that reads slowly must not keep both the records and their frame in memory.
            drop(response);
            match frame {
                Ok(frame) => reply.send(frame).await,
                Err(error) => tracing::error!(%error, "a response could not be encoded"),
            }
        });
    }

    fn store(&mut self, now: Now, id: StoreId, op: StoreOp) {
        let reader = &self.parts.reader;
        let storage = &self.parts.storage;

        // Reply immediately if the answer is known without the store, or if the store's queue is
        // full. Otherwise the reply arrives later, when the operation completes.
        let immediate_reply = match op {
            StoreOp::Get { query, .. } if self.parts.rpc.policy.denies_key(query.key) => {
                Some(StoreReply::NOT_FOUND)
            }
            StoreOp::Get { query, .. } if !reader.may_hold(query.key) => Some(StoreReply::Found {
                found: Vec::new(),
                next: None,
                coverage: reader.coverage(query.key, query.kind, now.unix),
            }),
            StoreOp::Get { query, .. } if let Some(reply) = self.recent_reply(&query, now.unix) => {
                Some(reply)
            }
            // The state machine sends `Due` and `Expire` every minute. Avoid waking an idle store
            // when there is nothing to do.
            StoreOp::Due(_) if storage.stats().leased_bytes == 0 => {
                Some(StoreReply::Due(Vec::new()))
            }
            StoreOp::Expire { now, .. } if !storage.is_expiry_due(now) => {
                Some(StoreReply::Expired { more: false })
            }
            StoreOp::Put {
                entries,
                origin,
                latest_clock,
            } => {
                if let Some(recent) = &mut self.recent {
                    recent.on_put(&entries);
                }
                let is_queued = storage.put(entries, origin, latest_clock, self.on_written(id));
                (!is_queued).then_some(StoreReply::Failed)
            }
            StoreOp::ExtendTtl { values, source } => {
                let is_queued = storage.extend_ttl(values, source, self.on_written(id));
                (!is_queued).then_some(StoreReply::Failed)
            }
            StoreOp::Reschedule { values, due } => {
                let is_queued = storage.reschedule(values, due, self.on_written(id));
                (!is_queued).then_some(StoreReply::Failed)
            }
            StoreOp::Space { source } => {
                let is_queued = storage.space(source, self.on_written(id));
                (!is_queued).then_some(StoreReply::Failed)
            }
            StoreOp::Expire { now, limit } => {
                let is_queued = storage.expire(now, limit, self.on_written(id));
                (!is_queued).then_some(StoreReply::Failed)
            }
            // A standalone node is a new cluster at each start, so that it can join any cluster later.
            StoreOp::SaveRoster { .. } if self.parts.is_standalone => Some(StoreReply::RosterSaved),
            StoreOp::SaveRoster { state } => {
                let network = self.parts.rpc.codec.rules().network;
                let save = move |store: &mut Store| {
                    store.save_roster(network, &state)?;
                    Ok(StoreReply::RosterSaved)
                };
                (!storage.run(save, self.on_written(id))).then_some(StoreReply::Failed)
            }
            StoreOp::SetAside { records } => {
                let set_aside = move |store: &mut Store| store.set_aside_all(&records);
                (!storage.run(set_aside, self.on_written(id))).then_some(StoreReply::Failed)
            }
            StoreOp::LoadRoster => {
                let network = self.parts.rpc.codec.rules().network;
                let is_temporary = self.parts.is_temporary;
                let load = move |store: &mut Store| {
                    let mut reply = store.load_roster(network)?;
                    if let StoreReply::Roster { is_durable, .. } = &mut reply {
                        *is_durable &= !is_temporary;
                    }
                    Ok(reply)
                };
                (!storage.run(load, self.on_written(id))).then_some(StoreReply::Failed)
            }
            StoreOp::Check { record, purpose } => self.check(id, record, purpose),
            StoreOp::Release { slot, ended_by } => {
                let release = move |store: &mut Store| {
                    store
                        .release_lease(&slot, ended_by)
                        .map(|()| StoreReply::LeaseEnded)
                };
                (!storage.run(release, self.on_written(id))).then_some(StoreReply::Failed)
            }
            StoreOp::EndLease { slot } => return self.end_lease(id, slot),
            op => {
                self.read(id, op, now.unix);
                None
            }
        };

        if let Some(reply) = immediate_reply {
            let input = Input::Store { id, reply };
            self.parts.machine.handle(now, input, &mut self.outbox);
        }
    }

    /// The reply to a read from the cache, unless the validator has to see the record, or the store fails.
    fn recent_reply(&self, query: &FindValue, now: UnixTime) -> Option<StoreReply> {
        let policy = &self.parts.rpc.policy;
        let reply = self
            .recent
            .as_ref()?
            .answer(&self.parts.reader, query, now)?;
        let is_usable = !policy.has_validator() && self.parts.storage.error().is_none();
        is_usable.then(|| policy.filter_reply(reply))
    }

    /// Leases a record without publishing it.
    pub(super) fn lease(
        &mut self,
        record: Record,
        due: UnixTime,
        answer: oneshot::Sender<Verdict>,
    ) {
        let on_written = move |reply| {
            let verdict = match reply {
                StoreReply::Put(verdicts) => verdicts.first().copied(),
                _ => None,
            };
            // The caller may have dropped the future.
            let _ = answer.send(verdict.unwrap_or(Verdict::Failed));
        };
        let entries = vec![record.into()];
        let origin = Origin::Lease { due };
        // If the store's queue is full, `answer` is dropped, which the caller treats as a failure.
        let _ = self
            .parts
            .storage
            .put(entries, origin, UnixTime::NEVER, on_written);
    }

    /// Returns the callback with which the store's writer answers the state machine.
    fn on_written(&self, id: StoreId) -> impl FnOnce(StoreReply) + Send + use<> {
        let completions = self.completions.clone();
        move |reply| {
            let completion = Completion::Input(Input::Store { id, reply });
            // The driver may have stopped. The state machine limits its operations, and so these
            // tasks.
            if let Err(TrySendError::Full(completion)) = completions.try_send(completion) {
                tokio::spawn(async move { completions.send(completion).await.is_ok() });
            }
        }
    }

    fn emit(&mut self, event: Event<NodeAddress>) {
        if let Some(ended) = event.ended() {
            return self.end_query(ended.query, event);
        }

        match event {
            Event::Answered {
                query,
                from,
                answer,
            } => return self.on_answered(query, from, answer),
            Event::Joined { contacts } => {
                // A node joins again after a change of network, and to heal a partition.
                match self.parts.table_state.send_replace(TableState::Joined) {
                    TableState::Joined => tracing::debug!(contacts, "joined the network again"),
                    TableState::Empty | TableState::HasContacts => {
                        tracing::info!(contacts, "joined the network");
                    }
                }
            }
            Event::Isolated => {
                tracing::warn!("lost all contacts; trying to join again");
                self.parts.table_state.send_replace(TableState::Empty);
            }
            Event::ContactAdded(ref contact) => {
                tracing::debug!(id = %contact.id, address = %contact.address, "contact added");
                self.on_contact_added(contact);
                self.parts.recent_contacts.push(contact.clone());
                if *self.parts.table_state.borrow() == TableState::Empty {
                    self.parts.table_state.send_replace(TableState::HasContacts);
                }
            }
            Event::ClockSkewed { offset } => {
                let seconds = offset.unsigned_abs();
                let side = if offset > 0 { "ahead" } else { "behind" };
                tracing::warn!(
                    "this machine's clock is wrong: its contacts' clocks are {seconds} seconds \
                     {side}; set it, or records are refused, and expire too early or too late"
                );
            }
            Event::ClockRecovered => {
                tracing::info!("this machine's clock agrees with its contacts' clocks again");
            }
            Event::NetworkKindAdopted(kind) => {
                tracing::debug!(%kind, "a peer has named the kind of network");
                self.parts.network_kind.send_replace(kind);
            }
            Event::NetworkKindDiffers(peers) => {
                let own = *self.parts.network_kind.borrow();
                tracing::warn!(%own, %peers, "peers are set up for another kind of network; give all nodes the same kind");
            }
            Event::RosterChanged => self.log_roster(),
            Event::StoreRestored => {
                tracing::warn!(
                    "the store is older than peers have seen it, as after a restore; the node copies the cluster's records before it votes again"
                );
            }
            Event::PairsSetAside(pairs) => {
                tracing::warn!(
                    pairs,
                    "the store has missed a drop of tombstones, so its pairs that the cluster lacks are set aside"
                );
            }
            Event::OtherCluster(ref peer) => {
                tracing::warn!(id = %peer.id, address = %peer.address, "a peer belongs to another cluster of the same name, and is ignored");
            }
            Event::RepublishDue(ref record) => {
                tracing::warn!(key = %record.key(), "a leased record is not republished, as this node lacks the key that has signed it");
            }
            Event::Repaired(repaired) => {
                tracing::debug!(
                    number = repaired.number,
                    is_complete = repaired.is_complete,
                    under_replicated = repaired.census.map(|census| census.under_replicated),
                    "a repair has ended"
                );
                self.parts.rpc.policy.on_repaired();
            }
            Event::ContactRemoved(id) => {
                tracing::debug!(%id, "contact removed");
                self.guards.remove(&id);
            }
            Event::OwnIdSeen(ref seen) => self.dial_own_id(seen.address.clone()),
            _ => {}
        }

        // Sending fails only if there are no subscribers, which is fine.
        let _ = self.parts.events.send(event);
    }

    fn log_roster(&self) {
        let Some(roster) = self.parts.machine.roster() else {
            return;
        };
        let voters = roster
            .machines
            .iter()
            .filter(|machine| machine.role.has_vote());
        let voters = voters.count();
        let learners = roster.machines.len() - voters;
        let version = roster.version;
        if roster.role.is_some() && version > 0 && !roster.is_changing() {
            tracing::info!(version, voters, learners, "the roster has changed");
        } else {
            tracing::debug!(version, voters, learners, "the roster has changed");
        }
    }

    /// Dials an address that a peer has for this node's id. The transport detects whether another
    /// node uses the same key, and warns at both ends.
    fn dial_own_id(&mut self, address: NodeAddress) {
        if self
            .own_id_dialled
            .is_some_and(|last| last.elapsed() < OWN_ID_DIAL_INTERVAL)
        {
            return;
        }
        self.own_id_dialled = Some(Instant::now());
        let transport = self.parts.rpc.transport.clone();
        spans::spawn(async move { identify_at(&*transport, &address).await });
    }
}
