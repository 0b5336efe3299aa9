//! Hole punching: both ends of a relayed connection run a state machine that tries to open a direct
//! path.

use std::net::SocketAddr;

use kad_core::{Duration, Instant};
use kad_net::nat::candidates::{Candidate, CandidateKind, PeerPair};
use kad_net::nat::observation::Family;
use kad_net::nat::punch::{Action, DIAL_RTT, Dialler, Event, HolePunch, PunchConfig};
use kad_net::wire::nat::NatRequest;

use super::agent::Requester;
use super::connect::ConnectStep;
use super::packet::Packet;
use super::{SCOPE, World};

/// A circuit that is not needed any more is closed when its streams have ended.
const DRAIN_DELAY: Duration = Duration::from_secs(1);

/// One end's attempt to get a direct path.
pub(super) struct PunchAttempt {
    machine: HolePunch,
    /// Whether its handshake is in progress.
    pub(super) dialling: bool,
}

impl PunchAttempt {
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
        // The address that the relay observed has the right host, whatever the port.
        let observed = home.agent.observed().into_iter().chain([own]);
        verified
            .chain(mapped)
            .chain(observed.map(of(CandidateKind::Observed)))
            .collect()
    }

    /// Starts hole punching at one end, which has the peer's candidates. Returns whether it can
    /// succeed.
    pub(super) fn start_punch(&mut self, node: u32, meeting: u32, is_initiator: bool) -> bool {
        let [from, to] = self.ends(meeting);
        let (peer, this, that) = if is_initiator {
            (to, 0, 1)
        } else {
            (from, 1, 0)
        };
        let observed = &self.connect_states[meeting as usize].observed;
        let (Some((peer_host, own)), Some((_, peer_own))) = (observed[this], observed[that]) else {
            return false;
        };
        let pair = PeerPair {
            scope: SCOPE,
            own_host: own.ip(),
            peer_host,
        };
        let ranked = pair.rank(&self.candidates(peer, peer_own));
        let setup = PunchConfig {
            local: self.nodes[node as usize].id,
            peer: self.nodes[peer as usize].id,
            is_initiator,
            own_mapping: self.homes[node as usize].agent.nat_mapping(Family::V4),
            peer_mapping: self.homes[peer as usize].agent.nat_mapping(Family::V4),
            targets: pair.targets(&ranked),
        };
        let Ok(machine) = HolePunch::new(setup, self.now) else {
            return false;
        };
        let attempt = PunchAttempt {
            machine,
            dialling: false,
        };
        // A request that came twice changes nothing.
        self.homes[node as usize]
            .attempts
            .entry(meeting)
            .or_insert(attempt);
        self.arm_home(node);
        true
    }

    /// Asks the relay to coordinate a round.
    pub(super) fn request_sync(&mut self, node: u32, meeting: u32) {
        if let Some((relay, circuit)) = self.connect_states[meeting as usize].circuit {
            let request = NatRequest::SyncRequest { circuit };
            self.request_node(node, relay, request, Requester::Meeting(meeting));
        }
    }

    /// The answer to the first packet of a handshake: a direct path is established.
    pub(super) fn on_answer(&mut self, source: SocketAddr, node: u32, meeting: u32) {
        match self.homes[node as usize].attempts.get_mut(&meeting) {
            Some(attempt) if attempt.dialling => {
                attempt.dialling = false;
                self.send_packet_to(node, source, Packet::Finished { meeting });
                self.feed_punch(node, meeting, Event::Connected { by: Dialler::Local });
            }
            Some(_) => {}
            None => {
                let it = &mut self.meetings[meeting as usize];
                let elapsed = self.now.since(it.began);
                it.direct.get_or_insert(self.now);
                // A request takes as long as the handshake did.
                it.first_byte.get_or_insert(self.now + elapsed);
            }
        }
    }

    pub(super) fn on_punch_timeouts(&mut self, number: u32) {
        let attempts = self.homes[number as usize].attempts.iter();
        let due =
            attempts.filter(|(_, attempt)| attempt.poll_timeout().is_some_and(|at| at <= self.now));
        for meeting in due.map(|(&meeting, _)| meeting).collect::<Vec<_>>() {
            self.feed_punch(number, meeting, Event::Timeout);
        }
    }

    pub(super) fn feed_punch(&mut self, number: u32, meeting: u32, event: Event) {
        let mut out = Vec::new();
        let Some(attempt) = self.homes[number as usize].attempts.get_mut(&meeting) else {
            return;
        };
        attempt.machine.handle(self.now, event, &mut out);
        let is_new_path =
            matches!(event, Event::Connected { by } if attempt.machine.direct() == Some(by));
        let is_initiator = self.ends(meeting)[0] == number;
        if is_initiator && is_new_path {
            self.meetings[meeting as usize]
                .direct
                .get_or_insert(self.now);
            self.schedule(meeting, DRAIN_DELAY, ConnectStep::Close);
        }
        for action in out {
            match action {
                Action::RequestSync => self.request_sync(number, meeting),
                Action::Punch { to } => self.send_packet_to(number, to, Packet::Punch { meeting }),
                Action::Dial { to } => {
                    self.set_dialling(number, meeting, true);
                    self.send_packet_to(number, to, Packet::Initial { meeting });
                    let node = number;
                    let after = DIAL_RTT * 3;
                    self.schedule(meeting, after, ConnectStep::Redial { node, to, after });
                }
                Action::StopDial => self.set_dialling(number, meeting, false),
                Action::RoundFailed if is_initiator => self.meetings[meeting as usize].missed += 1,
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
