//! `service`: ports that peers reach by name, and pipes between two nodes.

mod connect;
mod forward;
mod path_log;
mod pipe;

use std::time::Duration;

use clap::{Args, Subcommand};

use crate::api::types::{
    AddServiceQuery, ChangedService, Naming, Service, ServiceState, Services, Ttl,
};
use crate::cli::arguments::NodeArgs;
use crate::cli::format::Columns;
use crate::cli::output::{CommandResult, Output, notice, warn};
use crate::cli::parse::parse_duration;
use crate::cli::session::running_node;
use crate::cli::signals::interruptible;
use crate::services::{Allowed, MAX_CONNECTIONS, ServiceAddress, Target};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Let peers reach a port by a name, also after a restart
    Add(AddArgs),
    /// List the services of this node and of all members
    #[command(after_help = "Example:\n  kad-node service ls")]
    Ls(NodeArgs),
    /// Remove a service of this node, and end its connections
    #[command(after_help = "Example:\n  kad-node service rm web")]
    Rm {
        /// Name of the service
        name: ServiceAddress,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Forward a local TCP port to a service, like `ssh -L`
    Forward(forward::ForwardArgs),
    /// Connect standard input and output to a service or a listening peer
    Connect(connect::ConnectArgs),
    /// Wait for one peer to connect, then exchange standard input and output
    Listen(connect::ListenArgs),
}

impl Command {
    /// Whether standard output carries the data of a peer, and so cannot carry the result.
    pub(crate) const fn is_pipe(&self) -> bool {
        matches!(self, Self::Connect(_) | Self::Listen(_))
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kad-node service add web 3000 --allow laptop
  kad-node service add api 8000 --shared
  kad-node service add ssh@server 22

A name belongs to the member that adds it first. Another member adds it as NAME@MEMBER, with its own name, and \
callers then write that in full. Adding a service again replaces all its settings, and ends the connections of peers \
that are no longer admitted.")]
pub(crate) struct AddArgs {
    /// Name of the service, or NAME@MEMBER to leave the name itself to other members
    name: ServiceAddress,
    /// TCP port of this machine, HOST:PORT, or the absolute path of a Unix socket
    #[arg(value_name = "PORT")]
    target: Target,
    /// Admit only this member or node id, or 'anyone'; repeat the flag for more than one [default:
    /// all members; required in other networks]
    #[arg(long, value_name = "MEMBER|ID", value_delimiter = ',')]
    allow: Vec<Allowed>,
    /// Let other members provide this name too; callers use any provider that answers
    #[arg(long)]
    shared: bool,
    /// Refuse further connections while this many are open [default: 1024]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_CONNECTIONS)))]
    max_connections: Option<u16>,
    /// End a connection if one side has closed it, and the other side is silent for this long
    /// [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    half_close_timeout: Option<Duration>,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Add(args) => interruptible(add(args)).await,
        Command::Ls(node) => interruptible(list(&node)).await,
        Command::Rm { name, node } => interruptible(remove(&name, &node)).await,
        // These commands handle signals themselves, so that their peer is notified.
        Command::Forward(args) => forward::forward(args).await,
        Command::Connect(args) => connect::connect(args).await,
        Command::Listen(args) => connect::listen(args).await,
    }
}

/// The value of the parameter `allow`.
fn allow_list(peers: &[Allowed]) -> Option<String> {
    peers
        .iter()
        .map(ToString::to_string)
        .reduce(|list, peer| format!("{list},{peer}"))
}

async fn add(args: AddArgs) -> CommandResult {
    let query = AddServiceQuery {
        target: args.target.to_string(),
        allow: allow_list(&args.allow),
        shared: Some(args.shared),
        max_connections: args.max_connections,
        half_close_timeout: args.half_close_timeout.map(Ttl),
    };
    let client = running_node(&args.node)?;
    let added: ChangedService = client
        .put(format!("/v1/services/{}", args.name))
        .query(&query)
        .json()
        .await?;
    added.warnings.iter().for_each(|warning| warn(warning));
    let peers = query.allow.as_deref().unwrap_or("all members");
    Ok(Output::new(
        &added,
        format!("added {} for {peers}", added.address),
    ))
}

async fn remove(name: &ServiceAddress, node: &NodeArgs) -> CommandResult {
    let removed: ChangedService = running_node(node)?
        .delete(format!("/v1/services/{name}"))
        .json()
        .await?;
    Ok(Output::new(
        &removed,
        format!("removed {}", removed.address),
    ))
}

async fn list(node: &NodeArgs) -> CommandResult {
    let listed: Services = running_node(node)?.get("/v1/services").json().await?;
    if listed.services.is_empty() {
        notice("no services; add a service with 'kad-node service add NAME PORT'");
        return Ok(Output::json_only(listed));
    }
    let mut table = Columns::with_head(&[
        "service",
        "provider",
        "state",
        "port",
        "connections",
        "allowed",
    ]);
    listed
        .services
        .iter()
        .for_each(|service| table.row(row(service)));
    Ok(Output::new(listed, table.to_string()))
}

fn row(
    Service {
        name,
        provider,
        naming,
        state,
        local,
    }: &Service,
) -> Vec<String> {
    let name = match naming {
        Naming::Exclusive => name.clone(),
        Naming::Shared => format!("{name} (shared)"),
        Naming::Qualified => format!("{name}@{provider}"),
    };
    let state = match state {
        ServiceState::Up => "up",
        ServiceState::Down => "down",
        ServiceState::Full => "full",
        ServiceState::NotAdmitted => "not admitted",
        ServiceState::Unreachable => "unreachable",
    };
    let mut cells = vec![name, provider.clone(), state.to_owned()];
    if let Some(local) = local {
        let mut connections = format!("{} of {}", local.connections, local.max_connections);
        if local.refused > 0 {
            connections += &format!(", {} refused", local.refused);
        }
        let allowed = if local.allow.is_empty() {
            "all members".to_owned()
        } else {
            local.allow.join(", ")
        };
        cells.extend([local.target.clone(), connections, allowed]);
    }
    cells
}
