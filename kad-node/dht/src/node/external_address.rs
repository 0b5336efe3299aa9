//! The address at which other nodes reach this one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_net::WireAddress as _;
use kad_net::quic::NodeAddress;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{Diagnostics, Node};

/// Contacts that are asked for the address of this node: two honest ones outvote a malicious one.
const OBSERVERS: usize = 3;

/// The contacts that are asked in a cluster, where no operation may wait for a dead minority.
const CLUSTER_OBSERVERS: usize = 20;

/// Timeout for their answers.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// How long their answers are used, unless the node notices a change of its address.
const OBSERVATION_TTL: Duration = Duration::from_secs(60);

/// The addresses that most observers have reported, and the time of their reports.
#[derive(Default)]
pub(crate) struct ObservedAddresses(Mutex<Option<(Vec<SocketAddr>, Instant)>>);

impl ObservedAddresses {
    fn get(&self) -> Option<Vec<SocketAddr>> {
        let (addresses, observed) = self.0.lock().clone()?;
        (observed.elapsed() < OBSERVATION_TTL).then_some(addresses)
    }

    fn set(&self, addresses: &[SocketAddr]) {
        *self.0.lock() = Some((addresses.to_vec(), Instant::now()));
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }
}

impl Diagnostics<'_> {
    /// The socket for which the [external address](crate::Builder::external_address) stands now. `None`
    /// without that setting, and while its host name has never been resolved.
    #[must_use]
    pub fn external_address(self) -> Option<SocketAddr> {
        self.node.inner.external_address.as_ref()?.socket()
    }
}

impl Node {
    /// The address that the user has given. Otherwise the addresses that most of the asked contacts
    /// see, and the listening addresses except loopback and wildcard ones. `None` if there are
    /// none.
    pub(super) async fn external_address(&self) -> Option<NodeAddress> {
        if let Some(given) = self.diagnostics().external_address() {
            return NodeAddress::new(&[given]);
        }

        let mut sockets = match self.inner.observed.get() {
            Some(sockets) => sockets,
            None => self.ask_observers().await,
        };
        let listening = self.inner.local.address.sockets().iter();
        for socket in
            listening.filter(|socket| !socket.ip().is_loopback() && !socket.ip().is_unspecified())
        {
            if !sockets.contains(socket) {
                sockets.push(*socket);
            }
        }
        sockets.truncate(NodeAddress::MAX_SOCKETS);
        NodeAddress::new(&sockets)
    }

    /// Asks a few contacts for the address of this node, until the remaining answers cannot change
    /// the majority.
    async fn ask_observers(&self) -> Vec<SocketAddr> {
        // Choose them from the whole table, so that no single part of the id space decides.
        let contacts = self.peers().contacts().await.unwrap_or_default();
        let observers = match self.cluster().roster().await {
            Ok(Some(_)) => CLUSTER_OBSERVERS,
            _ => OBSERVERS,
        };
        let step = contacts.len().div_ceil(observers).max(1);
        let observers = contacts.into_iter().step_by(step);
        let mut pongs: FuturesUnordered<_> = observers
            .map(|(_, contact)| timeout(PING_TIMEOUT, self.ping(contact)))
            .collect();

        // A trusted peer that sees the listening address needs no second peer to agree.
        let asked = pongs.len();
        let listening = &self.inner.local.address;
        let mut answers = Vec::new();
        while let Some(pong) = pongs.next().await {
            let Ok(Ok(pong)) = pong else { continue };
            answers.push(pong.observed);

            let sockets = match &answers[..] {
                [only] if only == listening && self.network_kind().is_trusted() => {
                    only.sockets().to_vec()
                }
                _ => majority_addresses(&answers, asked),
            };
            if !sockets.is_empty() {
                self.inner.observed.set(&sockets);
                return sockets;
            }
        }
        Vec::new()
    }
}

/// The addresses that a majority of the answers contains. At least two must agree if several
/// contacts were asked: otherwise a single malicious node would decide when the others do not
/// answer.
fn majority_addresses(answers: &[NodeAddress], asked: usize) -> Vec<SocketAddr> {
    let quorum = 2.min(asked);
    let mut votes: BTreeMap<SocketAddr, usize> = BTreeMap::new();
    for socket in answers.iter().flat_map(|address| address.sockets()) {
        *votes.entry(*socket).or_default() += 1;
    }
    let has_majority =
        |&(_, count): &(SocketAddr, usize)| count >= quorum && 2 * count > answers.len();
    let majority = votes.into_iter().filter(has_majority);
    majority.map(|(socket, _)| socket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, n], 4000))
    }

    fn majority(answers: &[SocketAddr], asked: usize) -> Vec<SocketAddr> {
        let answers = Vec::from_iter(answers.iter().copied().map(NodeAddress::from));
        majority_addresses(&answers, asked)
    }

    #[test]
    fn a_single_answer_decides_only_if_one_contact_was_asked() {
        let truth = address(1);
        let lie = address(2);
        assert_eq!(majority(&[lie], 3), [], "the others did not answer");
        assert_eq!(majority(&[lie], 2), []);
        assert_eq!(majority(&[truth, lie], 3), []);
        assert_eq!(majority(&[truth, lie, truth], 3), [truth]);
        assert_eq!(majority(&[truth, truth], 3), [truth]);
        assert_eq!(majority(&[truth], 1), [truth], "there is no other contact");
        assert_eq!(majority(&[], 0), []);
    }

    #[test]
    fn an_address_is_accepted_if_most_responses_contain_it() {
        let several = |addresses: &[u8]| {
            let addresses: Vec<SocketAddr> = addresses.iter().map(|&n| address(n)).collect();
            kad_net::quic::NodeAddress::new(&addresses).unwrap()
        };
        let answers = [several(&[1, 2]), several(&[1, 3]), several(&[1, 3])];
        assert_eq!(majority_addresses(&answers, 3), [address(1), address(3)]);
        assert_eq!(majority_addresses(&answers[..2], 3), [address(1)]);
    }
}
