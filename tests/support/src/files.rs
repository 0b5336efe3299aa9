//! Reads, copies and damages the files of the embedded store.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The files below a directory, in the order of their paths. A missing directory has none.
#[must_use]
pub fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Copies a directory as of one moment, although a database may be merging its files. The copy of an open
/// store is what a crash leaves.
pub fn copy_directory(from: &Path, to: &Path) {
    let mut entries = read_below(from);
    loop {
        let again = read_below(from);
        if again == entries {
            break;
        }
        entries = again;
    }

    for (path, bytes) in entries {
        let target = to.join(path.strip_prefix(from).unwrap());
        match bytes {
            Some(bytes) => fs::write(target, bytes).unwrap(),
            None => fs::create_dir_all(target).unwrap(),
        }
    }
}

/// A directory and all that is below it, parents first. Only files have bytes.
fn read_below(path: &Path) -> Vec<(PathBuf, Option<Vec<u8>>)> {
    let mut entries = vec![(path.to_owned(), fs::read(path).ok())];
    for entry in fs::read_dir(path).into_iter().flatten() {
        entries.extend(read_below(&entry.unwrap().path()));
    }
    entries
}

/// Deletes a directory in which a database may be creating files.
pub fn remove_directory(directory: &Path) {
    while let Err(error) = fs::remove_dir_all(directory) {
        assert_eq!(error.kind(), ErrorKind::DirectoryNotEmpty);
    }
}

/// Flips a bit in each copy of these bytes below a directory, and returns the number of copies.
pub fn flip_below(directory: &Path, bytes: &[u8]) -> usize {
    let mut flipped = 0;
    for path in files_below(directory) {
        let mut file = fs::read(&path).unwrap();
        let windows = file.windows(bytes.len()).enumerate();
        let offsets = Vec::from_iter(windows.filter_map(|(at, it)| (it == bytes).then_some(at)));
        for offset in &offsets {
            file[offset + bytes.len() / 2] ^= 0x10;
        }
        if !offsets.is_empty() {
            fs::write(path, file).unwrap();
        }
        flipped += offsets.len();
    }
    flipped
}
