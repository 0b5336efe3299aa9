//! The integration tests of `kad-core`. They share one program, which is quicker to build and to
//! run.

#[cfg(feature = "wire")]
mod endpoint;
mod machine;
mod memory;
mod network;
mod records;
#[cfg(feature = "serde")]
mod serialization;
