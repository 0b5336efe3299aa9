//! NAT mapping: the external port of a flow.

use super::PORT;

/// Mapping behaviour (RFC 4787, section 4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mapping {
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

/// Distance between two ports used in a row. It is coprime to [`PORT_COUNT`], so that each port is used.
const PORT_STEP: u16 = 7;

impl Mapping {
    /// The port of a new flow. `occupied`: another flow uses the host's own port towards this destination.
    pub(super) const fn choose(self, occupied: bool, port_offset: &mut u16) -> u16 {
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
