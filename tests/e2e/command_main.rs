//! The test target `command`, which only `cargo test --test command` compiles and runs.

mod command;
#[allow(dead_code, reason = "the target `e2e` uses the rest")]
mod history {
    pub(crate) mod check;
    pub(crate) mod client;
    pub(crate) mod register;
}
