//! Hole punching: both ends of a relayed connection run a state machine that tries to open a direct path.

use std::net::SocketAddr;

use kad_core::{Duration, Instant};
use kad_net::nat::candidates::{Candidate, CandidateKind, PeerPair as Encounter};
use kad_net::nat::observation::Family;
use kad_net::nat::punch::{Action, DIAL_RTT, Dialler, Event, HolePunch, PunchConfig};
use kad_net::wire::nat::NatRequest;

use super::agent::For;
use super::meet::Errand;
use super::words::Word;
use super::{SCOPE, World};

/// A session that is not needed any more is closed when its streams have ended.
const DRAINING: Duration = Duration::from_secs(1);

/// One end's attempt to get a direct path.
pub(super) struct Attempt {
    machine: HolePunch,
    /// Where it sends first packets of a handshake to.
    pub(super) dialling: bool,
}

impl Attempt {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.machine.poll_timeout()
    }
}

impl World {
    /// The address candidates that a node sends to its peer.
    fn candidates(&self, number: u32, own: SocketAddr) -> Vec<Candidate> {
        let home = &self.homes[number as usize];
        let of = |kind| move |address| Candidate { address, kind };
        let verified = home.agent.reachable().map(of(CandidateKind::Verified));
        let mapped = home.agent.mapped().iter().copied();
        let mapped = mapped.map(of(CandidateKind::Mapped));
        // Also where only the relay has seen it: that is its host at least, whatever the port.
        let observed = home.agent.observed().into_iter().chain([own]);
        verified
            .chain(mapped)
            .chain(observed.map(of(CandidateKind::Observed)))
            .collect()
    }

    /// Starts hole punching at one end, which has the peer's candidates. Returns whether it can succeed.
    pub(super) fn attempt(&mut self, at: u32, meeting: u32, asks: bool) -> bool {
        let [from, to] = self.ends(meeting);
        let (peer, this, that) = if asks { (to, 0, 1) } else { (from, 1, 0) };
        let told = &self.talks[meeting as usize].told;
        let (Some((peer_host, own)), Some((_, peer_own))) = (told[this], told[that]) else {
            return false;
        };
        let encounter = Encounter {
            scope: SCOPE,
            own_host: own.ip(),
            peer_host,
        };
        let ranked = encounter.rank(&self.candidates(peer, peer_own));
        let setup = PunchConfig {
            local: self.nodes[at as usize].id,
            peer: self.nodes[peer as usize].id,
            is_initiator: asks,
            own_class: self.homes[at as usize].agent.nat_mapping(Family::V4),
            peer_class: self.homes[peer as usize].agent.nat_mapping(Family::V4),
            targets: encounter.targets(&ranked),
        };
        let Ok(machine) = HolePunch::new(setup, self.now) else {
            return false;
        };
        let attempt = Attempt {
            machine,
            dialling: false,
        };
        // A request that came twice changes nothing.
        self.homes[at as usize].attempts.entry(meeting).or_insert(attempt);
        self.arm_home(at);
        true
    }

    /// Asks the relay to coordinate a round.
    pub(super) fn ask_to_meet(&mut self, at: u32, meeting: u32) {
        if let Some((relay, session)) = self.talks[meeting as usize].session {
            let request = NatRequest::SyncRequest { session };
            self.request_of(at, relay, request, For::Meeting(meeting));
        }
    }

    /// The answer to the first packet of a handshake: a direct path is established.
    pub(super) fn on_answer(&mut self, seen: SocketAddr, at: u32, meeting: u32) {
        match self.homes[at as usize].attempts.get_mut(&meeting) {
            Some(attempt) if attempt.dialling => {
                attempt.dialling = false;
                self.post_to(at, seen, Word::Finished { meeting });
                self.tell_attempt(at, meeting, Event::Connected { by: Dialler::Local });
            }
            Some(_) => {}
            None => {
                let it = &mut self.meetings[meeting as usize];
                let took = self.now.since(it.began);
                it.direct.get_or_insert(self.now);
                // A request takes as long as the handshake did.
                it.first_byte.get_or_insert(self.now + took);
            }
        }
    }

    pub(super) fn on_attempts(&mut self, number: u32) {
        let attempts = self.homes[number as usize].attempts.iter();
        let due = attempts.filter(|(_, attempt)| attempt.poll_timeout().is_some_and(|at| at <= self.now));
        for meeting in due.map(|(&meeting, _)| meeting).collect::<Vec<_>>() {
            self.tell_attempt(number, meeting, Event::Timeout);
        }
    }

    pub(super) fn tell_attempt(&mut self, number: u32, meeting: u32, event: Event) {
        let mut out = Vec::new();
        let Some(attempt) = self.homes[number as usize].attempts.get_mut(&meeting) else {
            return;
        };
        attempt.machine.handle(self.now, event, &mut out);
        let is_new_path = matches!(event, Event::Connected { by } if attempt.machine.direct() == Some(by));
        let asks = self.ends(meeting)[0] == number;
        if asks && is_new_path {
            self.meetings[meeting as usize].direct.get_or_insert(self.now);
            self.later(meeting, DRAINING, Errand::HangUp);
        }
        for action in out {
            match action {
                Action::RequestSync => self.ask_to_meet(number, meeting),
                Action::Punch { to } => self.post_to(number, to, Word::Punch { meeting }),
                Action::Dial { to } => {
                    self.set_dialling(number, meeting, true);
                    self.post_to(number, to, Word::Initial { meeting });
                    let (node, after) = (number, DIAL_RTT * 3);
                    self.later(meeting, after, Errand::Redial { node, to, after });
                }
                Action::StopDial => self.set_dialling(number, meeting, false),
                Action::RoundFailed if asks => self.meetings[meeting as usize].missed += 1,
                Action::RoundFailed => {}
            }
        }
        self.arm_home(number);
    }

    fn set_dialling(&mut self, number: u32, meeting: u32, dialling: bool) {
        if let Some(attempt) = self.homes[number as usize].attempts.get_mut(&meeting) {
            attempt.dialling = dialling;
        }
    }
}
