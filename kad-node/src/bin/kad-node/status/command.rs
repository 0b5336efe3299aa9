//! The client side of `status`.

use std::time::{Duration, Instant};

use clap::Args;
use tokio::time::{sleep, timeout};

use crate::control::{ControlClient, NodeArgs, Request};
use crate::output::{CommandResult, EXIT_UNHEALTHY, Failure, notice};

/// A node that runs answers `--alive` from memory.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first and the longest pause between two checks of `--wait`.
const MIN_POLL_DELAY: Duration = Duration::from_millis(100);
const MAX_POLL_DELAY: Duration = Duration::from_secs(2);

/// The shortest interval between two notices of `--wait`.
const NOTICE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node status\n  kad-node status --data /var/lib/kad-node --json\n  \
                  timeout 1h kad-node status --wait\n\n\
                  Exit status:\n  \
                  0  healthy: any one machine may now be lost\n  \
                  1  degraded: chunks lack copies or are left to fetch, or a machine does not answer\n  \
                  3  unhealthy: the node is not running, its store fails, or it cannot join its network"
)]
pub(crate) struct StatusArgs {
    /// Wait until the node is running and healthy
    #[arg(long)]
    wait: bool,
    /// Check only that the node is running and its store works, as for the health check of a container
    #[arg(long, conflicts_with = "wait")]
    alive: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) async fn status(args: StatusArgs) -> CommandResult {
    if args.alive {
        let silent = |_| Failure::new("the node does not answer; restart it").with_status(EXIT_UNHEALTHY);
        return timeout(ALIVE_TIMEOUT, ask(&args.node, Request::Alive))
            .await
            .map_err(silent)?;
    }
    let (mut delay, mut shown, mut next_notice) = (MIN_POLL_DELAY, String::new(), Instant::now());
    loop {
        let reason = match ask(&args.node, Request::Status).await {
            Ok(output) if args.wait && !output.is_success() => {
                output.json["problems"][0].as_str().unwrap_or_default().to_owned()
            }
            Err(failure) if args.wait && failure.code == EXIT_UNHEALTHY => failure.message,
            ended => return ended,
        };
        if reason != shown && Instant::now() >= next_notice {
            notice(&format!("waiting: {reason}"));
            (shown, next_notice) = (reason, Instant::now() + NOTICE_INTERVAL);
        }
        sleep(delay).await;
        delay = MAX_POLL_DELAY.min(delay * 2);
    }
}

/// Sends a request. A node that is not running, or does not answer, is unhealthy.
async fn ask(node: &NodeArgs, request: Request) -> CommandResult {
    let unhealthy = |failure: Failure| failure.with_status(EXIT_UNHEALTHY);
    let data = node
        .find_directory()?
        .ok_or_else(|| unhealthy(NodeArgs::none_running()))?;
    let mut node = match ControlClient::connect(&data).await {
        Err(failure) if data.is_file() => return Err(failure),
        connected => connected.map_err(unhealthy)?,
    };
    node.request(request).await.map_err(unhealthy)
}
