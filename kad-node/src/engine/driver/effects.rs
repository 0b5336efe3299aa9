//! Executes the outputs of the state machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kad_core::{
    Announcement, Contact, DueRecord, Event, Input, Keypair, Kind, MAX_SEEDS, MutableVersion, Now, Output,
    RENEWED_LIFETIME, Record, Request, RequestId, Rules, Slot, Source, StoreId, StoreOp, StoreReply,
    UnixTime, Verdict,
};
use kad_net::{Failure, Reply as _, Transport, TransportError as _, wire::Codec};
use kad_store::{
    StoreError,
    answer::{self, Damage},
};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::{Completion, Driver, Requester};
use crate::clock::unix_now;
use crate::engine::membership::TableState;
use crate::peer::identify_at;
use crate::storage::policy::Policy;

/// The minimum interval between dials to addresses that peers have for this node's id.
const OWN_ID_EVERY: Duration = Duration::from_secs(60);

impl<T: Transport> Driver<T> {
    pub(super) fn drain(&mut self, now: Now) {
        while let Some(output) = self.outbox.pop() {
            match output {
                Output::Request { id, to, request } => self.request(id, to, request),
                Output::Cancel { id } => {
                    if let Some(request) = self.requests.remove(&id) {
                        request.abort();
                    }
                }
                Output::Response {
                    reply_to,
                    mut response,
                } => {
                    for contact in response.contacts_mut() {
                        self.parts.transport.complete(contact);
                    }
                    let reply = match self.replies.remove(&reply_to) {
                        Some(Requester::Peer(reply)) => reply,
                        Some(Requester::Local(answer)) => {
                            // The client may have cancelled its request.
                            let _ = answer.send(response);
                            continue;
                        }
                        None => continue,
                    };
                    let codec = self.parts.codec.clone();
                    tokio::spawn(async move {
                        match codec.encode_response(unix_now(), &response) {
                            Ok(frame) => reply.send(frame).await,
                            Err(error) => tracing::error!(%error, "a response could not be encoded"),
                        }
                    });
                }
                Output::Store { id, op } => self.store(now, id, op),
                Output::Event(event) => self.emit(event),
                Output::Deadline(at) => self.deadline = self.parts.clock.at(at),
            }
        }
    }

    fn request(&mut self, id: RequestId, to: Contact<T::Address>, request: Request) {
        let exchange = Exchange {
            transport: self.parts.transport.clone(),
            codec: self.parts.codec.clone(),
            repair_bytes: self.parts.repair_bytes.clone(),
            policy: self.parts.policy.clone(),
        };
        let (client_mode, completions) = (self.parts.client_mode, self.completions.clone());
        let task = tokio::spawn(async move {
            let (reporter, mut progress) = watch::channel(false);
            let report = |sent| {
                reporter.send_replace(sent);
            };
            let asked = exchange.run(id, &to, client_mode, &request, &report);
            tokio::pin!(asked);
            let completion = loop {
                tokio::select! {
                    biased;
                    completion = &mut asked => break completion,
                    Ok(()) = progress.changed() => {
                        let sent = *progress.borrow_and_update();
                        let _ = completions.send(Completion::Progress { id, sent }).await;
                    }
                }
            };
            // The driver may have stopped.
            let _ = completions.send(completion).await;
        });
        self.requests.insert(id, task.abort_handle());
    }

    fn store(&mut self, now: Now, id: StoreId, op: StoreOp) {
        let completions = self.completions.clone();
        match op {
            StoreOp::Get { query }
                if !self.parts.reader.may_hold(query.key) || self.parts.policy.denies_key(query.key) =>
            {
                let reply = StoreReply::Found {
                    found: Vec::new(),
                    next: None,
                };
                self.parts
                    .machine
                    .handle(now, Input::Store { id, reply }, &mut self.outbox);
            }
            StoreOp::Due(_) => {
                let (reader, renewing) = (self.parts.reader.clone(), self.renewing(now.unix));
                let damaged = self.damaged();
                self.read(id, None, move || {
                    let mut reply = answer::read(&reader, &op, &renewing.rules, now.unix, damaged)?;
                    if let StoreReply::Due(due) = &mut reply {
                        due.iter_mut().for_each(|due| renewing.renew(due));
                    }
                    Ok(reply)
                });
            }
            StoreOp::Put {
                entries,
                due,
                own,
                source,
                sender,
            } => {
                let done = answer(id, completions);
                if !self.parts.storage.put(entries, due, own, (source, sender), done) {
                    self.refuse(now, id);
                }
            }
            StoreOp::Expire { now: unix, limit } => {
                if !self.parts.storage.expire(unix, limit, answer(id, completions)) {
                    self.refuse(now, id);
                }
            }
            op => {
                let (reader, rules) = (self.parts.reader.clone(), *self.parts.codec.rules());
                let damaged = self.damaged();
                let is_page = matches!(&op, StoreOp::Get { query } if query.kind == Kind::Provider);
                let limit = is_page.then(|| self.pages.clone());
                self.read(id, limit, move || {
                    answer::read(&reader, &op, &rules, now.unix, damaged)
                });
            }
        }
    }

    /// Pins a record without publishing it.
    pub(super) fn pin(&mut self, record: Record, due: UnixTime, answer: oneshot::Sender<Verdict>) {
        let (entries, source) = (vec![record.into()], Source::UNKNOWN);
        // If the store's queue is full, the sender is dropped, which the caller takes for a failure.
        let _ = self
            .parts
            .storage
            .put(entries, due, true, (source, None), move |reply| {
                let said = match reply {
                    StoreReply::Put(verdicts) => verdicts.first().copied(),
                    _ => None,
                };
                // The caller may have dropped the future.
                let _ = answer.send(said.unwrap_or(Verdict::Failed));
            });
    }

    /// Handles damaged records in the store: logs them, and removes unreadable ones, so that the next comparison with
    /// other nodes fetches them again. Records that only break the network's rules stay: the clock may be wrong, or the
    /// store may belong to another network.
    fn damaged(&self) -> impl FnMut(&Slot, Damage) + Send + use<T> {
        let storage = self.parts.storage.clone();
        move |slot, damage| {
            tracing::error!(key = %slot.key, %damage, "a stored record is damaged; it is ignored");
            if damage == Damage::Unreadable {
                storage.discard(*slot);
            }
        }
    }

    /// Reports a failure at once, as the store's queue is full.
    fn refuse(&mut self, now: Now, id: StoreId) {
        let reply = StoreReply::Failed;
        self.parts
            .machine
            .handle(now, Input::Store { id, reply }, &mut self.outbox);
    }

    /// Reads the store on a blocking thread, once `limit` has a permit. A panic of the reader counts as a failure.
    fn read(
        &self,
        id: StoreId,
        limit: Option<Arc<Semaphore>>,
        read: impl FnOnce() -> Result<StoreReply, StoreError> + Send + 'static,
    ) {
        let (completions, policy) = (self.completions.clone(), self.parts.policy.clone());
        let storage = self.parts.storage.clone();
        tokio::spawn(async move {
            let permit = match limit {
                Some(limit) => limit.acquire_owned().await.ok(),
                None => None,
            };
            let reading = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                read().map(|reply| policy.of_reply(reply, unix_now()))
            });
            let reply = match reading.await {
                Ok(Ok(reply)) => reply,
                Ok(Err(error)) => {
                    storage.note_unreadable(&error);
                    StoreReply::Failed
                }
                Err(error) => {
                    tracing::error!(%error, "reading the store panicked");
                    StoreReply::Failed
                }
            };
            let _ = completions.send(Completion::Store { id, reply }).await;
        });
    }

    fn emit(&mut self, event: Event<T::Address>) {
        if let Some(ended) = event.ended() {
            if let Some(answer) = self.queries.remove(&ended.query) {
                // The caller may have dropped the future.
                let _ = answer.send(event);
            }
            return;
        }
        match event {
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
                self.remember(contact.clone());
                self.parts.table_state.send_if_modified(|table_state| {
                    let first = *table_state == TableState::Empty;
                    *table_state = (*table_state).max(TableState::HasContacts);
                    first
                });
            }
            Event::ClockOff { offset } => {
                let (seconds, side) = (offset.unsigned_abs(), if offset > 0 { "ahead" } else { "behind" });
                tracing::warn!(
                    "this machine's clock is wrong: those of its contacts are {seconds} seconds {side}; set it, or records \
                     are refused, and expire too early or too late"
                );
            }
            Event::ClockRight => {
                tracing::info!("this machine's clock agrees with those of its contacts again");
            }
            Event::ContactRemoved(id) => tracing::debug!(%id, "contact removed"),
            Event::ContactMoved { ref from, ref to } => self.check_move(from.clone(), to.address.clone()),
            Event::OwnIdSeen(ref seen) => self.dial_own_id(seen.address.clone()),
            _ => {}
        }
        // There may be no receivers.
        let _ = self.parts.events.send(event);
    }
}

impl<T: Transport> Driver<T> {
    /// Dials the former address of a contact that was seen at another one. If it still answers there, it has several
    /// addresses, or a second node uses its key: the contact keeps its address.
    fn check_move(&self, contact: Contact<T::Address>, not_at: T::Address) {
        let Ok(permit) = self.checks.clone().try_acquire_owned() else {
            return;
        };
        tracing::debug!(id = %contact.id, from = %contact.address, to = %not_at, "a contact has moved");
        let (transport, completions) = (self.parts.transport.clone(), self.completions.clone());
        tokio::spawn(async move {
            // Needs a new handshake, as a request could use the connection to the other address.
            let found = identify_at(&*transport, &contact.address).await;
            let completion = match found {
                Ok(found) if found.id == contact.id => Completion::Stays { contact, not_at },
                _ => Completion::Gone { contact },
            };
            // The driver may have stopped.
            let _ = completions.send(completion).await;
            drop(permit);
        });
    }

    /// Dials an address that a peer has for this node's id. The transport detects whether another node uses the same
    /// key, and warns at both ends.
    fn dial_own_id(&mut self, address: T::Address) {
        let now = Instant::now();
        if self
            .own_id_dialled
            .is_some_and(|last| now.duration_since(last) < OWN_ID_EVERY)
        {
            return;
        }
        self.own_id_dialled = Some(now);
        let transport = self.parts.transport.clone();
        tokio::spawn(async move { identify_at(&*transport, &address).await });
    }

    fn remember(&self, contact: Contact<T::Address>) {
        let Ok(mut remembered) = self.parts.remembered.lock() else {
            return;
        };
        remembered.retain(|known| known.id != contact.id);
        remembered.push_back(contact);
        while remembered.len() > MAX_SEEDS {
            remembered.pop_front();
        }
    }

    fn renewing(&self, now: UnixTime) -> Renewer {
        Renewer {
            keypair: self.parts.keypair.clone(),
            rules: *self.parts.codec.rules(),
            now,
        }
    }
}

/// Renews records that this node has signed before they expire. Records of other keys cannot be renewed here; an event
/// notifies the application.
struct Renewer {
    keypair: Keypair,
    rules: Rules,
    now: UnixTime,
}

impl Renewer {
    /// Renews a record for its original lifetime.
    fn renew(&self, due: &mut DueRecord) {
        let record = &due.record;
        let is_ours = due.own && record.author() == Some(self.keypair.public()) && !record.is_tombstone();
        let Some(before) = record.issued().filter(|_| is_ours) else {
            return;
        };
        let lifetime = Duration::from_secs(record.expiry().secs_since(before));
        let (issued, expiry, value) = (self.now, self.now + lifetime, record.value());
        // A long-lived record need not be signed each time that it is republished.
        if record.expiry() >= expiry.min(self.now + RENEWED_LIFETIME) {
            return;
        }
        let renewed = match record.kind() {
            Kind::Immutable => return,
            Kind::Mutable => {
                let (salt, seq) = (record.salt(), record.seq());
                let version = MutableVersion {
                    salt,
                    seq,
                    issued,
                    expiry,
                    value: Some(&value),
                };
                Record::mutable(&self.keypair, &version, &self.rules, issued)
            }
            Kind::Provider => {
                let announcement = Announcement {
                    key: record.key(),
                    issued,
                    expiry,
                    payload: Some(&value),
                };
                Record::provider(&self.keypair, &announcement, &self.rules, issued)
            }
        };
        match renewed {
            Ok(record) => due.record = record,
            Err(error) => tracing::error!(key = %record.key(), %error, "a record could not be renewed"),
        }
    }
}

/// Returns the callback with which the store's thread answers the state machine.
fn answer<A: Send + 'static>(
    id: StoreId,
    completions: mpsc::Sender<Completion<A>>,
) -> impl FnOnce(StoreReply) + Send + 'static {
    move |reply| {
        // The driver may have stopped.
        let _ = completions.blocking_send(Completion::Store { id, reply });
    }
}

/// Sends a request, and decodes and verifies the response.
struct Exchange<T> {
    transport: Arc<T>,
    codec: Codec,
    repair_bytes: Arc<AtomicU64>,
    policy: Arc<Policy>,
}

impl<T: Transport> Exchange<T> {
    async fn run(
        &self,
        id: RequestId,
        to: &Contact<T::Address>,
        client_mode: bool,
        request: &Request,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Completion<T::Address> {
        let frame = match self.codec.encode_request(unix_now(), client_mode, request) {
            Ok(frame) => frame,
            Err(error) => {
                tracing::debug!(%error, "a request could not be encoded");
                return Completion::Failure {
                    id,
                    failure: Failure::Local,
                };
            }
        };
        let repairs = matches!(request, Request::Compare { .. } | Request::Fetch { .. });
        let asked = frame.len();
        let answer = match self.transport.request_reporting(to, frame, progress).await {
            Ok(answer) => answer,
            Err(error) => {
                tracing::debug!(peer = %to.id, address = %to.address, %error, "a request failed");
                return Completion::Failure {
                    id,
                    failure: error.failure(),
                };
            }
        };
        if repairs {
            let bytes = (asked + answer.frame.len()) as u64;
            self.repair_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        // Only requests that are answered from memory measure the round-trip time.
        let round_trip = matches!(
            request,
            Request::Ping
                | Request::FindNode {
                    peer_record: false,
                    ..
                }
        );
        let rtt: Option<Duration> = round_trip.then_some(answer.took);
        match self.codec.decode_response(unix_now(), answer.frame, request) {
            Ok(response) => Completion::Response {
                id,
                at: self.transport.proven(to),
                response: self.policy.of_response(response),
                rtt,
            },
            Err(error) => {
                tracing::debug!(peer = %to.id, %error, "a response could not be decoded");
                Completion::Failure {
                    id,
                    failure: Failure::Malformed,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kad_core::{Key, NetworkId, Parameters};

    use super::*;

    /// The remaining lifetime of an announcement that is renewed `age` seconds after it was signed.
    fn renewed(lifetime: u64, age: u64) -> u64 {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
        let (keypair, made) = (Keypair::from_secret(&[1; 32]), UnixTime::from_secs(1_000_000));
        let announcement = Announcement {
            key: Key::default(),
            issued: made,
            expiry: made + Duration::from_secs(lifetime),
            payload: Some(b"here"),
        };
        let record = Record::provider(&keypair, &announcement, &rules, made).unwrap();
        let now = made + Duration::from_secs(age);
        let mut due = DueRecord {
            record,
            due: now,
            own: true,
        };
        let renewing = Renewer { keypair, rules, now };
        renewing.renew(&mut due);
        due.record.expiry().secs_since(now)
    }

    #[test]
    fn a_record_is_renewed_for_its_original_lifetime() {
        const DAY: u64 = 24 * 3600;
        for lifetime in [10, 120, 3600, DAY, 2 * DAY] {
            assert_eq!(renewed(lifetime, lifetime / 2 + 1), lifetime);
        }
        assert_eq!(renewed(7 * DAY, DAY), 6 * DAY, "it lives long enough");
        assert_eq!(renewed(7 * DAY, 6 * DAY + 1), 7 * DAY);
    }
}
