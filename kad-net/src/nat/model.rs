//! Simulated NATs: mapping, filtering, expiry and poisoning (RFC 4787).
//!
//! A [`Nat`] stands in front of one host with one socket, and translates or drops each packet in
//! either direction. The rules were measured on Linux routers in network namespaces:
//!
//! - [`Mapping`]: the external port of a flow;
//! - [`Filtering`]: which remote addresses may send to it;
//! - `expiry`: how long the NAT remembers it;
//! - `poisoning`: unsolicited packets that occupy a port, on routers that accept them as their own.

mod expiry;
mod poisoning;

use std::net::{Ipv4Addr, SocketAddr};

use kad_core::Instant;

use self::expiry::Flows;
use self::poisoning::UnsolicitedSenders;
use super::observation::NatMapping;

/// Types of NAT and firewall, named as in the tests that run on Linux routers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Kind {
    /// Endpoint-independent mapping and filtering ("full cone").
    Full,
    /// Endpoint-independent mapping, address-dependent filtering ("restricted cone").
    Addr,
    /// Endpoint-independent mapping, address- and port-dependent filtering ("port-restricted
    /// cone").
    Cone,
    /// As `Cone`, but unsolicited packets occupy the port for a while.
    Leaky,
    /// Endpoint-dependent mapping, address- and port-dependent filtering ("symmetric").
    Sym,
    /// A stateful firewall: no translation, address- and port-dependent filtering.
    Fw,
    /// Neither translation nor filtering.
    Open,
    /// Drops all UDP.
    Block,
}

/// All types.
pub(super) const KINDS: [Kind; 8] = [
    Kind::Full,
    Kind::Addr,
    Kind::Cone,
    Kind::Leaky,
    Kind::Sym,
    Kind::Fw,
    Kind::Open,
    Kind::Block,
];

/// The local port of each simulated node, which a NAT preserves if it can.
pub(super) const PORT: u16 = 4001;

impl Kind {
    /// Mapping behaviour (RFC 4787, section 4.1).
    #[must_use]
    pub(super) const fn mapping(self) -> Mapping {
        match self {
            Self::Fw | Self::Open | Self::Block => Mapping::None,
            Self::Full | Self::Addr | Self::Cone | Self::Leaky => Mapping::EndpointIndependent,
            Self::Sym => Mapping::EndpointDependent,
        }
    }

    /// Filtering behaviour (RFC 4787, section 5).
    #[must_use]
    pub(super) const fn filtering(self) -> Filtering {
        match self {
            Self::Open => Filtering::None,
            Self::Full => Filtering::EndpointIndependent,
            Self::Addr => Filtering::AddressDependent,
            Self::Cone | Self::Leaky | Self::Sym | Self::Fw => Filtering::AddressAndPortDependent,
            Self::Block => Filtering::All,
        }
    }

    /// Whether any remote address may send to [`PORT`] while the host keeps a flow open.
    #[must_use]
    pub(super) const fn admits_unsolicited(self, is_forwarded: bool) -> bool {
        match self.filtering() {
            Filtering::None | Filtering::EndpointIndependent => true,
            Filtering::AddressDependent | Filtering::AddressAndPortDependent => is_forwarded,
            Filtering::All => false,
        }
    }

    /// The mapping behaviour that observations yield.
    #[must_use]
    pub(super) const fn nat_mapping(self) -> NatMapping {
        match self.mapping() {
            Mapping::EndpointDependent => NatMapping::EndpointDependent,
            _ if matches!(self, Self::Block) => NatMapping::Unknown,
            Mapping::None | Mapping::EndpointIndependent => NatMapping::EndpointIndependent,
        }
    }
}

/// Mapping behaviour (RFC 4787, section 4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mapping {
    /// No translation.
    None,
    /// One port for all destinations: the host's own if it is free.
    EndpointIndependent,
    /// Another port for each destination.
    EndpointDependent,
}

/// The first external port that is not the host's own.
const FIRST_PORT: u16 = 30_000;

/// Number of external ports used in turn, more than any test has live flows.
const PORT_COUNT: u16 = 30_000;

/// Distance between two ports used in a row. It is coprime to [`PORT_COUNT`], so that each port is
/// used.
const PORT_STEP: u16 = 7;

impl Mapping {
    /// The port of a new flow. `occupied`: another flow uses the host's own port towards this
    /// destination.
    const fn choose(self, occupied: bool, port_offset: &mut u16) -> u16 {
        match self {
            Self::None => PORT,
            Self::EndpointIndependent if !occupied => PORT,
            Self::EndpointIndependent | Self::EndpointDependent => {
                *port_offset = (*port_offset + PORT_STEP) % PORT_COUNT;
                FIRST_PORT + *port_offset
            }
        }
    }
}

/// Filtering behaviour (RFC 4787, section 5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Filtering {
    /// All remote addresses, always.
    None,
    /// All remote addresses, while this port has a flow to any destination.
    EndpointIndependent,
    /// Hosts to which this port has a flow.
    AddressDependent,
    /// Addresses to which this port has a flow.
    AddressAndPortDependent,
    /// None; outgoing packets are dropped as well.
    All,
}

impl Filtering {
    fn admits(self, flows: &Flows, now: Instant, from: SocketAddr, port: u16) -> bool {
        match self {
            Self::None => port == PORT,
            Self::EndpointIndependent => {
                port == PORT && flows.has_open(now) || flows.port(now, from) == Some(port)
            }
            Self::AddressDependent => flows.to_host(now, from.ip(), port),
            Self::AddressAndPortDependent => flows.port(now, from) == Some(port),
            Self::All => false,
        }
    }
}

/// The router between one host and the internet.
#[derive(Debug)]
pub(super) struct Nat {
    kind: Kind,
    ip: Ipv4Addr,
    /// Whether [`PORT`] is forwarded, by configuration or a port mapping protocol.
    forwarded: bool,
    flows: Flows,
    unsolicited: UnsolicitedSenders,
    /// Offset of the external port that was assigned last, for endpoint-dependent mapping.
    port_offset: u16,
}

impl Nat {
    /// A NAT without flows, with this external address.
    #[must_use]
    pub(super) fn new(kind: Kind, ip: Ipv4Addr) -> Self {
        Self {
            kind,
            ip,
            forwarded: false,
            flows: Flows::default(),
            unsolicited: UnsolicitedSenders::default(),
            port_offset: 0,
        }
    }

    /// Its external address.
    #[must_use]
    pub(super) const fn ip(&self) -> Ipv4Addr {
        self.ip
    }

    /// Starts or stops forwarding [`PORT`] to the host. A router that blocks UDP drops these
    /// packets as well.
    pub(super) const fn forward(&mut self, is_forwarded: bool) {
        self.forwarded = is_forwarded;
    }

    /// The translated source address of a packet to `remote`; `None` if the packet is dropped.
    pub(super) fn send(&mut self, now: Instant, remote: SocketAddr) -> Option<SocketAddr> {
        if self.kind.filtering() == Filtering::All {
            return None;
        }
        let port = match self.flows.port(now, remote) {
            Some(port) => port,
            None => {
                let occupied = self.unsolicited.occupies(now, remote);
                self.kind.mapping().choose(occupied, &mut self.port_offset)
            }
        };
        self.flows.sent(now, remote, port);
        Some(SocketAddr::from((self.ip, port)))
    }

    /// Whether a packet from `from` to this external port reaches the host.
    pub(super) fn receive(&mut self, now: Instant, from: SocketAddr, port: u16) -> bool {
        let forwarded = self.forwarded && port == PORT && self.kind.filtering() != Filtering::All;
        let passes = forwarded || self.kind.filtering().admits(&self.flows, now, from, port);
        if forwarded && self.flows.port(now, from).is_none() {
            // Answers of the host belong to this flow and leave from the same port.
            self.flows.sent(now, from, port);
        } else if passes {
            self.flows.answered(now, from, port);
        } else if self.kind == Kind::Leaky {
            self.unsolicited.note(now, from, port);
        }
        passes
    }

    /// The external port of the flow to an address, if there is one.
    #[must_use]
    pub(super) fn port_towards(&self, now: Instant, remote: SocketAddr) -> Option<u16> {
        self.flows.port(now, remote)
    }
}

#[cfg(test)]
mod tests;
