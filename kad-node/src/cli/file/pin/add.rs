//! `file pin add`: pins a stored file, or mirrors a name.

use std::time::Duration;

use indicatif::DecimalBytes;
use tokio::time::sleep;

use super::list::{Filter, List, pins, sort, table};
use crate::api::types::{AddPinQuery, Code, FollowQuery, NameVersion, Pin, PinState, Pins};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::Client;
use crate::cli::failure::{EXIT_USAGE, Failure};
use crate::cli::file::resolve::{check_not_a_record, explain, key_of};
use crate::cli::format::counted;
use crate::cli::location::{Location, Target};
use crate::cli::output::{CommandResult, Output};
use crate::cli::parse::parse_keep;
use crate::cli::progress::{Progress, alongside};
use crate::cli::session::running_node;
use crate::files::Name;
use crate::members::NameOrId;

/// The interval at which the progress bar is updated.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const IN_BACKGROUND: &str = "in the background; 'kad-node file pin ls' shows the progress";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node file pin add KEY --label photos
  kad-node file pin add --follow docs@OWNER_ID
  kad-node file pin add docs

Without options, the command first restores the matching pins of 'kad-node file pin ls --removed', with their labels \
and versions. What an earlier key of this member or the authority has removed is restored only by its key.

Exit status 0 without --background: the node, or its network of members, has the whole file. After Ctrl-C, the node \
continues the download. An encrypted file is pinned without its secret.")]
pub(crate) struct Args {
    /// Key of the file, or a name for its current version; or the key, label or name of removed pins
    #[arg(value_name = "KEY|NAME")]
    target: String,
    /// Label of the pin [default: the name, or none]
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["follow", "keep"])]
    label: Option<String>,
    /// Pin each new version of the name too
    #[arg(long)]
    follow: bool,
    /// Mirror only the last N versions of another node's name [default: all versions stay]
    #[arg(long, value_name = "N", requires = "follow", value_parser = parse_keep)]
    keep: Option<u16>,
    /// Do not wait for the download; the node retries until it has the file
    #[arg(long)]
    background: bool,
    /// Keep a full copy on this member too; a node that is not a member always does
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(super) async fn execute(args: Args) -> CommandResult {
    let location = Location::parse(args.target.as_bytes());
    let may_restore = !args.follow && !args.local && !args.background && args.label.is_none();
    if may_restore {
        let restored = restore(&args).await?;
        if let Some(output) = restored {
            return Ok(output);
        }
    }
    let Location { target, path, .. } = location.map_err(Failure::usage)?;
    if !path.is_empty() {
        return Err(Failure::usage("a pin keeps a whole directory").with_hint("leave out the path"));
    }
    let client = running_node(&args.node)?;
    match target {
        Target::Key(_) if args.follow => Err(Failure::usage("the file of a key never changes")
            .with_hint("give NAME@OWNER_ID, or leave out --follow")),
        Target::Key(_) => add(&client, &target, &args).await,
        Target::Name(name) if args.follow => follow(&client, name, &args).await,
        Target::Name(name) => {
            // A second pin with the name as its label would outlast the name.
            let follows = args.label.is_none() && belongs_to_network(&client, &name).await;
            if follows {
                follow(&client, name, &args).await
            } else {
                add(&client, &Target::Name(name), &args).await
            }
        }
    }
}

/// Undoes the removal of this node's pins with a key, a label or a name. `None` if the node knows no such
/// removal, or is not running.
async fn restore(args: &Args) -> Result<Option<Output>, Failure> {
    let Ok(client) = running_node(&args.node) else {
        return Ok(None);
    };
    let mut pins = Vec::new();
    for filter in Filter::all_of(&args.target) {
        let request = client.post("/v1/restorations").query(&filter.query());
        match request.json::<Pins>().await {
            Ok(restored) => pins.extend(restored.pins),
            // This node can still add a pin of its own for the key of another member's removed pin.
            Err(failure)
                if matches!(
                    failure.code(),
                    Some(Code::NotPinned | Code::NotOwner | Code::NotRunning)
                ) => {}
            Err(failure) => return Err(failure),
        }
    }
    if pins.is_empty() {
        return Ok(None);
    }
    sort(&mut pins);
    let text = format!(
        "restored {}\n{}",
        counted(pins.len() as u64, "pin"),
        table(&pins)
    );
    Ok(Some(Output::with_commands(
        Pins { pins, next: None },
        &text,
    )))
}

/// Whether a name exists, and a member owns it.
async fn belongs_to_network(client: &Client, name: &Name) -> bool {
    let current = client
        .get(format!("/v1/names/{name}"))
        .json::<NameVersion>()
        .await;
    let name = current
        .ok()
        .and_then(|current| current.name.parse::<Name>().ok());
    name.is_some_and(|name| matches!(name.owner(), Some(NameOrId::Name(_))))
}

async fn add(
    client: &Client,
    target: &Target,
    &Args {
        ref label,
        background,
        local,
        ..
    }: &Args,
) -> CommandResult {
    let key = key_of(client, target).await?;
    if background {
        check_not_a_record(client, key).await?;
    }
    let label = label
        .clone()
        .or_else(|| matches!(target, Target::Name(_)).then(|| target.to_string()));
    let request = client.put(format!("/v1/pins/{key}")).query(&AddPinQuery {
        label,
        background,
        local,
    });
    let pin: Pin = match with_progress(client, &Filter::Key(key), request.json()).await {
        Ok(pin) => pin,
        Err(failure) => return Err(explain(client, key, failure).await),
    };
    let text = match (pin.state, pin.bytes) {
        (PinState::Pinned, Some(bytes)) => format!("pinned {key} ({})", DecimalBytes(bytes)),
        _ => format!("fetching {key} {IN_BACKGROUND}"),
    };
    Ok(Output::with_commands(pin, &text))
}

async fn follow(
    client: &Client,
    name: Name,
    &Args {
        keep,
        background,
        local,
        ..
    }: &Args,
) -> CommandResult {
    let request = client.put(format!("/v1/names/{name}")).query(&FollowQuery {
        keep,
        background,
        local,
    });
    let followed = with_progress(client, &Filter::Name(name), request.json()).await;
    let current: NameVersion = followed.map_err(|failure| match failure.code() {
        // Only the node knows whether the name is another node's, as `--keep` requires.
        Some(Code::Conflict) if keep.is_some() => failure.with_status(EXIT_USAGE),
        _ => failure,
    })?;
    let NameVersion { name, version, key } = &current;
    let text = if background {
        format!("following {name}\nfetching version {version} {IN_BACKGROUND}")
    } else {
        format!("following {name}\npinned version {version}: {key}")
    };
    Ok(Output::with_commands(current, &text))
}

/// Shows the download of the selected pin until the request ends.
async fn with_progress<T>(client: &Client, filter: &Filter, request: impl Future<Output = T>) -> T {
    let progress = Progress::bytes("pinning", None);
    let polling = async {
        while !progress.is_hidden() {
            sleep(POLL_INTERVAL).await;
            // The request reports any failure.
            let pins = pins(client, filter, List::Present)
                .await
                .unwrap_or_default();
            if let Some((done, total)) = pins
                .iter()
                .find_map(|pin| Some((pin.pinned_bytes?, pin.bytes)))
            {
                progress.set_bytes(done, total);
            }
        }
    };
    alongside(request, polling).await
}
