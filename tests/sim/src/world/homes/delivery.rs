//! Passes each message through the NATs of both ends.

use std::net::SocketAddr;

use kad_net::nat::agent::{Event, NoAnswer};
use kad_net::nat::model::PORT;
use kad_net::wire::nat::NatResponse;

use super::packet::Packet;
use crate::nat::{host, number};
use crate::world::calls::{Call, CallId};
use crate::world::{Handler, NO_NODE, SimEvent, World};

impl World {
    /// Passes an outbound packet through the sender's NAT. Returns its external source port, or
    /// `None` if it is blocked. Without NATs all nodes use the same port.
    pub(in crate::world) fn leaves(&mut self, from: u32, to: u32, port: u16) -> Option<u16> {
        if self.homes.is_empty() || from == NO_NODE {
            return Some(PORT);
        }
        self.record_contacted(from, to);
        let remote = SocketAddr::from((host(to), port));
        let observed = self.homes[from as usize].nat.send(self.now, remote)?;
        Some(observed.port())
    }

    /// Passes an inbound packet to the receiver's NAT and returns whether it is admitted.
    pub(in crate::world) fn is_admitted(
        &mut self,
        from: u32,
        source: u16,
        to: u32,
        port: u16,
    ) -> bool {
        if self.homes.is_empty() || from == NO_NODE {
            return true;
        }
        let source = SocketAddr::from((host(from), source));
        self.homes[to as usize].nat.receive(self.now, source, port)
    }

    /// The port at which `by` reaches `to`: on an open connection the source port of its latest
    /// packet, otherwise the port of its address.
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

    /// Whether a request passes the receiver's NAT. The first one of a connection is reported to
    /// the agent.
    pub(in crate::world) fn admits(&mut self, call: CallId) -> bool {
        if self.homes.is_empty() {
            return true;
        }
        let Some(call) = self.calls.get(call) else {
            return true; // An adversary's, which waits for no answer.
        };
        let is_admitted = self.is_admitted(call.by, call.seen, call.to, call.port);
        if is_admitted && call.dials {
            self.on_inbound_connection(call.to, call.by);
        }
        is_admitted
    }

    /// Whether an answer passes the receiver's NAT. The first one of a connection marks the peer as
    /// dialled.
    pub(in crate::world) fn admits_answer(&mut self, call: &Call) -> bool {
        if self.homes.is_empty() {
            return true;
        }
        let is_admitted = self.is_admitted(call.to, call.answered, call.by, call.seen);
        if is_admitted && call.dials {
            self.record_dialled(call.by, call.to);
        }
        is_admitted
    }

    /// Sends a packet to a port of another node.
    pub(super) fn send_packet(&mut self, from: u32, to: u32, port: u16, packet: Packet) {
        let Some(source) = self.leaves(from, to, port) else {
            return;
        };
        let one = self.nodes[from as usize].address;
        let other = self.nodes[to as usize].address;
        let one_way = self.one_way(one, other);
        let mut leaves = self.now;
        if matches!(packet, Packet::Request { .. })
            && !self.pools[from as usize].has(to, self.now, self.links.idle)
        {
            self.traffic.dials += 1;
            leaves = leaves + self.links.handshake(one_way, &mut self.link_rng);
        }
        let arrives = leaves + self.links.transit(one_way, &mut self.link_rng);
        self.queue.push(
            arrives,
            SimEvent::Packet {
                from,
                source,
                to,
                port,
                packet,
            },
        );
    }

    /// Sends a packet to an address.
    pub(super) fn send_packet_to(&mut self, from: u32, address: SocketAddr, packet: Packet) {
        let SocketAddr::V4(v4) = address else { return };
        if let Some(to) = number(*v4.ip()).filter(|to| (*to as usize) < self.homes.len()) {
            self.send_packet(from, to, address.port(), packet);
        }
    }

    pub(in crate::world) fn on_packet(
        &mut self,
        from: u32,
        source: u16,
        to: u32,
        port: u16,
        packet: Packet,
    ) {
        if matches!(self.nodes[to as usize].handler, Handler::Down)
            || !self.is_admitted(from, source, to, port)
        {
            return;
        }
        if matches!(packet, Packet::Request { .. }) {
            self.record_connection(from, to);
        }
        let observed = SocketAddr::from((host(from), source));
        match packet {
            Packet::Request { id, request } => {
                self.on_request_for_agent(from, observed, to, id, &request);
            }
            Packet::Response { id, answer } => {
                self.record_dialled(to, from);
                let answer = match *answer {
                    NatResponse::Refused(reason) => Err(NoAnswer::Refused(reason)),
                    answer => Ok(answer),
                };
                self.end_request(to, id, answer);
            }
            Packet::Probe { nonce } => {
                let is_unsolicited = self.is_unsolicited(to, observed);
                let from = observed;
                self.feed_agent(
                    to,
                    Event::ProbeReceived {
                        from,
                        nonce,
                        is_unsolicited,
                    },
                );
            }
            _ => self.on_connect_packet(observed, to, packet),
        }
    }
}
