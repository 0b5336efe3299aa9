//! Four-byte addresses of simulated nodes, and their address groups.

use kad_core::{Address, AddressGroups};

/// The address of a simulated node: its number and its subnet.
///
/// It takes only four bytes, because each table in a network of 100,000 nodes holds about 300 addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SimAddress(u32);

/// Bits of an address that number the node: sixteen million nodes.
const NUMBER_BITS: u32 = 24;

/// The subnet of a node, which determines the address group limits that apply to it in routing tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// A private network, in which addresses have no groups and nothing is limited.
    Private,
    /// On the internet: a /24 of its own, in one of [`WIDE_GROUPS`] /16.
    Scattered,
    /// One of 200 shared subnets, each a /24; subnets with the same number divided by four share a /16.
    Shared(u8),
}

/// The number of /16 prefixes of [`Site::Scattered`] nodes. About as many are announced on the internet.
pub const WIDE_GROUPS: u32 = 40_000;

impl SimAddress {
    /// The highest node number.
    pub const MAX_NUMBER: u32 = (1 << NUMBER_BITS) - 1;

    /// Creates the address of node `number` in the subnet `site`.
    ///
    /// # Panics
    /// If the number is above [`MAX_NUMBER`](Self::MAX_NUMBER) or the subnet number above 200: a bug of the experiment.
    #[must_use]
    pub fn new(number: u32, site: Site) -> Self {
        assert!(
            number <= Self::MAX_NUMBER,
            "a simulation numbers {} nodes",
            Self::MAX_NUMBER
        );
        let tag = match site {
            Site::Private => 0,
            Site::Scattered => 1,
            Site::Shared(site) => {
                assert!(site <= 200, "there are 200 shared sites");
                2 + u32::from(site)
            }
        };
        Self(tag << NUMBER_BITS | number)
    }

    /// The number of the node.
    #[must_use]
    pub const fn number(self) -> usize {
        (self.0 & Self::MAX_NUMBER) as usize
    }
}

/// The number and, where it is not private, the subnet.
impl std::fmt::Debug for SimAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 >> NUMBER_BITS {
            0 => write!(f, "#{}", self.number()),
            1 => write!(f, "#{}@net", self.number()),
            tag => write!(f, "#{}@site{}", self.number(), tag - 2),
        }
    }
}

impl Address for SimAddress {
    fn groups(&self) -> Option<AddressGroups> {
        let number = self.0 & Self::MAX_NUMBER;
        match self.0 >> NUMBER_BITS {
            0 => None,
            1 => Some(AddressGroups {
                wide: u64::from(number.wrapping_mul(0x9e37_79b1) % WIDE_GROUPS),
                narrow: 1 << 32 | u64::from(number),
                host: 2 << 32 | u64::from(number),
            }),
            tag => Some(AddressGroups {
                wide: 3 << 32 | u64::from((tag - 2) / 4),
                narrow: 4 << 32 | u64::from(tag - 2),
                host: 2 << 32 | u64::from(number),
            }),
        }
    }
}
