//! Requests of this node: obtains tokens, and retransmits pages until they are answered or the core
//! times out.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::Config;
use super::output::Outputs;
use super::packet::{MAX_TRANSMISSIONS, Packet, Secret, TOKEN_PERIOD, address_bytes};
use super::pages::Pages;
use super::recent::Recent;
use crate::protocol::message::{Failure, Request};
use crate::wire::{Datagrams, EncodeAddress, Unsigned};
use crate::{Contact, Duration, Input, Instant, Keypair, Now, Output, RequestId};

/// Addresses whose tokens are kept: three routing tables of a large network. Any other address
/// costs a round trip.
const MAX_TOKENS: usize = 1024;

/// The retransmission timeout without a known round trip. It allows for one loss in the 500 ms of a
/// PING.
const INITIAL_TIMEOUT: Duration = Duration::from_millis(200);

/// The shortest retransmission timeout, which leaves a nearby peer time for its disk.
const MIN_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Requester<A> {
    config: Config,
    secret: Secret,
    datagrams: Datagrams<A>,
    /// The core limits these requests, and cancels each at its timeout.
    exchanges: BTreeMap<RequestId, Exchange<A>>,
    /// The unanswered pages of the exchanges, by the ids of their packets.
    flights: BTreeMap<u64, Flight<A>>,
    /// The tokens of peers by encoded address, each with its expiry.
    tokens: Recent<Vec<u8>, (u64, Instant), MAX_TOKENS>,
    serial: u64,
}

/// A request of the core.
#[derive(Debug)]
struct Exchange<A> {
    to: Contact<A>,
    pages: Pages<A>,
    /// The first retransmission timeout of each page.
    timeout: Duration,
}

/// A page in flight.
#[derive(Debug)]
struct Flight<A> {
    request: RequestId,
    page: usize,
    message: Unsigned<A>,
    /// The recipient's token, and the message as it is signed with that token.
    signed: Option<(u64, Vec<u8>)>,
    /// When the page was first sent with this token.
    started: Instant,
    timeout: Duration,
    transmissions: u8,
    retransmit_at: Instant,
}

impl<A: Clone> Flight<A> {
    fn transmit(&mut self, id: u64, now: Instant, out: &mut Outputs<A>) {
        if self.transmissions == MAX_TRANSMISSIONS {
            self.retransmit_at = Instant::MAX;
            return;
        }
        self.transmissions += 1;
        // Exponential backoff: each wait is as long as all earlier waits together.
        self.retransmit_at = now + now.since(self.started).max(self.timeout);
        // Without a token, the address may belong to a victim that a peer has named.
        let (token, message) = match &self.signed {
            Some((token, message)) => (*token, &message[..]),
            None => (0, &[][..]),
        };
        out.transmit(
            self.message.to.address.clone(),
            Packet::Request { id, token, message },
        );
    }
}

impl<A: EncodeAddress> Requester<A> {
    pub(super) fn new(keypair: Keypair, config: Config, secret: Secret) -> Self {
        let mut datagrams = Datagrams::new(keypair, config.codec.clone(), secret.id(0));
        datagrams.client_mode = config.core.client_mode;
        Self {
            config,
            secret,
            datagrams,
            exchanges: BTreeMap::new(),
            flights: BTreeMap::new(),
            tokens: Recent::new(),
            serial: 0,
        }
    }

    /// Sends a request to a peer with this round-trip time. Returns the failure for the core if it
    /// cannot be sent.
    pub(super) fn start(
        &mut self,
        now: Now,
        id: RequestId,
        to: Contact<A>,
        request: Request,
        rtt: Option<Duration>,
        out: &mut Outputs<A>,
    ) -> Option<Input<A>> {
        let pages = Pages::new(request, &self.config, now.unix);
        let timeout = rtt.map_or(INITIAL_TIMEOUT, |rtt| (2 * rtt).max(MIN_TIMEOUT));
        self.exchanges.insert(id, Exchange { to, pages, timeout });
        self.send_pages(now, id, out)
    }

    /// Sends the pages that the window allows. Returns the failure for the core if a page cannot be
    /// sent.
    fn send_pages(
        &mut self,
        now: Now,
        request: RequestId,
        out: &mut Outputs<A>,
    ) -> Option<Input<A>> {
        let exchange = self.exchanges.get_mut(&request)?;
        let token = address_bytes(&exchange.to.address)
            .and_then(|address| self.tokens.get_mut(&address).copied())
            .and_then(|(token, expiry)| (now.monotonic < expiry).then_some(token));
        while let Some((page, content)) = exchange.pages.next_page() {
            self.serial += 1;
            let id = RequestId(self.secret.id(self.serial));
            let message = self.datagrams.prepare(
                now,
                Output::Request {
                    id,
                    to: exchange.to.clone(),
                    request: content,
                },
            );
            let max = self.config.capacity();
            let Some(message) = message.filter(|message| message.frame.len() <= max) else {
                self.datagrams.encode(now, Output::Cancel { id });
                return Some(self.fail(now, request, Failure::Local));
            };
            let sign = |token| (token, self.datagrams.sign_message(&message, Some(token)));
            let mut flight = Flight {
                request,
                page,
                signed: token.map(sign),
                message,
                started: now.monotonic,
                timeout: exchange.timeout,
                transmissions: 0,
                retransmit_at: now.monotonic,
            };
            flight.transmit(id.0, now.monotonic, out);
            self.flights.insert(id.0, flight);
        }
        None
    }

    /// Sends a page again with the token that its recipient asks for.
    pub(super) fn on_retry(&mut self, now: Now, id: u64, token: u64, out: &mut Outputs<A>) {
        let Some(flight) = self.flights.get_mut(&id).filter(|flight| {
            flight
                .signed
                .as_ref()
                .is_none_or(|(used, _)| *used != token)
        }) else {
            return;
        };
        if let Some(address) = address_bytes(&flight.message.to.address) {
            self.tokens
                .insert(address, (token, now.monotonic + TOKEN_PERIOD));
        }
        flight.signed = Some((
            token,
            self.datagrams.sign_message(&flight.message, Some(token)),
        ));
        flight.started = now.monotonic;
        flight.transmit(id, now.monotonic, out);
    }

    /// Returns what the response to a page means for the core: progress, the whole response, or a
    /// failure.
    pub(super) fn on_response(
        &mut self,
        now: Now,
        from: A,
        id: u64,
        message: &[u8],
        out: &mut Outputs<A>,
    ) -> Option<Input<A>> {
        if !self.flights.contains_key(&id) {
            return None;
        }
        // From here on the signed id counts, not the id in the header.
        let (flight, response, has_rtt) = match self.datagrams.decode(now, message, from).ok()? {
            Input::Response { id, response, rtt } => {
                (self.flights.remove(&id.0)?, response, rtt.is_some())
            }
            Input::Failure { id, failure } => {
                return Some(self.fail(now, self.flights.get(&id.0)?.request, failure));
            }
            _ => return None,
        };
        let id = flight.request;
        let Some(response) = self
            .exchanges
            .get_mut(&id)?
            .pages
            .on_response(flight.page, response)
        else {
            let progress = Input::Progress { id, sent: true };
            return Some(self.send_pages(now, id, out).unwrap_or(progress));
        };
        self.end(now, id);
        let rtt = (has_rtt && flight.page == 0).then(|| now.monotonic.since(flight.started));
        Some(Input::Response { id, response, rtt })
    }

    fn fail(&mut self, now: Now, id: RequestId, failure: Failure) -> Input<A> {
        self.end(now, id);
        Input::Failure { id, failure }
    }

    /// Drops all state of a request.
    pub(super) fn end(&mut self, now: Now, request: RequestId) {
        self.exchanges.remove(&request);
        for (id, _) in self
            .flights
            .extract_if(.., |_, flight| flight.request == request)
        {
            self.datagrams
                .encode(now, Output::Cancel { id: RequestId(id) });
        }
    }

    /// Sends the pages again whose responses are late.
    pub(super) fn retransmit(&mut self, now: Now, out: &mut Outputs<A>) {
        for (&id, flight) in &mut self.flights {
            if flight.retransmit_at <= now.monotonic {
                flight.transmit(id, now.monotonic, out);
            }
        }
    }

    /// When the next retransmission is due.
    pub(super) fn deadline(&self) -> Instant {
        let times = self.flights.values().map(|flight| flight.retransmit_at);
        times.min().unwrap_or(Instant::MAX)
    }
}
