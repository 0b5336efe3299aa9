//! The QUIC transport over real sockets of the loopback interface.

mod applications;
mod bytes;
mod conformance;
mod delivery;
mod identity;
mod lifecycle;
mod limits;
mod progress;
mod streams;
mod violations;
