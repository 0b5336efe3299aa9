//! How a joiner learns the kind of its network.
//!
//! The founder of a network fixes its kind, and PONG reports that. A joiner that has only guessed a kind
//! adopts the kind of its bootstrap nodes. A joiner that was given another kind stays out.
//!
//! Founders that list each other have all guessed. They found a cluster if all have guessed that, and the
//! first roster ends their guess. Otherwise their network is private, or open if they may found that.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Kademlia;
use crate::cluster::Cluster;
use crate::protocol::Request;
use crate::replication::storing_nodes::StoringNodes;
use crate::routing::holders;
use crate::routing::table::SubnetLimits;
use crate::{Address, Contact, Event, NetworkKind, NodeId, QueryError};

/// Contacts with another kind of network that a node remembers; further contacts are ignored.
const MAX_OTHER_KINDS: usize = 16;

/// Peers from discovery that are asked for their kind.
const MAX_DISCOVERED: usize = 3;

/// The peers that may be set up for another kind of network.
#[derive(Debug, Default)]
pub(super) struct OtherKinds {
    contacts: Vec<(NodeId, NetworkKind)>,
    has_warned: bool,
    /// Why the answer of a bootstrap node keeps this node out.
    refusal: Option<QueryError>,
    /// The first peers that discovery has found. They stand for the bootstrap nodes of a node without any.
    discovered: Vec<NodeId>,
}

impl<A: Address> Kademlia<A> {
    /// Fails if this node stays out of its network, because it does not share or know its kind.
    ///
    /// # Errors
    /// [`QueryError::OtherNetworkKind`] and [`QueryError::NoNetworkKind`].
    pub fn check_network_kind(&self) -> Result<(), QueryError> {
        let refusal = self.other_kinds.as_ref().and_then(|others| others.refusal);
        refusal.map_or(Ok(()), Err)
    }

    /// Asks the peers through which a node without bootstrap nodes joins for their kind.
    pub(super) fn ask_discovered_peers(&mut self, seeds: &[Contact<A>]) {
        if !self.config.adopts_network_kind || !self.membership.bootstrap_nodes.is_empty() {
            return;
        }

        let known = seeds.iter().filter(|seed| self.is_vouched_for(seed));
        for seed in Vec::from_iter(known.take(MAX_DISCOVERED)) {
            let others = self.other_kinds.get_or_insert_default();
            others.discovered.push(seed.id);
            self.send(seed.clone(), Request::Ping, None);
        }
    }

    /// Ends the guess of a node that has become a voter.
    pub(super) fn confirm_cluster(&mut self) {
        if self.config.adopts_network_kind && self.cluster.as_deref().is_some_and(Cluster::has_vote)
        {
            self.adopt_network_kind(NetworkKind::Cluster, true);
        }
    }

    /// Whether this node joins through a peer.
    fn joins_through(&self, peer: NodeId) -> bool {
        let has_found = |others: &OtherKinds| others.discovered.contains(&peer);
        self.membership.bootstrap_nodes.contains(&Some(peer))
            || self.other_kinds.as_deref().is_some_and(has_found)
    }

    /// A PONG has reported the kind of its sender.
    pub(super) fn on_kind_of_peer(&mut self, from: &Contact<A>, kind: NetworkKind, is_guess: bool) {
        let own = self.config.network_kind;
        let is_bootstrap = self.joins_through(from.id);
        let is_final = is_bootstrap && !is_guess;
        let is_open_question = !self.config.knows_network_kind
            && (is_bootstrap || !is_guess && self.check_network_kind().is_ok());

        // A cluster cannot be founded without one of its bootstrap nodes.
        let has_no_cluster = is_bootstrap
            && self.config.adopts_network_kind
            && own.policy().has_roster
            && kind.policy().trusts_peers
            && !kind.policy().has_roster;

        let would_found_open = is_open_question && is_guess && !kind.policy().trusts_peers;
        if would_found_open && !self.config.founds_open_network {
            self.stay_out(QueryError::NoNetworkKind);
        } else if would_found_open && kind == own && !self.config.has_secret {
            self.adopt_network_kind(kind, self.config.stores);
        } else if is_open_question || has_no_cluster || is_final && self.config.adopts_network_kind
        {
            if kind == own || has_no_cluster || self.may_adopt(from, kind, is_guess) {
                self.adopt_network_kind(kind, is_final);
            } else if is_open_question
                && is_bootstrap
                && (is_final || !self.config.adopts_network_kind)
            {
                self.stay_out(QueryError::OtherNetworkKind { own, network: kind });
            }
        }

        if let Some(others) = &mut self.other_kinds {
            others
                .contacts
                .retain(|&(id, _)| id != from.id && self.table.get(id).is_some());
        }
        if kind != self.config.network_kind && !is_guess {
            let others = self.other_kinds.get_or_insert_default();
            if others.contacts.len() < MAX_OTHER_KINDS {
                others.contacts.push((from.id, kind));
            }
        }
    }

    fn stay_out(&mut self, refusal: QueryError) {
        self.other_kinds.get_or_insert_default().refusal = Some(refusal);
        self.begin_waiting_operations();
    }

    /// Whether the kind of a peer may replace the guess of this node. A node that trusts its peers
    /// believes any of them, but no mere guess unless it stores nothing. Any other node believes only its bootstrap nodes, and opens
    /// its store to trusted peers only on the word of a [known](Self::is_vouched_for) peer.
    fn may_adopt(&self, from: &Contact<A>, kind: NetworkKind, is_guess: bool) -> bool {
        if !self.config.adopts_network_kind {
            return false;
        }
        let stores = self.config.stores && !self.client_mode;
        if self.config.policy().trusts_peers {
            return !is_guess || !stores && kind.policy().trusts_peers;
        }

        let opens_store = kind.policy().trusts_peers && stores;
        self.joins_through(from.id) && (!opens_store || self.is_vouched_for(from))
    }

    /// Whether a peer is trusted: it has proven the secret, or has a private address.
    fn is_vouched_for(&self, peer: &Contact<A>) -> bool {
        self.config.has_secret || peer.address.subnets().is_none()
    }

    fn adopt_network_kind(&mut self, kind: NetworkKind, is_final: bool) {
        let config = Arc::make_mut(&mut self.config);
        let previous = core::mem::replace(&mut config.network_kind, kind);
        config.adopts_network_kind &= !is_final;
        config.knows_network_kind = true;
        self.other_kinds = None;

        if previous.policy().trusts_peers != kind.policy().trusts_peers {
            self.table.set_subnet_limits(SubnetLimits::of(kind));
        }
        if previous != kind {
            self.storing_nodes = StoringNodes::new(Vec::new());
            self.reset_cluster();
            self.replication
                .set_policy(kind.policy(), self.now.monotonic);
            self.set_maintenance_timer();
        }
        self.emit(Event::NetworkKindAdopted(kind));
        self.begin_waiting_operations();
    }

    /// [`Stats::other_network_kind`](crate::Stats::other_network_kind).
    pub(super) fn other_network_kind(&self) -> Option<NetworkKind> {
        let others = &self.other_kinds.as_ref()?.contacts;
        let &(_, kind) = others.iter().find(|&&(id, _)| self.is_answering(id))?;
        let own = self.config.policy();

        // A stranger may claim anything.
        let entries = others.iter().filter_map(|&(id, _)| self.table.get(id));
        let subnets = holders::count(entries.map(|entry| entry.contact), own.fault_domain);
        let all = holders::count(
            self.table.contacts().map(|entry| entry.contact),
            own.fault_domain,
        );
        (own.trusts_peers || 2 * subnets > all.min(MAX_OTHER_KINDS)).then_some(kind)
    }

    /// Notifies the application if contacts have another kind of network.
    pub(super) fn warn_of_other_kinds(&mut self) {
        let other = self.other_network_kind();
        let Some(others) = &mut self.other_kinds else {
            return;
        };
        let has_warned = core::mem::replace(&mut others.has_warned, other.is_some());
        if let Some(kind) = other.filter(|_| !has_warned) {
            self.emit(Event::NetworkKindDiffers(kind));
        }
    }
}
