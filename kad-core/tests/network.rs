//! Whole networks of machines in one thread and in virtual time. Every machine is wrapped in a
//! [`Checked`](kad_core::driver::contract::Checked), so each of these tests checks the driver
//! contract as well.

mod background;
mod bucket_size;
mod bulk;
mod churn;
mod clocks;
mod clusters;
mod forged_contacts;
mod idle_contacts;
mod load;
mod lookups;
mod modes;
mod neighbourhood;
mod network_size;
mod non_storing;
mod offers;
mod peer_records;
mod processor;
mod proximity;
mod records;
mod refusals;
mod repair;
mod replicas;
mod simulation;
mod single_requests;
mod store;
mod subnets;
mod swaps;
mod sybils;
