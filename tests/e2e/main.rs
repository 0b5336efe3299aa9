//! The integration tests of `kad-node`. They share one program, as each program compiles the node
//! again.

mod command;
mod history;
mod library;
mod members;
