//! `file get`: fetches a file, or restores a directory.

mod sink;

use std::path::{Path, PathBuf};

use indicatif::DecimalBytes;
use serde::Serialize;

use self::sink::Sink;
use crate::api::types::Code;
use crate::cli::client::file::RemoteFile;
use crate::cli::file::problems::Problems;
use crate::cli::file::resolve::LocationArgs;
use crate::cli::format;
use crate::cli::output::{CommandResult, Output};
use crate::cli::parse::parse_bytes;
use crate::cli::progress::Progress;
use crate::cli::untrusted::Untrusted;
use crate::files::GetFileError;
use crate::files::directory::Directory;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node file get KEY -o notes.txt
  kad-node file get KEY --extract photos
  kad-node file get photos --secret-file photos.secret --extract photos
  kad-node file get docs@OWNER_ID/index.html --bootstrap 192.0.2.7:4000 | less
  kad-node file get - -o notes.txt < key-and-secret

Every byte is verified. With -o, an existing file is replaced only once the new file is complete. Until then, the data \
is in FILE.KEY.part, where the same command continues after an interruption. Without --extract, a directory is fetched \
as a ZIP file.

--extract restores modes within the umask. It leaves out the entries whose chunks are lost, names them, and exits with 1.

Other users of this machine can see its command lines. Pass keys with a secret on standard input, with -.")]
pub(crate) struct Args {
    /// File to write [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Restore a directory as DIR, which must be new or empty
    #[arg(long, value_name = "DIR", conflicts_with_all = ["output", "max_bytes"])]
    extract: Option<PathBuf>,
    /// Largest file to fetch, such as 500MB [default: the free space on the disk]
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    max_bytes: Option<u64>,
    #[command(flatten)]
    location: LocationArgs,
}

/// The result for `--json`.
#[derive(Serialize)]
struct Fetched {
    key: String,
    output: String,
    bytes: u64,
    #[serde(flatten)]
    details: Details,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Details {
    File {
        resumed_bytes: u64,
    },
    Directory {
        files: u64,
        directories: u64,
        links: u64,
        problems: Problems,
    },
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    if let Some(target) = &args.extract {
        return args
            .location
            .with_file(async |file| extract(&file, target).await)
            .await;
    }
    let output = args
        .output
        .as_deref()
        .filter(|path| *path != Path::new("-"));
    Sink::check(output)?;
    args.location
        .with_file(async |file| fetch(&file, output, args.max_bytes).await)
        .await
}

async fn fetch(file: &RemoteFile, output: Option<&Path>, max_bytes: Option<u64>) -> CommandResult {
    let mut sink = Sink::open(output, file).await?;
    let progress = if sink.is_terminal() {
        Progress::hidden()
    } else {
        Progress::bytes("fetching", None)
    };
    let resumed_bytes = sink.position();
    let mut download =
        file.download(resumed_bytes)
            .await
            .map_err(|failure| match failure.code() {
                Some(Code::IsADirectory) => failure
                    .with_hint("restore it with --extract DIR, or list it with 'kad-node file ls'"),
                _ => failure,
            })?;
    let bytes = download.remaining.end;
    if let Some(limit) = max_bytes.filter(|limit| bytes > *limit) {
        return Err(GetFileError::TooLarge { bytes, limit }.into());
    }
    if let Some(available) = sink.max_size().await.filter(|available| bytes > *available) {
        return Err(GetFileError::DiskFull { bytes, available }.into());
    }
    while let Some(piece) = download.next().await? {
        sink.write(&piece).await?;
        progress.set_bytes(download.remaining.start, Some(bytes));
    }
    sink.finish().await?;

    let mut summary = format!("wrote {}", DecimalBytes(bytes));
    summary.extend(
        (resumed_bytes > 0).then(|| format!(" (resumed after {})", DecimalBytes(resumed_bytes))),
    );
    Ok(output
        .map(|path| report(file, path, bytes, Details::File { resumed_bytes }, &summary))
        .unwrap_or_default())
}

async fn extract(file: &RemoteFile, target: &Path) -> CommandResult {
    let progress = Progress::bytes("extracting", None);
    let archive = file.archive().await?;
    let directory = Directory::read(&archive).await?;
    let extracted = directory
        .extract(&archive, &file.path, target, |done, total| {
            progress.set_bytes(done, Some(total));
        })
        .await?;
    drop(progress);
    let totals = extracted.totals;
    let problems = Problems::report(&extracted.problems);
    let status = problems.exit_status();
    let mut summary = format!(
        "extracted {} ({})",
        format::contents(totals),
        DecimalBytes(totals.bytes)
    );
    if problems.count() > 0 {
        summary = format!(
            "left out {}, and {summary}",
            format::counted(problems.count(), "entry")
        );
    }
    let details = Details::Directory {
        files: totals.files,
        directories: totals.directories,
        links: totals.links,
        problems,
    };
    Ok(report(file, target, totals.bytes, details, &summary).with_status(status))
}

fn report(file: &RemoteFile, path: &Path, bytes: u64, details: Details, summary: &str) -> Output {
    let key = file.reference.key.to_string();
    let output = path.display().to_string();
    let text = format!("{summary} to {}", Untrusted(output.as_bytes()));
    Output::new(
        Fetched {
            key,
            output,
            bytes,
            details,
        },
        text,
    )
}
