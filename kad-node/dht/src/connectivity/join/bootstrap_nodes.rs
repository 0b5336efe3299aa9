//! Dials the bootstrap nodes. Each address of a name is a node of its own.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, join_all};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Address as _, Contact, Input, NodeId};
use kad_net::quic::NodeAddress;
use kad_net::{Transport as _, WireAddress as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::engine::driver::DriverCommand;
use crate::engine::handle::WeakDriverHandle;
use crate::environment::Environment;
use crate::peer::{Peer, PeerError, PeerErrorKind, identify_address};
use crate::transport::NodeTransport;

/// Once a bootstrap node has answered, the others have a grace period of this multiple of its
/// response time.
const GRACE_FACTOR: u32 = 4;
/// The shortest grace period, as busy machines answer late.
const MIN_GRACE_PERIOD: Duration = Duration::from_millis(50);
/// The longest grace period: three round trips of a bad path.
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The present addresses of one name, each with the id that has last answered there.
type Ids = BTreeMap<NodeAddress, Option<NodeId>>;

/// The bootstrap nodes, and the means to dial them.
pub(crate) struct BootstrapNodes {
    pub(crate) peers: Vec<Peer>,
    pub(crate) transport: Arc<NodeTransport>,
    pub(crate) engine: WeakDriverHandle,
    pub(crate) environment: Environment,
    /// The ids by the index of their peer.
    pub(crate) ids: Mutex<BTreeMap<usize, Ids>>,
}

/// One address of the peer with this index.
#[derive(Clone)]
pub(super) struct Target {
    index: usize,
    address: NodeAddress,
}

impl BootstrapNodes {
    /// Begins an attempt to reach the nodes. It resolves the names again.
    pub(super) fn round(&self) -> Round<'_> {
        Round {
            nodes: self,
            resolving: (0..self.peers.len())
                .map(|index| self.resolve(index).boxed())
                .collect(),
            untried: VecDeque::new(),
            contacts: Vec::new(),
            errors: Vec::new(),
        }
    }

    /// The present addresses of all peers.
    pub(super) async fn targets(&self) -> Vec<Target> {
        let results = join_all((0..self.peers.len()).map(|index| self.resolve(index))).await;
        results.into_iter().flatten().flatten().collect()
    }

    /// The bootstrap node at an address, if there is one.
    pub(super) async fn find(&self, address: &NodeAddress) -> Option<Target> {
        let mut targets = self.targets().await.into_iter();
        targets.find(|target| address.overlaps(&target.address))
    }

    /// The addresses of a peer in random order, so that all servers of a name share the load.
    async fn resolve(&self, index: usize) -> Result<Vec<Target>, PeerError> {
        let mut addresses = self.peers[index].addresses().await?;
        addresses.sort_by_cached_key(|_| self.environment.random::<4>());

        let mut all = self.ids.lock();
        let earlier = all.remove(&index).unwrap_or_default();
        let with_id =
            |address: &NodeAddress| (address.clone(), earlier.get(address).copied().flatten());
        all.insert(index, addresses.iter().map(with_id).collect());
        Ok(addresses
            .into_iter()
            .map(|address| Target { index, address })
            .collect())
    }

    /// Dials a bootstrap node, and remembers its id.
    pub(super) async fn identify(&self, target: Target) -> Result<Contact<NodeAddress>, PeerError> {
        let peer = &self.peers[target.index];
        let result = identify_address(&self.transport, peer, target.address.clone()).await;
        let id = match &result {
            Ok(contact) => contact.id,
            Err(error) if matches!(error.kind, PeerErrorKind::ThisNode) => {
                self.transport.local().id
            }
            Err(_) => return result,
        };
        self.ids
            .lock()
            .entry(target.index)
            .or_default()
            .insert(target.address, Some(id));
        result
    }

    /// Whether a node has never answered.
    pub(super) fn is_any_silent(&self) -> bool {
        self.nodes().contains(&None)
    }

    /// The present addresses at which no node has answered yet.
    pub(super) async fn silent_targets(&self) -> Vec<Target> {
        let mut targets = self.targets().await;
        let ids = self.ids.lock();
        let id_at = |target: &Target| *ids.get(&target.index)?.get(&target.address)?;
        targets.retain(|target| id_at(target).is_none());
        targets
    }

    fn nodes(&self) -> Vec<Option<NodeId>> {
        let of_peer = |index| nodes_of_name(self.ids.lock().entry(index).or_default());
        (0..self.peers.len()).flat_map(of_peer).collect()
    }

    /// Passes the ids to the state machine, which is not alone while one of these nodes is missing.
    pub(super) async fn report(&self) {
        let ids = self.nodes();
        self.feed(Input::SetBootstrapNodes { ids }).await;
    }

    pub(super) async fn feed(&self, input: Input<NodeAddress>) {
        // The next query notices a driver that has stopped.
        let _ = self.engine.send(DriverCommand::Input(input)).await;
    }
}

/// The nodes for which a name stands; `None` for a node that has never answered. If only one address
/// family has answered, the other family leads to the same nodes, as with `localhost`.
fn nodes_of_name(ids: &Ids) -> Vec<Option<NodeId>> {
    let mut nodes = Vec::new();
    for is_ipv4 in [true, false] {
        let family = ids
            .iter()
            .filter(|(address, _)| address.sockets()[0].is_ipv4() == is_ipv4)
            .map(|(_, &id)| id);
        if family.clone().any(|id| id.is_some()) {
            nodes.extend(family);
        }
    }
    if nodes.is_empty() {
        nodes.push(None);
    }
    nodes
}

/// One attempt to reach the bootstrap nodes.
pub(super) struct Round<'a> {
    nodes: &'a BootstrapNodes,
    resolving: FuturesUnordered<BoxFuture<'a, Result<Vec<Target>, PeerError>>>,
    untried: VecDeque<Target>,
    /// The nodes that have answered, each once.
    pub(super) contacts: Vec<Contact<NodeAddress>>,
    pub(super) errors: Vec<PeerError>,
}

impl Round<'_> {
    /// Dials up to `allowed` untried bootstrap nodes concurrently.
    ///
    /// Each failure allows one more dial, as does each [`MAX_GRACE_PERIOD`] without an answer. Once
    /// a node has answered, or if `has_contacts` is set, the remaining dials get only a grace
    /// period to finish.
    pub(super) async fn dial(&mut self, mut allowed: usize, has_contacts: bool) {
        let nodes = self.nodes;
        let mut dials = FuturesUnordered::new();
        let started = Instant::now();
        let mut deadline = started + MAX_GRACE_PERIOD;

        loop {
            let next = allowed.min(self.untried.len());
            dials.extend(
                self.untried
                    .drain(..next)
                    .map(|target| nodes.identify(target)),
            );
            allowed -= next;
            if dials.is_empty() && (self.resolving.is_empty() || allowed == 0) {
                break;
            }

            let needs_contact = !has_contacts && self.contacts.is_empty();
            tokio::select! {
                biased;
                Some(result) = self.resolving.next() => match result {
                    Ok(targets) => self.untried.extend(targets),
                    Err(error) => self.errors.push(error),
                },
                Some(result) = dials.next() => match result {
                    Ok(contact) if needs_contact => {
                        self.contacts.push(contact);
                        deadline = Instant::now() + grace_period(started.elapsed());
                    }
                    Ok(contact) if self.contacts.iter().any(|known| known.id == contact.id) => {}
                    Ok(contact) => self.contacts.push(contact),
                    Err(error) => {
                        self.errors.push(error);
                        allowed += 1;
                    }
                },
                () = sleep_until(deadline), if !needs_contact || !self.untried.is_empty() => {
                    if !needs_contact {
                        break;
                    }
                    allowed += 1;
                    deadline = Instant::now() + MAX_GRACE_PERIOD;
                }
            }
        }

        nodes.report().await;
    }
}

fn grace_period(response_time: Duration) -> Duration {
    (response_time * GRACE_FACTOR).clamp(MIN_GRACE_PERIOD, MAX_GRACE_PERIOD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_address_of_a_name_is_a_missing_node_unless_its_whole_family_is_silent() {
        let id = Some(NodeId::default());
        let nodes = |ids: &[(&str, Option<NodeId>)]| {
            nodes_of_name(
                &ids.iter()
                    .map(|(socket, id)| (socket.parse().unwrap(), *id))
                    .collect(),
            )
        };
        assert_eq!(nodes(&[]), [None]);
        assert_eq!(
            nodes(&[("10.0.0.1:4000", id), ("10.0.0.2:4000", None)]),
            [id, None]
        );
        assert_eq!(nodes(&[("127.0.0.1:4000", id), ("[::1]:4000", None)]), [id]);
    }
}
