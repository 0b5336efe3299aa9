//! Files from a malicious publisher: index nodes, stripes with parity, and encrypted chunks.
#![no_main]

use std::sync::LazyLock;

use kad_node::files::fuzzing;
use tokio::runtime::{Builder, Runtime};

/// Its time is virtual, so that retries do not wait.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
});

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    RUNTIME.block_on(fuzzing::seeds())
}

fn check(input: &[u8]) -> bool {
    fuzzing::check_chunk(input);
    RUNTIME.block_on(fuzzing::check_file(input))
}
