//! The test of one address: proofs, missing probes, and the time of the next check.

use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

use super::grouping::{Grouping, QUORUM};
use crate::nat::keyed_rng::KeyedRng;
use crate::nat::prefix::Family;

/// Distinct proofs that are kept, from four subnets through two helpers each. The oldest one is
/// dropped.
const MAX_PROOFS: usize = 8;

/// Subnets of helpers that must have taken part in a result.
const HELPER_QUORUM: usize = 2;

/// Timeout of a helper's answer, which needs some round trips and perhaps a dial to the target.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of the probe: the last one is sent 900 ms after the first, and both paths may be slow.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Pause after a proof while others are missing; short, because a joining node waits for them.
const FAST_RETRY: Duration = Duration::from_millis(250);

/// Consecutive probes without new information before the pauses grow. A joining node has contacted
/// four servers, whose targets may be the same ones.
const INCONCLUSIVE_BEFORE_BACKOFF: u32 = 4;

/// Longest pause after a probe without new information. The set of contacted hosts changes within
/// minutes.
const INCONCLUSIVE_BACKOFF_LIMIT: Duration = Duration::from_secs(60);

/// Pause between two checks while there is no result, and the longest pause that still counts as a
/// running test.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Pause between two checks of a proven address after a refusal or a missing probe. The router may
/// be restarting.
const REACHABLE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Pause between two checks of a recently proven address, and the first backoff of others.
const SHORT_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Pause between two checks of an address that has been reachable for this long, and the longest
/// backoff of others.
const LONG_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Checks without a result before a backoff.
const TRIES_BEFORE_BACKOFF: u32 = 12;

/// What a joining node can expect of the reachability checks, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum ProbeProgress {
    /// No helper is available, or none that can add information. Further helpers might.
    #[default]
    NoHelpers,
    /// Probes were requested, and none arrived.
    NoProbe,
    /// Some targets reached the node, and the known helpers bring no further ones. Other helpers
    /// might.
    TooFewProbes,
    /// A check is running or starts within seconds, and no probe is missing yet.
    Pending,
    /// At least one target reached the node, and further checks run or the address is proven.
    Confirmed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Unproven,
    Reachable { since: Instant },
    Unreachable,
}

/// A running check.
#[derive(Debug, Clone, Copy)]
pub(super) struct Check {
    pub(super) nonce: [u8; 16],
    pub(super) helper: NodeId,
    pub(super) helper_ip: IpAddr,
    /// Whether the helper has answered that a target probes.
    pub(super) delegated: bool,
}

/// An unsolicited packet from `target`, requested through `helper`.
#[derive(Debug)]
struct Proof {
    helper: IpAddr,
    target: IpAddr,
}

/// An address under test.
#[derive(Debug)]
pub(super) struct AddressCheck {
    pub(super) address: SocketAddr,
    state: State,
    /// Oldest first.
    proofs: Vec<Proof>,
    /// Helpers of the delegated checks without a probe, since the last proof.
    missed_probes: Vec<IpAddr>,
    check: Option<Check>,
    /// Timeout of the running check, or else the time of the next one.
    due: Instant,
    /// No helper is available, or none that can improve the proof.
    awaits_helper: bool,
    tries: u32,
    backoff: Duration,
    /// Consecutive probes without new information.
    inconclusive: u32,
    /// The helper of the last inconclusive probe.
    avoid: Option<NodeId>,
}

impl AddressCheck {
    pub(super) const fn new(address: SocketAddr, now: Instant) -> Self {
        Self {
            address,
            state: State::Unproven,
            proofs: Vec::new(),
            missed_probes: Vec::new(),
            check: None,
            due: now,
            awaits_helper: false,
            tries: 0,
            backoff: SHORT_INTERVAL,
            inconclusive: 0,
            avoid: None,
        }
    }

    pub(super) const fn family(&self) -> Family {
        Family::of(self.address.ip())
    }

    pub(super) const fn is_reachable(&self) -> bool {
        self.reachable_since().is_some()
    }

    pub(super) fn is_decided(&self) -> bool {
        self.state != State::Unproven
    }

    pub(super) const fn reachable_since(&self) -> Option<Instant> {
        match self.state {
            State::Reachable { since } => Some(since),
            State::Unproven | State::Unreachable => None,
        }
    }

    pub(super) const fn check(&self) -> Option<Check> {
        self.check
    }

    pub(super) const fn due(&self) -> Instant {
        self.due
    }

    pub(super) fn progress(&self, now: Instant) -> ProbeProgress {
        let is_running =
            self.check.is_some() || !self.awaits_helper && self.due <= now + RETRY_DELAY;
        match self.state {
            State::Reachable { .. } => ProbeProgress::Confirmed,
            State::Unreachable => ProbeProgress::NoProbe,
            State::Unproven if is_running && !self.proofs.is_empty() => ProbeProgress::Confirmed,
            State::Unproven if !self.missed_probes.is_empty() => ProbeProgress::NoProbe,
            State::Unproven if is_running => ProbeProgress::Pending,
            State::Unproven if !self.proofs.is_empty() => ProbeProgress::TooFewProbes,
            State::Unproven => ProbeProgress::NoHelpers,
        }
    }

    /// Whether a probe through this helper can improve the proof. Once enough targets have reached
    /// the address, only a helper of another subnet is missing.
    pub(super) fn can_gain_from(&self, helper: IpAddr, grouping: Grouping) -> bool {
        self.is_reachable()
            || grouping.count(self.proofs.iter().map(|proof| proof.target)) < QUORUM
            || !self
                .proof_helpers()
                .any(|known| grouping.is_same(known, helper))
    }

    /// Lower is better: the helper of the last inconclusive probe comes last, the others by the
    /// number of results that came through their subnet.
    pub(super) fn rank_helper(&self, id: NodeId, ip: IpAddr, grouping: Grouping) -> (bool, usize) {
        let helpers = self
            .proof_helpers()
            .chain(self.missed_probes.iter().copied());
        let results = helpers.filter(|known| grouping.is_same(*known, ip)).count();
        (self.avoid == Some(id), results)
    }

    pub(super) fn start_check(
        &mut self,
        now: Instant,
        nonce: [u8; 16],
        helper: NodeId,
        helper_ip: IpAddr,
    ) {
        self.check = Some(Check {
            nonce,
            helper,
            helper_ip,
            delegated: false,
        });
        self.due = now + ANSWER_TIMEOUT;
        self.awaits_helper = false;
    }

    /// No helper is available until then. A wait of a few seconds counts as an ordinary pause.
    pub(super) fn postpone(&mut self, now: Instant, until: Instant) {
        self.due = until;
        self.awaits_helper = until > now + RETRY_DELAY;
    }

    pub(super) const fn on_new_helper(&mut self, now: Instant) {
        if self.awaits_helper {
            self.due = now;
            self.awaits_helper = false;
        }
    }

    pub(super) fn on_delegated(&mut self, now: Instant) {
        if let Some(check) = &mut self.check {
            check.delegated = true;
            self.due = now + PROBE_TIMEOUT;
        }
    }

    /// While the address is unproven, another helper is asked immediately: a joining node waits for
    /// the result.
    pub(super) fn on_refused(&mut self, now: Instant, rng: &mut KeyedRng) {
        self.check = None;
        let retry = if self.is_reachable() {
            REACHABLE_RETRY_DELAY
        } else {
            FAST_RETRY
        };
        self.schedule(now, retry, rng);
    }

    /// A probe that proves nothing is not counted as a try, and another helper may choose another
    /// target. A proven address without missing probes waits for its next regular check.
    pub(super) fn on_inconclusive_probe(
        &mut self,
        now: Instant,
        helper: NodeId,
        rng: &mut KeyedRng,
    ) {
        self.check = None;
        self.avoid = Some(helper);
        if self.is_reachable() && self.missed_probes.is_empty() {
            self.schedule(now, REACHABLE_RETRY_DELAY, rng);
        } else {
            self.back_off_inconclusive(now, rng);
        }
    }

    pub(super) fn on_probe(
        &mut self,
        now: Instant,
        helper: IpAddr,
        target: IpAddr,
        grouping: Grouping,
        rng: &mut KeyedRng,
    ) {
        self.check = None;
        self.add_proof(now, Proof { helper, target }, grouping, rng);
    }

    /// The peer counts as helper and target. A running check continues.
    pub(super) fn on_inbound_connection(
        &mut self,
        now: Instant,
        from: IpAddr,
        grouping: Grouping,
        rng: &mut KeyedRng,
    ) {
        let helper = from;
        let target = from;
        let due = self.due;
        self.add_proof(now, Proof { helper, target }, grouping, rng);
        if self.check.is_some() {
            self.due = due;
        }
    }

    pub(super) fn on_check_timeout(
        &mut self,
        now: Instant,
        grouping: Grouping,
        rng: &mut KeyedRng,
    ) {
        self.avoid = None;
        let Some(check) = self.check.take().filter(|check| check.delegated) else {
            return self.on_refused(now, rng);
        };
        // One helper could add any number, so only the latest ones are kept.
        if self.missed_probes.len() >= QUORUM {
            self.missed_probes.remove(0);
        }
        self.missed_probes.push(check.helper_ip);
        let helpers = grouping.count(self.missed_probes.iter().copied());
        if self.missed_probes.len() >= QUORUM && helpers >= HELPER_QUORUM {
            tracing::debug!(address = %self.address, "this address is unreachable");
            self.state = State::Unreachable;
            self.proofs.clear();
            self.missed_probes.clear();
            self.tries = 0;
        }
        let retry = match self.state {
            State::Reachable { .. } => REACHABLE_RETRY_DELAY,
            // The helper may lie, or its target may not probe.
            State::Unproven if self.missed_probes.len() == 1 => FAST_RETRY,
            State::Unproven | State::Unreachable => RETRY_DELAY,
        };
        self.schedule(now, retry, rng);
    }

    fn proof_helpers(&self) -> impl Iterator<Item = IpAddr> {
        self.proofs.iter().map(|proof| proof.helper)
    }

    fn add_proof(&mut self, now: Instant, proof: Proof, grouping: Grouping, rng: &mut KeyedRng) {
        self.missed_probes.clear();
        self.avoid = None;
        let is_duplicate = |known: &Proof| {
            grouping.is_same(known.helper, proof.helper)
                && grouping.is_same(known.target, proof.target)
        };
        let is_new = !self.proofs.iter().any(is_duplicate);
        self.proofs.retain(|known| !is_duplicate(known));
        if self.proofs.len() >= MAX_PROOFS {
            self.proofs.remove(0);
        }
        self.proofs.push(proof);
        let targets = grouping.count(self.proofs.iter().map(|proof| proof.target));
        if !self.is_reachable()
            && targets >= QUORUM
            && grouping.count(self.proof_helpers()) >= HELPER_QUORUM
        {
            tracing::debug!(address = %self.address, "this address is reachable");
            self.state = State::Reachable { since: now };
            self.backoff = SHORT_INTERVAL;
        }
        if is_new || self.is_reachable() {
            self.inconclusive = 0;
            self.schedule(now, FAST_RETRY, rng);
        } else {
            self.back_off_inconclusive(now, rng);
        }
    }

    /// The next check is soon, unless several in a row added nothing: then only another helper can.
    fn back_off_inconclusive(&mut self, now: Instant, rng: &mut KeyedRng) {
        self.inconclusive = self.inconclusive.saturating_add(1);
        let doublings = self
            .inconclusive
            .saturating_sub(INCONCLUSIVE_BEFORE_BACKOFF);
        let pause = (FAST_RETRY * (1 << doublings.min(8))).min(INCONCLUSIVE_BACKOFF_LIMIT);
        self.due = now + rng.with_jitter(pause);
        self.awaits_helper = pause >= RETRY_DELAY;
    }

    /// Schedules the next check: after `retry` while the result is open, for a limited number of
    /// tries.
    fn schedule(&mut self, now: Instant, retry: Duration, rng: &mut KeyedRng) {
        let is_open = match self.state {
            State::Unproven => true,
            State::Reachable { .. } => !self.missed_probes.is_empty(),
            State::Unreachable => !(self.proofs.is_empty() && self.missed_probes.is_empty()),
        };
        let retries = is_open && self.tries < TRIES_BEFORE_BACKOFF;
        self.tries = if retries { self.tries + 1 } else { 0 };
        let pause = match self.state {
            _ if retries => retry,
            State::Reachable { since } if now.since(since) < LONG_INTERVAL => SHORT_INTERVAL,
            State::Reachable { .. } => LONG_INTERVAL,
            State::Unproven | State::Unreachable => {
                let doubled = (self.backoff * 2).min(LONG_INTERVAL);
                std::mem::replace(&mut self.backoff, doubled)
            }
        };
        // The known helpers cannot complete the proof; another one might.
        self.awaits_helper = !retries && self.state == State::Unproven;
        self.due = now + rng.with_jitter(pause);
    }
}
