//! How a joiner learns the kind of its network.
//!
//! The founder of a network fixes its kind, and PONG reports that. A joiner that has only guessed a kind
//! adopts the kind of its bootstrap nodes. A joiner that was given another kind stays out.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Kademlia;
use crate::replication::storing_nodes::StoringNodes;
use crate::routing::holders;
use crate::routing::table::SubnetLimits;
use crate::{Address, Contact, Event, NetworkKind, NodeId, QueryError};

/// Contacts with another kind of network that a node remembers; further contacts are ignored.
const MAX_OTHER_KINDS: usize = 16;

/// The peers that are set up for another kind of network.
#[derive(Debug, Default)]
pub(super) struct OtherKinds {
    contacts: Vec<(NodeId, NetworkKind)>,
    has_warned: bool,
    /// The kind of the bootstrap node that keeps this node out.
    of_network: Option<NetworkKind>,
}

impl<A: Address> Kademlia<A> {
    /// Fails if this node stays out of its network, because it is set up for another kind.
    ///
    /// # Errors
    /// [`QueryError::OtherNetworkKind`].
    pub fn check_network_kind(&self) -> Result<(), QueryError> {
        let own = self.config.network_kind;
        let network = (self.other_kinds.as_ref()).and_then(|others| others.of_network);
        network.map_or(Ok(()), |network| {
            Err(QueryError::OtherNetworkKind { own, network })
        })
    }

    /// A PONG has reported the kind of its sender.
    pub(super) fn on_kind_of_peer(&mut self, from: &Contact<A>, kind: NetworkKind, is_guess: bool) {
        let own = self.config.network_kind;
        let is_bootstrap = self.membership.bootstrap_nodes.contains(&Some(from.id));
        let is_final = is_bootstrap && !is_guess;
        let is_open_question = !self.config.knows_network_kind
            && (is_bootstrap || !is_guess && self.check_network_kind().is_ok());

        if is_open_question || is_final && self.config.adopts_network_kind {
            if kind == own || self.may_adopt(from, kind, is_guess) {
                self.adopt_network_kind(kind, is_final);
            } else if is_open_question
                && is_bootstrap
                && (is_final || !self.config.adopts_network_kind)
            {
                self.other_kinds.get_or_insert_default().of_network = Some(kind);
                self.begin_waiting_operations();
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

    /// Whether the kind of a peer may replace the guess of this node. A node that trusts its peers
    /// believes any of them, but no mere guess. Any other node believes only its bootstrap nodes, and opens
    /// its store to trusted peers only on the word of a private address.
    fn may_adopt(&self, from: &Contact<A>, kind: NetworkKind, is_guess: bool) -> bool {
        if !self.config.adopts_network_kind {
            return false;
        }
        if self.config.policy().trusts_peers {
            return !is_guess;
        }

        let opens_store = kind.policy().trusts_peers && self.config.stores && !self.client_mode;
        self.membership.bootstrap_nodes.contains(&Some(from.id))
            && (!opens_store || from.address.subnets().is_none())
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
