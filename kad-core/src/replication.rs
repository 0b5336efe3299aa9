//! Keeps records at the nodes nearest to their keys.

mod anti_entropy;
mod offer;
mod placement;
mod publish;
pub(crate) mod replicas;

pub(crate) use self::anti_entropy::{AntiEntropy, Assignment, Direction};
pub(crate) use self::offer::{IncomingOffer, State as OfferState, Value as OfferedValue};
pub(crate) use self::placement::PlacementPolicy;
pub(crate) use self::publish::{DueRegion, Publish, Republish};
