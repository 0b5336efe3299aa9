//! Which addresses from peers this node uses.
//!
//! A peer at a private address may return any address. A peer at a public address may return only
//! public ones, so that it cannot direct this node at hosts of its local network. The rule needs no
//! knowledge of the network as a whole: a contact has a private address only if it was given by the
//! user, seen in a handshake, or returned by a private peer.
//!
//! A relayed peer on an adapter may be anywhere, and counts as public. If it has proven the secret of
//! the network, it counts as private until this node has met a public peer.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kad_core::{Address as _, Contact};
use kad_net::quic::NodeAddress;
use kad_net::wire::Scope;
use kad_net::{Locator, WireAddress as _};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Ignored addresses that are reported. Full: the oldest is dropped.
const MAX_IGNORED: usize = 8;

/// How long an ignored address is reported: two bucket refreshes, each of which would return it
/// again.
const REPORT_LIFETIME: Duration = Duration::from_secs(2 * 3600);

/// The address of a contact that a peer has returned and that this node does not use, because the
/// peer has a public address, and the contact has a private address or a port below 1024.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct IgnoredAddress {
    /// The address of the contact.
    pub address: SocketAddr,
    /// The address of the peer that has returned it.
    pub returned_by: SocketAddr,
}

/// Filters the addresses that peers return.
#[derive(Debug)]
pub(crate) struct AddressFilter {
    /// The scope for all peers, if the user has chosen one.
    fixed: Option<Scope>,
    /// Whether all peers have proven a secret.
    has_secret: bool,
    has_public_peer: AtomicBool,
    ignored: Mutex<VecDeque<(IgnoredAddress, Instant)>>,
}

impl AddressFilter {
    pub(crate) const fn new(fixed: Option<Scope>, has_secret: bool) -> Self {
        Self {
            fixed,
            has_secret,
            has_public_peer: AtomicBool::new(false),
            ignored: Mutex::new(VecDeque::new()),
        }
    }

    /// Records a message from a peer at this address, and returns the scope of the addresses in the
    /// message.
    pub(crate) fn on_message(&self, peer: &NodeAddress) -> Scope {
        let is_relayed = peer.ip_sockets().is_empty();
        if is_relayed && self.has_secret {
            return self.record_scope();
        }
        if !is_relayed && !peer.hosts().any(|ip| Scope::Global.admits_host(ip)) {
            return self.fixed.unwrap_or(Scope::Any);
        }
        self.has_public_peer.store(true, Ordering::Relaxed);
        self.fixed.unwrap_or(Scope::Global)
    }

    /// The scope of the addresses in records. The author of a record may be any node, so one
    /// public peer makes the scope global.
    pub(crate) fn record_scope(&self) -> Scope {
        self.fixed.unwrap_or_else(|| {
            if self.has_public_peer.load(Ordering::Relaxed) {
                Scope::Global
            } else {
                Scope::Any
            }
        })
    }

    /// Removes the addresses that `peer` must not return, and the contacts that have no other
    /// address.
    pub(crate) fn filter(
        &self,
        peer: &NodeAddress,
        contacts: Option<&mut Vec<Contact<NodeAddress>>>,
    ) {
        let (Scope::Global, Some(contacts)) = (self.on_message(peer), contacts) else {
            return;
        };
        let is_usable = |socket: &SocketAddr| Scope::Global.admits(*socket);
        contacts.retain_mut(|contact| {
            let sockets = contact.address.ip_sockets();
            let scope = contact.address.locator().map(Locator::scope);
            if sockets.iter().all(is_usable) && scope != Some(Scope::Any) {
                return true;
            }
            let Some(address) = contact.address.within(Scope::Global) else {
                self.report(sockets[0], peer);
                return false;
            };
            contact.address = address;
            true
        });
    }

    /// Records that an address from `peer` is not used.
    pub(crate) fn report(&self, address: SocketAddr, peer: &NodeAddress) {
        let Some(&returned_by) = peer.sockets().first() else {
            return;
        };
        tracing::debug!(%address, %returned_by, "an address from a public peer is not public, and is ignored");
        let mut ignored = self.ignored.lock();
        ignored.retain(|(known, _)| known.address != address);
        if ignored.len() >= MAX_IGNORED {
            ignored.pop_front();
        }
        ignored.push_back((
            IgnoredAddress {
                address,
                returned_by,
            },
            Instant::now(),
        ));
    }

    /// The latest ignored addresses, oldest first.
    pub(crate) fn ignored(&self) -> Vec<IgnoredAddress> {
        let ignored = self.ignored.lock();
        let recent = ignored
            .iter()
            .filter(|(_, at)| at.elapsed() < REPORT_LIFETIME);
        recent.map(|(ignored, _)| *ignored).collect()
    }
}

#[cfg(test)]
mod tests {
    use kad_core::NodeId;
    use kad_net::quic::NodeAddress;

    use super::*;

    const RETURNED: [&str; 5] = [
        "8.8.8.8:4000",
        "10.0.0.1:4000",
        "127.0.0.1:4000",
        "8.8.8.8:53",
        "9.9.9.9:4000,10.0.0.2:4000",
    ];

    fn used(filter: &AddressFilter, peer: &str, returned: &[&str]) -> Vec<String> {
        let contact =
            |text: &&str| Contact::new(NodeId::default(), text.parse::<NodeAddress>().unwrap());
        let mut contacts = returned.iter().map(contact).collect();
        filter.filter(&peer.parse().unwrap(), Some(&mut contacts));
        contacts
            .iter()
            .map(|contact| contact.address.to_string())
            .collect()
    }

    #[test]
    fn only_private_peers_may_return_private_addresses() {
        let filter = AddressFilter::new(None, false);
        assert_eq!(used(&filter, "192.168.1.2:4000", &RETURNED), RETURNED);
        assert_eq!(
            (filter.record_scope(), filter.ignored().len()),
            (Scope::Any, 0)
        );
        for public in ["1.1.1.1:4000", "10.0.0.9:4000,[2001:db8::1]:4000"] {
            assert_eq!(
                used(&filter, public, &RETURNED),
                ["8.8.8.8:4000", "9.9.9.9:4000"]
            );
        }
        assert_eq!(
            (filter.record_scope(), filter.ignored().len()),
            (Scope::Global, 3)
        );
        assert_eq!(used(&filter, "192.168.1.2:4000", &RETURNED), RETURNED);
    }

    #[test]
    fn a_relayed_peer_names_private_hosts_only_with_the_secret_and_among_private_peers() {
        let relayed = "~AQNrZXk";
        let named = ["10.0.0.1:4000,~AQNvbmU"];
        let without_private_hosts = ["~AANvbmU"];
        assert_eq!(
            used(&AddressFilter::new(None, false), relayed, &named),
            without_private_hosts
        );

        let filter = AddressFilter::new(None, true);
        assert_eq!(used(&filter, relayed, &named), named);
        assert_eq!(
            used(&filter, "1.1.1.1:4000,~AQNrZXk", &named),
            without_private_hosts
        );
        assert_eq!(used(&filter, relayed, &named), without_private_hosts);
    }

    #[test]
    fn a_fixed_scope_applies_to_all_peers() {
        let filter = AddressFilter::new(Some(Scope::Any), false);
        assert_eq!(used(&filter, "1.1.1.1:4000", &RETURNED), RETURNED);
        let filter = AddressFilter::new(Some(Scope::Global), false);
        assert_eq!(used(&filter, "10.0.0.9:4000", &RETURNED).len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn the_report_has_the_latest_addresses_for_two_hours() {
        let filter = AddressFilter::new(None, false);
        for port in 4000..4100 {
            used(&filter, "1.1.1.1:4000", &[&format!("10.0.0.1:{port}")]);
        }
        let ports: Vec<_> = filter
            .ignored()
            .iter()
            .map(|it| it.address.port())
            .collect();
        assert_eq!(ports, Vec::from_iter(4092..4100));
        tokio::time::advance(REPORT_LIFETIME).await;
        assert_eq!(filter.ignored(), []);
    }
}
