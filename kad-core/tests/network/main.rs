//! Whole networks of machines in one thread and in virtual time. Every machine is wrapped in a
//! [`Checked`](kad_core::contract::Checked), so each of these tests checks the driver contract as well.

mod asking;
mod background;
mod bulk;
mod churn;
mod clocks;
mod framing;
mod full_table;
mod greedy;
mod idlers;
mod lookups;
mod neighbourhood;
mod network_size;
mod offers;
mod peer_records;
mod proximity;
mod records;
mod refusals;
mod repair;
mod replicas;
mod roles;
mod silence;
mod simulation;
mod store;
mod sybils;
mod wide;
