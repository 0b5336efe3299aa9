//! The `kad-node` binary: the daemon without custom record types, rules or handlers.

use std::process::ExitCode;

use kad_node::cli::Daemon;

fn main() -> ExitCode {
    Daemon::default().run()
}
