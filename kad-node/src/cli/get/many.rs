//! `get --list`: fetches several files into a directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use futures::stream::{self, StreamExt as _};
use kad_node::Node;
use kad_node::files::{FetchOptions, FetchedFile};
use serde_json::json;

use crate::cli::lists::{self, ItemReporter, Line, Wanted};
use crate::cli::reply::{Failure, with_expiry};
use crate::cli::transfer;

/// Files that are fetched at a time. With their chunks, they use an eighth of the queries of an application.
const MAX_FILES: usize = 4;

/// The output directory. Dropping it removes the directories that it has created and that are still empty.
pub(super) struct Output<'a> {
    path: &'a Path,
    /// `path` without symbolic links.
    root: PathBuf,
    created: Mutex<BTreeSet<PathBuf>>,
}

impl<'a> Output<'a> {
    fn new(path: &'a Path) -> io::Result<Self> {
        let mut output = Self {
            path,
            root: PathBuf::new(),
            created: Mutex::default(),
        };
        output.create(path)?;
        output.root = fs::canonicalize(path)?;
        Ok(output)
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
        let mut created = self.created.lock().unwrap_or_else(PoisonError::into_inner);
        let missing = directory.ancestors().take_while(|directory| !directory.exists());
        created.extend(missing.map(Path::to_owned));
        fs::create_dir_all(directory)
    }
}

impl Drop for Output<'_> {
    fn drop(&mut self) {
        let created = self.created.get_mut().unwrap_or_else(PoisonError::into_inner);
        for directory in created.iter().rev() {
            // This fails unless the directory is empty.
            let _ = fs::remove_dir(directory);
        }
    }
}

/// Reads the list, and creates the output directory.
pub(super) async fn wanted<'a>(
    list: &Path,
    directory: &'a Path,
) -> Result<(Vec<Line<Wanted>>, Output<'a>), Failure> {
    let lines = lists::read(list, lists::wanted).await?;
    lists::check_paths(list, &lines)?;
    let output = Output::new(directory).map_err(|error| {
        Failure::usage(format!(
            "{} cannot be created: {error}; give another directory with -o",
            directory.display()
        ))
    })?;
    Ok((lines, output))
}

/// Fetches files, and reports each.
pub(super) async fn get(
    node: &Node,
    wanted: Vec<Line<Wanted>>,
    options: FetchOptions,
    output: &Output<'_>,
    reporter: &mut ItemReporter,
) {
    let fetching = stream::iter(wanted)
        .map(|Line { item, .. }| async move {
            let path = output.path.join(&item.path);
            let fetched = get_one(node, &item, options, output, &path).await;
            (item, path, fetched)
        })
        .buffer_unordered(MAX_FILES);
    let mut fetching = std::pin::pin!(fetching);
    while let Some((item, path, fetched)) = fetching.next().await {
        let (key, output) = (item.file.key.to_string(), path.display().to_string());
        let mut fields = json!({ "key": key, "output": output });
        match fetched {
            Ok(fetched) => {
                fields["bytes"] = json!(fetched.bytes);
                fields["chunks"] = json!(fetched.chunks);
                fields["restored"] = json!(fetched.restored);
                reporter.good(&with_expiry(fields, fetched.expires), lists::line(&key, &path));
            }
            Err(failure) => reporter.bad(fields, &output, &failure),
        }
    }
}

async fn get_one(
    node: &Node,
    item: &Wanted,
    options: FetchOptions,
    output: &Output<'_>,
    path: &Path,
) -> Result<FetchedFile, Failure> {
    let created = output.create_parent(path);
    created.map_err(|error| Failure::usage(format!("the file cannot be written: {error}")))?;
    let fetched = node.files().get_to(&item.file, path, options, |_| ()).await;
    fetched.map_err(transfer::unfetched)
}
