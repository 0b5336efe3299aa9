//! Passes each message through the NATs of both ends.

use std::net::SocketAddr;

use kad_net::nat::agent::{Event, NoAnswer};
use kad_net::nat::model::PORT;
use kad_net::wire::nat::NatResponse;

use super::words::Word;
use crate::nat::{host, number};
use crate::world::calls::{Call, CallId};
use crate::world::{Handler, NO_NODE, SimEvent, World};

impl World {
    /// Passes an outbound packet through the sender's NAT. Returns its external source port, or `None` if it is
    /// blocked. Without NATs all nodes use the same port.
    pub(in crate::world) fn leaves(&mut self, from: u32, to: u32, port: u16) -> Option<u16> {
        if self.homes.is_empty() || from == NO_NODE {
            return Some(PORT);
        }
        self.note_sent(from, to);
        let remote = SocketAddr::from((host(to), port));
        let seen = self.homes[from as usize].nat.send(self.now, remote)?;
        Some(seen.port())
    }

    /// Passes an inbound packet to the receiver's NAT and returns whether it is admitted.
    pub(in crate::world) fn gets_in(&mut self, from: u32, source: u16, to: u32, port: u16) -> bool {
        if self.homes.is_empty() || from == NO_NODE {
            return true;
        }
        let source = SocketAddr::from((host(from), source));
        self.homes[to as usize].nat.receive(self.now, source, port)
    }

    /// The port at which a node is to be found by another: over a connection that from which it was last heard, else
    /// the one that its address has.
    pub(in crate::world) fn port_of(&self, to: u32, by: u32, connected: bool) -> u16 {
        if !connected || self.homes.is_empty() {
            return PORT;
        }
        let remote = SocketAddr::from((host(by), PORT));
        self.homes[to as usize]
            .nat
            .port_towards(self.now, remote)
            .unwrap_or(PORT)
    }

    /// A request has arrived at a NAT: whether it gets in, and if it was the first of a connection, what that proves.
    pub(in crate::world) fn admits(&mut self, call: CallId) -> bool {
        if self.homes.is_empty() {
            return true;
        }
        let Some(call) = self.calls.get(call) else {
            return true; // An adversary's, which waits for no answer.
        };
        let gets_in = self.gets_in(call.by, call.seen, call.to, call.port);
        if gets_in && call.dials {
            self.on_call(call.to, call.by);
        }
        gets_in
    }

    /// An answer has arrived: whether it gets in, and if it was the first of a connection, that this one was dialled.
    pub(in crate::world) fn admits_answer(&mut self, call: &Call) -> bool {
        if self.homes.is_empty() {
            return true;
        }
        let gets_in = self.gets_in(call.to, call.answered, call.by, call.seen);
        if gets_in && call.dials {
            self.note_dialled(call.by, call.to);
        }
        gets_in
    }

    /// Sends a packet to a port of another node.
    pub(super) fn post(&mut self, from: u32, to: u32, port: u16, word: Word) {
        let Some(source) = self.leaves(from, to, port) else {
            return;
        };
        let (one, other) = (self.nodes[from as usize].address, self.nodes[to as usize].address);
        let one_way = self.one_way(one, other);
        let mut leaves = self.now;
        if matches!(word, Word::Request { .. })
            && !self.pools[from as usize].has(to, self.now, self.links.idle)
        {
            self.traffic.dials += 1;
            leaves = leaves + self.links.handshake(one_way, &mut self.link_rng);
        }
        let arrives = leaves + self.links.transit(one_way, &mut self.link_rng);
        self.queue.push(
            arrives,
            SimEvent::Word {
                from,
                source,
                to,
                port,
                word,
            },
        );
    }

    /// Sends a packet to an address.
    pub(super) fn post_to(&mut self, from: u32, address: SocketAddr, word: Word) {
        let SocketAddr::V4(v4) = address else { return };
        if let Some(to) = number(*v4.ip()).filter(|to| (*to as usize) < self.homes.len()) {
            self.post(from, to, address.port(), word);
        }
    }

    pub(in crate::world) fn on_word(&mut self, from: u32, source: u16, to: u32, port: u16, word: Word) {
        if matches!(self.nodes[to as usize].handler, Handler::Down) || !self.gets_in(from, source, to, port) {
            return;
        }
        if matches!(word, Word::Request { .. }) {
            self.record_connection(from, to);
        }
        let seen = SocketAddr::from((host(from), source));
        match word {
            Word::Request { id, request } => self.on_request_for_agent(from, seen, to, id, &request),
            Word::Response { id, answer } => {
                self.note_dialled(to, from);
                let answer = match *answer {
                    NatResponse::Refused(why) => Err(NoAnswer::Refused(why)),
                    answer => Ok(answer),
                };
                self.end_request(to, id, answer);
            }
            Word::Probe { nonce } => {
                let is_unsolicited = self.is_unsolicited(to, seen);
                let from = seen;
                self.feed_agent(
                    to,
                    Event::ProbeReceived {
                        from,
                        nonce,
                        is_unsolicited,
                    },
                );
            }
            _ => self.on_meeting(seen, to, word),
        }
    }
}
