//! Message delivery between nodes, with connections.

use kad_core::protocol::{Failure, Request, Response};
use kad_core::{Contact, Duration, Input, ReplyId, RequestId};

use super::calls::{Call, CallId};
use super::nodes::Handler;
use super::{NO_NODE, SimEvent, World};
use crate::SimAddress;
use crate::adversary::View;
use crate::traffic::{request_bytes, response_bytes};

impl World {
    pub(super) fn on_request(
        &mut self,
        call: CallId,
        from: Contact<SimAddress>,
        client_mode: bool,
        to: Contact<SimAddress>,
        request: Request,
    ) {
        let number = to.address.number();
        let now = self.now();
        let node = &self.nodes[number];
        match &node.handler {
            // The node is down, so the request times out.
            Handler::Down => drop(self.calls.close(call)),
            Handler::Honest(_) | Handler::Adversary(_) if node.id != to.id => {
                self.fail(call, to.address, Failure::WrongIdentity);
            }
            Handler::Honest(_) => {
                self.record_connection(number as u32, from.address.number() as u32);
                let reply_to = ReplyId(call.to_u64());
                self.feed(
                    number as u32,
                    Input::Request {
                        from,
                        client_mode,
                        reply_to,
                        request,
                    },
                );
            }
            &Handler::Adversary(group) => {
                self.record_connection(number as u32, from.address.number() as u32);
                let mut view = View {
                    unix: now.unix,
                    colluders: &self.colluders,
                    rng: &mut self.rng,
                };
                let answer =
                    self.adversaries[group as usize].answer(&mut view, &to, &from, &request);
                match answer {
                    Some(response) => self.respond(call, to.address, response),
                    None => drop(self.calls.close(call)),
                }
            }
        }
    }

    pub(super) fn on_response(&mut self, id: CallId, response: Response<SimAddress>) {
        let Some(call) = self.calls.close(id) else {
            return;
        };
        if self.nodes[call.by as usize].epoch != call.epoch {
            return; // The requester has stopped.
        }
        self.record_connection(call.by, call.to);
        if call.has_decoy {
            let id = call.id;
            let address = self.nodes[call.to as usize].address;
            self.feed(call.by, Input::AddressVerified { id, address });
        }
        let rtt = call.timed.then(|| self.now.since(call.sent));
        self.feed(
            call.by,
            Input::Response {
                id: call.id,
                response,
                rtt,
            },
        );
    }

    /// Sends a request of a node.
    pub(super) fn send(
        &mut self,
        number: u32,
        id: RequestId,
        to: Contact<SimAddress>,
        request: Request,
    ) {
        let node = &self.nodes[number as usize];
        let from = node.contact();
        let client_mode = node.config.client_mode;
        let epoch = node.epoch;
        let peer = to.address.number() as u32;
        self.traffic.request(&request);
        let bytes = self.bytes(|| request_bytes(&request));
        let one_way = self.one_way(from.address, to.address);
        let mut leaves = self.now;
        let pool = self.pools.get(number as usize);
        let dials = pool.is_some_and(|pool| !pool.has(peer, self.now, self.links.idle));
        if dials {
            self.traffic.dials += 1;
            let path = one_way + self.access_delay_between(number, peer);
            leaves = self.dials(number) + self.links.handshake(path, &mut self.link_rng);
        }
        let transit = self.links.transit(one_way, &mut self.link_rng);
        let timed = matches!(
            request,
            Request::Ping
                | Request::FindNode {
                    peer_record: false,
                    ..
                }
        );
        let call = self.calls.open(Call {
            by: number,
            to: peer,
            epoch,
            id,
            sent: leaves,
            timed,
            has_decoy: to.address == to.address.with_decoy(),
        });
        let event = SimEvent::Request {
            call,
            from,
            client_mode,
            to,
            request,
        };
        self.transmit(leaves, (number, peer), transit, bytes, event);
    }

    pub(super) fn respond(
        &mut self,
        call: CallId,
        from: SimAddress,
        response: Response<SimAddress>,
    ) {
        self.traffic.response(&response);
        let bytes = self.bytes(|| response_bytes(&response));
        self.send_back(call, from, bytes, |call| SimEvent::Response {
            call,
            response,
        });
    }

    pub(super) fn fail(&mut self, call: CallId, from: SimAddress, failure: Failure) {
        self.send_back(call, from, 0, |call| SimEvent::Failure { call, failure });
    }

    pub(super) fn send_back(
        &mut self,
        id: CallId,
        from: SimAddress,
        bytes: usize,
        event: impl FnOnce(CallId) -> SimEvent,
    ) {
        let Some(call) = self.calls.get(id) else {
            return;
        };
        let by = call.by;
        if by == NO_NODE {
            self.calls.close(id);
            return;
        }
        let one_way = self.one_way(from, self.nodes[by as usize].address);
        let transit = self.links.transit(one_way, &mut self.link_rng);
        let ends = (from.number() as u32, by);
        self.transmit(self.now, ends, transit, bytes, event(id));
    }

    pub(super) fn one_way(&mut self, from: SimAddress, to: SimAddress) -> Duration {
        let position = |address: SimAddress| {
            self.positions
                .get(address.number())
                .copied()
                .unwrap_or_default()
        };
        let from = position(from);
        let to = position(to);
        self.links.one_way(from, to, &mut self.link_rng)
    }

    /// Records a connection between two nodes that have exchanged a message.
    pub(super) fn record_connection(&mut self, one: u32, other: u32) {
        let Some(capacity) = self.links.connections else {
            return;
        };
        if one == NO_NODE || other == NO_NODE {
            return;
        }
        for (near, far) in [(one, other), (other, one)] {
            if let Some(closed) = self.pools[near as usize].touch(far, self.now, capacity) {
                self.pools[closed as usize].close(near);
            }
        }
    }
}
