//! The interface between the state machine and its driver.
//!
//! The crate root has the types that every driver needs, and [the contract](crate#the-contract)
//! that it follows. This module has the details of inputs, outputs and settings.
//!
//! # Source files
//!
//! | file | content |
//! |---|---|
//! | `input.rs`, `output.rs` | what the driver passes in, and what it carries out |
//! | `time.rs` | the clock readings that come with each input |
//! | `config.rs`, `stats.rs` | settings and counters |
//! | `contract.rs` | a checker for tests of drivers |

pub(crate) mod config;
pub mod contract;
pub(crate) mod input;
pub(crate) mod output;
pub(crate) mod stats;
pub(crate) mod time;

pub use self::config::{MAX_REPUBLISHED_REGIONS, QUERY_TIMEOUT, RequestTimeouts, Tuning};
pub use self::input::{Approval, DueRecord, Leased, MAX_BULK, MAX_SEEDS, UnreadValue};
pub use self::output::{Check, Due, Origin, Outcome};
pub use self::stats::Refused;
