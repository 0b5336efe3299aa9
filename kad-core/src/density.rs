//! The size of the network, and whether a result is plausible.

mod network_size;
mod region;

pub use self::network_size::NetworkSize;
pub(crate) use self::network_size::Samples;
pub(crate) use self::region::Region;
