//! `get`: fetches a file, or the files of a list into a directory.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use futures::stream::{self, StreamExt as _};
use kad_node::Node;
use kad_node::files::{FetchedFile, GetFileError, GetFileOptions, Reference, ReferenceError};
use serde_json::json;
use zeroize::Zeroizing;

use super::arguments::ClientArgs;
use super::client::{DigitsKind, with_kind_hint, with_node};
use super::file_io::{Sink, Source, written_text};
use super::format::with_expiry;
use super::lists::{self, ItemReporter, Line};
use super::output::{CommandResult, Failure, Output};
use super::parse::parse_bytes;
use super::progress::Progress;

/// Limit on a key from standard input: 129 characters, and white space.
const MAX_REFERENCE: usize = 256;

/// Files that are fetched at a time. With their chunks, they use an eighth of the queries of an application.
const MAX_FILES: usize = 4;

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
    let options = GetFileOptions::default().max_bytes(args.max_bytes.unwrap_or(u64::MAX));
    let (client, output) = (&args.client, args.output.as_deref());
    if let (Some(list), Some(directory)) = (&args.list, output) {
        return get_list(client, list, directory, options).await;
    }
    let missing = || Failure::usage("the key is missing; give a KEY, or --list FILE");
    let file = read_reference(&args.name.ok_or_else(missing)?).await?;
    let sink = Sink::open(output)?;
    with_node(client, async |node| {
        let fetched = match download(node, &file, options, sink).await {
            Ok(fetched) => fetched,
            Err(failure) => {
                return Err(with_kind_hint(node, file.key.to_bytes(), DigitsKind::FileKey, failure).await);
            }
        };
        let fields = json!({
            "key": file.key.to_string(),
            "bytes": fetched.bytes,
            "chunks": fetched.chunks,
            "restored": fetched.restored,
            "requests": fetched.requests,
            "output": output.map(|path| path.display().to_string()),
        });
        let text = written_text(output, fetched.bytes);
        Ok(Output::new(with_expiry(fields, fetched.expires), text))
    })
    .await
}

/// Fetches a file. A download to a regular file continues where the last attempt was interrupted.
async fn download(
    node: &Node,
    file: &Reference,
    options: GetFileOptions,
    mut sink: Sink,
) -> Result<FetchedFile, Failure> {
    let progress = Progress::bytes("fetching", None);
    let report = |done: kad_node::files::Progress| progress.set_bytes(done.bytes, done.total);
    if let Some(path) = sink.path().map(Path::to_owned) {
        // `Files::get_to` makes its own partial file.
        drop(sink);
        return Ok(node.files().get_to(file, path, options, report).await?);
    }
    let free = sink.free_space().unwrap_or(u64::MAX);
    let bounded = options.max_bytes(options.max_bytes.min(free));
    let fetched = node.files().get(file, &mut sink.writer, bounded, report).await;
    let fetched = fetched.map_err(|error| match error {
        GetFileError::TooLarge { bytes, .. } if bytes <= options.max_bytes => GetFileError::DiskFull {
            bytes,
            available: free,
        }
        .into(),
        GetFileError::Write(error) => sink.failed(&error),
        other => other.into(),
    })?;
    sink.finish().await?;
    Ok(fetched)
}

/// The output directory. Dropping it removes the directories that it has created and that are still empty.
struct OutputDirectory<'a> {
    path: &'a Path,
    /// `path` without symbolic links.
    root: PathBuf,
    created: RefCell<BTreeSet<PathBuf>>,
}

impl<'a> OutputDirectory<'a> {
    fn new(path: &'a Path) -> io::Result<Self> {
        let mut output = Self {
            path,
            root: PathBuf::new(),
            created: RefCell::default(),
        };
        output.create(path)?;
        output.root = fs::canonicalize(path)?;
        Ok(output)
    }

    async fn fetch(
        &self,
        node: &Node,
        file: &Reference,
        path: &Path,
        options: GetFileOptions,
    ) -> Result<FetchedFile, Failure> {
        let created = self.create_parent(path);
        created.map_err(|error| Failure::usage(format!("the file cannot be written: {error}")))?;
        Ok(node.files().get_to(file, path, options, |_| ()).await?)
    }

    /// Creates the directory of a file. Refuses paths through a symbolic link that leads out of the output directory.
    fn create_parent(&self, file: &Path) -> io::Result<()> {
        let existing = file.ancestors().find(|path| path.exists()).unwrap_or(self.path);
        if !fs::canonicalize(existing)?.starts_with(&self.root) {
            return Err(io::Error::other(format!(
                "{} is a link that leads out of {}",
                existing.display(),
                self.path.display()
            )));
        }
        file.parent().map_or(Ok(()), |parent| self.create(parent))
    }

    fn create(&self, directory: &Path) -> io::Result<()> {
        let missing = directory.ancestors().take_while(|directory| !directory.exists());
        self.created.borrow_mut().extend(missing.map(Path::to_owned));
        fs::create_dir_all(directory)
    }
}

impl Drop for OutputDirectory<'_> {
    fn drop(&mut self) {
        for directory in self.created.get_mut().iter().rev() {
            // This fails unless the directory is empty.
            let _ = fs::remove_dir(directory);
        }
    }
}

/// Fetches the files of a list, and reports each.
async fn get_list(
    client: &ClientArgs,
    list: &Path,
    directory: &Path,
    options: GetFileOptions,
) -> CommandResult {
    let lines = lists::read(list, lists::parse_download).await?;
    lists::check_paths(list, &lines)?;
    let output = OutputDirectory::new(directory).map_err(|error| {
        let name = directory.display();
        Failure::usage(format!(
            "{name} cannot be created: {error}; give another directory with -o"
        ))
    })?;
    with_node(client, async |node| {
        let mut reporter = ItemReporter::new("fetching", lines.len());
        let fetching = stream::iter(&lines).map(async |Line { item, .. }| {
            let path = directory.join(&item.path);
            let fetched = output.fetch(node, &item.file, &path, options).await;
            (item.file.key.to_string(), path, fetched)
        });
        let mut fetching = fetching.buffer_unordered(MAX_FILES);
        while let Some((key, path, fetched)) = fetching.next().await {
            let name = path.display().to_string();
            let mut fields = json!({ "key": key, "output": name });
            match fetched {
                Ok(fetched) => {
                    fields["bytes"] = json!(fetched.bytes);
                    fields["chunks"] = json!(fetched.chunks);
                    fields["restored"] = json!(fetched.restored);
                    reporter.success(&with_expiry(fields, fetched.expires), lists::line(&key, &path));
                }
                Err(failure) => reporter.failure(fields, &name, &failure),
            }
        }
        reporter.finish(json!({}), "files", "fetched")
    })
    .await
}
