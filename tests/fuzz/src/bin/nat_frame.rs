//! NAT traversal requests and responses: a valid frame survives a round trip.
#![no_main]

use kad_fuzz::frames;

kad_fuzz::target!(frames::nat_seeds, frames::nat_check);
