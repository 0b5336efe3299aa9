//! The custom daemon of `docs/library.md`: the `kad-node` CLI with an admission rule, a request
//! handler and a storage backend.

use std::process::ExitCode;

use kad_node::Protocol;
use kad_node::cli::Daemon;
use kad_node::kad_store::{RedbBackend, RedbConfig};
use kad_node::peers::{Access, Applicant};

async fn same_version(peer: Applicant) -> Access {
    if peer.metadata == "v2" {
        Access::Full
    } else {
        Access::Refused
    }
}

fn main() -> ExitCode {
    let echo = Protocol::new("example.org/echo/1").expect("the name is valid");

    Daemon::new("echo_node", env!("CARGO_PKG_VERSION"))
        .metadata("v2")
        .admit_peers(same_version)
        .handler(echo, |call| async move { Some(call.payload) })
        .store(|directory| RedbBackend::open(directory.join("echo.redb"), &RedbConfig::default()))
        .run()
}
