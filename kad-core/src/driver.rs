//! The interface between the state machine and its driver.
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
