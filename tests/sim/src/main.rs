//! The `kad-sim` command: runs experiments, and saves their results.

mod cli;

use std::process::ExitCode;

fn main() -> ExitCode {
    cli::main()
}
