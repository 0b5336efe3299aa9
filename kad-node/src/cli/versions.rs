//! Prints the versions of key-value pairs and signed records.

use std::io::{self, IsTerminal as _};

use axum::http::header::ETAG;
use axum::response::Response;

use crate::api::types::{
    CONFIRMED_HEADER, EXPIRES_HEADER, HORIZON_HEADER, KEY_HEADER, Record, Value, WRITER_HEADER,
};
use crate::cli::client::events::Watch;
use crate::cli::client::{Client, read_body, read_header};
use crate::cli::format::{counted, until};
use crate::cli::output::{CommandResult, Output, is_json, stdout_failure, warn, write_stdout};
use crate::cli::parse::parse_count;
use crate::cli::untrusted::Untrusted;

/// Characters of a value that `watch` prints without `--json`.
const SHOWN_CHARS: usize = 120;

#[derive(Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// Print only versions after version N
    #[arg(long, value_name = "N", default_value_t = 0)]
    after: u64,
    /// Stop after N changes [default: run until interrupted]
    #[arg(long, value_name = "N", value_parser = parse_count)]
    count: Option<usize>,
    /// While too few nodes answer, print what they have, which may be outdated
    #[arg(long)]
    allow_stale: bool,
}

/// Prints the value in a response: as it is, unless a terminal shows it.
pub(crate) async fn print(response: Response) -> CommandResult {
    let text = |text: &str| Some(text.to_owned());
    let key = read_header(&response, KEY_HEADER, text)?;
    let version = read_header(&response, ETAG, |tag| tag.trim_matches('"').parse().ok())?;
    let time = |text: &str| text.to_owned().try_into().ok();
    let expires = read_header(&response, EXPIRES_HEADER, time).ok();
    let horizon = read_header(&response, HORIZON_HEADER, time).ok();
    let writer = read_header(&response, WRITER_HEADER, text).ok();
    let confirmed = read_header(&response, CONFIRMED_HEADER, |flag| flag.parse().ok())?;
    let value = read_body(response).await?;

    warn_unless_confirmed(confirmed);
    if !is_json() && !io::stdout().is_terminal() {
        write_stdout(&value).await.map_err(stdout_failure)?;
        return Ok(Output::default());
    }
    let lines: Vec<String> = value
        .trim_ascii_end()
        .split(|byte| *byte == b'\n')
        .map(|line| Untrusted(line).to_string())
        .collect();
    let record = Record {
        key,
        version,
        deleted: false,
        expired: false,
        confirmed,
        writer,
        value: Value::new(&value),
        expires,
        horizon,
    };
    Ok(Output::new(record, lines.join("\n")))
}

fn warn_unless_confirmed(is_confirmed: bool) {
    if !is_confirmed {
        warn("read quorum not met: a newer version may exist");
    }
}

impl WatchArgs {
    /// Prints each change that the events at `url` report.
    pub(crate) async fn run(&self, client: &Client, url: String) -> CommandResult {
        let url = format!("{url}?allow_stale={}", self.allow_stale);
        let mut watch = Watch::open(client, url).await?;
        let mut changes = 0;
        let mut last: Option<Record> = None;
        while self.count.is_none_or(|count| changes < count) {
            let record: Record = watch.next("record").await?;
            // A node that has started again repeats the current version.
            let is_new = match &last {
                Some(last) => is_change(last, &record),
                None => record.version > self.after || self.after == 0,
            };
            if is_new {
                changes += 1;
                warn_unless_confirmed(record.confirmed);
                Output::new(&record, summary(&record)).print().await?;
            }
            // With this id, such a node also reports that the version has expired meanwhile.
            let has_value = record.expires.is_some() || record.writer.is_some();
            watch.resume_after(has_value.then_some(record.version));
            last = Some(record);
        }
        Ok(Output::default())
    }
}

/// Whether two events differ in more than the time of the expiry.
fn is_change(old: &Record, new: &Record) -> bool {
    old.version != new.version
        || old.deleted != new.deleted
        || old.expired != new.expired
        || old.value != new.value
}

fn summary(record: &Record) -> String {
    let version = record.version;
    let value = record.value.to_bytes().unwrap_or_default();
    if record.deleted {
        return format!("version {version} deleted");
    }
    if record.expired {
        return format!("version {version} expired");
    }
    // The version of a name among members has no expiry, and its value names a file.
    if value.starts_with(b"kad:") && record.expires.is_none() && record.writer.is_none() {
        return format!("version {version} {}", Untrusted(&value));
    }
    let text = String::from_utf8_lossy(&value);
    let shown: String = text
        .chars()
        .take(SHOWN_CHARS)
        .chain(text.chars().nth(SHOWN_CHARS).map(|_| '…'))
        .collect();
    let writer = record
        .writer
        .as_ref()
        .map(|writer| format!(", written by {writer:.8}"));
    let end = if record.horizon.is_some() {
        "horizon"
    } else {
        "expires"
    };
    format!(
        "version {version} \"{}\", {}{}, {end} {}",
        Untrusted(shown.as_bytes()),
        counted(value.len() as u64, "byte"),
        writer.unwrap_or_default(),
        record.expires.map_or_else(|| "never".to_owned(), until)
    )
}
