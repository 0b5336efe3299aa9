//! `record keep`, `record kept` and `record unkeep`: the signed records that a running node keeps alive.

use super::OWNER_HINT;
use crate::api::types::{Code, KeptQuery, KeptRecord, KeptRecords};
use crate::cli::client::{Client, PAGE_SIZE};
use crate::cli::failure::Failure;
use crate::cli::format::{Columns, counted, date, until};
use crate::cli::output::{CommandResult, Output, is_json, warn};

pub(super) async fn start(client: &Client, record: &str) -> CommandResult {
    let request = client.put(format!("/v1/kept/{record}"));
    let kept: KeptRecord = request
        .json()
        .await
        .map_err(|failure| match failure.code() {
            Some(Code::NotFound) => failure.with_hint(OWNER_HINT),
            _ => failure,
        })?;
    if let Some(warning) = &kept.warning {
        warn(warning);
    }

    let mut text = Columns::new();
    text.fields("name", &kept.name);
    text.field("key", &kept.key);
    if kept.deleted || kept.expired {
        text.field(
            "version",
            format!(
                "{} ({}); it hides older versions",
                kept.version,
                state(&kept)
            ),
        );
    } else {
        text.field("version", kept.version);
    }
    if let Some(end) = kept
        .expires
        .filter(|_| kept.expires != kept.until && !kept.deleted && !kept.expired)
    {
        text.field("value ends", until(end));
    }
    text.field(
        "kept until",
        kept.until.map_or_else(|| "it is stopped".to_owned(), until),
    );
    Ok(Output::new(&kept, text.to_string()))
}

pub(super) async fn stop(client: &Client, record: &str) -> CommandResult {
    let kept: KeptRecord = client.delete(format!("/v1/kept/{record}")).json().await?;
    let mut text = format!("stopped keeping {}", label(&kept));
    text += if kept.deleted || kept.expired {
        "; an older version can return once the holders have dropped this version"
    } else {
        "; it stays until its holders drop it"
    };
    Ok(Output::new(&kept, text))
}

pub(super) async fn list(client: &Client) -> CommandResult {
    let records = all(client).await?;
    let text = if is_json() {
        String::new()
    } else if records.is_empty() {
        "the node keeps no signed record".to_owned()
    } else {
        let short_lived = records.iter().filter(|kept| state(kept) == NO_HORIZON);
        if let count @ 1.. = short_lived.count() {
            warn(&format!(
                "{} without a horizon cannot be kept beyond the TTL",
                counted(count as u64, "version")
            ));
        }
        table(&records)
    };
    let list = KeptRecords {
        records,
        next: None,
        warning: None,
    };
    Ok(Output::new(list, text))
}

/// The kept records of all pages, sorted by name.
pub(crate) async fn all(client: &Client) -> Result<Vec<KeptRecord>, Failure> {
    let mut records = Vec::new();
    let mut warning = None;
    let mut query = KeptQuery {
        after: None,
        limit: Some(PAGE_SIZE),
    };
    loop {
        let page: KeptRecords = client.get("/v1/kept").query(&query).json().await?;
        records.extend(page.records);
        warning = warning.or(page.warning);
        query.after = page.next;
        if query.after.is_none() {
            warning.iter().for_each(|warning| warn(warning));
            records.sort_by(|left, right| left.name.cmp(&right.name));
            return Ok(records);
        }
    }
}

pub(crate) fn table(records: &[KeptRecord]) -> String {
    let mut table = Columns::with_head(&["kept until", "newest version", "asked by", "record"]);
    for kept in records {
        let end = kept.until.map_or_else(|| "it is stopped".to_owned(), date);
        let asker = if kept.for_page { "a page" } else { "this node" };
        table.row([&end, state(kept), asker, label(kept)]);
    }
    table.to_string()
}

/// The argument that names a record in commands.
fn label(kept: &KeptRecord) -> &str {
    kept.name.as_ref().unwrap_or(&kept.key)
}

const NO_HORIZON: &str = "value, no horizon";

const fn state(kept: &KeptRecord) -> &'static str {
    if kept.deleted {
        "deletion"
    } else if kept.expired {
        "ended"
    } else if kept.horizon.is_none() && kept.expires.is_some() {
        NO_HORIZON
    } else {
        "value"
    }
}
