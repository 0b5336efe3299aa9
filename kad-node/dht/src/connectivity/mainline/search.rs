//! The task that looks for peers in the Mainline DHT, and announces this node there. A *peer* is a
//! node of this network, not a Mainline node.
//!
//! It works in rounds:
//!
//! | state of the node | round | between rounds |
//! |---|---|---|
//! | it cannot join through known nodes | look up, dial; without a peer: announce, and become the first server | poll |
//! | joined, server mode | store the peer record; about 20 servers look up, dial unknown entries, and announce | poll, while it is not proven reachable |
//! | joined, client mode | nothing | nothing |
//!
//! A poll asks the closest holders for new entries and dials them. A newcomer behind a NAT has
//! dialled this node before it announced itself, so its NAT admits that dial: the two punch a hole
//! without any relay.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use kad_core::mainline::{Answer, Client, Id, Item};
use kad_core::{Contact, ErrorChain, Keypair, NodeId, PublicKey};
use kad_net::nat::candidates::{Candidate, CandidateKind};
use kad_net::nat::observation::Family;
use kad_net::peer_record::PeerRecord;
use kad_net::quic::{NetworkReport, NodeAddress, QuicTransport};
use kad_net::wire::Scope;
use kad_net::{Transport as _, WireAddress};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::dht::Dht;
use super::entries::Entries;
use super::rendezvous::Rendezvous;
use crate::connectivity::backoff::Backoff;
use crate::connectivity::join::partition::merge_partitions;
use crate::connectivity::mode::{Mode, ModePolicy};
use crate::engine::handle::WeakDriverHandle;
use crate::engine::join_state::{JoinState, TableState, wait_until};
use crate::environment::Environment;
use crate::error::JoinError;
use crate::peer::identify_at;

/// The longest interval of rounds, less up to a quarter. Holders drop announcements after 30 to 45
/// minutes.
const ROUND_INTERVAL: Duration = Duration::from_secs(25 * 60);

/// The interval after the first round without a peer; it doubles up to [`ROUND_INTERVAL`].
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The interval after a round in which the Mainline DHT did not answer; it doubles up to
/// [`RETRY_DELAY`].
const OFFLINE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The interval of polls. Up to 10 s, the first ones follow after 1, 2, 4 and 8 s, as nodes often
/// start together.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_POLL_DELAY: Duration = Duration::from_secs(1);

/// The time after which a search counts as failed, although it continues: a peer behind a NAT
/// polls twice in it.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for the transport to switch to server mode, on a busy machine.
const MODE_SWITCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Batches of dials after a lookup. The rest of the limit is for entries that polls find.
const MAX_BATCHES: usize = 3;

/// The closest nodes of a lookup that each poll asks (K of BEP 5). A newcomer's lookup may reach
/// only some of them: with one holder for each poll, 9 of 80 pairs behind NATs needed more than
/// 20 s, and 2 did not meet within 30 s.
const POLLED_HOLDERS: usize = 8;

/// Servers that announce themselves in a round, however large the network is.
const ANNOUNCERS: u64 = 20;

/// Contacts whose NAT mappings each poll keeps open.
const MAX_PINGED: usize = 8;

/// The task that searches for peers, and announces this node.
pub(crate) struct Search {
    pub(crate) dht: Dht,
    pub(crate) environment: Environment,
    pub(crate) rendezvous: Rendezvous,
    /// Whether to use the info hashes; otherwise only the records of `operators` are read.
    pub(crate) announces: bool,
    /// Keys of servers whose peer records name bootstrap nodes.
    pub(crate) operators: Vec<PublicKey>,
    /// Signs the peer record; `None` if none is published.
    pub(crate) keypair: Option<Keypair>,
    pub(crate) scope: Scope,
    pub(crate) mode_policy: ModePolicy,
    pub(crate) transport: Arc<QuicTransport>,
    pub(crate) engine: WeakDriverHandle,
    pub(crate) table_state: watch::Receiver<TableState>,
    pub(crate) join: watch::Sender<JoinState>,
}

/// The state between rounds.
#[derive(Default)]
struct RoundState {
    entries: Entries,
    /// The latest lookups, until this node has announced itself with their tokens.
    unannounced: Vec<Lookup>,
    /// The nodes to poll.
    holders: Vec<Holder>,
    /// The addresses at which Mainline nodes see this one.
    observed: Vec<SocketAddr>,
}

/// The answers to the lookup of an info hash in one family.
struct Lookup {
    family: Family,
    hash: Id,
    answers: Vec<Answer>,
}

/// A node that stores the entries of an info hash.
#[derive(Clone, Copy)]
struct Holder {
    address: SocketAddr,
    hash: Id,
    /// The address at which it has seen this node.
    observed: Option<SocketAddr>,
}

impl Holder {
    fn of(answer: &Answer, hash: Id) -> Self {
        Self {
            address: answer.address,
            hash,
            observed: answer.observed,
        }
    }
}

impl Search {
    /// Runs until the node stops. A change of any argument starts a round before its time.
    pub(crate) async fn run(
        self,
        bootstrap_failed: watch::Receiver<bool>,
        mode: watch::Receiver<Mode>,
        network_changes: watch::Receiver<()>,
    ) {
        let rounds = self.run_rounds(bootstrap_failed.clone(), mode, network_changes);
        tokio::select! {
            // The channel closes with the driver.
            _ = wait_until(&self.table_state, |_| false) => {}
            _ = join(self.report_timeout(&bootstrap_failed), rounds) => {}
        }
    }

    /// Ends the wait of the application if the first search finds no peer.
    async fn report_timeout(&self, bootstrap_failed: &watch::Receiver<bool>) {
        if wait_until(bootstrap_failed, |failed| *failed).await {
            sleep(SEARCH_TIMEOUT).await;
            if wait_until(&self.table_state, |state| *state == TableState::Empty).await {
                self.fail(JoinError::NoMemberFound);
            }
        }
    }

    /// Reports an error if the first attempt to join has not ended yet.
    fn fail(&self, error: JoinError) {
        self.join.send_if_modified(|state| {
            let is_first = *state == JoinState::Joining;
            if is_first {
                *state = JoinState::Failed(error);
            }
            is_first
        });
    }

    async fn run_rounds(
        &self,
        mut bootstrap_failed: watch::Receiver<bool>,
        mode: watch::Receiver<Mode>,
        mut network_changes: watch::Receiver<()>,
    ) {
        let mut state = RoundState::default();
        let mut retry = Backoff::new(RETRY_DELAY, ROUND_INTERVAL);
        let mut offline_retry = Backoff::new(OFFLINE_RETRY_DELAY, RETRY_DELAY);
        loop {
            let needs_peer = *bootstrap_failed.borrow_and_update();
            let initial_mode = *mode.borrow();
            let is_server = initial_mode == Mode::Server;
            state.holders.clear();
            let outcome = if needs_peer || is_server && self.announces {
                self.round(&mut state, needs_peer).await
            } else {
                Ok(())
            };
            let delay = match outcome {
                Err(error) => {
                    let retry_in = offline_retry.next_delay();
                    tracing::warn!(?retry_in, "{error}");
                    self.fail(error);
                    retry_in
                }
                Ok(()) if needs_peer => retry.next_delay(),
                Ok(()) => {
                    retry.reset();
                    offline_retry.reset();
                    ROUND_INTERVAL
                }
            };
            let jitter = Duration::from_secs(
                self.environment
                    .random_below(delay.as_secs() / 4)
                    .unwrap_or_default(),
            );
            tokio::select! {
                () = sleep(delay - jitter) => {}
                () = self.poll(&mut state) => {}
                Ok(()) = bootstrap_failed.changed() => {}
                // A node that has become a server for lack of a peer has just announced itself.
                true = wait_until(&mode, |mode| *mode != initial_mode), if !needs_peer || is_server => {}
                Ok(()) = network_changes.changed() => {}
            }
        }
    }

    async fn round(&self, state: &mut RoundState, needs_peer: bool) -> Result<(), JoinError> {
        let families = self.dht.connect().await?;
        let has_operator = needs_peer && self.dial_operators(&families).await;
        if self.announces && !has_operator && (needs_peer || self.is_announcer().await) {
            self.look_up(state, &families).await?;
            if needs_peer {
                self.search(state).await;
            } else {
                self.announce(state).await;
                self.dial_entries(state).await;
            }
        }
        if let Some(keypair) = &self.keypair
            && self.announces
            && self.is_server()
        {
            self.publish_record(keypair, &families).await;
        }
        self.dht.save().await;
        Ok(())
    }

    /// Looks up the info hashes, and replaces the entries.
    async fn look_up(&self, state: &mut RoundState, families: &[Family]) -> Result<(), JoinError> {
        let hashes = self.rendezvous.info_hashes(self.environment.now());
        let look_up = async |family, hash| {
            let answers = self
                .dht
                .run(family, move |client, now| client.get_peers(now, hash));
            let answers = answers.await;
            Lookup {
                family,
                hash,
                answers,
            }
        };
        let mut lookups = Vec::new();
        for family in families {
            lookups.extend(hashes.iter().map(|hash| look_up(*family, *hash)));
        }
        let lookups = join_all(lookups).await;
        // The closest holders of each lookup come first.
        let mut ranked = Vec::new();
        for Lookup { hash, answers, .. } in &lookups {
            let answers = answers.iter().enumerate();
            ranked.extend(
                answers.map(|(rank, answer)| (rank, Holder::of(answer, *hash), &answer.peers)),
            );
        }
        ranked.sort_by_key(|(rank, ..)| *rank);
        if ranked.is_empty() {
            return Err(self.dht.unreachable(&[]));
        }
        let answers = ranked.len();
        tracing::debug!(?hashes, answers, "looked for members in the Mainline DHT");
        let entries = ranked
            .iter()
            .map(|(_, holder, peers)| (holder.address, peers.to_vec()));
        state.entries.replace(entries.collect());
        let closest = ranked.iter().filter(|(rank, ..)| *rank < POLLED_HOLDERS);
        state.holders = closest.map(|(_, holder, _)| *holder).collect();
        let observed = |lookup: &Lookup| Answer::observed_by_most(&lookup.answers);
        state.observed = lookups.iter().filter_map(observed).collect();
        state.unannounced = lookups;
        Ok(())
    }

    /// Dials entries until a peer answers. Otherwise this node is the first of its network.
    async fn search(&self, state: &mut RoundState) {
        for _ in 0..MAX_BATCHES {
            if !self.dial_entries(state).await || !self.is_isolated() {
                break;
            }
        }
        if self.is_isolated() && self.mode_policy == ModePolicy::Auto && !self.is_server() {
            tracing::info!(
                "no other member was found in the Mainline DHT; this node waits for them"
            );
            // This makes the node a server, unless it is known to be unreachable.
            self.transport.reachability().assume_reachable();
            let is_server = |report: &NetworkReport| report.mode == Mode::Server;
            let _ = timeout(MODE_SWITCH_TIMEOUT, wait_until(&self.report(), is_server)).await;
        }
        // The entry of a client would soon be one more address to dial in vain.
        if self.is_server() {
            self.announce(state).await;
        }
    }

    /// Announces this node, once after each lookup. The nodes that store the announcement are
    /// polled from now on.
    async fn announce(&self, state: &mut RoundState) {
        let report = self.report().borrow().clone();
        let announce = async |lookup: Lookup| {
            let family = lookup.family;
            let hash = lookup.hash;
            // A router may map another port than the one that its NAT uses for outgoing packets.
            let mut addresses = report.reachable.iter().chain(&report.mapped);
            let address = addresses.find(|address| Family::of(address.ip()) == family);
            let port = address.map(SocketAddr::port);
            let start =
                move |client: &mut Client, now| client.announce(now, hash, port, &lookup.answers);
            let stored = self.dht.run(family, start).await;
            tracing::debug!(%hash, holders = stored.len(), "announced this node in the Mainline DHT");
            let closest = stored.iter().take(POLLED_HOLDERS);
            closest
                .map(|answer| Holder::of(answer, hash))
                .collect::<Vec<_>>()
        };
        let holders = join_all(state.unannounced.drain(..).map(announce))
            .await
            .concat();
        if !holders.is_empty() {
            state.holders = holders;
        }
    }

    /// Asks the holders for new entries, and dials them. Returns when the address of this node has
    /// changed.
    async fn poll(&self, state: &mut RoundState) {
        let started = Instant::now();
        let mut interval = Backoff::new(FIRST_POLL_DELAY, POLL_INTERVAL);
        let mut due = started + interval.next_delay();
        while !state.holders.is_empty() {
            sleep_until(due).await;
            due = Instant::now() + interval.next_delay();
            if !self.is_isolated() && !self.may_be_behind_nat() {
                continue;
            }
            let ask = async |holder: Holder| {
                let start = move |client: &mut Client, now| {
                    client.get_peers_from(now, holder.address, holder.hash)
                };
                let mut answers = self.dht.run(Family::of(holder.address.ip()), start).await;
                Some((holder, answers.pop()?))
            };
            let polls = join_all(state.holders.iter().copied().map(ask));
            let (answers, ()) = join(polls, self.refresh_nat_mappings()).await;
            for (holder, answer) in answers.into_iter().flatten() {
                let has_new_address = matches!((holder.observed, answer.observed), (Some(old), Some(new)) if old != new);
                // A holder that lies about the address causes one round a minute.
                if has_new_address && started.elapsed() >= RETRY_DELAY {
                    return;
                }
                state.entries.update(holder.address, answer.peers);
            }
            self.dial_entries(state).await;
        }
        std::future::pending::<()>().await;
    }

    /// Servers behind NATs reach each other only while packets flow between them.
    async fn refresh_nat_mappings(&self) {
        let contacts = self.engine.contacts().await.unwrap_or_default();
        let ping = |contact| self.engine.ping(contact);
        join_all(contacts.into_iter().take(MAX_PINGED).map(ping)).await;
    }

    /// Dials the next entries; false if there are none.
    async fn dial_entries(&self, state: &mut RoundState) -> bool {
        let mut known = state.observed.clone();
        for contact in self.engine.contacts().await.unwrap_or_default() {
            known.extend(contact.address.sockets());
        }
        let batch = state
            .entries
            .next_batch(self.dht.clock.now().monotonic, &known);
        let dials = join_all(batch.iter().map(|address| self.dial(*address, None)));
        for (address, has_answered) in batch.iter().zip(dials.await) {
            if has_answered {
                state.entries.confirm(*address);
            }
        }
        // The dialled nodes may be behind NATs, and have to dial back while the mappings of these
        // dials last.
        if !batch.is_empty() && self.is_isolated() {
            self.announce(state).await;
        }
        !batch.is_empty()
    }

    /// Dials an address, and returns whether a peer is there. A server becomes a contact, through
    /// which a node without contacts joins.
    async fn dial(&self, address: SocketAddr, expected: Option<NodeId>) -> bool {
        let id = match identify_at(&*self.transport, &address.into()).await {
            Ok(contact) if expected.is_none_or(|expected| expected == contact.id) => contact.id,
            Ok(_) => return false,
            Err(error) => {
                tracing::debug!(%address, error = %ErrorChain(&error), "no member is at an address from the Mainline DHT");
                return false;
            }
        };
        tracing::debug!(%address, %id, "reached a member through the Mainline DHT");
        if let Some(contact) = NodeAddress::new(&[address]).map(|address| Contact::new(id, address))
        {
            if self.is_isolated() {
                let _ = self.engine.ping(contact).await;
            } else {
                merge_partitions(&self.engine, self.transport.local().id, contact).await;
            }
        }
        true
    }

    /// Dials the addresses in the newest peer record of each operator; returns whether this node
    /// has a contact then.
    async fn dial_operators(&self, families: &[Family]) -> bool {
        join_all(
            self.operators
                .iter()
                .map(|key| self.dial_operator(key, families)),
        )
        .await;
        !self.is_isolated()
    }

    async fn dial_operator(&self, key: &PublicKey, families: &[Family]) {
        let answers = self.get_record(key, families).await.into_iter().flatten();
        let newest = answers
            .filter_map(|answer| answer.item)
            .max_by_key(Item::seq);
        let record = newest
            .and_then(|item| PeerRecord::<NodeAddress>::decode(item.value()?, self.scope).ok());
        let mut candidates = record.unwrap_or_default().candidates;
        candidates.retain(|candidate| self.scope.admits(candidate.address));
        let id = Some(NodeId::from_public_key(key));
        join_all(
            candidates
                .iter()
                .map(|candidate| self.dial(candidate.address, id)),
        )
        .await;
    }

    /// Looks up the peer record of a key in each family.
    async fn get_record(&self, key: &PublicKey, families: &[Family]) -> Vec<Vec<Answer>> {
        let get = |family| {
            let salt = self.rendezvous.salt();
            let target = Item::target_of(key, &salt);
            self.dht
                .run(family, move |client, now| client.get(now, target, &salt))
        };
        join_all(families.iter().copied().map(get)).await
    }

    /// Stores the public addresses of this server under its key.
    async fn publish_record(&self, keypair: &Keypair, families: &[Family]) {
        let lookups = self.get_record(&keypair.public(), families).await;
        let Some(item) = self.sign_record(keypair, &lookups) else {
            return;
        };
        let put = |(family, answers): (Family, Vec<Answer>)| {
            let item = item.clone();
            self.dht
                .run(family, move |client, now| client.put(now, &item, &answers))
        };
        let stored = join_all(families.iter().copied().zip(lookups).map(put)).await;
        let holders = stored.concat().len();
        tracing::debug!(
            holders,
            "stored the peer record of this node in the Mainline DHT"
        );
    }

    /// Signs a peer record that is newer than those which the lookups have found.
    fn sign_record(&self, keypair: &Keypair, lookups: &[Vec<Answer>]) -> Option<Item> {
        let mut candidates = self.report().borrow().candidates();
        candidates.retain(|candidate| candidate.kind != CandidateKind::Lan);
        // The first node of a network has no peers that observe its address.
        for answers in lookups {
            if let Some(address) = Answer::observed_by_most(answers)
                && candidates
                    .iter()
                    .all(|candidate| candidate.address != address)
            {
                let kind = CandidateKind::Observed;
                candidates.push(Candidate { address, kind });
            }
        }
        let record = PeerRecord::<NodeAddress> {
            candidates,
            is_server: true,
            ..PeerRecord::default()
        };
        // The clock may have been set back.
        let answers = lookups.iter().flatten();
        let newest = answers
            .filter_map(|answer| answer.item.as_ref()?.seq())
            .max();
        let seq = newest.map_or(0, |seq| seq.saturating_add(1));
        let seq = seq.max(self.environment.now().as_secs().cast_signed());
        Item::signed(
            keypair,
            &self.rendezvous.salt(),
            seq,
            &record.encode().ok()?,
        )
        .ok()
    }

    /// Whether this server announces itself in this round.
    async fn is_announcer(&self) -> bool {
        let size = self.engine.network_size().await.unwrap_or_default();
        self.environment
            .random_below(size)
            .is_some_and(|number| number < ANNOUNCERS)
    }

    fn report(&self) -> watch::Receiver<NetworkReport> {
        self.transport.reachability().network_report()
    }

    fn is_isolated(&self) -> bool {
        *self.table_state.borrow() == TableState::Empty
    }

    fn is_server(&self) -> bool {
        self.report().borrow().mode == Mode::Server
    }

    /// Whether this node is a server only because it was the first.
    fn may_be_behind_nat(&self) -> bool {
        self.mode_policy == ModePolicy::Auto
            && self.is_server()
            && self.report().borrow().reachable.is_empty()
    }
}
