//! `pin add`, `pin ls` and `pin rm`: files of which this node stores a full copy.

pub(crate) mod list;

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use kad_core::{Key, UnixTime};
use kad_node::files::pin_list::{MAX_PINNED, PinListError};
use kad_node::files::pins::OfflinePins;

use super::arguments::NetworkArgs;
use super::control::{ControlClient, NodeArgs, Request};
use super::lists::KeysArgs;
use super::output::{self, CommandResult};
use super::parse::parse_key;
use super::run;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Pin files: store a full copy, and renew the copies on other nodes while the node runs
    Add(Box<AddArgs>),
    /// List pinned files and records, and how many copies exist
    Ls(list::ListArgs),
    /// Unpin a file or record
    Rm(RemoveArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kad-node pin add KEY --data /var/lib/kad-node\n  \
                  kad-node pin add --list keys --data /var/lib/kad-node --bootstrap 192.0.2.7:4000\n\n\
                  If a node is running in this data directory, it pins the files, and the command ends. Otherwise the command \
                  starts a node, as 'kad-node run' does, and takes the same options. Encrypted files are pinned without \
                  their secret.")]
pub(crate) struct AddArgs {
    #[command(flatten)]
    keys: KeysArgs,
    #[command(flatten)]
    run: run::Args,
}

pub(crate) async fn add(args: AddArgs) -> CommandResult {
    let keys: BTreeSet<Key> = args.keys.read().await?.into_iter().collect();
    if keys.len() > MAX_PINNED {
        return Err(PinListError::Full.into());
    }
    let (data, settings) = (args.run.data.clone(), args.run.join.network.settings()?);
    if let Ok(data) = (NodeArgs { data }).directory(settings.data.as_ref()) {
        match ControlClient::connect(&data).await {
            Ok(mut node) => {
                if args.run.has_node_options() {
                    output::eprint_line(
                        "the running node keeps its options; to change them, stop it and start it with 'kad-node run'",
                    );
                }
                let keys = keys.iter().map(ToString::to_string).collect();
                return node.request(Request::Pin(keys)).await;
            }
            Err(failure) if data.is_file() => return Err(failure),
            Err(_) => {}
        }
    }
    run::execute(args.run, keys.into_iter().collect()).await
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node pin rm KEY\n  kad-node pin rm KEY --data /var/lib/kad-node\n\n\
                  Copies on other nodes stay until they expire."
)]
pub(crate) struct RemoveArgs {
    /// Key to unpin
    #[arg(value_name = "KEY", value_parser = parse_key)]
    key: Key,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    network: NetworkArgs,
}

pub(crate) async fn remove(args: RemoveArgs) -> CommandResult {
    let key = args.key;
    let settings = args.network.settings()?;
    let data = args.node.directory(settings.data.as_ref())?;
    if let Ok(mut node) = ControlClient::connect(&data).await {
        return node.request(Request::Unpin(key.to_string())).await;
    }
    let mut pins = OfflinePins::open(&data, &settings.network, &settings.parameters)?;
    list::unpinned(key, pins.unpin(key, UnixTime::system())?)
}
