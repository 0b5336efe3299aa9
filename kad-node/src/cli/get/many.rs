//! `get --list`: fetches several files into a directory.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use futures::stream::{self, StreamExt as _};
use kad_node::Node;
use kad_node::files::{FetchOptions, FetchedFile, Reference};
use serde_json::json;

use crate::cli::arguments::ClientArgs;
use crate::cli::client::with_node;
use crate::cli::lists::{self, ItemReporter, Line};
use crate::cli::reply::{CommandResult, Failure, with_expiry};

/// Files that are fetched at a time. With their chunks, they use an eighth of the queries of an application.
const MAX_FILES: usize = 4;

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
        options: FetchOptions,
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
pub(super) async fn get_list(
    client: &ClientArgs,
    list: &Path,
    directory: &Path,
    options: FetchOptions,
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
