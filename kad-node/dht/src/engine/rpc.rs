//! Requests and responses on their way between the driver and the transport: encoding, decoding and
//! verification.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::poll_immediate;
use kad_core::limits::Source;
use kad_core::protocol::{Call, Failure, Request, Response, StoreEntry};
use kad_core::{Access, Contact, ErrorChain, Record};
use kad_net::admission::Gate;
use kad_net::quic::NodeAddress;
use kad_net::wire::watch::Watch;
use kad_net::wire::{Codec, IncomingRequest};
use kad_net::{Inbound, Reply as _, Transport, TransportError as _, WireAddress as _};
use tokio::sync::{mpsc, oneshot};

use super::address_filter::AddressFilter;
use super::claims::Claims;
use super::handlers::Handlers;
use super::refusals::{Exchange, name_of};
use super::versions::Versions;
use crate::connectivity::given_address::{GivenAddress, request_codec};
use crate::environment::Environment;
use crate::fair_queue::{FairQueue, Permit};
use crate::spans;
use crate::storage::hooks::AllStoreHooks;
use crate::storage::policy::Policy;
use crate::subnet_stats::{ResponseTimer, SubnetStats, is_objection};
use crate::transport::{DynReply, NodeTransport};

/// A transport that carries messages instead of frames. The policy filters the records in them.
pub(crate) struct Rpc {
    pub(crate) transport: Arc<NodeTransport>,
    /// Decodes all addresses; `addresses` filters them.
    pub(crate) codec: Codec,
    pub(crate) external_address: Option<GivenAddress>,
    pub(crate) addresses: Arc<AddressFilter>,
    pub(crate) claims: Claims,
    pub(crate) versions: Versions,
    pub(crate) gate: Gate,
    pub(crate) handlers: Arc<Handlers>,
    pub(crate) policy: Arc<Policy>,
    pub(crate) hooks: AllStoreHooks,
    pub(crate) environment: Environment,
    /// Counts the bytes of comparisons and of the resulting fetches.
    pub(crate) repair_bytes: Arc<AtomicU64>,
    pub(crate) subnet_stats: Arc<SubnetStats>,
    /// Takes the WATCH requests, which the state machine does not see.
    pub(crate) watchers: mpsc::Sender<Inbound<NodeAddress, DynReply>>,
}

/// What the driver gets from the tasks that decode requests.
pub(super) enum Decoded {
    Request(Incoming),
    /// The entries of a STORE, to be [screened](kad_core::Kademlia::screen) before their validation.
    Unvalidated {
        from: Contact<NodeAddress>,
        entries: Vec<StoreEntry>,
        screened: oneshot::Sender<Vec<StoreEntry>>,
    },
}

/// A decoded request of a peer.
pub(super) struct Incoming {
    pub(super) from: Contact<NodeAddress>,
    pub(super) client_mode: bool,
    pub(super) request: Request,
    pub(super) reply: DynReply,
    /// The version of its frame.
    pub(super) version: u8,
}

impl Incoming {
    fn set_address(&mut self, socket: SocketAddr) {
        if let Some(address) = NodeAddress::new(&[socket]) {
            self.from.address = address;
        }
    }
}

/// A decoded response of a peer.
#[derive(Clone)]
pub(super) struct VerifiedResponse {
    pub(super) response: Response<NodeAddress>,
    pub(super) rtt: Option<Duration>,
    /// The verified address of the peer, if it differs from the one that was asked.
    pub(super) confirmed_address: Option<NodeAddress>,
}

impl Rpc {
    /// Sends a request, and decodes and verifies the response. `is_proven` says whether the peer has
    /// answered at this address before.
    pub(super) async fn request(
        &self,
        to: &Contact<NodeAddress>,
        is_proven: bool,
        client_mode: bool,
        request: &Request,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Result<VerifiedResponse, Failure> {
        let version = self.versions.get(to.id);
        let codec = request_codec(&self.codec, self.external_address.as_ref()).into_owned();
        let frame =
            codec
                .in_version(version)
                .encode_request(self.environment.now(), client_mode, request);
        let frame = frame.map_err(|error| {
            tracing::debug!(%error, "a request could not be encoded");
            Failure::Local
        })?;
        let sent_bytes = frame.len();

        // Attribute statistics to a subnet only if the address is proven to be the peer's.
        let source = if is_proven {
            Source::of(to)
        } else {
            Source::UNKNOWN
        };
        let mut timer = ResponseTimer::start(&self.subnet_stats, source);
        let report = |is_sent| {
            timer.on_progress(is_sent);
            progress(is_sent);
        };
        let answer = self
            .transport
            .request_with_progress(to, frame, &report)
            .await;
        let answer = answer.map_err(|error| {
            tracing::debug!(peer = ?to.id, address = %to.address, request = %name_of(request), error = %ErrorChain(&error), "a request has failed");
            let failure = error.failure();
            self.subnet_stats.objections.add(source, (failure == Failure::Busy).into());
            failure
        })?;

        // A peer that has returned to an earlier release refuses one request, and offers its version.
        let offered = self.codec.offered_version(&answer.frame);
        if offered != version {
            self.versions.set(to.id, offered);
        }

        let confirmed_address = self.transport.confirmed_address(to);
        let from = Contact::new(
            to.id,
            confirmed_address.as_ref().unwrap_or(&to.address).clone(),
        );
        timer.source = Source::of(&from);
        drop(timer);

        if matches!(request, Request::Compare { .. } | Request::Fetch { .. }) {
            let bytes = (sent_bytes + answer.frame.len()) as u64;
            self.repair_bytes.fetch_add(bytes, Ordering::Relaxed);
        }

        let response = self
            .codec
            .decode_response(self.environment.now(), answer.frame, request);
        if response.as_ref().map_or(true, is_objection) {
            self.subnet_stats.objections.add(Source::of(&from), 1);
        }
        let mut response = response.map_err(|error| {
            tracing::debug!(peer = ?to.id, address = %to.address, %error, "a response could not be decoded");
            Failure::Malformed
        })?;

        if let Some(exchange) = Exchange::new(&from, request) {
            exchange.on_received(&response);
        }

        // The sockets beside a locator are only claims, whereas a dial of sockets reaches one of them.
        let sender = if to.address.locator().is_some() {
            &from
        } else {
            to
        };
        self.addresses
            .filter(&sender.address, response.contacts_mut());
        if let Some(contacts) = response.contacts_mut() {
            // Drop client-only and banned peers. Keep a peer that only the admission rule has
            // refused, because the rule is evaluated again when the peer is contacted.
            contacts.retain(|contact| match self.gate.access(contact) {
                Some(Access::Client) => false,
                Some(Access::Refused) => !self.gate.is_banned(contact),
                Some(Access::Full) | None => true,
            });
        }

        if let Response::Fetched { records } = &response {
            self.on_received(records.iter());
        }
        // Only requests that are answered from memory measure the round-trip time.
        let measures_rtt = match request {
            Request::Ping => true,
            Request::FindNode { peer_record, .. } => !peer_record,
            _ => false,
        };

        let mut filtering = pin!(self.policy.filter_response(response, &from));
        let response = match poll_immediate(&mut filtering).await {
            Some(response) => response,
            None => {
                // The time that the validator takes must not count against the peer.
                progress(false);
                filtering.await
            }
        };

        Ok(VerifiedResponse {
            confirmed_address,
            response,
            rtt: measures_rtt.then_some(answer.rtt),
        })
    }

    /// Fails unless a direct path leads to a peer.
    pub(super) async fn check_host(&self, to: &Contact<NodeAddress>) -> Result<(), Failure> {
        let has_host = self.transport.has_host(to).await.map_err(|error| {
            tracing::debug!(peer = ?to.id, address = %to.address, error = %ErrorChain(&error), "a dial has failed");
            error.failure()
        })?;
        if !has_host {
            tracing::debug!(peer = ?to.id, "a server of an open network is reached only through a relay");
            return Err(Failure::Unreachable);
        }
        Ok(())
    }

    fn on_received<'a>(&self, records: impl Iterator<Item = &'a Record>) {
        for record in records {
            self.hooks.iter().for_each(|hook| hook.on_received(record));
        }
    }

    /// Decodes requests from the transport, and passes them to the driver. A STORE is decoded in a
    /// task of its own, as hashes and signatures take long to verify: 4 ms for 64 signed records.
    /// At most half of the processor cores do so, so that a flood of them delays no other request.
    /// Subnets take turns, so that it hardly delays the STOREs of other subnets either.
    pub(super) async fn accept(self: Arc<Self>, driver: mpsc::Sender<Decoded>) {
        let verifications = Arc::new(FairQueue::new(self.environment.half_of_the_cores()));
        while let Some(inbound) = self.transport.accept().await {
            if Codec::is_store(&inbound.frame) {
                let rpc = self.clone();
                let driver = driver.clone();
                let verifications = verifications.clone();
                spans::spawn(async move {
                    let permit = verifications.acquire(Source::of(&inbound.from)).await;
                    rpc.decode(inbound, Some(permit), &driver).await;
                });
            } else if Watch::is_kind_of(&inbound.frame) {
                // If the node has stopped, the reply is dropped, which notifies the peer.
                let _ = self.watchers.send(inbound).await;
            } else {
                // After a panic, the dropped reply fails the request, and the panic hook has the
                // message.
                let _ = AssertUnwindSafe(self.decode(inbound, None, &driver))
                    .catch_unwind()
                    .await;
            }
        }
    }

    /// Passes a valid request to the driver, and rejects an invalid one. `permit` is held until
    /// the records are verified, and not while the validator decides.
    async fn decode(
        self: &Arc<Self>,
        inbound: Inbound<NodeAddress, DynReply>,
        permit: Option<Permit>,
        driver: &mpsc::Sender<Decoded>,
    ) {
        let Inbound { from, frame, reply } = inbound;
        let version = Codec::version_of(&frame);
        let decoded = self.codec.decode_request(self.environment.now(), frame);
        drop(permit);
        match decoded {
            // A node in client mode answers a call too, and the state machine has nothing to add.
            Ok(IncomingRequest {
                request: Request::Call(call),
                ..
            }) if call.key.is_none() => {
                self.answer_call(&from, call, Vec::new(), reply, version);
            }
            Ok(decoded) => {
                let Some(request) = self.validate(decoded.request, &from, driver).await else {
                    return;
                };
                let is_server = self.gate.access(&from) == Some(Access::Full);
                let incoming = Incoming {
                    from,
                    client_mode: decoded.client_mode || !is_server,
                    request,
                    reply,
                    version,
                };
                self.deliver(incoming, decoded.external_address, driver)
                    .await;
            }
            Err(error) => {
                tracing::debug!(peer = ?from.id, address = %from.address, %error, "a request could not be decoded");
                let rejection: Response<NodeAddress> = Response::Rejected(error.rejection());
                if let Ok(frame) = self
                    .codec
                    .encode_response(self.environment.now(), &rejection)
                {
                    // A peer that does not read the rejection must not delay others. The transport
                    // limits the number of these tasks.
                    spans::spawn(reply.send(frame));
                }
            }
        }
    }

    /// Applies the policy to a request; `None` if the driver has stopped.
    async fn validate(
        &self,
        mut request: Request,
        from: &Contact<NodeAddress>,
        driver: &mpsc::Sender<Decoded>,
    ) -> Option<Request> {
        if let Request::Store { entries, .. } = &mut request {
            self.on_received(entries.iter().flat_map(|entry| &entry.record));

            // The cheap refusals come first.
            if self.policy.has_validator() {
                let (screened, answer) = oneshot::channel();
                let unvalidated = Decoded::Unvalidated {
                    from: from.clone(),
                    entries: std::mem::take(entries),
                    screened,
                };
                driver.send(unvalidated).await.ok()?;
                *entries = answer.await.ok()?;
            }
        }

        let request = self.policy.filter_request(request, from).await;
        if let Request::Store { entries, .. } = &request {
            let invalid = entries.iter().filter(|entry| entry.record.is_err()).count();
            self.subnet_stats
                .invalid_records
                .add(Source::of(from), invalid as u64);
        }
        Some(request)
    }

    /// Runs the handler of a call in a task of its own, and sends its answer with these contacts.
    pub(super) fn answer_call(
        &self,
        from: &Contact<NodeAddress>,
        call: Call,
        closer: Vec<Contact<NodeAddress>>,
        mut reply: DynReply,
        version: u8,
    ) {
        let call = self.handlers.admit(from.id, Source::of(from), call);
        if call.has_permit() {
            // A slow handler must not take the transport's permits from other requests.
            reply.defer();
        }
        let codec = self.codec.clone().in_version(version);
        let environment = self.environment.clone();
        let gate = self.gate.clone();
        let from = from.clone();
        spans::spawn(async move {
            let answer = call.answer().await;
            match codec.encode_response(environment.now(), &Response::Called { answer, closer }) {
                Ok(_) if gate.refuses(&from) => {}
                Ok(frame) => reply.send(frame).await,
                Err(error) => tracing::error!(%error, "a response could not be encoded"),
            }
        });
    }

    /// Passes a request to the driver, as one from the external address of its sender if that
    /// address is credible. If the driver has stopped, the reply is dropped, which notifies the
    /// peer.
    async fn deliver(
        self: &Arc<Self>,
        mut incoming: Incoming,
        claimed: Option<SocketAddr>,
        driver: &mpsc::Sender<Decoded>,
    ) {
        let source = &incoming.from.address;
        let scope = self.addresses.on_message(source);
        let is_same_host = |claimed: SocketAddr| {
            source
                .sockets()
                .iter()
                .any(|socket| socket.ip() == claimed.ip())
        };
        // A peer with a locator is not dialled at a socket, so its claim could only forge a subnet.
        let claimed = claimed.filter(|_| source.locator().is_none());
        match claimed.filter(|claimed| !source.sockets().contains(claimed)) {
            None => {}
            Some(claimed) if !scope.admits(claimed) => self.addresses.report(claimed, source),
            Some(claimed) if is_same_host(claimed) => incoming.set_address(claimed),
            Some(claimed) => {
                let rpc = self.clone();
                let driver = driver.clone();
                // The handshake must not delay other peers. The transport limits the number of
                // these tasks.
                spans::spawn(async move {
                    if rpc
                        .claims
                        .confirm(&rpc.transport, incoming.from.id, claimed)
                        .await
                    {
                        incoming.set_address(claimed);
                    }
                    let _ = driver.send(Decoded::Request(incoming)).await;
                });
                return;
            }
        }
        let _ = driver.send(Decoded::Request(incoming)).await;
    }
}
