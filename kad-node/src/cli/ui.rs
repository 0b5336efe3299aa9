//! `ui`: makes the running node serve its dashboard, and opens it in a browser.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::time::timeout;

use crate::api::types::{Code, DashboardAddress, DashboardQuery};
use crate::cli::arguments::NodeArgs;
use crate::cli::failure::Failure;
use crate::cli::output::{CommandResult, Output, is_json, notice};
use crate::cli::session::running_node;

/// A running node answers without asking its peers or its store.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node ui
  kad-node ui --no-open --port 4081

The node serves the dashboard at 127.0.0.1 until it stops, and needs no --api for that. The printed address signs one \
browser tab in within 10 minutes. On a machine without a display, the command shows how to reach it with 'ssh \
-L'.")]
pub(crate) struct Args {
    /// TCP port at 127.0.0.1 [default: the dashboard's current port, or any free port]
    #[arg(long)]
    port: Option<u16>,
    /// Print the address, and start no browser; --json implies this
    #[arg(long)]
    no_open: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    let client = running_node(&args.node)?;
    let request = client
        .post("/v1/dashboard")
        .query(&DashboardQuery { port: args.port });
    let silent =
        |_| Failure::new(Code::Unavailable, "the node does not answer").with_hint("restart it");
    let page: DashboardAddress = timeout(ANSWER_TIMEOUT, request.json())
        .await
        .map_err(silent)??;
    Output::new(&page, page.url.clone()).print().await?;
    if !args.no_open && !is_json() && start_browser(&page.url) {
        notice("opening this address in your browser; it works once, within 10 minutes");
    } else {
        notice("open this address in a browser; it works once, within 10 minutes");
        notice("if the browser is on another machine, run this there first:");
        notice(&format!(
            "  ssh -N -L {0}:127.0.0.1:{0} {1}",
            page.port,
            ssh_destination()
        ));
    }
    Ok(Output::default())
}

/// Whether the desktop's program for URLs was started. It may run as long as the browser, so it is
/// not awaited.
fn start_browser(url: &str) -> bool {
    let is_set = |name| env::var_os(name).is_some_and(|value| !value.is_empty());
    let (program, has_display) = if cfg!(target_os = "macos") {
        ("open", !is_set("SSH_CONNECTION"))
    } else {
        ("xdg-open", is_set("DISPLAY") || is_set("WAYLAND_DISPLAY"))
    };
    let mut command = Command::new(program);
    command.arg(url).process_group(0);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    has_display && command.spawn().is_ok()
}

/// The host is a placeholder, as this machine cannot know the name by which other machines reach
/// it.
fn ssh_destination() -> String {
    let user = env::var("SUDO_USER").or_else(|_| env::var("USER"));
    format!("{}@THIS_MACHINE", user.as_deref().unwrap_or("USER"))
}
