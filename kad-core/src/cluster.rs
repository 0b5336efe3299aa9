//! How a node takes part in a [cluster](crate::NetworkKind::Cluster).
//!
//! A cluster has a *roster*: a versioned list of its machines, which changes only by agreement of a
//! majority. The *voters* of the roster hold the records, and only their answers count for a quorum. The
//! other machines are *learners*. Clients are not listed, and neither are nodes without a disk beside nodes with one.
//! The cluster looks after its roster by itself:
//!
//! | event | change |
//! |---|---|
//! | a machine stops or restarts | none |
//! | a new machine joins | It becomes a learner. It copies its records and becomes a voter after [`Config::promotion_delay`], or immediately if it replaces a voter or the voters are fewer than three. |
//! | a voter is absent for 10 minutes | It becomes a learner, unless fewer than three voters would remain. |
//! | a store is lost, or restored from a backup | The node is a new machine, which replaces its former self. |
//! | a machine leaves or is [forgotten](crate::Input::Forget) | It is removed. |
//!
//! The state machine saves the roster by [`StoreOp`]s, so a driver has few duties:
//!
//! - It keeps the key and the store of the node.
//! - The roster has no addresses. So the driver saves [`storing_nodes`](crate::Kademlia::storing_nodes) after each
//!   [`Event::StoringNodesChanged`], and passes them to [`with_storing_nodes`](crate::Kademlia::with_storing_nodes) at the next start.
//! - It [bootstraps](crate::Command::Bootstrap) each node at each start, and sets [`Config::founders`]. Otherwise a first
//!   node that has lost its store founds a second cluster.
//!
//! [`Kademlia::roster`](crate::Kademlia::roster) shows the roster, and
//! [`Input::Recover`](crate::Input::Recover) continues after the loss of a majority.
//!
//! # Source files
//!
//! `roster.rs` has the consensus. This module drives it:
//!
//! | file | content |
//! |---|---|
//! | `disk.rs` | loading and saving the state |
//! | `peers.rs`, `exchange.rs` | what is known about each peer; the messages |
//! | `founding.rs` | the first roster |
//! | `changes.rs`, `copying.rs` | proposing changes; the copy of a new voter |
//! | `leaving.rs` | whether a node may leave, also outside a cluster |
//! | `scan.rs`, `tombstones.rs` | a scan of the pairs of all machines; a drop of tombstones |
//! | `drops.rs`, `sweep.rs` | stores that have missed a drop of tombstones |
//! | `status.rs` | the roster as applications see it |

mod changes;
mod copying;
mod disk;
mod drops;
mod exchange;
mod founding;
pub mod leaving;
mod peers;
pub mod scan;
mod status;
mod sweep;
pub mod tombstones;

use alloc::collections::{BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;

pub(crate) use self::copying::Copied;
use self::copying::Copying;
use self::disk::Disk;
use self::drops::Drops;
pub(crate) use self::exchange::Failure;
use self::peers::Peers;
pub use self::status::{MachineRole, MachineStatus, RosterStatus};
use crate::protocol::summary::Segment;
pub use crate::protocol::{DeploymentId, MAX_MACHINES};
use crate::protocol::{Responder, Response, Stamp};
use crate::quorum::{Electorate, Machine, NamedVoters};
use crate::replication::StoringNode;
use crate::rng::Rng;
use crate::roster::{Participant, Role, Roster, Saved};
use crate::{Address, Config, Contact, Duration, Event, Instant, NodeId, Now, ReplyId, StoreOp};

/// The shortest time between two generations of a store. A backup of a running machine is detected if
/// the machine has accepted writes, and has then run for this time.
const GENERATION_INTERVAL: Duration = Duration::from_secs(60);

/// What the cluster needs the state machine to do.
#[derive(Debug)]
pub(crate) enum Action<A> {
    Store(StoreOp),
    /// Send a ROSTER request.
    Ask(Contact<A>, Bytes),
    Respond(ReplyId, Response<A>),
    /// Fetch the records of these segments from each of these voters.
    Copy(Vec<Contact<A>>, Vec<Segment>),
    /// An operation of the sweep on the store.
    Sweep(StoreOp),
    /// Read a pair of the sweep from a quorum.
    Read(sweep::Pair),
    /// Operations have other voters now.
    VotersChanged,
    Emit(Event<A>),
}

/// What the state machine knows about the join of this node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Join {
    /// Whether the first attempt to join has ended, or the node has to work without any.
    pub(crate) has_ended: bool,
    /// The bootstrap nodes; `None` for a node that has never answered.
    pub(crate) bootstrap_nodes: Vec<Option<NodeId>>,
}

/// The part of one node in its cluster.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(crate) struct Cluster<A> {
    id: NodeId,
    config: Arc<Config>,
    rng: Rng,
    now: Now,
    started: Instant,
    client_mode: bool,
    /// Whether several machines can have one address, so that no machine replaces another by its address.
    pub(crate) shares_addresses: bool,
    /// The address at which a peer has last seen this node.
    address: Option<A>,
    join: Join,
    /// The storing nodes that the driver has saved in its previous run.
    earlier_nodes: Vec<StoringNode<A>>,
    /// A placeholder until the state is loaded.
    participant: Participant,
    /// The roster of operations. It is that of `participant`, except while a choice that this machine
    /// has made alone is not saved yet.
    roster: Option<Roster>,
    /// The machine for which `roster` was taken over.
    machine: Machine,
    /// Whether this node knows of no write in its cluster.
    is_pristine: bool,
    /// Whether this machine leaves or has left.
    has_left: bool,
    /// Whether records were written in the current generation, and when that began.
    has_written: bool,
    generation_started: Instant,
    /// When this machine may make a proposal, and when it replaces a proposal that is still open.
    next_proposal: Instant,
    proposal_expiry: Instant,
    disk: Disk<A>,
    peers: Peers<A>,
    copying: Copying,
    drops: Drops,
    actions: VecDeque<Action<A>>,
    /// Whether [`advance`](Self::advance) has work now, and when it has work next.
    is_dirty: bool,
    deadline: Instant,
}

impl<A: Address> Cluster<A> {
    pub(crate) fn new(id: NodeId, config: Arc<Config>, seed: u64, now: Now) -> Self {
        let machine = Machine { id, incarnation: 0 };
        Self {
            id,
            // A driver may pass the same seed at each start, but no two stores may have one incarnation.
            rng: Rng::new(seed ^ (now.unix.since_epoch().as_micros() as u64).rotate_left(32)),
            now,
            started: now.monotonic,
            client_mode: config.client_mode,
            shares_addresses: false,
            address: None,
            join: Join::default(),
            earlier_nodes: Vec::new(),
            participant: Participant::start(Saved::new(machine), config.k, 0),
            roster: None,
            machine,
            is_pristine: false,
            has_left: false,
            has_written: false,
            generation_started: now.monotonic,
            next_proposal: Instant::ZERO,
            proposal_expiry: Instant::ZERO,
            disk: Disk::default(),
            peers: Peers::default(),
            copying: Copying::default(),
            drops: Drops::default(),
            actions: VecDeque::new(),
            is_dirty: true,
            deadline: Instant::MAX,
            config,
        }
    }

    /// Passes the addresses that the driver has saved.
    pub(crate) fn set_earlier_nodes(&mut self, nodes: &[StoringNode<A>]) {
        self.earlier_nodes = nodes.to_vec();
        for node in nodes {
            self.peers.greet(&node.contact, self.now.monotonic);
        }
    }

    pub(crate) const fn set_time(&mut self, now: Now) {
        self.now = now;
    }

    pub(crate) fn on_observed(&mut self, address: &A) {
        self.is_dirty |= self.address.as_ref() != Some(address);
        self.address = Some(address.clone());
    }

    pub(crate) fn set_join(&mut self, join: Join) {
        self.join = join;
        self.is_dirty = true;
    }

    pub(crate) fn set_mode(&mut self, client_mode: bool) {
        self.client_mode = client_mode;
        self.refresh();
    }

    /// Begins to leave the cluster, or asks to be a machine again.
    pub(crate) fn set_left(&mut self, has_left: bool) {
        self.has_left = has_left;
        self.disk.rejoins |= !has_left;
        self.refresh();
    }

    /// The store is about to write a record of the application.
    pub(crate) const fn on_write(&mut self) {
        self.is_dirty |= self.is_pristine;
        self.is_pristine = false;
        self.has_written = true;
    }

    /// Checks which peers are present, and lets the plan see the time that has passed.
    pub(crate) fn on_heartbeat(&mut self) {
        let now = self.now.monotonic;
        if self.has_written && now.since(self.generation_started) >= GENERATION_INTERVAL {
            self.has_written = false;
            self.generation_started = now;
            self.participant.next_generation();
        }
        self.ask_idle_peers();
        self.is_dirty = true;
    }

    pub(crate) const fn wake(&mut self) {
        self.is_dirty = true;
    }

    /// Takes all steps that are due; false if nothing has happened since the previous call.
    pub(crate) fn advance(&mut self) -> bool {
        if !core::mem::take(&mut self.is_dirty) {
            return false;
        }
        self.deadline = Instant::MAX;
        if !self.load() {
            return true;
        }

        self.take_over_roster();
        self.note_writes_of_peers();
        self.skip_silent_peers();
        if self.participant.roster().is_some() {
            self.propose_change();
        } else {
            self.propose_founding();
        }
        self.take_over_roster();
        self.apply_drop();

        if self.save() {
            self.send_requests();
            self.begin_copy();
        }
        true
    }

    pub(crate) fn next_action(&mut self) -> Option<Action<A>> {
        self.actions.pop_front()
    }

    /// When to [`wake`](Self::wake) the cluster.
    pub(crate) const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Whether a time has come. If not, the cluster is woken then.
    fn is_due(&mut self, time: Instant) -> bool {
        if time > self.now.monotonic {
            self.deadline = self.deadline.min(time);
        }
        time <= self.now.monotonic
    }

    /// Makes the roster of the participant the roster of operations.
    fn take_over_roster(&mut self) {
        let machine = self.participant.machine();
        let latest = self.participant.roster();
        let is_same = latest.map(Roster::stamp) == self.stamp() && machine == self.machine;
        if is_same || self.disk.has_unsaved_choice {
            return;
        }

        let has_other_voters = machine != self.machine
            || latest.map(Roster::voter_stamp) != self.roster.as_ref().map(Roster::voter_stamp);
        if machine != self.machine && latest.is_some() && self.roster.is_some() {
            self.actions.push_back(Action::Emit(Event::StoreRestored));
        }
        self.machine = machine;
        self.roster = latest.cloned();
        self.next_proposal = Instant::ZERO;
        self.is_dirty = true;

        if let Some(roster) = &self.roster {
            self.peers.list(roster, self.id, self.now.monotonic);
        }
        self.ask_for_admission();
        if has_other_voters {
            self.copying.restart();
            self.actions.push_back(Action::VotersChanged);
        }
        self.actions.push_back(Action::Emit(Event::RosterChanged));
    }

    fn role(&self) -> Role {
        if self.client_mode || !self.config.stores || self.has_left && !self.is_listed() {
            Role::Client
        } else if self.has_left {
            Role::Leaving
        } else if self.disk.is_durable {
            Role::Durable
        } else {
            Role::Volatile
        }
    }

    fn is_listed(&self) -> bool {
        let roster = self.participant.roster();
        roster.is_some_and(|roster| roster.lists(self.participant.machine()))
    }

    fn stamp(&self) -> Option<Stamp> {
        self.roster.as_ref().map(Roster::stamp)
    }

    pub(crate) const fn has_roster(&self) -> bool {
        self.roster.is_some()
    }

    pub(crate) fn deployment(&self) -> Option<DeploymentId> {
        self.stamp().map(|stamp| stamp.deployment)
    }

    /// Whether this machine is a voter or an incoming voter.
    pub(crate) fn has_vote(&self) -> bool {
        let roster = self.roster.as_ref();
        roster.is_some_and(|roster| roster.has_vote(self.machine))
    }

    /// Whether this machine has left, so that its records are no longer its to pass on.
    pub(crate) fn is_gone(&self) -> bool {
        self.has_left && !self.is_listed()
    }

    /// What the votes of this node say about it.
    pub(crate) fn responder(&self) -> Option<Responder> {
        Some(Responder {
            stamp: self.roster.as_ref()?.voter_stamp(),
            incarnation: self.machine.incarnation,
            is_confirmed: self.participant.is_confirmed(),
            applied_drop: self.drops.applied,
        })
    }

    /// The voters of a new read or write.
    pub(crate) fn named_voters(&self, is_read: bool) -> NamedVoters {
        NamedVoters::new(
            self.electorate(is_read),
            self.stamp(),
            self.id,
            self.responder(),
        )
    }

    pub(crate) fn electorate(&self, is_read: bool) -> Electorate {
        let k = self.config.k;
        match &self.roster {
            Some(roster) if is_read => roster.readers(k),
            Some(roster) => roster.writers(k),
            None => Electorate {
                sets: Vec::new(),
                k,
                needs_all: false,
            },
        }
    }

    /// The learners that have been voters, and may have the only replicas of chunks.
    pub(crate) fn former_voters(&self) -> BTreeSet<NodeId> {
        let Some(roster) = &self.roster else {
            return BTreeSet::new();
        };
        let former = roster
            .machines()
            .filter(|&machine| roster.was_voter(machine));
        former.map(|machine| machine.id).collect()
    }

    /// Whether messages are under way that may give this node a roster, or its vote. Operations wait for
    /// these.
    pub(crate) fn is_starting(&self) -> bool {
        let is_ready = self.has_roster() && (self.participant.is_confirmed() || !self.has_vote());
        let is_busy = self.is_dirty
            || self.disk.is_busy()
            || self.participant.is_proposing()
            || self.peers.awaits_answers();
        !is_ready && is_busy
    }
}
