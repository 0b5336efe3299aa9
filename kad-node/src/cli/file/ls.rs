//! `file ls`: lists a stored directory.

use indicatif::DecimalBytes;
use kad_core::UnixTime;
use percent_encoding::percent_decode_str;

use crate::api::types::{Entry, EntryKind, ListingQuery, Timestamp};
use crate::cli::client::PAGE_SIZE;
use crate::cli::client::file::RemoteFile;
use crate::cli::file::resolve::LocationArgs;
use crate::cli::format::date;
use crate::cli::output::{CommandResult, Output};
use crate::cli::untrusted::Untrusted;

pub(crate) const HELP: &str = "\
Examples:
  kad-node file ls KEY
  kad-node file ls docs@OWNER_ID/images --bootstrap 192.0.2.7:4000";

pub(crate) async fn execute(args: LocationArgs) -> CommandResult {
    args.with_file(list).await
}

async fn list(directory: RemoteFile) -> CommandResult {
    let query = |after| ListingQuery {
        after,
        limit: Some(PAGE_SIZE),
    };
    let mut listing = directory.list(&query(None)).await?;
    while listing.next.is_some() {
        let page = directory.list(&query(listing.next)).await?;
        listing.entries.extend(page.entries);
        listing.next = page.next;
    }
    let lines: Vec<String> = listing.entries.iter().map(line).collect();
    Ok(Output::new(listing, lines.join("\n")))
}

/// An entry as `ls -lF` shows it.
fn line(entry: &Entry) -> String {
    let (kind, size, suffix) = match entry.kind {
        EntryKind::File => ('-', DecimalBytes(entry.bytes).to_string(), ""),
        EntryKind::Directory => ('d', String::new(), "/"),
        EntryKind::Link => ('l', String::new(), "@"),
    };
    let permission = |(index, letter)| {
        if entry.mode & (0o400_u32 >> index) == 0_u32 {
            '-'
        } else {
            letter
        }
    };
    let permissions: String = "rwxrwxrwx".char_indices().map(permission).collect();
    let modified = u64::try_from(entry.modified_unix).map_or_else(
        |_| "before 1970".to_owned(),
        |time| date(Timestamp(UnixTime::from_secs(time))),
    );
    let name: Vec<u8> = percent_decode_str(&entry.encoded_name).collect();
    format!(
        "{kind}{permissions}  {size:>9}  {modified:23}  {}{suffix}",
        Untrusted(&name)
    )
}
