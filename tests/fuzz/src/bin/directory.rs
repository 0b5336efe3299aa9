//! ZIP files. A valid archive is a tree with safe names, and reading an entry gives the requested
//! length or an error.
#![no_main]

use std::{env, fs, process};

use bytes::Bytes;
use futures::TryStreamExt;
use kad_node::files::directory::{Archive, Directory, DirectoryError, EntryKind, PackOptions};

kad_fuzz::target!(seeds, check);

/// An archive of Python's zipfile, with a deflated entry in an implicit directory.
const DEFLATED: &[u8] = b"\
    \x50\x4b\x03\x04\x14\x00\x00\x00\x08\x00\xb8\x18\x9b\x5d\xd1\x65\x58\x7c\x08\x00\x00\x00\x96\x00\x00\
    \x00\x03\x00\x00\x00\x61\x2f\x62\x4b\x4c\x4a\x4e\x1c\x7c\x08\x00\x50\x4b\x01\x02\x14\x03\x14\x00\x00\
    \x00\x08\x00\xb8\x18\x9b\x5d\xd1\x65\x58\x7c\x08\x00\x00\x00\x96\x00\x00\x00\x03\x00\x00\x00\x00\x00\
    \x00\x00\x00\x00\x00\x00\x80\x01\x00\x00\x00\x00\x61\x2f\x62\x50\x4b\x05\x06\x00\x00\x00\x00\x01\x00\
    \x01\x00\x31\x00\x00\x00\x29\x00\x00\x00\x00\x00";

fn seeds() -> Vec<Vec<u8>> {
    let root = env::temp_dir().join(format!("kad-fuzz-directory-{}", process::id()));
    fs::create_dir_all(root.join("a/empty")).unwrap();
    fs::write(root.join("a/file"), "content").unwrap();
    std::os::unix::fs::symlink("../x", root.join("b")).unwrap();
    let mut packed = Vec::new();
    let archive = Archive::scan(&root, PackOptions::default()).unwrap();
    assert!(archive.write(&mut packed).unwrap().problems.is_empty());
    fs::remove_dir_all(root).unwrap();
    vec![packed, DEFLATED.to_vec()]
}

fn check(input: &[u8]) -> bool {
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    }
    RUNTIME.with(|runtime| {
        runtime
            .block_on(read_all(Bytes::copy_from_slice(input)))
            .is_ok()
    })
}

async fn read_all(source: Bytes) -> Result<(), DirectoryError> {
    let directory = Directory::read(&source).await?;
    let mut pending = vec![directory.entry(b"").expect("the root always exists")];
    while let Some(entry) = pending.pop() {
        for child in directory.children(&entry.path, None) {
            assert_eq!(entry.kind, EntryKind::Directory);
            assert!(!matches!(child.name(), b"" | b"." | b".."));
            assert_eq!(directory.entry(&child.path).as_ref(), Some(&child));
            pending.push(child);
        }
        for range in [entry.size / 3..entry.size / 2, 0..entry.size] {
            let pieces: Vec<Bytes> = entry.read(&source, range.clone()).try_collect().await?;
            assert_eq!(pieces.concat().len() as u64, range.end - range.start);
        }
    }
    Ok(())
}
