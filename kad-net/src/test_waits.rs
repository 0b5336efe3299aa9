//! Waits that fail a test instead of hanging. They use tokio's clock, which may be real or virtual.

use std::time::Duration;

use tokio::time::{sleep, timeout};

/// The time after which a step of a test counts as hanging, also on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Awaits a future, and panics after [`TIMEOUT`].
pub async fn soon<F: Future>(future: F) -> F::Output {
    timeout(TIMEOUT, future).await.expect("the step hangs")
}

/// Polls a cheap condition every 2 ms, and panics with `what` after [`TIMEOUT`].
pub async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let polling = async {
        while !condition() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TIMEOUT, polling).await.expect(what);
}

/// Polls an asynchronous condition, such as a read from the network, every 50 ms. Panics with
/// `what` after two minutes.
pub async fn eventually(what: &str, condition: impl AsyncFn() -> bool) {
    eventually_within(2 * TIMEOUT, what, condition).await;
}

/// Polls an asynchronous condition up to 2,400 times at equal intervals, and panics with `what`
/// after `limit`.
pub async fn eventually_within(limit: Duration, what: &str, condition: impl AsyncFn() -> bool) {
    const POLLS: u32 = 2400;

    let polling = async {
        while !condition().await {
            sleep(limit / POLLS).await;
        }
    };
    timeout(limit, polling).await.expect(what);
}
