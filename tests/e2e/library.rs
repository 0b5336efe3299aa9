//! Tests of the library through its public interface.

mod addresses;
mod admission;
mod applications;
mod bans;
mod calls;
mod connecting;
mod crawl;
mod docs;
mod examples;
mod failures;
mod hostile_repair;
mod imports;
mod joining;
mod key_value;
mod leases;
mod many;
mod peer_records;
mod providers;
mod quotas;
mod record_types;
mod refusals;
mod remote_store;
mod signed;
mod simulation;
mod watches;
