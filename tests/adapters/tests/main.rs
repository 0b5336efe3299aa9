//! The tests of the adapters for iroh and libp2p, with real endpoints, swarms and relays.

mod addresses;
mod conformance;
mod examples;
mod lifecycle;
mod networks;
mod relays;
