//! `get`: fetches files.

mod many;

use std::path::{Path, PathBuf};

use clap::Args;
use kad_node::files::{FetchOptions, Reference, ReferenceError};
use serde_json::json;
use zeroize::Zeroizing;

use super::arguments::ClientArgs;
use super::client::{named_instead, with_node};
use super::lists::ItemReporter;
use super::parse::parse_bytes;
use super::progress::Progress;
use super::reply::{Answer, Failure, NEGATIVE, with_expiry};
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
    #[arg(value_name = "KEY|-", value_parser = parse_name, required_unless_present = "list")]
    name: Option<Name>,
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

/// The KEY argument. clap repeats invalid arguments in its errors, and this one may contain most of a secret. So it is
/// checked later.
#[derive(Debug, Clone)]
enum Name {
    Given(Reference),
    StandardInput,
    Invalid(ReferenceError),
}

/// Limit on a key from standard input: 129 characters, and white space.
const MAX_REFERENCE: usize = 256;

fn parse_name(text: &str) -> Result<Name, std::convert::Infallible> {
    Ok(match text {
        "-" => Name::StandardInput,
        text => text.parse().map_or_else(Name::Invalid, Name::Given),
    })
}

impl Name {
    async fn reference(self) -> Result<Reference, Failure> {
        let read = match self {
            Self::Given(reference) => return Ok(reference),
            Self::Invalid(error) => Err(error),
            Self::StandardInput => {
                let mut source = Source::open(Path::new("-")).await?;
                let bytes = Zeroizing::new(source.read_all(MAX_REFERENCE).await?);
                let text = std::str::from_utf8(&bytes).map_err(|_| ReferenceError::Key);
                text.and_then(|text| text.trim_start_matches('\u{feff}').trim().parse())
            }
        };
        read.map_err(|error| Failure::usage(error.to_string()))
    }
}

pub(crate) async fn get(args: GetArgs) -> Result<Answer, Failure> {
    let options = FetchOptions::default().max_bytes(args.max_bytes.unwrap_or(u64::MAX));
    let (client, output) = (&args.client, args.output.as_deref());
    if let (Some(list), Some(directory)) = (&args.list, output) {
        let (wanted, output) = many::wanted(list, directory).await?;
        return with_node(client, async |node| {
            let mut reporter = ItemReporter::new("fetching", wanted.len());
            many::get(node, wanted, options, &output, &mut reporter).await;
            reporter.end(json!({}), "files", "fetched")
        })
        .await;
    }
    let name = args
        .name
        .ok_or_else(|| Failure::usage("the key is missing; give a KEY, or --list FILE"))?;
    let file = name.reference().await?;
    let sink = Sink::open(output)?;
    with_node(client, async |node| {
        let progress = Progress::bytes("fetching", None);
        let fetched = transfer::get(node, &file, options, sink, &progress).await;
        drop(progress);
        let fetched = match fetched {
            Err(failure) if failure.code == NEGATIVE => {
                return Err(failure.and_if_any(named_instead(node, file.key.to_bytes()).await));
            }
            fetched => fetched?,
        };
        let fields = json!({
            "key": file.key.to_string(),
            "bytes": fetched.bytes,
            "chunks": fetched.chunks,
            "restored": fetched.restored,
            "requests": fetched.rpcs,
            "output": output.map(|path| path.display().to_string()),
        });
        let text = transfer::written(output, fetched.bytes);
        Ok(Answer::new(with_expiry(fields, fetched.expires), text))
    })
    .await
}
