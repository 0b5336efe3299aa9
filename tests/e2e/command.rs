//! Tests of the `kad-node` command: real processes and sockets on loopback.
//!
//! No test sleeps to synchronise. Tests wait for output of a process, up to a deadline.

mod addresses;
mod churn;
mod clients;
mod clocks;
mod commands;
mod crawl;
mod data_directory;
mod directories;
mod downloads;
mod durability;
mod faults;
mod files;
mod forwarding;
mod hostile;
mod isolation;
mod load;
mod machines;
mod members;
mod network_kind;
mod outcome;
mod pinning;
mod pipes;
mod policy;
mod process;
mod refusals;
mod renewals;
mod repair;
mod restart;
mod retiring;
mod silence;
mod space;
mod status;
mod streams;
mod testnet;
mod transfers;
mod year;
