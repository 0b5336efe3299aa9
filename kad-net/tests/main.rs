//! The integration tests of `kad-net`. They share one program, which is quicker to build and to
//! run.

#[cfg(feature = "quic")]
mod adapter;
mod conformance;
#[cfg(feature = "quic")]
mod quic;
mod wire;
