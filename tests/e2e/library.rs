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
mod mutable;
mod peer_records;
mod pinning;
mod pins;
mod providers;
mod quotas;
mod refusals;
mod slow_uplink;
