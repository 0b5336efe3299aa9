//! The data that the state machine and its driver exchange. All other parts of the state machine
//! build on it.
//!
//! | file | content |
//! |---|---|
//! | `input.rs`, `output.rs` | what the driver passes in, and what it carries out |
//! | `draft.rs` | the arguments of a put |
//! | `outcome.rs`, `put_error.rs`, `retention.rs` | the results of commands |
//! | `record_store.rs` | a store that answers immediately |
//! | `stats.rs` | counters |

pub(crate) mod draft;
pub(crate) mod input;
pub mod outcome;
pub(crate) mod output;
pub(crate) mod put_error;
pub(crate) mod record_store;
pub(crate) mod retention;
pub(crate) mod stats;
