//! The integration tests of `kad-store`. They share one program, which is quicker to build and to run.

mod conformance;
#[cfg(all(unix, feature = "redb"))]
mod kill;
mod pages;
#[cfg(feature = "redb")]
mod redb;
mod store;
