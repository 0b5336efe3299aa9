//! The test of one address: proofs, missing probes, and the current check.

use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

use super::ProbeProgress;
use super::grouping::{Grouping, QUORUM};
use crate::nat::keyed_rng::KeyedRng;

/// Distinct proofs that are kept, from four subnets through two helpers each. The oldest one is dropped.
const MAX_PROOFS: usize = 8;

/// Groups of helpers that must have taken part.
const HELPER_QUORUM: usize = 2;

/// Pause after a proof while others are missing; short, because a joining node waits for them.
const FAST_RETRY: Duration = Duration::from_millis(250);

/// Consecutive probes without new information before the pauses grow. A joining node has contacted four servers,
/// whose targets may be the same ones.
const INCONCLUSIVE_BEFORE_BACKOFF: u32 = 4;

/// Longest pause after a probe without new information. The set of contacted hosts changes within minutes.
const INCONCLUSIVE_BACKOFF_LIMIT: Duration = Duration::from_secs(60);

/// Pause between two checks while the result is open, and the longest pause that still counts as a running test.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Pause between two checks of a proven address after a refusal or a missing probe. The router may be restarting.
const REACHABLE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Pause between two checks of a recently proven address, and the first long pause of others.
const SHORT_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Pause between two checks of an address that has been reachable for this long, and the longest pause of others.
const LONG_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Checks without a result before a long pause.
const TRIES_BEFORE_BACKOFF: u32 = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Unproven,
    Reachable { since: Instant },
    Unreachable,
}

/// Result of a check that changes the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Up,
    Down,
}

#[derive(Debug)]
struct Check {
    nonce: [u8; 16],
    helper: NodeId,
    at: IpAddr,
    delegated: bool,
}

/// An address under test.
#[derive(Debug)]
pub(super) struct AddressCheck {
    pub(super) address: SocketAddr,
    state: State,
    /// Addresses of helper and target, oldest first.
    proofs: Vec<(IpAddr, IpAddr)>,
    /// Helpers that passed on a check without an arriving probe, since the last proof.
    missed_probes: Vec<IpAddr>,
    check: Option<Check>,
    /// Timeout of the current check, or else the time of the next one.
    due: Instant,
    /// No helper is available, or none that can improve the proof.
    awaits_helper: bool,
    tries: u32,
    pause: Duration,
    /// Consecutive probes without new information.
    void: u32,
    /// The helper of the last probe without result; others are preferred.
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
            pause: SHORT_INTERVAL,
            void: 0,
            avoid: None,
        }
    }

    pub(super) const fn is_reachable(&self) -> bool {
        matches!(self.state, State::Reachable { .. })
    }

    pub(super) const fn is_unreachable(&self) -> bool {
        matches!(self.state, State::Unreachable)
    }

    pub(super) const fn reachable_since(&self) -> Option<Instant> {
        match self.state {
            State::Reachable { since } => Some(since),
            State::Unproven | State::Unreachable => None,
        }
    }

    pub(super) const fn is_checking(&self) -> bool {
        self.check.is_some()
    }

    pub(super) const fn due(&self) -> Instant {
        self.due
    }

    /// Number of known results that came through helpers of the same group.
    pub(super) fn results_through(&self, helper: IpAddr, grouping: Grouping) -> usize {
        let helpers = self.proofs.iter().map(|(helper, _)| helper);
        let same = |known: &&IpAddr| grouping.of(**known) == grouping.of(helper);
        helpers.chain(&self.missed_probes).filter(same).count()
    }

    /// Whether a probe through this helper can improve the proof. Once enough targets have reached the address, only
    /// a helper of another group is missing.
    pub(super) fn can_gain_from(&self, helper: IpAddr, grouping: Grouping) -> bool {
        let probers = self.proofs.iter().map(|(_, prober)| grouping.of(*prober));
        let is_new = || {
            let mut helpers = self.proofs.iter().map(|(helper, _)| grouping.of(*helper));
            helpers.all(|known| known != grouping.of(helper))
        };
        self.is_reachable() || different(probers) < QUORUM || is_new()
    }

    /// A helper that is asked only if no other one is available.
    pub(super) const fn avoids(&self) -> Option<NodeId> {
        self.avoid
    }

    pub(super) fn check(&mut self, nonce: [u8; 16], helper: NodeId, at: IpAddr, until: Instant) {
        self.awaits_helper = false;
        self.check = Some(Check {
            nonce,
            helper,
            at,
            delegated: false,
        });
        self.due = until;
    }

    pub(super) fn awaits(&self, nonce: [u8; 16]) -> bool {
        self.check.as_ref().is_some_and(|check| check.nonce == nonce)
    }

    /// Address of the current helper.
    pub(super) fn helper_at(&self) -> Option<IpAddr> {
        self.check.as_ref().map(|check| check.at)
    }

    /// The helper has passed on the check. Returns the helper.
    pub(super) fn await_probe(&mut self, until: Instant) -> Option<NodeId> {
        let check = self.check.as_mut()?;
        check.delegated = true;
        self.due = until;
        Some(check.helper)
    }

    /// No helper is available until then. A wait of a few seconds counts as an ordinary pause.
    pub(super) fn wait(&mut self, now: Instant, until: Instant) {
        (self.due, self.awaits_helper) = (until, until > now + RETRY_DELAY);
    }

    /// A helper became available.
    pub(super) const fn stop_waiting(&mut self, now: Instant) {
        if self.awaits_helper {
            (self.due, self.awaits_helper) = (now, false);
        }
    }

    /// The check was refused. Returns the helper. While the address is unproven, another helper is asked at once: a
    /// joining node waits for the result.
    pub(super) fn give_up(&mut self, now: Instant, rng: &mut KeyedRng) -> Option<NodeId> {
        let check = self.check.take()?;
        self.schedule(
            now,
            if self.is_reachable() {
                REACHABLE_RETRY_DELAY
            } else {
                FAST_RETRY
            },
            rng,
        );
        Some(check.helper)
    }

    /// What a joining node can expect of this address.
    pub(super) fn probe_progress(&self, now: Instant) -> ProbeProgress {
        let is_running = self.is_checking() || !self.awaits_helper && self.due <= now + RETRY_DELAY;
        match self.state {
            State::Reachable { .. } => ProbeProgress::Heard,
            State::Unproven if is_running && !self.proofs.is_empty() => ProbeProgress::Heard,
            State::Unproven if is_running && self.missed_probes.is_empty() => ProbeProgress::Asked,
            State::Unproven if !self.missed_probes.is_empty() => ProbeProgress::Silent,
            State::Unproven if !self.proofs.is_empty() => ProbeProgress::TooFew,
            State::Unproven => ProbeProgress::Unclear,
            State::Unreachable => ProbeProgress::Silent,
        }
    }

    /// The probe came from a contacted host. It does not count as a try, and another helper may choose another
    /// target. A proven address without missing probes waits for its next regular check.
    pub(super) fn void(&mut self, now: Instant, rng: &mut KeyedRng) {
        let Some(check) = self.check.take() else {
            return;
        };
        self.avoid = Some(check.helper);
        if self.is_reachable() && self.missed_probes.is_empty() {
            return self.schedule(now, REACHABLE_RETRY_DELAY, rng);
        }
        self.back_off_inconclusive(now, rng);
    }

    /// The next check is soon, unless several in a row added nothing: then only another helper can.
    fn back_off_inconclusive(&mut self, now: Instant, rng: &mut KeyedRng) {
        self.void = self.void.saturating_add(1);
        let doubled = self.void.saturating_sub(INCONCLUSIVE_BEFORE_BACKOFF).min(8);
        let pause = (FAST_RETRY * (1 << doubled)).min(INCONCLUSIVE_BACKOFF_LIMIT);
        (self.due, self.awaits_helper) = (now + rng.with_jitter(pause), pause >= RETRY_DELAY);
    }

    /// A probe came from an uncontacted host.
    pub(super) fn proven(
        &mut self,
        now: Instant,
        from: IpAddr,
        grouping: Grouping,
        rng: &mut KeyedRng,
    ) -> Option<Change> {
        let check = self.check.take()?;
        self.add(now, (check.at, from), grouping, rng)
    }

    /// An unsolicited connection arrived. The current check continues.
    pub(super) fn called(
        &mut self,
        now: Instant,
        from: IpAddr,
        grouping: Grouping,
        rng: &mut KeyedRng,
    ) -> Option<Change> {
        let (check, due) = (self.check.take(), self.due);
        let change = self.add(now, (from, from), grouping, rng);
        if check.is_some() {
            (self.check, self.due) = (check, due);
        }
        change
    }

    fn add(
        &mut self,
        now: Instant,
        proof: (IpAddr, IpAddr),
        grouping: Grouping,
        rng: &mut KeyedRng,
    ) -> Option<Change> {
        self.missed_probes.clear();
        self.avoid = None;
        let alike = |known: &(IpAddr, IpAddr)| {
            grouping.of(known.0) == grouping.of(proof.0) && grouping.of(known.1) == grouping.of(proof.1)
        };
        let is_new = !self.proofs.iter().any(alike);
        self.proofs.retain(|known| !alike(known));
        if self.proofs.len() >= MAX_PROOFS {
            self.proofs.remove(0);
        }
        self.proofs.push(proof);
        let helpers = self.proofs.iter().map(|(helper, _)| grouping.of(*helper));
        let probers = self.proofs.iter().map(|(_, prober)| grouping.of(*prober));
        let change =
            !self.is_reachable() && different(probers) >= QUORUM && different(helpers) >= HELPER_QUORUM;
        if change {
            self.state = State::Reachable { since: now };
            self.pause = SHORT_INTERVAL;
        }
        if self.is_reachable() {
            self.tries = 0;
        }
        if is_new || self.is_reachable() {
            self.void = 0;
            self.schedule(now, FAST_RETRY, rng);
        } else {
            self.back_off_inconclusive(now, rng);
        }
        change.then_some(Change::Up)
    }

    /// The current check timed out. Returns the change of state, and the helper if it did not answer.
    pub(super) fn silence(
        &mut self,
        now: Instant,
        grouping: Grouping,
        rng: &mut KeyedRng,
    ) -> (Option<Change>, Option<NodeId>) {
        let Some(check) = self.check.take() else {
            return (None, None);
        };
        self.avoid = None;
        if !check.delegated {
            self.schedule(
                now,
                if self.is_reachable() {
                    REACHABLE_RETRY_DELAY
                } else {
                    FAST_RETRY
                },
                rng,
            );
            return (None, Some(check.helper));
        }
        // One helper could add any number; no more than decide are kept.
        if self.missed_probes.len() >= QUORUM {
            self.missed_probes.remove(0);
        }
        self.missed_probes.push(check.at);
        let helpers = self.missed_probes.iter().map(|helper| grouping.of(*helper));
        let lost = self.missed_probes.len() >= QUORUM && different(helpers) >= HELPER_QUORUM;
        let change = (lost && self.is_reachable()).then_some(Change::Down);
        if lost {
            self.state = State::Unreachable;
            self.proofs.clear();
            self.missed_probes.clear();
            self.tries = 0;
        }
        let soon = match self.state {
            State::Reachable { .. } => REACHABLE_RETRY_DELAY,
            // The helper may lie, or its target may not probe.
            State::Unproven if self.missed_probes.len() == 1 => FAST_RETRY,
            State::Unproven | State::Unreachable => RETRY_DELAY,
        };
        self.schedule(now, soon, rng);
        (change, None)
    }

    /// Schedules the next check: after `soon` while the result is open, for a limited number of tries.
    fn schedule(&mut self, now: Instant, soon: Duration, rng: &mut KeyedRng) {
        let undecided = match self.state {
            State::Unproven => true,
            State::Reachable { .. } => !self.missed_probes.is_empty(),
            State::Unreachable => !(self.proofs.is_empty() && self.missed_probes.is_empty()),
        };
        let is_running = undecided && self.tries < TRIES_BEFORE_BACKOFF;
        let after = if is_running {
            self.tries += 1;
            soon
        } else {
            self.tries = 0;
            match self.state {
                State::Reachable { since } if now.since(since) < LONG_INTERVAL => SHORT_INTERVAL,
                State::Reachable { .. } => LONG_INTERVAL,
                State::Unproven | State::Unreachable => {
                    let pause = self.pause;
                    self.pause = (pause * 2).min(LONG_INTERVAL);
                    pause
                }
            }
        };
        // The known helpers cannot complete the proof; another one might.
        self.awaits_helper = undecided && !is_running && self.state == State::Unproven;
        self.due = now + rng.with_jitter(after);
    }
}

fn different(subnets: impl Iterator<Item = IpAddr>) -> usize {
    let mut subnets: Vec<_> = subnets.collect();
    subnets.sort_unstable();
    subnets.dedup();
    subnets.len()
}
