//! End-to-end tests of the `kad-sim` command.

mod bad_input;
mod met_targets;
mod process;
mod results;
mod runs;
