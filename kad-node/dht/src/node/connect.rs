//! Connections of applications to a peer, given only its id.
//!
//! A peer behind a NAT lists its relays in its peer record (`connectivity/peer_record.rs`). This
//! module looks that record up and caches it; `kad-net/src/peer/connect.rs` then dials, uses a
//! relay and does hole punching.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{Either, select};
use kad_core::{Access, Command, Contact, Event, NodeId, QueryError, outcome};
use kad_net::nat::candidates::{Candidate, CandidateKind};
use kad_net::peer_record::PeerRecord;
use kad_net::quic::{
    self, AddressHints, Admission, Connection, Listener, NodeAddress, PathReport, Protocol,
    QuicTransport,
};
use kad_net::{Transport as _, WireAddress};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{broadcast::error::RecvError, watch};
use tokio::time::{Instant, timeout};
use tracing::Instrument as _;

use super::{Inner, Node, Peers, Provider};
use crate::error::NodeError;
use crate::peer::MdnsAddresses;
use crate::spans;

/// How long a peer record is cached, so that consecutive connections need one lookup.
const CACHE_DURATION: Duration = Duration::from_secs(60);

/// Peer records in the cache. When it is full, the one that was read first is dropped.
const MAX_PEER_RECORDS: usize = 256;

/// Timeout for dialling a peer in the local network.
const LOCAL_DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the lookup of a connected peer waits for its PING.
const PING_HEAD_START: Duration = Duration::from_secs(1);

/// How often the peer record of a connected peer is read while there is no path to it: a dozen
/// times until the connection fails.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// Why a connection failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// No node knows the peer.
    #[error(
        "the node {id} was not found: check the id, that the node is running, and that it has \
         joined the same network"
    )]
    NotFound {
        /// The peer that was looked up.
        id: NodeId,
    },
    /// The peer has announced that it stops.
    #[error("the node {id} has stopped: start it, or wait until it publishes its addresses again")]
    Stopped {
        /// The peer that was looked up.
        id: NodeId,
    },
    /// The lookup of the peer failed.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The peer was found, but could not be reached.
    #[error(transparent)]
    Transport(#[from] quic::ConnectError),
    /// The listener could not be opened.
    #[error(transparent)]
    Listen(#[from] quic::ListenError),
    /// The node does not use the QUIC transport.
    #[error("connections of applications need QUIC, and this node uses another transport")]
    NoQuic,
}

/// A peer to connect to or to call: its id, and its address if known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub(super) id: NodeId,
    pub(super) address: Option<NodeAddress>,
}

impl From<NodeId> for Destination {
    fn from(id: NodeId) -> Self {
        Self { id, address: None }
    }
}

impl From<Contact<NodeAddress>> for Destination {
    fn from(contact: Contact<NodeAddress>) -> Self {
        Self {
            id: contact.id,
            address: Some(contact.address),
        }
    }
}

impl From<&Contact<NodeAddress>> for Destination {
    fn from(contact: &Contact<NodeAddress>) -> Self {
        contact.clone().into()
    }
}

impl From<&Provider> for Destination {
    fn from(provider: &Provider) -> Self {
        Self {
            id: provider.id,
            address: provider.address.clone(),
        }
    }
}

/// The parts of a QUIC node that connections of applications use.
pub(crate) struct PeerConnector {
    transport: Arc<QuicTransport>,
    mdns_addresses: MdnsAddresses,
    peer_records: Mutex<PeerRecordCache>,
    /// Peers whose records are refreshed when the path is lost; limited by the connections of the
    /// transport.
    monitored: Mutex<BTreeSet<NodeId>>,
}

impl PeerConnector {
    pub(crate) fn new(transport: Arc<QuicTransport>, mdns_addresses: MdnsAddresses) -> Self {
        Self {
            transport,
            mdns_addresses,
            peer_records: Mutex::default(),
            monitored: Mutex::default(),
        }
    }

    fn peer_records(&self) -> MutexGuard<'_, PeerRecordCache> {
        // Nothing panics while it is locked.
        self.peer_records.lock()
    }

    fn monitored(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.monitored.lock()
    }

    fn hints(&self, peer: &NodeId, found: &KnownAddresses) -> AddressHints {
        AddressHints {
            local: (self.mdns_addresses)(peer),
            hosts: found.hosts.clone(),
        }
    }

    /// Dials the mDNS addresses of a peer. If it answers, the transport tries that address first,
    /// as firewalls evidently let the connection pass.
    async fn dial_neighbour(&self, id: &NodeId) {
        if let Some(local) = NodeAddress::new(&(self.mdns_addresses)(id)) {
            // A failure does not matter: the peer is also looked up.
            let _ = timeout(LOCAL_DIAL_TIMEOUT, self.transport.identify(&local)).await;
        }
    }
}

/// Recently read peer records.
#[derive(Debug, Default)]
struct PeerRecordCache(BTreeMap<NodeId, (Instant, KnownAddresses)>);

/// A peer record completed with other known addresses, and the IP addresses at which other nodes
/// know the peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct KnownAddresses {
    peer_record: PeerRecord<NodeAddress>,
    hosts: Vec<IpAddr>,
}

impl KnownAddresses {
    /// For a peer that has just answered, before its record is read.
    fn at(contact: Contact<NodeAddress>) -> Self {
        Self {
            hosts: hosts(Some(&contact)),
            peer_record: with_known_addresses(PeerRecord::default(), Some(contact), &[]),
        }
    }
}

/// The IP addresses of a contact.
fn hosts(contact: Option<&Contact<NodeAddress>>) -> Vec<IpAddr> {
    let sockets = contact
        .into_iter()
        .flat_map(|contact| contact.address.sockets());
    sockets.map(SocketAddr::ip).collect()
}

impl PeerRecordCache {
    fn get(&self, id: &NodeId, now: Instant) -> Option<KnownAddresses> {
        let (read, found) = self.0.get(id)?;
        (now.saturating_duration_since(*read) < CACHE_DURATION).then(|| found.clone())
    }

    fn remove(&mut self, id: &NodeId) {
        self.0.remove(id);
    }

    fn insert(&mut self, id: NodeId, now: Instant, found: KnownAddresses) {
        if self.0.len() >= MAX_PEER_RECORDS
            && !self.0.contains_key(&id)
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, (read, _))| *read)
        {
            self.0.remove(&oldest);
        }
        self.0.insert(id, (now, found));
    }
}

impl Peers<'_> {
    /// The peer record of a peer, at most a minute old. [`connect`](Node::connect) reads it by
    /// itself; call this before to measure the time of the lookup.
    ///
    /// # Errors
    /// [`ConnectError::NotFound`] if no record of this peer is found, [`ConnectError::Stopped`] if
    /// its record says that it has stopped.
    pub async fn peer_record(self, peer: NodeId) -> Result<PeerRecord<NodeAddress>, ConnectError> {
        Ok(self.node.resolve(peer).await?.peer_record)
    }
}

impl Node {
    /// A peer that has answered its last request: from the routing table, or from its connection.
    pub(super) async fn known_contact(
        &self,
        id: NodeId,
    ) -> Result<Option<Contact<NodeAddress>>, NodeError> {
        let in_table = self.inner.engine.inspect(move |machine| {
            let known = machine.table().get(id).filter(|entry| entry.failures == 0);
            known.map(|entry| entry.contact.clone())
        });
        let connected = || {
            if let Some(adapter) = &self.inner.adapter {
                return adapter.connected(id);
            }
            let path = self
                .peers()
                .path_to(id)
                .filter(|path| path.relay.is_none())?;
            Some(Contact::new(id, NodeAddress::new(&[path.remote?])?))
        };
        Ok(in_table.await?.or_else(connected))
    }

    /// Connects to a peer over the best path, and moves the connection to better paths as they are
    /// found, without interrupting it. Both ends verify the other's id, and the connection is
    /// encrypted end to end. A peer record that was read in the last minute is reused, and read
    /// again if it does not help. The nodes of a closed network need no peer record, as they keep
    /// their paths to each other; their connections fail after 5 s without a path.
    ///
    /// A [`Provider`] can be given instead of an id: its announced address is tried during the
    /// lookup. A peer that is still connected, such as a result of a recent lookup, needs no lookup.
    ///
    /// [`Connection::close`] delivers written data, and reports whether it arrived.
    /// [`Node::shutdown`] does not wait for that: it ends all connections and notifies the peers.
    ///
    /// # Errors
    /// [`ConnectError`], whose message says what to do.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the attempt.
    pub async fn connect(
        &self,
        peer: impl Into<Destination>,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        let peer = peer.into();
        let span = self.open_span(|| tracing::debug_span!("connect", peer = ?peer.id, ?protocol));
        spans::run(span, self.open_connection(peer, protocol)).await
    }

    async fn open_connection(
        &self,
        peer: Destination,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        let Destination { id: peer, address } = peer;
        let connector = self.connector_for(peer)?;

        // Nodes of a closed network maintain paths to each other, so no lookup is needed.
        if self.inner.is_linked {
            let known = self
                .inner
                .engine
                .inspect(move |machine| Some(machine.table().get(peer)?.contact.clone()));
            let contact = address
                .map(|address| Contact::new(peer, address))
                .or(known.await?);
            let record = with_known_addresses(
                PeerRecord::default(),
                contact,
                &(connector.mdns_addresses)(&peer),
            );
            return Ok(connector.transport.connect(peer, &record, protocol).await?);
        }

        if self.inner.gate.is_id_banned(peer) {
            return Err(quic::ConnectError::Excluded.into());
        }

        // Try the cached peer record first. If the peer is unreachable, the record may be stale.
        let cached = connector.peer_records().get(&peer, Instant::now());
        if let Some(found) = &cached {
            match self.dial(connector, peer, found, &protocol).await {
                Err(quic::ConnectError::Unreachable { reason }) => {
                    tracing::debug!(%peer, reason, "the cached peer record does not help; reading it again");
                }
                result => return Ok(result?),
            }
        }
        connector.peer_records().remove(&peer);

        // Race a lookup of the peer against a ping to the first address that becomes known.
        let mut lookup = std::pin::pin!(self.resolve(peer));
        let mut ping = std::pin::pin!(self.ping_first_address(peer, address));

        // Give the ping a head start if the peer is still connected. The peer has answered
        // recently, so the lookup is probably unnecessary.
        let early = match self.peers().path_to(peer) {
            Some(_) => timeout(PING_HEAD_START, &mut ping).await.ok(),
            None => None,
        };
        let first = match early {
            Some(contact) => Either::Left(contact?),
            None => match select(&mut ping, &mut lookup).await {
                Either::Left((contact, _)) => Either::Left(contact?),
                Either::Right((found, _)) => Either::Right(found),
            },
        };

        // `Left` is the result of the ping, and `Right` the result of the lookup. If the first
        // result does not help, fall back on the other.
        let found = match first {
            Either::Left(Some(contact)) => {
                let found = KnownAddresses::at(contact);
                match self.dial(connector, peer, &found, &protocol).await {
                    Err(quic::ConnectError::Unreachable { reason }) => {
                        tracing::debug!(%peer, reason, "the peer answers, but a connection to this address fails");
                    }
                    result => return Ok(result?),
                }
                lookup.await?
            }
            Either::Left(None) => lookup.await?,
            Either::Right(Ok(found)) => found,
            // The lookup failed, but the peer may still answer at its announced address.
            Either::Right(Err(error)) => match timeout(LOCAL_DIAL_TIMEOUT, ping).await {
                Ok(Ok(Some(contact))) => KnownAddresses::at(contact),
                Ok(Err(refusal)) => return Err(refusal.into()),
                _ => return Err(error),
            },
        };

        let connection = self.dial(connector, peer, &found, &protocol).await;
        if connection.is_err() {
            // Do not cache addresses that do not work.
            connector.peer_records().remove(&peer);
        }
        Ok(connection?)
    }

    /// Connects to a peer at the addresses that were found, and monitors the path to it.
    async fn dial(
        &self,
        connector: &PeerConnector,
        peer: NodeId,
        found: &KnownAddresses,
        protocol: &Protocol,
    ) -> Result<Connection, quic::ConnectError> {
        let transport = &connector.transport;
        let hints = connector.hints(&peer, found);
        let connecting =
            transport.connect_with_hints(peer, &found.peer_record, &hints, protocol.clone());
        let connection = connecting.await?;
        if connector.monitored().insert(peer) {
            let monitoring = monitor(Arc::downgrade(&self.inner), peer, connection.path());
            tokio::spawn(monitoring.instrument(self.inner.tasks.span().clone()));
        }
        Ok(connection)
    }

    /// Accepts the connections that peers open for this protocol, until the listener is dropped.
    ///
    /// # Errors
    /// [`ConnectError::Listen`] if there already is a listener for the protocol.
    pub fn listen(&self, protocol: Protocol) -> Result<Listener, ConnectError> {
        Ok(self.connector()?.transport.listen(protocol)?)
    }

    /// Like [`listen`](Self::listen), for the peers that `rule` admits. Other peers are refused
    /// before anything is reserved for them. `rule` must return immediately.
    ///
    /// # Errors
    /// As for [`listen`](Self::listen).
    pub fn listen_with(
        &self,
        protocol: Protocol,
        rule: impl Fn(NodeId) -> Admission + Send + Sync + 'static,
    ) -> Result<Listener, ConnectError> {
        Ok(self.connector()?.transport.listen_with(protocol, rule)?)
    }

    fn connector(&self) -> Result<&PeerConnector, ConnectError> {
        let connector = self.inner.connector.as_ref();
        connector.ok_or(ConnectError::NoQuic)
    }

    /// As [`Self::connector`], unless `peer` is this node.
    fn connector_for(&self, peer: NodeId) -> Result<&PeerConnector, ConnectError> {
        let connector = self.connector()?;
        if peer == self.id() {
            return Err(quic::ConnectError::SelfDial.into());
        }
        Ok(connector)
    }

    /// The peer, once it has answered at the first known address: the given one, or that of a
    /// contact. A lookup adds the peer to the contacts, often long before the lookup ends. Fails if
    /// one end refuses the other.
    async fn ping_first_address(
        &self,
        id: NodeId,
        address: Option<NodeAddress>,
    ) -> Result<Option<Contact<NodeAddress>>, quic::ConnectError> {
        let contact = match address {
            Some(address) => Some(Contact::new(id, address)),
            None => self.first_contact(id).await,
        };
        let Some(contact) = contact else {
            return Ok(None);
        };
        let Err(error) = self.ping(contact.clone()).await else {
            return Ok(Some(contact));
        };
        // A peer that is admitted as a client gets connections, but no PING.
        let is_client = self.inner.gate.access(&contact) == Some(Access::Client);
        match error {
            NodeError::Query(QueryError::NotAdmitted) => Err(quic::ConnectError::NotAdmitted),
            NodeError::Query(QueryError::Excluded) if !is_client => {
                Err(quic::ConnectError::Excluded)
            }
            _ => Ok(None),
        }
    }

    /// Waits until the peer is known, or enters the routing table.
    async fn first_contact(&self, id: NodeId) -> Option<Contact<NodeAddress>> {
        let mut events = self.events();
        if let Some(known) = self.known_contact(id).await.ok()? {
            return Some(known);
        }
        loop {
            match events.recv().await {
                Ok(Event::ContactAdded(contact)) if contact.id == id => return Some(contact),
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return None,
            }
        }
    }

    /// The addresses of a peer, from the cache or from a lookup.
    async fn resolve(&self, peer: NodeId) -> Result<KnownAddresses, ConnectError> {
        let connector = self.connector_for(peer)?;
        if let Some(known) = connector.peer_records().get(&peer, Instant::now()) {
            return Ok(known);
        }
        let (found, ()) = tokio::join!(
            self.look_up(connector, peer),
            connector.dial_neighbour(&peer)
        );
        let found = found?;
        connector
            .peer_records()
            .insert(peer, Instant::now(), found.clone());
        Ok(found)
    }

    /// Combines the peer record, the contact found by the lookup, and the mDNS addresses.
    async fn look_up(
        &self,
        connector: &PeerConnector,
        id: NodeId,
    ) -> Result<KnownAddresses, ConnectError> {
        let local = (connector.mdns_addresses)(&id);
        let located = self.inner.engine.ask(Command::Locate { id }).await;
        let (contact, record) = match located {
            Ok((
                outcome::Located {
                    closest,
                    peer_record,
                },
                _,
            )) => (
                closest.into_iter().find(|contact| contact.id == id),
                peer_record,
            ),
            // Without a route to the internet, mDNS may still find the peer.
            Err(_) if !local.is_empty() => (None, None),
            Err(error) => return Err(error.into()),
        };
        // This node's own store may have a record that has been denied since.
        let record = record.filter(|record| !self.inner.policy.denied().has_record(record));
        let published = record.and_then(|record| PeerRecord::of(&record, self.scope()));
        let has_stopped = published.as_ref().is_some_and(PeerRecord::is_unreachable);
        let hosts = hosts(contact.as_ref());
        let peer_record = with_known_addresses(published.unwrap_or_default(), contact, &local);
        match (peer_record.is_unreachable(), has_stopped) {
            (true, true) => Err(ConnectError::Stopped { id }),
            (true, false) => Err(ConnectError::NotFound { id }),
            _ => Ok(KnownAddresses { peer_record, hosts }),
        }
    }
}

/// Reads the peer record again whenever the path to the peer is lost, until the transport drops the
/// peer: after being offline, a peer uses other relays.
async fn monitor(node: Weak<Inner>, peer: NodeId, mut path: watch::Receiver<PathReport>) {
    // `wait_for` also accepts the last value of a closed channel, so check for that.
    while path.wait_for(|path| path.kind.is_none()).await.is_ok() && path.has_changed().is_ok() {
        let Some(inner) = node.upgrade() else { return };
        let node = Node {
            inner,
            application_tasks: None,
        };
        let Ok(connector) = node.connector() else {
            return;
        };
        connector.peer_records().remove(&peer);
        // A failed lookup is repeated in the next round.
        if let Ok(found) = node.resolve(peer).await {
            let hints = connector.hints(&peer, &found);
            let transport = &connector.transport;
            transport.update_peer_record(peer, &found.peer_record, &hints);
        }
        drop(node);
        // The loop condition checks whether there is a path.
        let _ = timeout(LOOKUP_INTERVAL, path.changed()).await;
    }
    if let Some(node) = node.upgrade()
        && let Some(connector) = &node.connector
    {
        connector.monitored().remove(&peer);
    }
}

/// Adds the address at which the peer has answered and its mDNS addresses to its peer record.
fn with_known_addresses(
    mut peer_record: PeerRecord<NodeAddress>,
    contact: Option<Contact<NodeAddress>>,
    local: &[SocketAddr],
) -> PeerRecord<NodeAddress> {
    let answered = contact
        .iter()
        .flat_map(|contact| contact.address.sockets())
        .map(|address| (*address, CandidateKind::Verified));
    let local = local.iter().map(|address| (*address, CandidateKind::Lan));
    for (address, kind) in answered.chain(local) {
        let candidates = &mut peer_record.candidates;
        if candidates.iter().all(|known| known.address != address) {
            // First, as it is more reliable than those of the record, and the last ones are dropped
            // at the limit.
            candidates.insert(0, Candidate { address, kind });
        }
    }
    peer_record.is_server |= contact.is_some();
    peer_record
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u8) -> NodeId {
        kad_core::Keypair::from_secret(&[n; 32]).node_id()
    }

    #[tokio::test]
    async fn a_peer_that_answers_before_its_lookup_ends_is_monitored_too() {
        let builder = || Node::builder().listen(SocketAddr::from(([127, 0, 0, 1], 0)));
        let contact = builder().spawn().await.unwrap();
        let peer = builder().spawn().await.unwrap();
        let node = builder().bootstrap(contact.local().address.sockets()[0]);
        let node = node.spawn().await.unwrap();
        node.joined().await.unwrap();
        // The lookup waits for the only contact.
        assert!(crate::unstable::Internals::of(&contact).blackhole());
        let protocol = Protocol::new("test/1").unwrap();
        let _listener = peer.listen(protocol.clone()).unwrap();
        let _connection = node.connect(peer.local().clone(), protocol).await.unwrap();
        assert!(node.connector().unwrap().monitored().contains(&peer.id()));
    }

    #[test]
    fn peer_records_are_cached_for_a_minute_and_up_to_a_limit() {
        let mut peer_records = PeerRecordCache::default();
        let begin = Instant::now();
        peer_records.insert(id(1), begin, KnownAddresses::default());
        assert!(
            peer_records
                .get(&id(1), begin + Duration::from_secs(59))
                .is_some()
        );
        assert!(peer_records.get(&id(1), begin + CACHE_DURATION).is_none());
        for n in 0..1000_u16 {
            let [high, low] = n.to_be_bytes();
            let mut secret = [high; 32];
            secret[0] = low;
            let id = kad_core::Keypair::from_secret(&secret).node_id();
            peer_records.insert(
                id,
                begin + Duration::from_millis(n.into()),
                KnownAddresses::default(),
            );
        }
        assert_eq!(peer_records.0.len(), MAX_PEER_RECORDS);
        assert!(
            peer_records.get(&id(1), begin).is_none(),
            "the oldest is dropped first"
        );
    }

    #[test]
    fn a_peer_record_is_completed_with_verified_and_mdns_addresses() {
        let contact: NodeAddress = "8.8.8.8:4001".parse().unwrap();
        let local: SocketAddr = "192.168.1.7:4001".parse().unwrap();
        let published = PeerRecord {
            candidates: vec![Candidate {
                address: "8.8.8.8:4001".parse().unwrap(),
                kind: CandidateKind::Observed,
            }],
            ..PeerRecord::default()
        };
        let peer_record = with_known_addresses(
            published.clone(),
            Some(Contact::new(id(1), contact.clone())),
            &[local],
        );
        let candidates: Vec<_> = (peer_record.candidates.iter())
            .map(|candidate| (candidate.kind, candidate.address.to_string()))
            .collect();
        assert_eq!(
            candidates,
            [
                (CandidateKind::Lan, "192.168.1.7:4001".to_owned()),
                (CandidateKind::Observed, "8.8.8.8:4001".to_owned()),
            ]
        );
        assert!(peer_record.is_server);
        assert_eq!(
            with_known_addresses(published.clone(), None, &[]),
            published
        );
        let only_contact = with_known_addresses(
            PeerRecord::default(),
            Some(Contact::new(id(1), contact)),
            &[],
        );
        assert_eq!(only_contact.candidates[0].kind, CandidateKind::Verified);
    }
}
