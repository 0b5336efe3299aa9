//! The dials of relays, and the requests that wait for them.
//!
//! The relay client of libp2p dials a relay only if nothing else is dialling it, and gives up otherwise. So
//! two circuits at once would fail, and a circuit would close the application's listener at that relay. This
//! module connects first, and does not name the relay in its dial.

use std::collections::{HashMap, VecDeque};

use libp2p::swarm::ConnectionId;
use libp2p::swarm::dial_opts::DialOpts;
use libp2p::{Multiaddr, PeerId};

use crate::dialer::{OpenError, Request};

#[derive(Default)]
pub(crate) struct RelayDials {
    running: HashMap<ConnectionId, RelayDial>,
    /// The requests whose relay has been connected.
    ready: VecDeque<Request>,
}

struct RelayDial {
    relay: PeerId,
    address: Multiaddr,
    waiting: Vec<Request>,
}

impl RelayDials {
    /// Lets a request wait for a relay. Returns the dial to start, unless it is running.
    pub(crate) fn wait(
        &mut self,
        request: Request,
        relay: PeerId,
        address: Multiaddr,
    ) -> Option<DialOpts> {
        let mut running = self.running.values_mut();
        if let Some(dial) = running.find(|dial| dial.relay == relay && dial.address == address) {
            // The adapter limits the requests that it has not given up.
            dial.waiting.retain(|request| !request.opened.is_closed());
            dial.waiting.push(request);
            return None;
        }

        let options = DialOpts::unknown_peer_id()
            .address(address.clone())
            .allocate_new_port()
            .build();
        let waiting = vec![request];
        self.running.insert(
            options.connection_id(),
            RelayDial {
                relay,
                address,
                waiting,
            },
        );
        Some(options)
    }

    /// A dial of the swarm has reached a peer, or has failed with this message.
    pub(crate) fn on_ended(&mut self, id: ConnectionId, result: Result<PeerId, impl ToString>) {
        let Some(dial) = self.running.remove(&id) else {
            return;
        };
        let cause = match result {
            Ok(peer) if peer == dial.relay => return self.ready.extend(dial.waiting),
            Ok(peer) => format!("the peer {peer} answers in place of its relay"),
            Err(error) => format!("its relay does not answer: {}", error.to_string()),
        };
        for request in dial.waiting {
            // The dial may have timed out.
            let _ = request
                .opened
                .send(Err(OpenError::Dial(request.peer, cause.clone())));
        }
    }

    pub(crate) fn pop_ready(&mut self) -> Option<Request> {
        self.ready.pop_front()
    }

    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }
}
