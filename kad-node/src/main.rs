//! The `kad-node` command: runs a node, and uses the network as a client.

mod cli;

use std::process::ExitCode;

fn main() -> ExitCode {
    cli::main()
}
