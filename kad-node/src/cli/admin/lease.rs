//! `admin lease`: the records that a running node republishes.

use kad_core::Key;

use crate::api::types::{Lease, LeaseKind, Leases, LeasesQuery};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::{Client, PAGE_SIZE};
use crate::cli::failure::Failure;
use crate::cli::format::{Columns, counted, date};
use crate::cli::output::{CommandResult, Output};
use crate::cli::session::running_node;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the pairs, signed records and announcements that the running node republishes
    #[command(after_help = "Example:\n  kad-node admin lease ls")]
    Ls(NodeArgs),
    /// Stop republishing the records under a key, which stay until they expire
    #[command(after_help = "\
Example:
  kad-node admin lease rm KEY

To delete a record immediately, use 'kad-node rm', 'kad-node record rm' or 'kad-node provide --withdraw'.")]
    Rm {
        /// Key in the DHT, as 'kad-node admin lease ls' prints it
        key: Key,
        #[command(flatten)]
        node: NodeArgs,
    },
}

pub(super) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Ls(node) => list(&running_node(&node)?).await,
        Command::Rm { key, node } => remove(&running_node(&node)?, key).await,
    }
}

async fn list(client: &Client) -> CommandResult {
    let leases = all(client).await?;
    let text = if leases.is_empty() {
        "the node republishes no pair, signed record or announcement".to_owned()
    } else {
        table(&leases)
    };
    Ok(Output::new(Leases { leases, next: None }, text))
}

async fn remove(client: &Client, key: Key) -> CommandResult {
    let ended: Leases = client.delete(format!("/v1/leases/{key}")).json().await?;
    let text = format!(
        "stopped republishing {}\n{}",
        counted(ended.leases.len() as u64, "record"),
        table(&ended.leases)
    );
    Ok(Output::new(ended, text))
}

/// The leases of all pages, sorted by name.
pub(super) async fn all(client: &Client) -> Result<Vec<Lease>, Failure> {
    let mut leases = Vec::new();
    let mut query = LeasesQuery {
        after: None,
        limit: Some(PAGE_SIZE),
    };
    loop {
        let page: Leases = client.get("/v1/leases").query(&query).json().await?;
        leases.extend(page.leases);
        query.after = page.next;
        if query.after.is_none() {
            leases.sort_by(|left, right| left.name.cmp(&right.name));
            return Ok(leases);
        }
    }
}

pub(super) fn table(leases: &[Lease]) -> String {
    let mut table = Columns::with_head(&["key", "kind", "expires", "name"]);
    for lease in leases {
        let kind = match lease.kind {
            LeaseKind::Pair => "pair",
            LeaseKind::Record => "record",
            LeaseKind::Announcement => "announcement",
            LeaseKind::Typed => "typed",
        };
        let name = lease.name.as_deref().unwrap_or("-");
        table.row([&lease.key, kind, &date(lease.expires), name]);
    }
    table.to_string()
}
