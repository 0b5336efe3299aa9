//! `pin rm`: removes pins by key, label or name.

use std::collections::BTreeSet;

use indicatif::DecimalBytes;
use kad_node::api::types::{Code, Pin, PinKind, RemovePinQuery, Unpinned};
use kad_node::files::Name;

use super::list::{kind, select};
use crate::arguments::NodeArgs;
use crate::client::Client;
use crate::failure::Failure;
use crate::format::{counted, date, until};
use crate::output::{CommandResult, Output};
use crate::parse::without_secret;
use crate::session::running_node;

/// The keys that the error for an ambiguous label lists.
const MAX_LISTED: usize = 10;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node pin rm notes.txt KEY
  kad-node pin rm docs

A key selects all pins of its file, and a name all of its versions. If an argument is unknown or ambiguous, nothing is \
removed. This is not a deletion: a file stays readable until its copies expire. Among members, a pin is removed \
on all members.")]
pub(crate) struct Args {
    /// The pins to remove
    #[arg(value_name = "KEY|LABEL|NAME", required = true)]
    selectors: Vec<String>,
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
    let mut removals = BTreeSet::new();
    for selector in &args.selectors {
        removals.insert(plan(&client, selector).await?);
    }
    let mut total = Unpinned {
        pins: 0,
        freed_bytes: 0,
        expires: None,
    };
    for removal in removals {
        let request = match removal {
            Removal::Name(name) => client.delete(format!("/v1/names/{name}")),
            Removal::Key { key, label } => client
                .delete(format!("/v1/pins/{key}"))
                .query(&RemovePinQuery { label }),
        };
        match request.json().await {
            Ok(Unpinned {
                pins,
                freed_bytes,
                expires,
            }) => {
                total.expires = total.expires.or(expires);
                total.pins += pins;
                total.freed_bytes += freed_bytes;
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
    let mut text = format!("removed {}", counted(total.pins, "pin"));
    if total.freed_bytes > 0 {
        let freed = DecimalBytes(total.freed_bytes);
        text += &format!(", and freed {freed} on this node");
    }
    match total.expires {
        Some(time) => {
            text += &format!(
                " from the network\nunless another pin keeps the data, its space returns {}\n\
             until then, 'kad-node pin add' with the same key, label or name undoes the removal",
                until(time)
            );
        }
        None => {
            text += "\nunless another pin keeps them, the remaining copies expire and free their \
                     space, usually within 24 hours, or 7 days for pairs and records";
        }
    }
    Ok(Output::new(total, text))
}

async fn plan(client: &Client, selector: &str) -> Result<Removal, Failure> {
    let pins = select(client, selector).await?;
    match &pins[..] {
        [first, ..] if first.key.eq_ignore_ascii_case(without_secret(selector)) => {
            Ok(Removal::Key {
                key: first.key.clone(),
                label: None,
            })
        }
        [first, ..] if pins.iter().all(|pin| pin.kind == PinKind::Version) => {
            Ok(Removal::Name(first.label.clone()))
        }
        _ if has_owner(selector) && pins.iter().any(|pin| pin.kind == PinKind::Version) => {
            Ok(Removal::Name(selector.to_owned()))
        }
        [only] => Ok(Removal::Key {
            key: only.key.clone(),
            label: Some(only.label.clone()),
        }),
        _ => Err(ambiguous(selector, &pins)),
    }
}

/// Whether a text is a name of the form `NAME@OWNER_ID`.
fn has_owner(text: &str) -> bool {
    text.parse::<Name>()
        .is_ok_and(|name| name.owner().is_some())
}

fn ambiguous(selector: &str, pins: &[Pin]) -> Failure {
    let failure = Failure::usage(format!(
        "\"{selector}\" is ambiguous: it selects {} pins",
        pins.len()
    ))
    .with_hint("give the keys to remove, which 'kad-node pin ls' also lists:");
    let listed = pins
        .iter()
        .take(MAX_LISTED)
        .map(|pin| format!("  {}  {}  {}", pin.key, date(pin.since), kind(pin)));
    let version = pins.iter().find(|pin| pin.kind == PinKind::Version);
    listed
        .chain(version.map(|pin| {
            if has_owner(&pin.label) {
                format!("or give {} for all versions", pin.label)
            } else {
                format!(
                    "or give {}@ID, with the id of any member, for all versions",
                    pin.label
                )
            }
        }))
        .fold(failure, Failure::with_hint)
}
