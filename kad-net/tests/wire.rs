//! The wire codec as others use it: round trips, refusals, hostile bytes, another implementation,
//! and the vectors of `docs/reference/protocol.md`.

mod hostile;
mod later_releases;
mod messages;
mod nat;
mod nat_messages;
mod network;
mod oracle;
mod reading;
mod refusals;
mod round_trip;
mod variants;
mod vectors;
