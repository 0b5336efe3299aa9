//! Tests of the library through its public interface.

mod addresses;
mod connecting;
mod crawl;
mod damage;
mod docs;
mod examples;
mod files;
mod imports;
mod joining;
mod many;
mod members;
mod mutable;
mod names;
mod peer_records;
mod pinning;
mod pins;
mod providers;
mod quotas;
mod ranges;
mod refusals;
mod remote_store;
mod services;
mod shared_pins;
mod slow_uplink;
mod watches;
