//! Endpoints with real stores, which exchange datagrams in virtual time.

mod amplification;
mod frames;
mod keys;
mod medium;
mod peers;
mod puts;
mod ttls;
