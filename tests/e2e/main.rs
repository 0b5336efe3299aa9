//! The integration tests of `kad-node` that `cargo test` runs. They share one program, as each
//! program is linked with the whole node.

/// A smoke test of each common command. `command_main.rs` has all other tests of the CLI.
mod command {
    mod commands;
    #[allow(dead_code, reason = "the target `command` uses the rest")]
    mod outcome;
    #[allow(
        dead_code,
        unused_imports,
        reason = "the target `command` uses the rest"
    )]
    mod process;
}
mod history;
mod library;
mod storage_faults;
#[allow(dead_code, reason = "the target `apps` uses the rest")]
mod support;
