//! `admin lease`: the records that a running node republishes.

use kad_core::Key;

use crate::api::types::{Lease, LeaseKind, Leases, LeasesQuery};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::{Client, PAGE_SIZE};
use crate::cli::failure::Failure;
use crate::cli::format::{Columns, counted, date};
use crate::cli::output::{CommandResult, Output, warn};
use crate::cli::session::running_node;
use crate::cli::untrusted::Untrusted;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the pairs, signed records and announcements that the running node republishes
    #[command(after_help = "Example:\n  kad-node admin lease ls\n\n\
        'kad-node record kept' says more about the kept records, and also lists kept deletions.")]
    Ls(NodeArgs),
    /// Stop republishing the records under a key, which stay until they expire
    #[command(after_help = "\
Example:
  kad-node admin lease rm DHT_KEY

To delete a record immediately, give its name to 'kad-node rm' or 'kad-node record rm', or its topic to \
'kad-node provide --withdraw'.")]
    Rm {
        /// Key in the DHT, as 'kad-node admin lease ls' prints it
        #[arg(value_name = "DHT_KEY", value_parser = parse_dht_key)]
        key: Key,
        #[command(flatten)]
        node: NodeArgs,
    },
}

fn parse_dht_key(text: &str) -> Result<Key, &'static str> {
    text.parse()
        .map_err(|_| "give the 64 hexadecimal digits that 'admin lease ls' prints beside the name")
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
    Ok(Output::new(
        Leases {
            leases,
            next: None,
            warning: None,
        },
        text,
    ))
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
    let mut warning = None;
    let mut query = LeasesQuery {
        after: None,
        limit: Some(PAGE_SIZE),
    };
    loop {
        let page: Leases = client.get("/v1/leases").query(&query).json().await?;
        leases.extend(page.leases);
        warning = warning.or(page.warning);
        query.after = page.next;
        if query.after.is_none() {
            warning.iter().for_each(|warning| warn(warning));
            leases.sort_by(|left, right| left.name.cmp(&right.name));
            return Ok(leases);
        }
    }
}

pub(super) fn table(leases: &[Lease]) -> String {
    let mut table = Columns::with_head(&["DHT key", "kind", "expires", "name"]);
    for lease in leases {
        let kind = match lease.kind {
            LeaseKind::Pair => "pair",
            LeaseKind::Record if lease.kept => "kept record",
            LeaseKind::Record => "record",
            LeaseKind::Announcement => "announcement",
            LeaseKind::Typed => "typed",
        };
        let name = match lease.name_bytes() {
            Some(bytes) => Untrusted(&bytes).to_string(),
            None => "-".to_owned(),
        };
        table.row([&lease.key, kind, &date(lease.expires), &name]);
    }
    table.to_string()
}
