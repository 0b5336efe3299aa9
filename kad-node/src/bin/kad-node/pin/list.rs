//! `pin ls`, and the selection of pins by key, label or name.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;
use indicatif::DecimalBytes;
use kad_core::Key;
use kad_node::api::types::{Code, Pin, PinCopies, PinKind, PinState, Pins, PinsQuery};
use kad_node::files::Name;
use tokio::time::timeout;

use crate::arguments::NodeArgs;
use crate::client::{Client, PAGE_SIZE};
use crate::failure::Failure;
use crate::format::Columns;
use crate::output::{CommandResult, Output, is_json, notice};
use crate::parse::{parse_key, without_secret};
use crate::session::running_node;

/// The longest list whose copies are counted. Each file takes up to 8 lookups, and a node runs 256
/// at a time.
const MAX_COUNTED: usize = 16;

/// After this time, a number of copies is shown as unknown.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node pin ls
  kad-node pin ls docs

A list of up to 16 pins shows the copies of each file: the fewest that a sample of its chunks has, with the copy on \
this node. 'kad-node status' covers all chunks.")]
pub(crate) struct Args {
    /// List only these pins
    #[arg(value_name = "KEY|LABEL|NAME")]
    selector: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) enum Filter {
    All,
    Key(Key),
    Label(String),
    Name(Name),
}

pub(super) async fn execute(args: Args) -> CommandResult {
    let client = running_node(&args.node)?;
    let pins = match &args.selector {
        Some(selector) => select(&client, selector).await?,
        None => pins(&client, &Filter::All).await?,
    };
    let text = match pins.len() {
        _ if is_json() => String::new(),
        0 => "nothing is pinned; 'kad-node put' and 'kad-node pin add' pin files".to_owned(),
        1..=MAX_COUNTED => table(
            &pins,
            &join_all(pins.iter().map(|pin| count_copies(&client, pin))).await,
        ),
        _ => {
            notice("'kad-node pin ls KEY' also counts the copies of a file");
            table(&pins, &[])
        }
    };
    Ok(Output::new(Pins { pins, next: None }, text))
}

/// The pins of all pages, by their label and with the newest first.
pub(crate) async fn pins(client: &Client, filter: &Filter) -> Result<Vec<Pin>, Failure> {
    let mut pins = Vec::new();
    let mut query = PinsQuery {
        limit: Some(PAGE_SIZE),
        ..PinsQuery::default()
    };
    match filter {
        Filter::All => {}
        Filter::Key(key) => query.key = Some(key.to_string()),
        Filter::Label(label) => query.label = Some(label.clone()),
        Filter::Name(name) => query.name = Some(name.to_string()),
    }
    loop {
        let page: Pins = client.get("/v1/pins").query(&query).json().await?;
        pins.extend(page.pins);
        query.after = page.next;
        if query.after.is_none() {
            pins.sort_by_cached_key(|pin| (pin.label.clone(), Reverse((pin.version, pin.since.0))));
            return Ok(pins);
        }
    }
}

/// The pins of a key; otherwise the files with this label and the versions of this name. Fails if
/// there are none.
pub(super) async fn select(client: &Client, selector: &str) -> Result<Vec<Pin>, Failure> {
    let selector = without_secret(selector);
    let mut found = Vec::new();
    if let Ok(key) = parse_key(selector) {
        found = pins(client, &Filter::Key(key)).await?;
    }
    if found.is_empty() {
        found = pins(client, &Filter::Label(selector.to_owned())).await?;
    }
    if let Ok(name) = selector.parse() {
        found.extend(pins(client, &Filter::Name(name)).await?);
    }
    if found.is_empty() {
        return Err(Failure::new(
            Code::NotPinned,
            format!("no pinned file has the key, label or name \"{selector}\""),
        )
        .with_hint(
            "'kad-node pin ls' lists all pins with their keys; 'kad-node kv rm' deletes a pair",
        ));
    }
    Ok(found)
}

pub(crate) const fn is_file(pin: &Pin) -> bool {
    matches!(pin.kind, PinKind::File | PinKind::Version)
}

async fn count_copies(client: &Client, pin: &Pin) -> String {
    if !is_file(pin) || pin.state != PinState::Pinned {
        return "-".to_owned();
    }
    match timeout(
        COUNT_TIMEOUT,
        client.get(format!("/v1/pins/{}/copies", pin.key)).json(),
    )
    .await
    {
        Ok(Ok(PinCopies { copies, .. })) => copies.to_string(),
        _ => "unknown".to_owned(),
    }
}

/// `copies` has a cell for each pin, or is empty. The errors of failed pins follow the table.
pub(crate) fn table(pins: &[Pin], copies: &[String]) -> String {
    let mut table = Columns::new();
    let mut errors = Columns::new();
    table.row(
        ["key", "kind", "size", "state"]
            .into_iter()
            .chain(copies.first().map(|_| "copies"))
            .chain(["label"]),
    );
    for (index, pin) in pins.iter().enumerate() {
        let size = pin
            .bytes
            .map_or_else(|| "-".to_owned(), |bytes| DecimalBytes(bytes).to_string());
        table.row(
            [&pin.key, &kind(pin), &size, &state(pin)]
                .into_iter()
                .chain(copies.get(index))
                .chain([&pin.label]),
        );
        errors.fields(&format!("{:.8} failed:", pin.key), &pin.error);
    }
    format!("{table}\n\n{errors}").trim_end().to_owned()
}

pub(super) fn kind(pin: &Pin) -> String {
    match pin.kind {
        PinKind::File => "file".to_owned(),
        PinKind::Version => format!("version {}", pin.version.unwrap_or_default()),
        PinKind::Record => "record".to_owned(),
        PinKind::Announcement => "announcement".to_owned(),
        PinKind::Pair => "key-value".to_owned(),
        PinKind::Typed => "typed record".to_owned(),
    }
}

fn state(pin: &Pin) -> String {
    match pin.state {
        PinState::Queued => "queued".to_owned(),
        PinState::Pinning => format!(
            "fetched {}",
            DecimalBytes(pin.pinned_bytes.unwrap_or_default())
        ),
        PinState::Pinned => "pinned".to_owned(),
        PinState::Failed => "retrying".to_owned(),
    }
}
