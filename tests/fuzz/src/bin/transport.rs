//! Sideband packets, headers of control streams, server names and certificates.
#![no_main]

use kad_net::fuzzing;

kad_fuzz::target!(fuzzing::seeds, fuzzing::check);
