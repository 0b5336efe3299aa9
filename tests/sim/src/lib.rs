//! A deterministic simulator of Kademlia networks, in one thread and in a deterministic simulation.
//!
//! A [`World`] holds any number of nodes. Each is the unchanged state machine of `kad-core`, with a
//! routing table built by joining and the memory store of `kad-store`, so measurements apply to the
//! production code. The world is their driver, network and clock. It has one event queue, and
//! simulates an hour of 1,000 nodes in seconds.
//!
//! The same seed gives the same events in the same order, which a running hash ([`Trace`])
//! verifies. Runs with different seeds can share a process and its threads ([`Plan`]) without
//! affecting each other.
//!
//! The simulator never fills tables from an oracle, reads a real clock or uses entropy, and it
//! drives the core only through the driver contract. A target that was not measured counts as
//! missed. CPU time and packets smaller than a message are not modelled; bandwidth and queues are
//! modelled only with [`AccessLinks`]. `tests/sim/README.md` describes the consequences.
//!
//! # A test of your own
//!
//! ```
//! use std::sync::Arc;
//!
//! use kad_core::{Command, Config, Duration, Kind, Record, outcome};
//! use kad_sim::{Growth, Links, Site, World, check};
//!
//! /// How many of 20 values are still found after each of 200 nodes has died with this probability?
//! fn found_after(death: f64, seed: u64) -> usize {
//!     let mut world = World::new(seed, Links::default());
//!     world.grow(200, Site::Private, &Arc::new(Config::default()), Growth::default());
//!     world.run_for(Duration::from_secs(60));
//!     let mut keys = Vec::new();
//!     for value in 0..20u8 {
//!         let node = world.random_server();
//!         let now = world.now().unix;
//!         let expiry = now + Duration::from_secs(3600);
//!         let record = Record::immutable(&[value], expiry, world.rules(), now).expect("it is short");
//!         keys.push(record.key());
//!         let _ = world.ask::<outcome::Written<_>>(node, world.put(record, false));
//!     }
//!     for node in 0..world.len() {
//!         if world.rng().chance(death) {
//!             world.kill(node);
//!         }
//!     }
//!     let is_found = |key| {
//!         let node = world.random_server();
//!         let (outcome, _) = world.ask(node, Command::get(key, Kind::Immutable));
//!         matches!(outcome, Ok(outcome::Found { records, .. }) if !records.is_empty())
//!     };
//!     keys.into_iter().map(is_found).filter(|&found| found).count()
//! }
//!
//! // The body of a #[test]. If a seed fails, this prints the command that repeats it.
//! check(1..=3, |seed| assert_eq!(found_after(0.3, seed), 20));
//! ```
//!
//! An [`Experiment`](experiments::Experiment) compares a measurement with published results.
//!
//! # Modules
//!
//! | where | what |
//! |---|---|
//! | [`World`] | the nodes, the event queue, and notifications for the experiment: [`Notification`] |
//! | [`Links`], [`Delay`] | delay, jitter, loss, connection setup |
//! | [`AccessLinks`] | access links with a rate and a queue in each direction (optional) |
//! | [`Sessions`] | churn models |
//! | [`adversary`] | nodes that violate the protocol |
//! | [`SimAddress`], [`Site`] | addresses and subnets |
//! | [`NodeSet`] | the ground truth for lookups |
//! | [`load`] | operations started at a fixed rate, and their outcomes |
//! | [`traffic`] | message counts and encoded sizes |
//! | [`report`] | results, published references and charts |
//! | [`experiments`] | published results, reproduced |
//! | [`batch`], [`Summary`] | several seeds in parallel, and their combined results |
//! | [`check`](check()) | runs a test with several seeds and prints how to reproduce a failure |
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod address;
pub mod adversary;
pub mod batch;
mod check;
pub mod experiments;
mod links;
pub mod load;
mod memory;
mod node_set;
mod queue;
pub mod report;
mod rng;
mod sessions;
mod store;
mod summary;
mod trace;
pub mod traffic;
mod world;

pub use self::address::{SimAddress, Site, WIDE_SUBNETS};
pub use self::batch::Plan;
pub use self::check::{SEED_VARIABLE, check};
pub use self::links::{AccessLinks, Delay, Links, MIX};
pub use self::node_set::NodeSet;
pub use self::report::Report;
pub use self::rng::SimRng;
pub use self::sessions::{DurationModel, Returns, Sessions};
pub use self::summary::{Figure, Summary};
pub use self::trace::Trace;
pub use self::traffic::Traffic;
pub use self::world::{Growth, Notification, START_TIME, World};
