//! `file pin rm`: removes pins by key, label or name.

use std::collections::BTreeSet;
use std::path::PathBuf;

use kad_core::ErrorChain;

use super::list::{List, kind, select};
use crate::api::types::{Code, Pin, PinKind, RemovePinQuery, Unpinned};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::Client;
use crate::cli::failure::Failure;
use crate::cli::format::{counted, date, until};
use crate::cli::key::read_secret;
use crate::cli::output::{CommandResult, Output};
use crate::cli::parse::without_secret;
use crate::cli::session::running_node;
use crate::files::Name;

/// The keys that the error for an ambiguous label lists.
const MAX_LISTED: usize = 10;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node file pin rm notes.txt KEY
  kad-node file pin rm docs

A key selects all pins of its file, and a name all of its versions. If an argument is unknown or ambiguous, nothing \
is removed. 'kad-node file pin add' undoes the removal for 7 days by default, and the space returns then, or with \
'kad-node file gc'.

A member removes only its own pins. For NAME@MEMBER of another member, the command stops following that name.")]
pub(crate) struct Args {
    /// The pins to remove
    #[arg(value_name = "KEY|LABEL|NAME", required = true)]
    selectors: Vec<String>,
    /// Also remove the pins of revoked members, with the key file that 'kad-node member init' wrote
    #[arg(long, value_name = "FILE")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

/// Names come first, because a name keeps its current version from being removed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Removal {
    Name(String),
    Key { key: String, label: Option<String> },
}

pub(super) async fn execute(args: Args) -> CommandResult {
    let client = running_node(&args.node)?;
    let authority = args.authority.as_deref().map(read_secret).transpose();
    let authority = authority.map_err(|error| Failure::new(Code::LocalFile, ErrorChain(&error)))?;

    // Resolve all selectors first, so that nothing is removed if a selector is invalid.
    let mut removals = BTreeSet::new();
    for selector in &args.selectors {
        removals.insert(plan(&client, selector, authority.is_some()).await?);
    }

    let mut total = Unpinned::default();
    for removal in removals {
        let mut request = match removal {
            Removal::Name(name) => client.delete(format!("/v1/names/{name}")),
            Removal::Key { key, label } => client
                .delete(format!("/v1/pins/{key}"))
                .query(&RemovePinQuery { label }),
        };
        if let Some(key) = &authority {
            request = request.authority(key);
        }

        match request.json::<Unpinned>().await {
            Ok(unpinned) => {
                total.restorable_until = total.restorable_until.or(unpinned.restorable_until);
                total.pins += unpinned.pins;
            }
            Err(failure) if total.pins == 0 => return Err(failure),
            // Two arguments may select the same pin.
            Err(failure) if failure.code() == Some(Code::NotPinned) => {}
            Err(failure) => {
                return Err(failure.with_hint(format!(
                    "the command has removed {}",
                    counted(total.pins, "other pin")
                )));
            }
        }
    }

    let removed = counted(total.pins, "pin");
    let text = match total.restorable_until {
        Some(time) => format!(
            "removed {removed}\n\
             'kad-node file pin add' with the same key, label or name undoes this until {}\n\
             unless another pin keeps the data, its space returns then, or with 'kad-node file gc'",
            until(time)
        ),
        None if total.pins == 0 => "stopped following; the pins of the owner remain".to_owned(),
        None => format!("removed {removed}"),
    };
    Ok(Output::with_commands(total, &text))
}

/// `has_authority` lets a label select the pins of other members.
async fn plan(client: &Client, selector: &str, has_authority: bool) -> Result<Removal, Failure> {
    let selected = select(client, selector, List::Present).await?;
    let mut pins = Vec::from_iter(selected.into_iter().flat_map(|(_, pins)| pins));
    if pins[0].key.eq_ignore_ascii_case(without_secret(selector)) {
        let key = pins.swap_remove(0).key;
        return Ok(Removal::Key { key, label: None });
    }
    let is_version = |pin: &Pin| pin.kind == PinKind::Version;
    if has_owner(selector) && pins.iter().any(is_version) {
        return Ok(Removal::Name(selector.to_owned()));
    }
    let others: Vec<Pin> = pins
        .extract_if(.., |pin| !pin.own && (is_version(pin) || !has_authority))
        .collect();
    match &pins[..] {
        [] => Err(not_own(selector, &others[0])),
        [first, ..] if pins.iter().all(is_version) => Ok(Removal::Name(first.label.clone())),
        [only] => Ok(Removal::Key {
            key: only.key.clone(),
            label: Some(only.label.clone()),
        }),
        _ => Err(ambiguous(selector, &pins)),
    }
}

/// Whether a text is a name with its owner.
fn has_owner(text: &str) -> bool {
    text.parse::<Name>()
        .is_ok_and(|name| name.owner().is_some())
}

fn not_own(selector: &str, other: &Pin) -> Failure {
    let owner = other.owner.as_deref().unwrap_or_default();
    let failure = Failure::new(
        Code::NotOwner,
        format!("\"{selector}\" belongs to {owner}, not to this node"),
    );
    if other.kind == PinKind::Version {
        failure.with_hint(format!(
            "run the command on that member; if it was revoked, give {} and --authority FILE",
            other.label
        ))
    } else {
        failure.with_hint("run the command on that member; if it was revoked, add --authority FILE")
    }
}

fn ambiguous(selector: &str, pins: &[Pin]) -> Failure {
    let failure = Failure::usage(format!(
        "\"{selector}\" is ambiguous: it selects {} pins",
        pins.len()
    ))
    .with_hint("give the keys to remove, which 'kad-node file pin ls' also lists:");
    let listed = pins
        .iter()
        .take(MAX_LISTED)
        .map(|pin| format!("  {}  {}  {}", pin.key, date(pin.since), kind(pin)));
    let version = pins.iter().find(|pin| pin.kind == PinKind::Version);
    listed
        .chain(version.map(|pin| format!("or give {} for all versions", pin.label)))
        .fold(failure, Failure::with_hint)
}
