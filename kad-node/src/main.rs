//! The `kad-node` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    kad_node::cli::main()
}
