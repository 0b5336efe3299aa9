//! The integration tests of `kad-store`. They share one program, which is quicker to build and to
//! run.

mod calls;
mod conformance;
#[cfg(feature = "redb")]
mod damage;
#[cfg(feature = "redb")]
mod embedded;
mod faults;
mod flood;
#[cfg(all(unix, feature = "redb"))]
mod kill;
mod model;
mod names;
mod pages;
mod scale;
mod store;
