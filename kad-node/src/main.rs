//! The `kad-node` binary: the daemon without custom record types, rules or handlers.

use std::process::ExitCode;

use kad_node::cli::Daemon;

// The allocator of glibc takes a tenth of the processor time of a busy daemon.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    Daemon::default().run()
}
