//! The task that looks for members in the Mainline DHT, and announces this node there.
//!
//! It works in rounds:
//!
//! | state of the node | round | between rounds |
//! |---|---|---|
//! | it cannot join through known nodes | look up, dial; without a member: announce, and become the first server | poll |
//! | joined, server mode | store the peer record; about 20 servers look up, dial unknown entries, and announce | poll, while it is not proven reachable |
//! | joined, client mode | nothing | nothing |
//!
//! A poll asks the nearest holders for new entries and dials them. A newcomer behind a NAT has dialled this node before it
//! announced itself, so its NAT admits that dial: the two punch a hole without any relay.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use kad_core::mainline::{Answer, Id, Item};
use kad_core::{Contact, Keypair, NodeId, PublicKey};
use kad_net::nat::candidates::{Candidate, CandidateKind};
use kad_net::nat::observation::Family;
use kad_net::peer_record::PeerRecord;
use kad_net::quic::{QuicAddress, QuicTransport};
use kad_net::wire::Scope;
use kad_net::{Transport as _, WireAddress};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::dht::Dht;
use super::entries::Entries;
use super::rendezvous::Rendezvous;
use crate::clock::{Clock, unix_now};
use crate::connectivity::join::{merge_partitions, moved, random_below};
use crate::connectivity::role::{Role, RoleChoice};
use crate::engine::handle::WeakDriverHandle;
use crate::engine::membership::{JoinState, TableState};
use crate::error::JoinError;
use crate::peer::identify_at;

/// The longest interval of rounds, less up to a quarter. Holders forget announcements after 30 to 45 minutes.
const ROUND_INTERVAL: Duration = Duration::from_secs(25 * 60);

/// The interval after the first round without a member; it doubles up to [`ROUND_INTERVAL`].
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The same after a round in which the Mainline DHT did not answer; it doubles up to [`RETRY_DELAY`].
const OFFLINE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The interval of polls. Up to 10 s, the first ones follow after 1, 2, 4 and 8 s, as nodes often start together.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_POLL_DELAY: Duration = Duration::from_secs(1);

/// The time after which a search counts as failed, although it continues: a member behind a NAT polls twice in it.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for the transport to switch to server mode, on a busy machine.
const ROLE_SWITCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Batches of dials after a lookup. The rest of the limit is for entries that polls find.
const MAX_BATCHES: usize = 3;

/// The nearest nodes of a lookup that each poll asks (K of BEP 5). A newcomer's lookup may reach only some of them: with
/// one holder for each poll, 9 of 80 pairs behind NATs needed more than 20 s, and 2 did not meet within 30 s.
const POLLED_HOLDERS: usize = 8;

/// Servers that announce themselves in a round, however large the network is.
const ANNOUNCERS: u64 = 20;

/// Contacts whose NAT mappings each poll keeps open.
const MAX_PINGED: usize = 8;

/// The task; see the module.
pub(crate) struct Search<A> {
    pub(crate) dht: Dht,
    pub(crate) rendezvous: Rendezvous,
    /// Whether to use the info hashes; otherwise only the records of `operators` are read.
    pub(crate) announces: bool,
    /// Keys of servers whose peer records name bootstrap nodes.
    pub(crate) operators: Vec<PublicKey>,
    /// Signs the peer record; `None` if none is published.
    pub(crate) keypair: Option<Keypair>,
    pub(crate) scope: Scope,
    pub(crate) role_choice: RoleChoice,
    pub(crate) transport: Arc<QuicTransport>,
    pub(crate) engine: WeakDriverHandle<A>,
    pub(crate) table_state: watch::Receiver<TableState>,
    pub(crate) join: watch::Sender<JoinState>,
}

/// What starts a round before its time.
pub(crate) struct Triggers {
    /// Whether joining through known nodes has failed.
    pub(crate) bootstrap_failed: watch::Receiver<bool>,
    pub(crate) role: watch::Receiver<Role>,
    pub(crate) network_changes: Option<watch::Receiver<u64>>,
}

/// The state between rounds.
struct RoundState {
    clock: Clock,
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

impl<A: WireAddress> Search<A> {
    /// Runs until the node stops.
    pub(crate) async fn run(self, triggers: Triggers) {
        let mut table_state = self.table_state.clone();
        tokio::select! {
            _ = async { table_state.wait_for(|_| false).await.is_ok() } => {}
            _ = join(self.report_failure(triggers.bootstrap_failed.clone()), self.run_rounds(triggers)) => {}
        }
    }

    /// Ends the wait of the application if the first search finds no member.
    async fn report_failure(&self, mut bootstrap_failed: watch::Receiver<bool>) {
        if bootstrap_failed
            .wait_for(|bootstrap_failed| *bootstrap_failed)
            .await
            .is_ok()
        {
            sleep(SEARCH_TIMEOUT).await;
            let mut table_state = self.table_state.clone();
            if table_state
                .wait_for(|state| *state == TableState::Empty)
                .await
                .is_ok()
            {
                self.fail(JoinError::NoMemberFound);
            }
        }
    }

    fn fail(&self, error: JoinError) {
        self.join.send_if_modified(|state| {
            let is_first = *state == JoinState::Joining;
            if is_first {
                *state = JoinState::Failed(error);
            }
            is_first
        });
    }

    async fn run_rounds(&self, mut triggers: Triggers) {
        let mut state = RoundState {
            clock: Clock::new(),
            entries: Entries::default(),
            unannounced: Vec::new(),
            holders: Vec::new(),
            observed: Vec::new(),
        };
        let (mut retry, mut retry_offline) = (RETRY_DELAY, OFFLINE_RETRY_DELAY);
        loop {
            let bootstrap_failed = *triggers.bootstrap_failed.borrow_and_update();
            let is_server = *triggers.role.borrow_and_update() == Role::Server;
            state.holders.clear();
            let outcome = match bootstrap_failed || is_server && self.announces {
                true => self.round(&mut state, bootstrap_failed).await,
                false => Ok(()),
            };
            let pause = match outcome {
                Err(error) => {
                    tracing::warn!(retry_in = ?retry_offline, "{error}");
                    self.fail(error);
                    let next = (2 * retry_offline).min(RETRY_DELAY);
                    std::mem::replace(&mut retry_offline, next)
                }
                Ok(()) if bootstrap_failed => {
                    let next = (2 * retry).min(ROUND_INTERVAL);
                    std::mem::replace(&mut retry, next)
                }
                Ok(()) => {
                    (retry, retry_offline) = (RETRY_DELAY, OFFLINE_RETRY_DELAY);
                    ROUND_INTERVAL
                }
            };
            let jitter = Duration::from_secs(random_below(pause.as_secs() / 4).unwrap_or_default());
            tokio::select! {
                () = sleep(pause - jitter) => {}
                () = self.poll(&mut state) => {}
                Ok(()) = triggers.bootstrap_failed.changed() => {}
                // A lost node that becomes a server has just announced itself.
                true = async { triggers.role.wait_for(|role| (*role == Role::Server) != is_server).await.is_ok() },
                    if !bootstrap_failed || is_server => {}
                () = moved(&mut triggers.network_changes) => {}
            }
        }
    }

    async fn round(&self, state: &mut RoundState, bootstrap_failed: bool) -> Result<(), JoinError> {
        let families = self.dht.connect().await?;
        let has_met = bootstrap_failed && self.dial_operators(&families).await;
        if self.announces && !has_met && (bootstrap_failed || self.is_announcer().await) {
            self.look_up(state, &families).await?;
            match bootstrap_failed {
                true => self.search(state).await,
                false => {
                    self.announce(state).await;
                    self.dial_entries(state).await;
                }
            }
        }
        if let Some(keypair) = self
            .keypair
            .as_ref()
            .filter(|_| self.announces && self.is_server())
        {
            self.publish_record(keypair, &families).await;
        }
        self.dht.save().await;
        Ok(())
    }

    /// Looks up the info hashes, and replaces the entries.
    async fn look_up(&self, state: &mut RoundState, families: &[Family]) -> Result<(), JoinError> {
        let hashes = self.rendezvous.info_hashes(unix_now());
        let look_up = async |family, hash| Lookup {
            family,
            hash,
            answers: self
                .dht
                .run(family, move |client, now| client.get_peers(now, hash))
                .await,
        };
        let mut lookups = Vec::new();
        for family in families {
            lookups.extend(hashes.iter().map(|hash| look_up(*family, *hash)));
        }
        let lookups = join_all(lookups).await;
        // The nearest holders of each lookup come first.
        let mut ranked = Vec::new();
        for lookup in &lookups {
            ranked.extend(
                lookup
                    .answers
                    .iter()
                    .enumerate()
                    .map(|(rank, answer)| (rank, lookup.hash, answer)),
            );
        }
        ranked.sort_by_key(|(rank, ..)| *rank);
        if ranked.is_empty() {
            return Err(self.dht.unreachable(&[]));
        }
        tracing::debug!(
            ?hashes,
            answers = ranked.len(),
            "looked for members in the Mainline DHT"
        );
        let entries = ranked
            .iter()
            .map(|(.., answer)| (answer.address, answer.peers.clone()));
        state.entries.replace(entries.collect());
        let nearest = ranked.iter().filter(|(rank, ..)| *rank < POLLED_HOLDERS);
        state.holders = nearest
            .map(|(_, hash, answer)| Holder::of(answer, *hash))
            .collect();
        let observed = lookups
            .iter()
            .filter_map(|lookup| Answer::observed_by_most(&lookup.answers));
        state.observed = observed.collect();
        state.unannounced = lookups;
        Ok(())
    }

    /// Dials entries until a member answers. Otherwise this node is the first of its network.
    async fn search(&self, state: &mut RoundState) {
        for _ in 0..MAX_BATCHES {
            if !self.dial_entries(state).await || !self.is_isolated() {
                break;
            }
        }
        if self.is_isolated() {
            self.become_first().await;
        }
        // The entry of a client would soon be one more address to dial in vain.
        if self.is_server() {
            self.announce(state).await;
        }
    }

    /// Makes this node a server, unless its role is fixed or it is known to be unreachable.
    async fn become_first(&self) {
        if self.role_choice != RoleChoice::Auto || self.is_server() {
            return;
        }
        tracing::info!("no other member was found in the Mainline DHT; this node waits for them");
        let mut report = self.transport.reach().network_report();
        self.transport.reach().presume_reachable();
        let _ = timeout(
            ROLE_SWITCH_TIMEOUT,
            report.wait_for(|report| report.role == Role::Server),
        )
        .await;
    }

    /// Announces this node, once after each lookup. The nodes that take the announcement are polled from now on.
    async fn announce(&self, state: &mut RoundState) {
        let report = self.transport.reach().network_report().borrow().clone();
        let announce = async |Lookup {
                                  family,
                                  hash,
                                  answers,
                              }| {
            // A router may map another port than the one that its NAT uses for outgoing packets.
            let mut addresses = report.reachable.iter().chain(&report.mapped);
            let port = addresses
                .find(|address| Family::of(address.ip()) == family)
                .map(SocketAddr::port);
            let taken = self
                .dht
                .run(family, move |client, now| {
                    client.announce(now, hash, port, &answers)
                })
                .await;
            tracing::debug!(%hash, holders = taken.len(), "announced this node in the Mainline DHT");
            taken
                .iter()
                .take(POLLED_HOLDERS)
                .map(|answer| Holder::of(answer, hash))
                .collect::<Vec<_>>()
        };
        let announcements: Vec<_> = state.unannounced.drain(..).map(announce).collect();
        let holders = join_all(announcements).await.concat();
        if !holders.is_empty() {
            state.holders = holders;
        }
    }

    /// Asks the holders for new entries, and dials them. Returns when the address of this node has changed.
    async fn poll(&self, state: &mut RoundState) {
        let began = Instant::now();
        let (mut pause, mut due) = (FIRST_POLL_DELAY, began + FIRST_POLL_DELAY);
        while !state.holders.is_empty() {
            sleep_until(due).await;
            pause = (2 * pause).min(POLL_INTERVAL);
            due = Instant::now() + pause;
            if !self.is_isolated() && !self.may_be_behind_nat() {
                continue;
            }
            let ask = async |holder: Holder| {
                let family = Family::of(holder.address.ip());
                let asked = self.dht.run(family, move |client, now| {
                    client.get_peers_from(now, holder.address, holder.hash)
                });
                Some((holder, asked.await.pop()?))
            };
            let asked: Vec<_> = state.holders.iter().copied().map(ask).collect();
            let (answers, ()) = join(join_all(asked), self.refresh_nat_mappings()).await;
            for (holder, answer) in answers.into_iter().flatten() {
                let has_moved = holder
                    .observed
                    .zip(answer.observed)
                    .is_some_and(|(then, now)| then != now);
                // A holder that lies about the address causes one round a minute.
                if has_moved && began.elapsed() >= RETRY_DELAY {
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
        join_all(
            contacts
                .into_iter()
                .take(MAX_PINGED)
                .map(ping)
                .collect::<Vec<_>>(),
        )
        .await;
    }

    /// Dials the next entries; false if there are none.
    async fn dial_entries(&self, state: &mut RoundState) -> bool {
        let mut known = state.observed.clone();
        for contact in self.engine.contacts().await.unwrap_or_default() {
            known.extend(contact.address.sockets());
        }
        let batch = state.entries.next_batch(state.clock.now().monotonic, &known);
        let dials: Vec<_> = batch.iter().map(|address| self.dial(*address, None)).collect();
        for (address, is_member) in batch.iter().zip(join_all(dials).await) {
            if is_member {
                state.entries.confirm(*address);
            }
        }
        // The dialled nodes may be behind NATs, and have to dial back while the mappings of these dials last.
        if !batch.is_empty() && self.is_isolated() {
            self.announce(state).await;
        }
        !batch.is_empty()
    }

    /// Dials an address, and returns whether a member is there. A server becomes a contact, through which a node that
    /// is alone joins.
    async fn dial(&self, address: SocketAddr, expected: Option<NodeId>) -> bool {
        let id = match identify_at(&*self.transport, &address.into()).await {
            Ok(contact) if expected.is_none_or(|expected| expected == contact.id) => contact.id,
            Ok(_) => return false,
            Err(why) => {
                tracing::debug!(%address, why, "no member is at an address from the Mainline DHT");
                return false;
            }
        };
        tracing::debug!(%address, %id, "met a member through the Mainline DHT");
        if let Some(contact) = A::from_sockets(&[address]).map(|address| Contact::new(id, address)) {
            match self.is_isolated() {
                true => drop(self.engine.ping(contact).await),
                false => merge_partitions(&self.engine, self.transport.local().id, contact).await,
            }
        }
        true
    }

    /// Dials the addresses in the newest peer record of each operator; returns whether this node has a contact then.
    async fn dial_operators(&self, families: &[Family]) -> bool {
        let dial = async |key: &PublicKey| {
            let answers = self.get_record(key, families).await;
            let newest = answers
                .into_iter()
                .flatten()
                .filter_map(|answer| answer.item)
                .max_by_key(Item::seq);
            let record =
                newest.and_then(|item| PeerRecord::<QuicAddress>::decode(item.value()?, self.scope).ok());
            let addresses = record
                .unwrap_or_default()
                .candidates
                .into_iter()
                .map(|candidate| candidate.address);
            let addresses = addresses.filter(|address| self.scope.admits(*address));
            let id = NodeId::from_public_key(key);
            join_all(
                addresses
                    .map(|address| self.dial(address, Some(id)))
                    .collect::<Vec<_>>(),
            )
            .await;
        };
        join_all(self.operators.iter().map(dial).collect::<Vec<_>>()).await;
        !self.is_isolated()
    }

    /// Looks up the peer record of a key in each family.
    async fn get_record(&self, key: &PublicKey, families: &[Family]) -> Vec<Vec<Answer>> {
        let salt = self.rendezvous.salt();
        let target = Item::target_of(key, &salt);
        let asked: Vec<_> = families
            .iter()
            .map(|family| (*family, (target, salt.clone())))
            .collect();
        self.dht
            .run_each(asked, |client, now, (target, salt)| {
                client.get(now, target, &salt)
            })
            .await
    }

    /// Stores the public addresses of this server under its key.
    async fn publish_record(&self, keypair: &Keypair, families: &[Family]) {
        let lookups = self.get_record(&keypair.public(), families).await;
        let mut candidates = self.transport.reach().network_report().borrow().candidates();
        candidates.retain(|candidate| candidate.kind != CandidateKind::Lan);
        // The first node of a network has no peers that observe its address.
        for address in lookups
            .iter()
            .filter_map(|answers| Answer::observed_by_most(answers))
        {
            if candidates.iter().all(|candidate| candidate.address != address) {
                let kind = CandidateKind::Observed;
                candidates.push(Candidate { address, kind });
            }
        }
        let record = PeerRecord::<QuicAddress> {
            candidates,
            is_server: true,
            ..PeerRecord::default()
        };
        // The clock may have been set back.
        let newest = lookups
            .iter()
            .flatten()
            .filter_map(|answer| answer.item.as_ref()?.seq())
            .max();
        let seq = newest
            .map_or(0, |seq| seq.saturating_add(1))
            .max(unix_now().as_secs().cast_signed());
        let sign = |value: Vec<u8>| Item::signed(keypair, &self.rendezvous.salt(), seq, &value).ok();
        let Some(item) = record.encode().ok().and_then(sign) else {
            return;
        };
        let puts = families
            .iter()
            .copied()
            .zip(lookups.into_iter().map(|answers| (item.clone(), answers)));
        let stored = self
            .dht
            .run_each(puts.collect::<Vec<_>>(), |client, now, (item, answers)| {
                client.put(now, &item, &answers)
            });
        let holders = stored.await.concat().len();
        tracing::debug!(holders, "stored the peer record of this node in the Mainline DHT");
    }

    /// Whether this server announces itself in this round.
    async fn is_announcer(&self) -> bool {
        let size = self.engine.network_size().await.unwrap_or_default();
        random_below(size).is_some_and(|number| number < ANNOUNCERS)
    }

    fn is_isolated(&self) -> bool {
        *self.table_state.borrow() == TableState::Empty
    }

    fn is_server(&self) -> bool {
        self.transport.reach().network_report().borrow().role == Role::Server
    }

    /// Whether this node is a server only because it was the first.
    fn may_be_behind_nat(&self) -> bool {
        let is_proven = !self
            .transport
            .reach()
            .network_report()
            .borrow()
            .reachable
            .is_empty();
        self.role_choice == RoleChoice::Auto && self.is_server() && !is_proven
    }
}
