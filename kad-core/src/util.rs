//! General-purpose parts: a deterministic random number generator, a slab and a timer queue.

pub(crate) mod rng;
pub(crate) mod slab;
pub(crate) mod timers;
