//! The copy by which an incoming voter gets the records that were written before the change of voters.
//!
//! It is a comparison with each old voter (`replication/anti_entropy.rs`), of which the participant
//! needs a quorum.

use alloc::vec::Vec;

use super::{Action, Cluster};
use crate::protocol::summary::Segment;
use crate::protocol::{Responder, Stamp};
use crate::quorum::{Machine, VoterSet};
use crate::record::ReplicaClass;
use crate::roster::Roster;
use crate::routing::table::responsibilities_among;
use crate::{Address, Duration, Instant, NodeId};

/// The pause after the first attempt that was not enough. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The pause after the first copy that this machine could not store. It doubles up to
/// [`MAX_STUCK_PAUSE`]. The cluster goes on without this copy meanwhile.
const FIRST_STUCK_PAUSE: Duration = Duration::from_secs(10);
const MAX_STUCK_PAUSE: Duration = Duration::from_secs(600);

/// Attempts that need each listed record. Under constant writes, a source always replaces some records
/// before they are fetched; their successors are written to the incoming voters too.
const STRICT_ATTEMPTS: u32 = 3;

/// The progress of the copy.
#[derive(Debug, Default)]
pub(super) struct Copying {
    /// The roster of the running attempt.
    running: Option<Stamp>,
    /// The attempts under the current voters.
    attempts: u32,
    next_attempt: Instant,
    stuck_until: Instant,
    stuck_pause: Duration,
}

/// The end of one attempt to copy.
#[derive(Debug)]
pub(crate) struct Copied {
    /// The sources of which each listed record has arrived.
    pub(crate) exact: Vec<NodeId>,
    /// The sources of which each record has arrived, or was replaced at the source meanwhile.
    pub(crate) complete: Vec<NodeId>,
    /// Whether the local store has refused records for lack of space, or for their dates.
    pub(crate) is_stuck: bool,
}

impl Copying {
    pub(super) const fn restart(&mut self) {
        self.attempts = 0;
        self.next_attempt = Instant::ZERO;
    }

    pub(super) fn is_stuck(&self, now: Instant) -> bool {
        now < self.stuck_until
    }
}

impl<A: Address> Cluster<A> {
    pub(super) fn begin_copy(&mut self) {
        if !self.participant.needs_copy()
            || self.copying.running.is_some()
            || !self.is_due(self.copying.next_attempt.max(self.copying.stuck_until))
        {
            return;
        }
        let Some((roster, incoming)) =
            (self.roster.as_ref()).and_then(|roster| Some((roster, roster.incoming()?)))
        else {
            return;
        };

        // A source has saved the roster once it has answered a status under that roster.
        let voters = roster.voters().machines();
        let sources = voters.filter_map(|voter| {
            self.peers
                .get(voter.id)
                .filter(|peer| peer.answers_as(voter))
        });
        let sources = Vec::from_iter(sources);
        let is_first = self.copying.attempts == 0;
        if sources.is_empty() || is_first && sources.iter().any(|peer| peer.is_in_flight()) {
            return;
        }

        let contacts = sources.iter().filter_map(|peer| peer.contact.clone());
        let action = Action::Copy(contacts.collect(), self.segments(incoming));
        self.actions.push_back(action);
        self.copying.running = Some(roster.stamp());
    }

    /// The records of which this machine is a holder among the `voters`.
    fn segments(&self, voters: &VoterSet) -> Vec<Segment> {
        let optional = self.config.optional_classes.iter().copied();
        let of_class = |replicas: ReplicaClass| {
            let holders = Vec::from_iter(voters.with_class(replicas).map(|voter| voter.id));
            let prefixes = responsibilities_among(self.id, &holders, self.config.k);
            prefixes
                .into_iter()
                .map(move |prefix| Segment::new(replicas, prefix))
        };
        let classes = optional.chain([ReplicaClass::All]);
        let mut segments = Vec::from_iter(classes.flat_map(of_class));
        segments.sort_unstable();
        segments
    }

    /// What a response to COMPARE says about this node. It is a source only under a saved roster, as
    /// it would otherwise vote under the previous roster after a crash.
    pub(crate) fn responder_as_source(&self) -> Option<Responder> {
        let mut responder = self.responder()?;
        let saved = self.disk.saved_roster().map(Roster::voter_stamp);
        responder.is_confirmed &= saved == Some(responder.stamp);
        Some(responder)
    }

    /// Whether a response to COMPARE comes from an old voter that no longer votes under an earlier roster.
    pub(crate) fn is_source(&self, id: NodeId, responder: Option<Responder>) -> bool {
        let Some((roster, responder)) = self.roster.as_ref().zip(responder) else {
            return false;
        };
        let incarnation = responder.incarnation;
        responder.is_confirmed
            && responder.stamp == roster.voter_stamp()
            && roster.voters().contains(Machine { id, incarnation })
    }

    pub(crate) fn on_copy_ended(&mut self, copied: &Copied) {
        self.is_dirty = true;
        let now = self.now.monotonic;
        let started_under = self.copying.running.take();
        if copied.is_stuck {
            let pause = 2 * self.copying.stuck_pause;
            self.copying.stuck_pause = pause.clamp(FIRST_STUCK_PAUSE, MAX_STUCK_PAUSE);
            self.copying.stuck_until = now + self.copying.stuck_pause;
            return self.refresh();
        }

        // A version that has only admitted or removed learners leaves the copy valid.
        let is_current = |roster: &&Roster| {
            let stamp = roster.voter_stamp();
            started_under.is_some_and(|started| started == stamp || started.follows(stamp))
        };
        let Some(roster) = self.roster.as_ref().filter(is_current) else {
            return;
        };

        self.copying.attempts += 1;
        self.copying.stuck_pause = Duration::ZERO;
        let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(self.copying.attempts - 1));
        self.copying.next_attempt = now + pause.min(MAX_PAUSE);

        let sources = if self.copying.attempts < STRICT_ATTEMPTS {
            &copied.exact
        } else {
            &copied.complete
        };
        for voter in roster.voters().machines() {
            if sources.contains(&voter.id) {
                self.participant.on_copied(roster.stamp(), voter);
            }
        }
    }
}
