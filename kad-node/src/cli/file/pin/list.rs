//! `file pin ls`, and the selection of pins by key, label or name.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use indicatif::DecimalBytes;
use kad_core::Key;
use serde::Serialize;
use serde_json::json;
use tokio::time::timeout;

use crate::api::types::{
    Code, FileReplicas, Pin, PinKind, PinReplicas, PinState, Pins, PinsQuery, SelectionQuery,
};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::{Client, PAGE_SIZE};
use crate::cli::failure::Failure;
use crate::cli::format::{Columns, date};
use crate::cli::output::{CommandResult, Output, warn};
use crate::cli::parse::{parse_key, without_secret};
use crate::cli::session::running_node;
use crate::files::Name;

/// After this time, the numbers of replicas are shown as unknown.
const COUNT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node file pin ls
  kad-node file pin ls docs
  kad-node file pin ls --removed

The replicas of a file are those of its chunk with the fewest, on the nodes that answer now. No chunk is read: \
'kad-node file pin verify' also finds damaged replicas.")]
pub(crate) struct Args {
    /// List only these pins
    #[arg(value_name = "KEY|LABEL|NAME")]
    selector: Option<String>,
    /// List the removed pins that 'kad-node file pin add' can still restore
    #[arg(long)]
    removed: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) enum Filter {
    All,
    Key(Key),
    Label(String),
    Name(Name),
}

/// The present pins, or the removed pins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum List {
    Present,
    Removed,
}

/// The replicas of files by their keys.
pub(super) type ReplicasByKey = HashMap<String, FileReplicas>;

/// A pin for `--json`.
#[derive(Serialize)]
struct CountedPin<'a> {
    #[serde(flatten)]
    pin: &'a Pin,
    replicas: Option<&'a FileReplicas>,
}

impl Filter {
    /// The filters for a text that may be a key, a label or a name.
    pub(super) fn all_of(selector: &str) -> Vec<Self> {
        let selector = without_secret(selector);
        let mut filters = Vec::from_iter(parse_key(selector).map(Self::Key));
        filters.push(Self::Label(selector.to_owned()));
        filters.extend(selector.parse().map(Self::Name));
        filters
    }

    pub(super) fn query(&self) -> SelectionQuery {
        let mut query = SelectionQuery::default();
        match self {
            Self::All => {}
            Self::Key(key) => query.key = Some(key.to_string()),
            Self::Label(label) => query.label = Some(label.clone()),
            Self::Name(name) => query.name = Some(name.to_string()),
        }
        query
    }
}

pub(super) async fn execute(args: Args) -> CommandResult {
    let client = running_node(&args.node)?;
    let list = if args.removed {
        List::Removed
    } else {
        List::Present
    };
    let selected = match &args.selector {
        Some(selector) => select(&client, selector, list).await?,
        None => vec![(Filter::All, pins(&client, &Filter::All, list).await?)],
    };
    let mut pins = Vec::new();
    let mut replicas = ReplicasByKey::new();
    for (filter, found) in selected {
        if list == List::Present && !found.is_empty() {
            replicas.extend(count_replicas(&client, &filter).await);
        }
        pins.extend(found);
    }
    let text = match list {
        _ if !pins.is_empty() => table_with_replicas(&pins, &replicas),
        List::Present => {
            "nothing is pinned; 'kad-node file put' and 'kad-node file pin add' pin files"
                .to_owned()
        }
        List::Removed => "no removed pin can be restored".to_owned(),
    };
    let counted = pins.iter().map(|pin| CountedPin {
        pin,
        replicas: replicas_of(pin, &replicas),
    });
    let json = json!({ "pins": Vec::from_iter(counted), "next": null });
    Ok(Output::with_commands(json, &text))
}

/// The pins of all pages, by their label and with the newest first.
pub(crate) async fn pins(
    client: &Client,
    filter: &Filter,
    list: List,
) -> Result<Vec<Pin>, Failure> {
    let mut pins = Vec::new();
    let SelectionQuery { key, label, name } = filter.query();
    let mut query = PinsQuery {
        key,
        label,
        name,
        removed: list == List::Removed,
        after: None,
        limit: Some(PAGE_SIZE),
    };
    loop {
        let page: Pins = client.get("/v1/pins").query(&query).json().await?;
        pins.extend(page.pins);
        query.after = page.next;
        if query.after.is_none() {
            sort(&mut pins);
            return Ok(pins);
        }
    }
}

/// Sorts pins by their label, with the newest first.
pub(crate) fn sort(pins: &mut [Pin]) {
    pins.sort_by_cached_key(|pin| (pin.label.clone(), Reverse((pin.version, pin.since.0))));
}

/// The pins of a key; otherwise the files with this label and the versions of this name. Each list has
/// its filter. Fails if there are no such pins.
pub(super) async fn select(
    client: &Client,
    selector: &str,
    list: List,
) -> Result<Vec<(Filter, Vec<Pin>)>, Failure> {
    let mut selected = Vec::new();
    for filter in Filter::all_of(selector) {
        let found = pins(client, &filter, list).await?;
        let has_key = matches!(selected[..], [(Filter::Key(_), _)]);
        if !found.is_empty() && !has_key {
            selected.push((filter, found));
        }
    }
    if !selected.is_empty() {
        return Ok(selected);
    }
    let (what, hint) = match list {
        List::Present => (
            "pinned file",
            "'kad-node file pin ls' lists all pins with their keys; 'kad-node rm' deletes a pair",
        ),
        List::Removed => (
            "removed pin",
            "'kad-node file pin ls --removed' lists all removed pins",
        ),
    };
    let message = format!(
        "no {what} has the key, label or name \"{}\"",
        without_secret(selector)
    );
    Err(Failure::new(Code::NotPinned, message).with_hint(hint))
}

pub(super) fn by_key(files: Vec<FileReplicas>) -> ReplicasByKey {
    files
        .into_iter()
        .map(|file| (file.key.clone(), file))
        .collect()
}

/// Warns of a failure, as the list is of use without the replicas.
async fn count_replicas(client: &Client, filter: &Filter) -> ReplicasByKey {
    let request = client.get("/v1/replicas").query(&filter.query());
    let reason = match timeout(COUNT_TIMEOUT, request.json()).await {
        Ok(Ok(PinReplicas { files })) => return by_key(files),
        Ok(Err(failure)) => failure.to_string(),
        Err(_) => format!("counting takes more than {} s", COUNT_TIMEOUT.as_secs()),
    };
    warn(&format!("the replicas are unknown: {reason}"));
    ReplicasByKey::new()
}

/// The count of an incomplete file covers only some chunks, so it proves only a loss.
fn replicas_of<'a>(pin: &Pin, replicas: &'a ReplicasByKey) -> Option<&'a FileReplicas> {
    let file = replicas.get(&pin.key)?;
    (pin.state == PinState::Pinned || file.missing_chunks > 0).then_some(file)
}

/// A table without the columns that no pin has. The errors of failed pins follow it.
pub(crate) fn table(pins: &[Pin]) -> String {
    table_with_replicas(pins, &ReplicasByKey::new())
}

pub(super) fn table_with_replicas(pins: &[Pin], replicas: &ReplicasByKey) -> String {
    let size = |pin: &Pin| Some(DecimalBytes(pin.bytes?).to_string());
    let count = |pin: &Pin| replicas_of(pin, replicas).map(describe_replicas);
    // Outside a network of members, the label of a version ends with the id of its owner.
    let owner = |pin: &Pin| {
        pin.owner
            .clone()
            .filter(|owner| owner.parse::<Key>().is_err())
    };
    let mut columns: Vec<(&str, Cell<'_>)> = vec![
        ("key", Box::new(|pin| Some(pin.key.clone()))),
        ("kind", Box::new(|pin| Some(kind(pin)))),
        ("size", Box::new(size)),
        (
            "state",
            Box::new(|pin| Some(state(pin, replicas_of(pin, replicas)))),
        ),
        ("replicas", Box::new(count)),
        ("owner", Box::new(owner)),
        ("added", Box::new(|pin| Some(date(pin.since)))),
        (
            "restorable until",
            Box::new(|pin| pin.restorable_until.map(date)),
        ),
        ("label", Box::new(|pin| Some(pin.label.clone()))),
    ];
    columns.retain(|(_, cell)| pins.iter().any(|pin| cell(pin).is_some()));

    let mut table = Columns::new();
    let mut errors = Columns::new();
    table.row(columns.iter().map(|(head, _)| head));
    for pin in pins {
        let cells = columns.iter().map(|(_, cell)| cell(pin));
        table.row(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
        errors.fields(&format!("{:.8} failed:", pin.key), &pin.error);
    }
    format!("{table}\n\n{errors}").trim_end().to_owned()
}

/// The text of one column for a pin.
type Cell<'a> = Box<dyn Fn(&Pin) -> Option<String> + 'a>;

pub(super) fn kind(pin: &Pin) -> String {
    match pin.kind {
        PinKind::File => "file".to_owned(),
        PinKind::Version => format!("version {}", pin.version.unwrap_or_default()),
    }
}

fn describe_replicas(file: &FileReplicas) -> String {
    if file.replicas < file.replication_factor {
        format!("{} of {}", file.replicas, file.replication_factor)
    } else {
        file.replicas.to_string()
    }
}

fn state(pin: &Pin, replicas: Option<&FileReplicas>) -> String {
    match (pin.state, replicas) {
        (_, Some(file)) if file.missing_chunks > 0 => "unreadable".to_owned(),
        (_, Some(file)) if file.under_replicated && file.replicas < file.replication_factor => {
            "too few replicas".to_owned()
        }
        (PinState::Queued, _) => "queued".to_owned(),
        (PinState::Pinning, _) => format!(
            "fetched {}",
            DecimalBytes(pin.pinned_bytes.unwrap_or_default())
        ),
        (PinState::Pinned, _) => "pinned".to_owned(),
        (PinState::Failed, _) => "retrying".to_owned(),
        (PinState::Removed, _) => "removed".to_owned(),
    }
}
