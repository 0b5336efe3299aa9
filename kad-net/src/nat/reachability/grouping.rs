//! Groups hosts, so that one operator cannot count as several witnesses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::nat::prefix::{Family, host, subnet};
use crate::wire::Scope;

/// Subnets from which probes must arrive, and consecutive checks without a probe that disprove an
/// address.
pub(super) const QUORUM: usize = 3;

/// Whether proofs and helpers are grouped by subnet or by host.
///
/// Subnets are the default, as one operator may own all addresses of a /24. But if a company runs
/// all servers in one subnet, no node would ever be proven. Therefore hosts count if enough servers
/// are known and they lie in too few subnets: the owner of these subnets controls all servers
/// anyway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grouping {
    Subnets(Scope),
    Hosts,
}

impl Grouping {
    /// The grouping for addresses of a family, given the addresses of the known servers.
    pub(super) fn among(
        servers: impl Iterator<Item = IpAddr> + Clone,
        family: Family,
        scope: Scope,
    ) -> Self {
        let servers = servers.filter(|server| Family::of(*server) == family);
        let subnets = Self::Subnets(scope);
        if Self::Hosts.count(servers.clone()) >= QUORUM && subnets.count(servers) < QUORUM {
            Self::Hosts
        } else {
            subnets
        }
    }

    pub(super) fn is_same(self, one: IpAddr, other: IpAddr) -> bool {
        self.group(one) == self.group(other)
    }

    /// The number of distinct subnets among these hosts.
    pub(super) fn count(self, hosts: impl Iterator<Item = IpAddr>) -> usize {
        hosts
            .map(|ip| self.group(ip))
            .collect::<BTreeSet<_>>()
            .len()
    }

    fn group(self, ip: IpAddr) -> IpAddr {
        match self {
            Self::Subnets(scope) => subnet(ip, scope),
            Self::Hosts => host(ip),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_grouped_by_host_only_if_there_are_enough_in_too_few_subnets() {
        let among = |servers: &[&str]| {
            let servers = servers.iter().map(|ip| ip.parse().unwrap());
            Grouping::among(servers, Family::V4, Scope::Global)
        };
        let subnets = Grouping::Subnets(Scope::Global);
        assert_eq!(among(&[]), subnets);
        assert_eq!(among(&["20.0.0.1", "20.0.0.2"]), subnets);
        // Duplicate hosts and the other family do not count.
        assert_eq!(
            among(&["20.0.0.1", "20.0.0.2", "20.0.0.2", "2001:db8::1"]),
            subnets
        );
        assert_eq!(
            among(&["20.0.0.1", "20.0.0.2", "20.0.0.3"]),
            Grouping::Hosts
        );
        assert_eq!(
            among(&["20.0.0.1", "20.0.0.2", "20.0.1.3"]),
            Grouping::Hosts
        );
        assert_eq!(among(&["20.0.0.1", "20.0.2.2", "20.0.1.3"]), subnets);
    }
}
