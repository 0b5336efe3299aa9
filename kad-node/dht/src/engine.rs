//! The engine of a node: the task that drives the state machine of `kad-core`, and the handle for
//! its other tasks.

pub(crate) mod address_filter;
pub(crate) mod call_limits;
pub(crate) mod call_streams;
pub(crate) mod claims;
pub(crate) mod driver;
pub(crate) mod handle;
pub(crate) mod handlers;
pub(crate) mod holdings;
pub(crate) mod join_state;
pub(crate) mod mode_choice;
pub(crate) mod pairs;
pub(super) mod postponed;
mod refusals;
pub(super) mod rpc;
pub(crate) mod versions;
pub(crate) mod watchers;
