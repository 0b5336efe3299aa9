//! Requests and responses of the DHT: a valid frame survives a round trip, and takes memory in
//! proportion to its size.
#![no_main]

use kad_fuzz::frames;

kad_fuzz::target!(frames::seeds, frames::check);
