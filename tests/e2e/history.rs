//! Histories of signed records and key-value pairs: real nodes write and read concurrently, every
//! result is recorded, and a checker says which guarantee does not hold.
//!
//! `docs/reference/guarantees.md` says in words what [`check`] says in code. The tests of
//! `faulty_stores.rs` run the same on stores with one fault each, which the checker must detect.

pub(crate) mod check;
pub(crate) mod client;
mod correct_stores;
mod durability;
mod faulty_stores;
mod network;
mod register;
mod roster;
mod ttls;
