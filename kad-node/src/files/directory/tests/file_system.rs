//! Packing and extraction against the real file system.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixListener;

use proptest::collection::{btree_map, vec};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};
use tempfile::tempdir;
use tokio::io::AsyncReadExt;

use super::*;

#[derive(Debug, Clone)]
enum Node {
    File(Vec<u8>),
    Link(Vec<u8>),
    Directory(std::collections::BTreeMap<Vec<u8>, (Self, Attributes)>),
}

/// Mode, seconds and nanoseconds.
type Attributes = (u32, i64, i32);

fn attributes() -> impl Strategy<Value = Attributes> {
    (
        0..0o2000_u32,
        -2_000_000_000..8_000_000_000_i64,
        0..1_000_000_000,
    )
}

fn directories(children: impl Strategy<Value = Node>) -> impl Strategy<Value = Node> {
    let names = prop_oneof![
        "[aé\\\\\n][a.\\\\]?".prop_map(String::into_bytes),
        vec(b'0'.., 255)
    ];
    btree_map(names, (children, attributes()), 0..8).prop_map(Node::Directory)
}

fn trees() -> impl Strategy<Value = Node> {
    let leaves = prop_oneof![
        vec(0_u8.., 0..20).prop_map(Node::File),
        vec(1_u8.., 1..99).prop_map(Node::Link)
    ];
    directories(leaves.prop_recursive(3, 200, 4, directories))
}

fn create(path: &Path, node: &Node, (mode, seconds, nanoseconds): Attributes) {
    match node {
        Node::File(content) => fs::write(path, content).unwrap(),
        Node::Link(target) => symlink(OsStr::from_bytes(target), path).unwrap(),
        Node::Directory(children) => {
            fs::create_dir(path).unwrap();
            for (name, (child, attributes)) in children {
                create(&path.join(OsStr::from_bytes(name)), child, *attributes);
            }
        }
    }
    if !path.is_symlink() {
        fs::set_permissions(path, Permissions::from_mode(mode | 0o500)).unwrap();
    }
    let time = Timespec {
        tv_sec: seconds,
        tv_nsec: nanoseconds.into(),
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
}

fn assert_restored(original: &Path, copy: &Path) {
    let describe = |path| {
        let metadata = fs::symlink_metadata(path).unwrap();
        let content = metadata.is_file().then(|| fs::read(path).unwrap());
        (
            metadata.mode(),
            metadata.modified().unwrap(),
            content,
            fs::read_link(path).ok(),
        )
    };
    assert_eq!(describe(original), describe(copy));
    if !original.is_symlink() && original.is_dir() {
        for child in fs::read_dir(original).unwrap().map(Result::unwrap) {
            assert_restored(&child.path(), &copy.join(child.file_name()));
        }
    }
}

fn scan(path: &Path) -> Archive {
    Archive::scan(path, PackOptions::default()).unwrap()
}

fn pack(archive: Archive) -> io::Result<Bytes> {
    let size = archive.size();
    let mut bytes = Vec::new();
    block_on(archive.into_reader().read_to_end(&mut bytes))?;
    assert_eq!(bytes.len() as u64, size);
    Ok(bytes.into())
}

proptest! {
    // Each case waits for the disk.
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    #[cfg_attr(target_os = "macos", ignore = "APFS refuses names that are not UTF-8")]
    fn a_tree_is_restored_and_packs_to_the_same_bytes(tree in trees(), root in attributes()) {
        let scratch = tempdir().unwrap();
        let original = scratch.path().join("original");
        let copy = scratch.path().join("copy");
        create(&original, &tree, root);
        let archive = pack(scan(&original)).unwrap();
        assert_eq!(extract(&archive, b"", &copy).unwrap(), scan(&original).totals());
        assert_restored(&original, &copy);
        assert_eq!(pack(scan(&copy)).unwrap(), archive);
        staging::remove_tree(scratch.path()).unwrap();
    }
}

#[test]
fn a_padded_archive_is_restored() {
    let original = tempdir().unwrap();
    let copy = tempdir().unwrap();
    fs::write(original.path().join("a"), "small").unwrap();
    fs::write(original.path().join("b"), vec![1; 3 << 20]).unwrap();
    let archive = pack(scan(original.path())).unwrap();
    assert!(
        Archive::scan(
            original.path(),
            PackOptions {
                align: false,
                ..PackOptions::default()
            }
        )
        .unwrap()
        .size()
            < archive.size()
    );
    extract(&archive, b"", copy.path()).unwrap();
    assert_restored(original.path(), copy.path());
}

#[test]
fn secret_files_are_skipped_by_default() {
    let root = tempdir().unwrap();
    let key = root.path().join("notes.txt");
    crate::identity::read_or_create(&key).unwrap();
    assert_eq!(scan(root.path()).skipped(), [key]);
    let options = PackOptions::default().skip_secrets(false);
    let archive = Archive::scan(root.path(), options).unwrap();
    assert!(archive.skipped().is_empty());
}

#[test]
fn sockets_are_skipped_and_changed_files_fail_by_name() {
    let root = tempdir().unwrap();
    let socket = root.path().join("socket");
    let file = root.path().join("file");
    UnixListener::bind(&socket).unwrap();
    assert_eq!(scan(root.path()).skipped(), [socket]);
    for changed in ["", "longer"] {
        fs::write(&file, "old").unwrap();
        let archive = scan(root.path());
        fs::write(&file, changed).unwrap();
        assert!(
            matches!(pack(archive).unwrap_err().downcast(), Ok(PackError::Changed(path)) if path == file)
        );
    }
}

#[test]
fn a_subtree_is_extracted_in_one_read_without_set_id_bits() {
    let target = tempdir().unwrap();
    let archive = foreign(&[
        ("a/y.z", FILE | 0o6000, b"y"),
        ("b", FILE, b"b"),
        ("a/x.z", FILE, b""),
    ]);
    let source = Counting(archive, Arc::default());
    assert_eq!(extract(&source, b"a", target.path()).unwrap().files, 2);
    assert_eq!(source.take_count(), 2, "the listing and the contents");
    assert_eq!(
        fs::metadata(target.path().join("y.z")).unwrap().mode(),
        FILE
    );
}

#[test]
fn links_in_or_as_the_target_are_refused() {
    let target = tempdir().unwrap();
    let outside = tempdir().unwrap();
    symlink(outside.path(), target.path().join("a")).unwrap();
    for name in ["", "a", "a/"] {
        let result = extract(
            &foreign(&[("a/x", FILE, b"")]),
            b"",
            &target.path().join(name),
        );
        assert!(matches!(result, Err(ExtractError::NotEmpty(_))));
    }
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
}

#[test]
fn a_failed_or_killed_extraction_can_be_repeated() {
    let scratch = tempdir().unwrap();
    let target = scratch.path().join("target");
    let archive = foreign(&[("a", FILE, b"content")]);
    let failed = block_on(
        list(&archive)
            .unwrap()
            .extract(&Bytes::new(), b"", &target, |_, _| {}),
    );
    assert!(matches!(
        failed,
        Err(ExtractError::Directory(DirectoryError::Read(_)))
    ));
    assert!(!target.exists());

    let running = staging::Staging::create(&target, [Path::new("a")].into_iter()).unwrap();
    assert!(matches!(
        extract(&archive, b"", &target),
        Err(ExtractError::Busy(_))
    ));
    let leftover = fs::read_dir(&target)
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    drop(running);
    fs::create_dir_all(leftover.join("a")).unwrap();
    extract(&archive, b"", &target).unwrap();
    assert!(!leftover.exists());
}

#[test]
fn a_tree_that_exceeds_the_disk_is_refused_by_name() {
    let mut listing = Listing::default();
    let row = listing::Row {
        size: u64::MAX,
        ..Default::default()
    };
    listing.push(b"huge", row).unwrap();
    let listing = Arc::new(listing.finish().unwrap());
    let target = tempdir().unwrap();
    let result =
        block_on(Directory { listing }.extract(&Bytes::new(), b"", target.path(), |_, _| {}));
    assert!(matches!(result, Err(ExtractError::NoSpace { largest, .. }) if largest == b"huge"));
    assert_eq!(fs::read_dir(target.path()).unwrap().count(), 0);
}
