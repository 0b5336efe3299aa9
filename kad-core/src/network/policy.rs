//! The rules that differ between the kinds of network. Apart from the codec, only
//! [`NetworkKind::policy`] tells the kinds apart; all other code asks for the rule that it needs.

use super::NetworkKind;
use crate::contact::{Address, Subnets};

/// The rules of one kind of network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the rules are independent")]
pub(crate) struct NetworkPolicy {
    /// What gets one vote, in a quorum or on the time, and what replicas are spread across.
    pub(crate) fault_domain: FaultDomain,
    /// Whether peers are believed without proof, and are waited for if they are slow. A stranger may
    /// make up records, clocks and damage, and may delay its answers on purpose. Trusted peers may also
    /// store records with any expiry, never or within seconds, and are worth a census after each repair.
    pub(crate) trusts_peers: bool,
    /// Whether each subnet gets only a share of the work that this node does for others, and each record
    /// has a write rate.
    pub(crate) has_quotas: bool,
    /// Whether a node keeps a list of the storing nodes, pings them, and expects a replica at each
    /// holder. Without a list, constant churn is assumed.
    pub(crate) lists_storing_nodes: bool,
    /// Whether a roster names the holders, which count for quorums whether they answer or not.
    pub(crate) has_roster: bool,
    /// Whether the agreement of the contacts confirms a jump of the local clock. The first contacts of
    /// a network without fixed machines may share a wrong time server.
    pub(crate) confirms_clock_jumps: bool,
}

/// The nodes that may fail or lie together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultDomain {
    /// Each node on its own.
    Node,
    /// The nodes of an IPv4 /24 or IPv6 /48, as one attacker can run any number of them.
    Subnet,
}

impl NetworkKind {
    pub(crate) const fn policy(self) -> NetworkPolicy {
        match self {
            Self::Cluster => NetworkPolicy {
                fault_domain: FaultDomain::Node,
                trusts_peers: true,
                has_quotas: false,
                lists_storing_nodes: true,
                has_roster: true,
                confirms_clock_jumps: true,
            },
            Self::Private => NetworkPolicy {
                fault_domain: FaultDomain::Node,
                trusts_peers: true,
                has_quotas: false,
                lists_storing_nodes: true,
                has_roster: false,
                confirms_clock_jumps: false,
            },
            Self::Open => NetworkPolicy {
                fault_domain: FaultDomain::Subnet,
                trusts_peers: false,
                has_quotas: true,
                lists_storing_nodes: false,
                has_roster: false,
                confirms_clock_jumps: false,
            },
        }
    }
}

impl NetworkPolicy {
    /// Whether the nodes of a subnet count as one.
    pub(crate) const fn counts_subnets(self) -> bool {
        matches!(self.fault_domain, FaultDomain::Subnet)
    }

    /// Whether a peer at this address may route, vote and hold replicas. Without a host, it has no
    /// subnet to vote for.
    pub(crate) fn may_serve_at(self, address: &impl Address) -> bool {
        !self.counts_subnets() || address.subnets() != Some(Subnets::UNKNOWN_HOST)
    }

    /// Whether a listed node counts only while it answers.
    pub(crate) const fn forgets_absent_nodes(self) -> bool {
        self.lists_storing_nodes && !self.has_roster
    }
}
