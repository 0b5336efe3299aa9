//! The addresses of this node.

use std::net::{IpAddr, SocketAddr};

use kad_core::{Instant, NodeId};

use super::{Action, Agent, Connection};
use crate::nat::observation::{Change, Family, NatMapping, Observations};
use crate::nat::prefix::canonical;
use crate::nat::reachability::ModePolicy;
use crate::wire::Scope;

/// Addresses from the operating system and the router.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalNetwork {
    /// Addresses that routers forward to this node.
    pub mapped: Vec<SocketAddr>,
    /// Interface addresses.
    pub lan: Vec<IpAddr>,
    /// Number of reported changes. The first report does not count as a change.
    pub changes: u64,
}

impl LocalNetwork {
    /// The only address family whose interface addresses differ. `None` if both or none do: a
    /// machine that has slept may have the same addresses in another network.
    fn only_change(&self, before: &Self) -> Option<Family> {
        let same = |family| {
            let fits = |ip: &&IpAddr| Family::of(**ip) == family;
            self.lan
                .iter()
                .filter(fits)
                .eq(before.lan.iter().filter(fits))
        };
        match (same(Family::V4), same(Family::V6)) {
            (true, false) => Some(Family::V6),
            (false, true) => Some(Family::V4),
            _ => None,
        }
    }
}

impl Agent {
    /// Addresses at which several peers see this node.
    #[must_use]
    pub fn observed(&self) -> Vec<SocketAddr> {
        self.observations.candidates()
    }

    /// Addresses at which unsolicited packets have arrived.
    pub fn reachable(&self) -> impl Iterator<Item = SocketAddr> {
        self.reachability.reachable()
    }

    /// Addresses that routers forward to this node.
    #[must_use]
    pub fn mapped(&self) -> &[SocketAddr] {
        &self.network.mapped
    }

    /// Addresses of sockets and interfaces, best first.
    #[must_use]
    pub fn own_addresses(&self) -> Vec<SocketAddr> {
        let named = self.sockets.iter().copied();
        let named = named.filter(|socket| !socket.ip().is_unspecified());
        let interfaces = self.network.lan.iter().filter_map(|ip| {
            let listens = |socket: &&SocketAddr| {
                Family::of(socket.ip()) == Family::of(*ip) && socket.ip().is_unspecified()
            };
            let port = self.sockets.iter().find(listens)?.port();
            Some(SocketAddr::new(*ip, port))
        });
        let is_candidate =
            |socket: &SocketAddr| self.scope() == Scope::Any || !socket.ip().is_loopback();
        let all = named.chain(interfaces).map(canonical);
        all.filter(is_candidate).collect()
    }

    /// The mapping behaviour of the NAT in this address family.
    #[must_use]
    pub fn nat_mapping(&self, family: Family) -> NatMapping {
        self.observations.mapping(family)
    }

    pub(super) fn has_socket(&self, family: Family) -> bool {
        self.sockets
            .iter()
            .any(|socket| Family::of(socket.ip()) == family)
    }

    /// The address of this node in the other family than that of `from`: a verified one or, if the
    /// operator has chosen server mode, a local one.
    pub(super) fn address_in_other_family(&self, from: SocketAddr) -> Option<SocketAddr> {
        let fits = |address: &SocketAddr| {
            Family::of(address.ip()) != Family::of(from.ip()) && self.scope().admits(*address)
        };
        let local = || {
            let is_chosen = self.config.reachability.mode == ModePolicy::Server;
            self.own_addresses()
                .into_iter()
                .find(fits)
                .filter(|_| is_chosen)
        };
        self.reachability.reachable().find(fits).or_else(local)
    }

    pub(super) fn on_local_network(
        &mut self,
        now: Instant,
        network: LocalNetwork,
        out: &mut Vec<Action>,
    ) {
        let has_changed = self.network.changes > 0 && network.changes > self.network.changes;
        let family = network.only_change(&self.network);
        self.network = network;
        if has_changed {
            tracing::debug!(
                ?family,
                "the network has changed: addresses and mode are checked again"
            );
            self.observations.on_network_change(family);
            self.on_network_change(now, family, out);
            out.push(Action::NetworkChanged);
            self.ask_all_again();
        }
        self.update_addresses(now);
    }

    /// Records that the peer at `observer` sees this node at `observed`.
    pub(super) fn vote(
        &mut self,
        now: Instant,
        observer: SocketAddr,
        observed: SocketAddr,
        out: &mut Vec<Action>,
    ) {
        if self.has_socket(Family::of(observer.ip()))
            && let Some(change) = self.observations.vote(now, observer.ip(), observed)
        {
            self.on_observed_change(now, change, out);
        }
    }

    pub(super) fn on_observed_change(
        &mut self,
        now: Instant,
        change: Change,
        out: &mut Vec<Action>,
    ) {
        if change.is_new_host {
            tracing::debug!(family = ?change.family, "others see this node at another host than before");
            out.push(Action::NetworkChanged);
            self.on_network_change(now, Some(change.family), out);
        }
        self.update_addresses(now);
    }

    /// Checks one address family or both again, and shows the relays the new address.
    fn on_network_change(&mut self, now: Instant, only: Option<Family>, out: &mut Vec<Action>) {
        self.reachability.on_network_change(only);
        self.update_mode(now, out);
        self.reservations.on_network_change(now);
        self.update_reservations(now, out);
        self.refresh_now(now);
    }

    /// Passes all known addresses of this node to the state machines.
    fn update_addresses(&mut self, now: Instant) {
        let observed = self.observed();
        if let Some(first) = observed.first() {
            self.dial_back.set_own_host(first.ip());
        }
        let addresses = [self.network.mapped.clone(), observed, self.own_addresses()];
        self.reachability.set_addresses(now, &addresses.concat());
    }

    /// Detects that a node of a private network has dialled into the internet.
    pub(super) fn detect_internet(
        &mut self,
        now: Instant,
        open: &[Connection],
        out: &mut Vec<Action>,
    ) {
        let is_public =
            |open: &Connection| open.dialled && Scope::Global.admits_host(open.address.ip());
        if self.scope() == Scope::Global || !open.iter().any(is_public) {
            return;
        }
        out.push(Action::EnteredGlobalScope);
        self.config.scope = Scope::Global;
        self.observations = Observations::new(Scope::Global);
        self.dial_back.enter_global_scope();
        self.reachability.enter_global_scope();
        self.reservations.enter_global_scope();
        self.update_mode(now, out);
        self.update_reservations(now, out);
        self.update_addresses(now);
    }

    /// The relays with a reservation, fastest first, each with its address. If this node has a
    /// route in one address family only, the claimed address in the other one is added, for nodes
    /// that have only that one.
    pub fn relays(&self) -> impl Iterator<Item = (NodeId, SocketAddr, Option<SocketAddr>)> {
        let held = self.reservations.held();
        held.filter_map(|relay| {
            let (address, other_address) = self.reservations.address(relay)?;
            let other_address =
                other_address.filter(|other| !self.has_route(Family::of(other.ip())));
            Some((relay, address, other_address))
        })
    }

    /// Whether this node has a socket and a route in an address family.
    pub(super) fn has_route(&self, family: Family) -> bool {
        self.has_socket(family) && self.routes.contains(&family)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_one_family_if_the_addresses_of_the_other_are_unchanged() {
        let network = |lan: &[&str]| LocalNetwork {
            lan: lan.iter().map(|ip| ip.parse().unwrap()).collect(),
            ..LocalNetwork::default()
        };
        let home = network(&["192.168.1.7", "2001:db8:1::7"]);
        let only = |lan: &[&str]| network(lan).only_change(&home);
        assert_eq!(only(&["192.168.1.7"]), Some(Family::V6));
        assert_eq!(only(&["192.168.1.7", "2001:db8:2::7"]), Some(Family::V6));
        assert_eq!(only(&["10.0.0.1", "2001:db8:1::7"]), Some(Family::V4));
        assert_eq!(only(&["10.0.0.1", "2001:db8:2::7"]), None);
        assert_eq!(
            only(&["192.168.1.7", "2001:db8:1::7"]),
            None,
            "it has slept"
        );
    }
}
