//! Four-byte addresses of simulated nodes, and their subnets.

use kad_core::Address;
use kad_core::routing::{MAX_HOSTS, Subnets};

/// The address of a simulated node: its number and its subnet.
///
/// It takes only four bytes, because each table in a network of 100,000 nodes holds about 300
/// addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SimAddress(u32);

/// Bits of an address that number the node: sixteen million nodes.
const NUMBER_BITS: u32 = 24;

/// The subnet of a node, which determines the subnet limits that apply to it in routing
/// tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// A private network, in which addresses have no subnets and nothing is limited.
    Private,
    /// On the internet: a /24 of its own, in one of [`WIDE_SUBNETS`] /16.
    Scattered,
    /// One of 200 shared subnets, each a /24; subnets with the same number divided by four share a
    /// /16.
    Shared(u8),
    /// One host with a port for each node, in a subnet of its own.
    OneHost,
}

/// The number of /16 prefixes of [`Site::Scattered`] nodes. About as many are announced on the
/// internet.
pub const WIDE_SUBNETS: u32 = 40_000;

/// The tag of [`Site::OneHost`], after those of the shared subnets.
const ONE_HOST: u32 = 203;

/// The tag of an address [with a decoy](SimAddress::with_decoy).
const WITH_DECOY: u32 = 204;

/// Decoys are the hosts of the first 32 nodes.
const DECOYS: u32 = 32;

impl SimAddress {
    /// The highest node number.
    pub const MAX_NUMBER: u32 = (1 << NUMBER_BITS) - 1;

    /// Creates the address of node `number` in the subnet `site`.
    ///
    /// # Panics
    /// If the number is above [`MAX_NUMBER`](Self::MAX_NUMBER) or the subnet number above 200: a
    /// bug of the experiment.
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
            Site::OneHost => ONE_HOST,
        };
        Self(tag << NUMBER_BITS | number)
    }

    /// The address of a node of [`Site::OneHost`] as a liar names it: with the host of a
    /// [`Site::Scattered`] node before the real one. A response shows the requester which of them
    /// is real.
    #[must_use]
    pub const fn with_decoy(self) -> Self {
        Self(WITH_DECOY << NUMBER_BITS | self.0 & Self::MAX_NUMBER)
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
            ONE_HOST => write!(f, "#{}@host", self.number()),
            WITH_DECOY => write!(f, "#{}@host+decoy", self.number()),
            tag => write!(f, "#{}@site{}", self.number(), tag - 2),
        }
    }
}

impl Address for SimAddress {
    fn subnets(&self) -> Option<Subnets> {
        let number = self.0 & Self::MAX_NUMBER;
        match self.0 >> NUMBER_BITS {
            0 => None,
            1 => Some(Subnets {
                wide: u64::from(number.wrapping_mul(0x9e37_79b1) % WIDE_SUBNETS),
                narrow: 1 << 32 | u64::from(number),
                host: 2 << 32 | u64::from(number),
            }),
            ONE_HOST => Some(Subnets {
                wide: 5 << 32,
                narrow: 6 << 32,
                host: 7 << 32,
            }),
            WITH_DECOY => Self::new(number % DECOYS, Site::Scattered).subnets(),
            tag => Some(Subnets {
                wide: 3 << 32 | u64::from((tag - 2) / 4),
                narrow: 4 << 32 | u64::from(tag - 2),
                host: 2 << 32 | u64::from(number),
            }),
        }
    }

    fn all_subnets(&self) -> [Option<Subnets>; MAX_HOSTS] {
        let has_decoy = self.0 >> NUMBER_BITS == WITH_DECOY;
        let real = has_decoy.then_some(Self(ONE_HOST << NUMBER_BITS));
        [
            self.subnets(),
            real.and_then(|real| real.subnets()),
            None,
            None,
        ]
    }
}
