//! Tests of the `kad-node` command: real processes and sockets on loopback.
//!
//! Tests wait for output of a process, up to a deadline. `command/commands.rs` is the smoke set,
//! and belongs to the target `e2e`.

mod addresses;
mod churn;
mod clients;
mod clocks;
mod crawl;
mod damage;
mod data_directory;
mod directories;
mod downloads;
mod durability;
mod faults;
mod files;
mod forwarding;
mod handover;
mod histories;
mod hostile;
mod identity;
mod isolation;
mod keeping;
mod key_value;
mod load;
mod log;
mod machines;
mod members;
mod network_kind;
mod outcome;
mod pairs;
mod pin_safety;
mod pinning;
mod pipes;
mod policy;
mod process;
mod refusals;
mod repair;
mod republishing;
mod restart;
mod retiring;
mod secret;
mod settings;
mod silence;
mod space;
mod status;
mod streams;
mod testnet;
mod transfers;
mod year;
