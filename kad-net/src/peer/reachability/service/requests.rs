//! Answers requests of other nodes about NAT traversal.

use super::{Completion, MAX_PENDING_REQUESTS, REQUEST_TIMEOUT, Service, connection};
use crate::Reply as _;
use crate::mutex::Mutex;
use crate::nat::agent::{Response, delegated};
use crate::peer::reachability::circuits::{CircuitOffer, RelayNotification, begin};
use crate::peer::reachability::client::ask;
use crate::peer::sideband::Side;
use crate::quic::pool::InUse;
use crate::quic::state::Request;
use crate::wire::reach::{ReachAnswer, ReachRefusal, ReachRequest};

impl Service {
    /// Handles a request. It is refused if the address of the peer has changed, as packets to third parties may depend
    /// on the address.
    pub(super) fn on_inbound(&mut self, inbound: Request) {
        match ReachRequest::decode(&inbound.frame, self.agent.scope()) {
            Ok(request) if request.depends_on_address() && inbound.reply.link.link().has_moved() => {
                self.answer(
                    inbound,
                    &request,
                    &ReachAnswer::Refused(ReachRefusal::AddressChanged),
                );
            }
            Ok(request) => self.on_request(inbound, &request),
            Err(error) => self.reply(inbound, ReachAnswer::refusal(ReachRefusal::of_error(&error)).ok()),
        }
    }

    fn on_request(&mut self, inbound: Request, request: &ReachRequest) {
        let link = inbound.reply.link.clone();
        let peer = link.link().peer;
        let sessions = &self.network.reach.sessions;
        let answer = match *request {
            ReachRequest::Incoming { .. } => self.on_incoming(&link, request),
            ReachRequest::Go { session, .. } if !sessions.has(peer, session) => Err(ReachRefusal::NoSession),
            ReachRequest::Go { session, wait } => {
                let go = RelayNotification::Go {
                    relay: peer,
                    session,
                    wait,
                };
                let queued = sessions.arrive(go).then_some(ReachAnswer::Done);
                queued.ok_or(ReachRefusal::Busy)
            }
            ReachRequest::Close { session } if sessions.end(peer, session) => Ok(ReachAnswer::Done),
            _ => return self.ask_agent(inbound, request),
        };
        self.answer(inbound, request, &answer.unwrap_or_else(ReachAnswer::Refused));
    }

    fn ask_agent(&mut self, inbound: Request, request: &ReachRequest) {
        let (mut out, network) = (Vec::new(), self.network.clone());
        let link = inbound.reply.link.clone();
        let from = connection(link.link());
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
        if relay.is_some_and(|relay| relay.knows(from.peer) && request.depends_on_address()) {
            self.clients.insert(from.peer, link);
        }
        match response {
            Response::Ready(answer) => self.answer(inbound, request, &answer),
            Response::AskTarget {
                target,
                request: dial_back,
            } => {
                self.delegate(inbound, request.clone(), target, dial_back);
            }
        }
        self.perform(out);
    }

    /// Asks the target, and reports to the client whether it probes.
    fn delegate(
        &self,
        inbound: Request,
        request: ReachRequest,
        target: kad_core::NodeId,
        dial_back: ReachRequest,
    ) {
        if self.pending.len() >= MAX_PENDING_REQUESTS {
            return self.answer(inbound, &request, &ReachAnswer::Refused(ReachRefusal::Busy));
        }
        let (network, link) = (self.network.clone(), self.network.transport.pool.open(&target));
        self.pending.push(Box::pin(async move {
            let answer = match link {
                Some(link) => ask(&network, &link, &dial_back, REQUEST_TIMEOUT).await,
                None => Err(crate::nat::agent::NoAnswer::Silent),
            };
            if let Ok(frame) = delegated(&answer).encode(&request) {
                inbound.reply.send(frame).await;
            }
            Completion::Answered {
                peer: target,
                request: dial_back,
                answer,
                new: None,
            }
        }));
    }

    /// A relay reports a circuit to this node.
    fn on_incoming(&self, link: &InUse, request: &ReachRequest) -> Result<ReachAnswer, ReachRefusal> {
        let &ReachRequest::Incoming {
            session,
            from,
            from_host,
            seen,
            limits,
        } = request
        else {
            return Err(ReachRefusal::Unsupported);
        };
        if !self.relays.contains_key(&link.link().peer) {
            return Err(ReachRefusal::NoReservation);
        }
        let offer = CircuitOffer {
            session,
            peer: from,
            side: Side::Responder,
            peer_host: from_host,
            seen,
            limits,
        };
        let opened = begin(&self.network, link, &offer).ok_or(ReachRefusal::Full)?;
        let queued = self
            .network
            .reach
            .sessions
            .arrive(RelayNotification::Session(opened));
        queued.then_some(ReachAnswer::Done).ok_or(ReachRefusal::Busy)
    }

    fn answer(&self, inbound: Request, asked: &ReachRequest, answer: &ReachAnswer) {
        self.reply(inbound, answer.encode(asked).ok());
    }

    /// Sends an answer on a task of its own, as the peer may read slowly. The limit on requests bounds the number of
    /// tasks.
    fn reply(&self, inbound: Request, frame: Option<bytes::Bytes>) {
        let (alive, Some(frame)) = (self.alive.clone(), frame) else {
            return;
        };
        tokio::spawn(async move {
            inbound.reply.send(frame).await;
            drop(alive);
        });
    }
}
