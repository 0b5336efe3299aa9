//! The interface between the state machine and its driver.
//!
//! The crate root has the types that every driver needs, and [the contract](crate#the-contract)
//! that it follows. This module has the details of inputs, outputs and settings.

pub mod contract;

pub use crate::config::{
    MAX_REPUBLISHED_REGIONS, MAX_SEEDS, QUERY_TIMEOUT, RequestTimeouts, Tuning,
};
pub use crate::interface::input::{Approval, DueRecord, Leased, MAX_BULK, UnreadValue};
pub use crate::interface::output::{Check, Due, Origin, Outcome};
pub use crate::interface::stats::Refused;
