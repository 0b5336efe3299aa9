//! General-purpose parts: a deterministic random number generator, a slab, a timer queue, and the
//! formatting of errors.

pub(crate) mod error_chain;
pub(crate) mod rng;
pub(crate) mod slab;
pub(crate) mod timers;
