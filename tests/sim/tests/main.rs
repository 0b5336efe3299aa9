//! The integration tests of `kad-sim`. They share one program, which is quicker to build and to
//! run.

mod command;
mod documents;
mod open_networks;
mod replay;
