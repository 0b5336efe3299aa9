//! Simulates two nodes, a NAT in front of each, and the network between them, with delay and loss.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use crate::nat::keyed_rng::KeyedRng;
use crate::nat::model::{Kind, Nat, PORT};
use crate::nat::punch::*;

#[derive(Debug, Clone, Copy)]
enum Packet {
    Punch,
    Initial,
    Answer,
    Finished,
}

enum Step {
    Arrives {
        at: usize,
        from: SocketAddr,
        port: u16,
        packet: Packet,
    },
    Sync {
        end: usize,
    },
    Resend {
        end: usize,
        to: SocketAddr,
        after: Duration,
    },
    /// Repeated until it arrives; five times are enough here.
    Finish {
        end: usize,
        to: SocketAddr,
        left: u32,
    },
}

struct End {
    nat: Nat,
    machine: HolePunch,
    dialling: bool,
}

/// The simulated pair.
pub(super) struct Pair {
    ends: Vec<End>,
    now: Instant,
    queue: BTreeMap<(Instant, u64), Step>,
    count: u64,
    /// One-way delay.
    pub(super) delay: Duration,
    /// Additional delay of the second node's start, and the number of rounds that have it.
    pub(super) late: Duration,
    pub(super) late_rounds: usize,
    /// Packet loss in percent.
    pub(super) loss: usize,
    rng: KeyedRng,
    /// Time and sender of each punch.
    pub(super) punches: Vec<(Instant, usize)>,
    pub(super) failed_rounds: usize,
}

impl Pair {
    /// The first node asks for rounds. `swap` gives it the higher id.
    pub(super) fn new(kinds: [Kind; 2], swap: bool, seed: u8) -> Result<Self, PunchImpossible> {
        let observer = SocketAddr::from(([203, 0, 113, 1], 4000));
        let mut nats = [
            Nat::new(kinds[0], Ipv4Addr::new(8, 8, 8, 1)),
            Nat::new(kinds[1], Ipv4Addr::new(9, 9, 9, 1)),
        ];
        // A node whose NAT blocks UDP advertises its own address.
        let observed: Vec<_> = nats
            .iter_mut()
            .map(|nat| {
                nat.send(Instant::ZERO, observer)
                    .unwrap_or_else(|| (nat.ip(), PORT).into())
            })
            .collect();
        let mappings = kinds.map(Kind::nat_mapping);
        let id = |end: usize| NodeId::from_limbs([u64::from((end == 0) == swap), 0, 0, 0]);
        let mut ends = Vec::new();
        for (end, nat) in nats.into_iter().enumerate() {
            let config = PunchConfig {
                local: id(end),
                peer: id(1 - end),
                is_initiator: end == 0,
                own_mapping: mappings[end],
                peer_mapping: mappings[1 - end],
                targets: vec![observed[1 - end]],
            };
            ends.push(End {
                nat,
                machine: HolePunch::new(config, Instant::ZERO)?,
                dialling: false,
            });
        }
        Ok(Self {
            ends,
            now: Instant::ZERO,
            queue: BTreeMap::new(),
            count: 0,
            delay: Duration::from_millis(40),
            late: Duration::ZERO,
            late_rounds: 1,
            loss: 0,
            rng: KeyedRng::new(&[seed; 32], "loss"),
            punches: Vec::new(),
            failed_rounds: 0,
        })
    }

    fn ask(&mut self) {
        for end in 0..2 {
            let late = if end == 1 && self.failed_rounds < self.late_rounds {
                self.late
            } else {
                Duration::ZERO
            };
            self.later(Duration::from_millis(100) + late, Step::Sync { end });
        }
    }

    fn later(&mut self, after: Duration, step: Step) {
        self.count += 1;
        self.queue.insert((self.now + after, self.count), step);
    }

    fn send(&mut self, end: usize, to: SocketAddr, packet: Packet) {
        let Some(from) = self.ends[end].nat.send(self.now, to) else {
            return;
        };
        let there = 1 - end;
        let lost = self.rng.pick(100).is_some_and(|draw| draw < self.loss);
        if to.ip() == self.ends[there].nat.ip() && !lost {
            let port = to.port();
            self.later(
                self.delay,
                Step::Arrives {
                    at: there,
                    from,
                    port,
                    packet,
                },
            );
        }
    }

    fn feed(&mut self, end: usize, event: Event) {
        let mut out = Vec::new();
        self.ends[end].machine.handle(self.now, event, &mut out);
        if event == Event::Timeout {
            let next = self.ends[end].machine.poll_timeout();
            assert!(
                next.is_none_or(|next| next > self.now),
                "the timer is not in the future"
            );
        }
        assert!(out.len() <= 8);
        for action in out {
            match action {
                Action::RequestSync => self.ask(),
                Action::Punch { to } => {
                    self.punches.push((self.now, end));
                    self.send(end, to, Packet::Punch);
                }
                Action::Dial { to } => {
                    self.ends[end].dialling = true;
                    let after = DIAL_RTT * 3;
                    self.later(Duration::ZERO, Step::Resend { end, to, after });
                }
                Action::StopDial => self.ends[end].dialling = false,
                Action::RoundFailed if end == 0 => self.failed_rounds += 1,
                Action::RoundFailed => {}
            }
        }
    }

    fn perform(&mut self, step: Step) {
        match step {
            Step::Sync { end } => self.feed(
                end,
                Event::Sync {
                    wait: Duration::ZERO,
                },
            ),
            Step::Resend { end, to, after } if self.ends[end].dialling => {
                self.send(end, to, Packet::Initial);
                let after_next = after * 2;
                self.later(
                    after,
                    Step::Resend {
                        end,
                        to,
                        after: after_next,
                    },
                );
            }
            Step::Resend { .. } | Step::Finish { left: 0, .. } => {}
            Step::Finish { end, to, left } => {
                self.send(end, to, Packet::Finished);
                self.later(
                    DIAL_RTT * 3,
                    Step::Finish {
                        end,
                        to,
                        left: left - 1,
                    },
                );
            }
            Step::Arrives {
                at,
                from,
                port,
                packet,
            } => {
                if !self.ends[at].nat.receive(self.now, from, port) {
                    return;
                }
                match packet {
                    Packet::Punch => self.feed(at, Event::PunchReceived { from }),
                    Packet::Initial => {
                        self.feed(at, Event::HandshakeReceived);
                        self.send(at, from, Packet::Answer);
                    }
                    Packet::Answer if self.ends[at].dialling => {
                        self.ends[at].dialling = false;
                        self.perform(Step::Finish {
                            end: at,
                            to: from,
                            left: 5,
                        });
                        self.feed(at, Event::Connected { by: Dialler::Local });
                    }
                    Packet::Answer => {}
                    Packet::Finished => self.feed(
                        at,
                        Event::Connected {
                            by: Dialler::Remote,
                        },
                    ),
                }
            }
        }
    }

    /// Time until both nodes have a direct connection, if within the limit.
    pub(super) fn run(&mut self, limit: Duration) -> Option<Duration> {
        self.ask();
        loop {
            if self.ends.iter().all(|end| end.machine.is_direct()) {
                return Some(self.now.since(Instant::ZERO));
            }
            let timers = self.ends.iter().enumerate();
            let timer = timers
                .filter_map(|(end, it)| it.machine.poll_timeout().map(|at| (at, end)))
                .min();
            let queued = self.queue.first_key_value().map(|(&(at, _), _)| at);
            let next = timer.map(|(at, _)| at).into_iter().chain(queued).min()?;
            if next.since(Instant::ZERO) > limit {
                return None;
            }
            self.now = next;
            match timer {
                Some((at, end)) if at == next => self.feed(end, Event::Timeout),
                _ => {
                    let (_, step) = self.queue.pop_first().expect("just peeked");
                    self.perform(step);
                }
            }
        }
    }

    /// Delivers all packets in flight, and returns the connection that each node uses.
    pub(super) fn settle(&mut self) -> Vec<Option<Dialler>> {
        while let Some(((at, _), step)) = self.queue.pop_first() {
            self.now = at;
            self.perform(step);
        }
        self.ends.iter().map(|end| end.machine.direct()).collect()
    }
}
