//! Answers requests of other nodes about NAT traversal.

use bytes::Bytes;
use kad_core::NodeId;
use parking_lot::Mutex;

use super::{Completion, Service, connection};
use crate::Reply as _;
use crate::nat::agent::{NoAnswer, Response, delegated};
use crate::peer::reachability::circuits::{Circuit, CircuitInfo};
use crate::peer::reachability::client::{REQUEST_TIMEOUT, ask};
use crate::peer::sideband::Side;
use crate::quic::pool::ConnectionGuard;
use crate::quic::state::Request;
use crate::wire::nat::{NatRefusal, NatRequest, NatResponse};

impl Service {
    /// Handles a request. It is refused if the address of the peer has changed, as packets to third
    /// parties may depend on the address.
    pub(super) fn on_inbound(&mut self, inbound: Request) {
        match NatRequest::decode(&inbound.frame, self.agent.scope()) {
            Ok(request) if request.depends_on_address() && inbound.reply.pooled.has_migrated() => {
                self.refuse(inbound, &request, NatRefusal::AddressChanged);
            }
            Ok(request) => self.on_request(inbound, &request),
            Err(error) => self.reply(
                inbound,
                NatResponse::refusal(NatRefusal::of_error(&error)).ok(),
            ),
        }
    }

    /// Handles requests about circuits that end at this node, and passes all others to the agent.
    fn on_request(&mut self, inbound: Request, request: &NatRequest) {
        let pooled = inbound.reply.pooled.clone();
        let find_circuit = |id| self.network.circuits.find(pooled.peer, id);
        let result = match *request {
            NatRequest::Incoming {
                circuit,
                from,
                from_host,
                observed,
                limits,
            } => {
                let info = CircuitInfo {
                    id: circuit,
                    peer: from,
                    side: Side::Responder,
                    peer_host: from_host,
                    observed,
                    limits,
                };
                self.accept_circuit(&pooled, info)
            }
            NatRequest::Sync { circuit, wait } => find_circuit(circuit)
                .map(|circuit| circuit.on_start_signal(wait))
                .ok_or(NatRefusal::NoCircuit),
            NatRequest::Close { circuit: id } if let Some(circuit) = find_circuit(id) => {
                circuit.on_closed_by_relay();
                Ok(())
            }
            NatRequest::Open { to } if self.network.links.is_some() => match self.reserve_for(to) {
                Some(()) => return self.ask_agent(inbound, request),
                None => Err(NatRefusal::NoReservation),
            },
            _ => return self.ask_agent(inbound, request),
        };
        match result {
            Ok(()) => self.answer(inbound, request, &NatResponse::Done),
            Err(refusal) => self.refuse(inbound, request, refusal),
        }
    }

    /// Makes a reservation on behalf of a trusted peer; `None` without a working direct connection
    /// to that peer.
    fn reserve_for(&mut self, peer: NodeId) -> Option<()> {
        let network = self.network.clone();
        let mut out = Vec::new();
        network.path_to(&peer)?;
        let pooled = network.transport.pool.get(&peer)?;
        let mut relay = network.sideband.relay()?.lock();
        let from = connection(&pooled);
        let response = self.agent.answer(
            network.now(),
            Some(&mut relay),
            &from,
            &NatRequest::Reserve,
            0,
            &mut out,
        );
        drop(relay);
        self.perform(out);
        matches!(response, Response::Ready(NatResponse::Reserved { .. }))
            .then(|| drop(self.clients.insert(peer, pooled)))
    }

    /// Accepts a circuit that a peer has opened, if its relay is trusted or has a reservation of
    /// this node.
    fn accept_circuit(
        &self,
        pooled: &ConnectionGuard,
        info: CircuitInfo,
    ) -> Result<(), NatRefusal> {
        if self.network.links.is_none() && !self.relays.contains_key(&pooled.peer) {
            return Err(NatRefusal::NoReservation);
        }
        let circuit = Circuit::register(&self.network, pooled, info).ok_or(NatRefusal::Full)?;
        circuit.hold_for_handshake();
        Ok(())
    }

    fn ask_agent(&mut self, inbound: Request, request: &NatRequest) {
        let mut out = Vec::new();
        let network = self.network.clone();
        let pooled = inbound.reply.pooled.clone();
        let from = connection(&pooled);
        let mut relay = network.sideband.relay().map(Mutex::lock);
        let response = self.agent.answer(
            network.now(),
            relay.as_deref_mut(),
            &from,
            request,
            inbound.frame.len(),
            &mut out,
        );
        // INCOMING has to take the connection at whose address the relay expects the peer.
        if relay.is_some_and(|relay| relay.has_client(from.peer) && request.depends_on_address()) {
            self.clients.insert(from.peer, pooled);
        }
        match response {
            Response::Ready(answer) => self.answer(inbound, request, &answer),
            Response::AskTarget {
                target,
                request: dial_back,
            } => self.delegate(inbound, request.clone(), target, dial_back),
        }
        self.perform(out);
    }

    /// Asks the target to probe the client, and reports to the client whether it does.
    fn delegate(
        &self,
        inbound: Request,
        request: NatRequest,
        target: NodeId,
        dial_back: NatRequest,
    ) {
        if self.is_full() {
            return self.refuse(inbound, &request, NatRefusal::Busy);
        }
        let network = self.network.clone();
        let pooled = self.network.transport.pool.get(&target);
        self.pending.push(Box::pin(async move {
            let answer = match pooled {
                Some(pooled) => ask(&network, &pooled, &dial_back, REQUEST_TIMEOUT).await,
                None => Err(NoAnswer::NoResponse),
            };
            if let Ok(frame) = delegated(&answer).encode(&request) {
                inbound.reply.send(frame).await;
            }
            Some(Completion {
                peer: target,
                request: dial_back,
                answer,
                pooled: None,
            })
        }));
    }

    fn refuse(&self, inbound: Request, request: &NatRequest, refusal: NatRefusal) {
        self.answer(inbound, request, &NatResponse::Refused(refusal));
    }

    fn answer(&self, inbound: Request, request: &NatRequest, answer: &NatResponse) {
        self.reply(inbound, answer.encode(request).ok());
    }

    /// Sends an answer on a task of its own, as the peer may read slowly. The limit on requests
    /// bounds the number of tasks.
    fn reply(&self, inbound: Request, frame: Option<Bytes>) {
        if let Some(frame) = frame {
            self.network
                .transport
                .tasks
                .spawn(inbound.reply.send(frame));
        }
    }
}
