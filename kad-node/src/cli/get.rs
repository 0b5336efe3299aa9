//! `get`: fetches files.

mod many;

use std::path::{Path, PathBuf};

use clap::Args;
use kad_node::files::{FetchOptions, Reference, ReferenceError};
use serde_json::json;
use zeroize::Zeroizing;

use super::arguments::ClientArgs;
use super::client::{with_kind_hint, with_node};
use super::parse::parse_bytes;
use super::reply::{CommandResult, Failure, Output, with_expiry};
use super::streams::{Sink, Source};
use super::transfer;

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node get --bootstrap 192.0.2.7:4000 KEY -o notes.txt\n  \
                  kad-node get --bootstrap 192.0.2.7:4000 KEY | less\n  \
                  kad-node get --bootstrap 192.0.2.7:4000 - -o notes.txt < key-and-secret\n  \
                  kad-node get --bootstrap 192.0.2.7:4000 --list keys -o photos\n\n\
                  The command verifies every byte, and replaces an existing file only once the new one is complete. Until \
                  then, the data is in FILE.KEY.part, where the same command continues after an interruption.\n\n\
                  Other users of this machine can see its command lines. Pass keys with a secret on standard input, with -."
)]
pub(crate) struct GetArgs {
    /// Key of the file, as 'kad-node put' prints it; - reads it from standard input
    #[arg(value_name = "KEY|-", required_unless_present = "list")]
    name: Option<String>,
    /// Fetch the files of this list: lines with a key and a name, as 'kad-node put' prints them; - is standard input
    #[arg(long, value_name = "FILE|-", conflicts_with = "name", requires = "output")]
    list: Option<PathBuf>,
    /// File to write, or directory with --list [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Largest file to fetch, in bytes [default: the free space on the disk]
    #[arg(long, value_name = "N", value_parser = parse_bytes)]
    max_bytes: Option<u64>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Limit on a key from standard input: 129 characters, and white space.
const MAX_REFERENCE: usize = 256;

/// Reads the KEY argument. This is no value parser, because clap repeats invalid arguments in its errors, and this one
/// may contain a secret.
async fn read_reference(argument: &str) -> Result<Reference, Failure> {
    if argument != "-" {
        return argument.parse().map_err(Failure::usage);
    }
    let mut source = Source::open(Path::new("-")).await?;
    let bytes = Zeroizing::new(source.read_all(MAX_REFERENCE).await?);
    let text = std::str::from_utf8(&bytes).map_err(|_| Failure::usage(ReferenceError::Key))?;
    let text = text.trim_start_matches('\u{feff}').trim();
    text.parse().map_err(Failure::usage)
}

pub(crate) async fn get(args: GetArgs) -> CommandResult {
    let options = FetchOptions::default().max_bytes(args.max_bytes.unwrap_or(u64::MAX));
    let (client, output) = (&args.client, args.output.as_deref());
    if let (Some(list), Some(directory)) = (&args.list, output) {
        return many::get_list(client, list, directory, options).await;
    }
    let missing = || Failure::usage("the key is missing; give a KEY, or --list FILE");
    let file = read_reference(&args.name.ok_or_else(missing)?).await?;
    let sink = Sink::open(output)?;
    with_node(client, async |node| {
        let fetched = match transfer::download(node, &file, options, sink).await {
            Ok(fetched) => fetched,
            Err(failure) => return Err(with_kind_hint(node, file.key.to_bytes(), failure).await),
        };
        let fields = json!({
            "key": file.key.to_string(),
            "bytes": fetched.bytes,
            "chunks": fetched.chunks,
            "restored": fetched.restored,
            "requests": fetched.rpcs,
            "output": output.map(|path| path.display().to_string()),
        });
        let text = transfer::written_text(output, fetched.bytes);
        Ok(Output::new(with_expiry(fields, fetched.expires), text))
    })
    .await
}
