//! `leave` and `forget`: take a machine out of its network.

use clap::Args;
use indicatif::DecimalBytes;
use kad_core::NodeId;
use kad_node::{Copies, ForgetError, LeaveError, NetworkKind, Node};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Duration, Instant};

use super::control::{ControlClient, NodeArgs, Request, write_line};
use super::format::counted;
use super::output::{self, CommandResult, Failure, Output};
use super::parse::parse_node_id;
use super::progress::Progress;
use super::status::short_of_space_warning;

/// Interval of the lines that show the progress where standard error is not a terminal.
const NOTICE_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) const LEAVE_HELP: &str = "Example:\n  kad-node leave --data /var/lib/kad-node\n\n\
    Exit status 0: other nodes hold all chunks, and the node has stopped; its data directory can be deleted. After a \
    failure or Ctrl-C, the node continues as before.";

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node forget ID --data /var/lib/kad-node\n\n\
                  Puts and 'kad-node status' count a machine that does not answer for a week. Run this command on one of \
                  the others if the machine is gone for good. If it returns, it counts again.")]
pub(crate) struct ForgetArgs {
    /// Id of the node, as 'kad-node status' prints it
    #[arg(value_name = "ID", value_parser = parse_node_id)]
    id: NodeId,
    #[command(flatten)]
    node: NodeArgs,
}

/// A line of the response to [`Request::Leave`]. After `Done`, the connection stays open until the node has stopped.
#[derive(Debug, Serialize, Deserialize)]
enum Update {
    Progress { sent: u64, total: u64 },
    Done(CommandResult),
}

pub(crate) async fn leave(args: NodeArgs) -> CommandResult {
    let data = args.directory(None)?;
    let mut stream = ControlClient::connect(&data).await?.stream;
    let stopped =
        || Failure::new("the node stopped before it had left; start it, and run 'kad-node leave' again");
    write_line(&mut stream, &Request::Leave)
        .await
        .map_err(|_| stopped())?;
    let mut lines = BufReader::new(stream).lines();
    let (progress, mut next_notice) = (Progress::items("handing over", 0), Instant::now());
    let output = loop {
        let line = lines.next_line().await.ok().flatten().ok_or_else(stopped)?;
        match serde_json::from_str(&line) {
            Ok(Update::Progress { sent, total }) => {
                progress.set_count(sent as usize, total.max(sent) as usize);
                if progress.is_hidden() && total > 0 && Instant::now() >= next_notice {
                    next_notice = Instant::now() + NOTICE_INTERVAL;
                    output::notice(&format!("handing over {}: {sent} sent", counted(total, "chunk")));
                }
            }
            Ok(Update::Done(result)) => break result?,
            Err(_) => return Err(Failure::usage("the running node has another version; restart it")),
        }
    };
    drop(progress);
    // The node closes the connection once it has released its data directory.
    let _ = lines.next_line().await;
    if let Some(warning) = output.json["warning"].as_str() {
        output::warn(warning);
    }
    Ok(output)
}

/// Makes the node leave, for the command at the other end of `stream`. Returns whether it has left. If the command ends
/// first, the node stays.
pub(crate) async fn serve(node: &Node, pinned_files: usize, stream: &mut UnixStream) -> bool {
    let (sender, mut progress) = watch::channel((0, 0));
    let leaving = node.leave(|done| {
        sender.send_replace((done.sent, done.total));
    });
    let mut leaving = std::pin::pin!(leaving);
    let left = loop {
        tokio::select! {
            left = &mut leaving => break left,
            Ok(()) = progress.changed() => {
                let (sent, total) = *progress.borrow();
                // The read below notices if the command has ended.
                let _ = write_line(stream, &Update::Progress { sent, total }).await;
            }
            _ = stream.read_u8() => return false,
        }
    };
    let has_left = left.is_ok();
    let result = left.map(|copies| left_output(copies, pinned_files));
    let _ = write_line(stream, &Update::Done(result.map_err(Failure::from))).await;
    has_left
}

fn left_output(copies: Copies, pinned_files: usize) -> Output {
    let sent = copies.sent;
    let mut fields = json!({ "left": true, "sent": sent, "pinned_files": pinned_files });
    let mut warnings =
        Vec::from_iter((copies.short_of_space > 0).then(|| short_of_space_warning(copies.short_of_space)));
    if pinned_files > 0 {
        warnings.push(format!(
            "this node no longer renews {}; run 'kad-node pin add KEY' on another node before the copies expire; \
             'kad-node pin ls' here still lists the keys",
            counted(pinned_files as u64, "pinned file")
        ));
    }
    if !warnings.is_empty() {
        fields["warning"] = json!(warnings.join("; "));
    }
    let text = format!("left the network and stopped; other nodes hold all chunks ({sent} sent)");
    Output::new(fields, text)
}

impl From<LeaveError> for Failure {
    fn from(error: LeaveError) -> Self {
        let hint = match &error {
            LeaveError::NoOtherNode { .. } => {
                "if other nodes do not answer, start them, as they may hold copies; otherwise start another server with \
                 --bootstrap and an address of this one".to_owned()
            }
            LeaveError::NoSpace { needed, free, .. } => format!(
                "about {} are needed, and {} are free; raise --max-storage on the other nodes, make space on their disks, \
                 or add a node",
                DecimalBytes(*needed),
                DecimalBytes(*free)
            ),
            _ => "'kad-node status' on each node says what to do".to_owned(),
        };
        Self::new(format!("the node stays, because {error}"))
            .with_hint(&hint)
            .with_hint_lines()
    }
}

pub(crate) async fn forget(args: ForgetArgs) -> CommandResult {
    args.node.request(Request::Forget(args.id.to_bytes())).await
}

/// The answer to `forget`.
pub(crate) async fn serve_forget(node: &Node, id: NodeId) -> CommandResult {
    let notified = node.forget(id).await.map_err(|error| match error {
        ForgetError::Unknown(_) if node.network_kind() == NetworkKind::Open => Failure::new(error)
            .with_hint("an open network counts only nodes that answer, so there is nothing to forget"),
        ForgetError::Unknown(_) => {
            Failure::new(error).with_hint("'kad-node status' lists the nodes that do not answer")
        }
        ForgetError::Answers(_) => {
            Failure::new(error).with_hint("to retire it, run 'kad-node leave' on its machine")
        }
        other => Failure::new(other),
    })?;
    let text = format!(
        "forgot {id}, and notified {}",
        counted(notified as u64, "other node")
    );
    Ok(Output::new(
        json!({ "forgotten": id.to_string(), "notified": notified }),
        text,
    ))
}
