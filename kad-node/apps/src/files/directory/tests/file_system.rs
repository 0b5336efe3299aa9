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

/// The umask of this process.
fn umask() -> u32 {
    let scratch = tempdir().unwrap();
    let probe = scratch.path().join("probe");
    fs::create_dir(&probe).unwrap();
    !fs::metadata(probe).unwrap().mode() & 0o777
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
        fs::set_permissions(path, Permissions::from_mode(mode & !umask() | 0o500)).unwrap();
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
    block_on(archive.into_reader().0.read_to_end(&mut bytes))?;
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
    kad_dht::identity::read_or_create(&key).unwrap();
    assert_eq!(scan(root.path()).skipped(), [key]);
    let options = PackOptions::default().skip_secrets(false);
    let archive = Archive::scan(root.path(), options).unwrap();
    assert!(archive.skipped().is_empty());
}

#[test]
fn sockets_and_excluded_entries_are_not_problems() {
    let root = tempdir().unwrap();
    let socket = root.path().join("socket");
    UnixListener::bind(&socket).unwrap();
    fs::create_dir_all(root.path().join("a/cache/deep")).unwrap();
    let is_excluded = |path: &Path| path == Path::new("a/cache");
    let archive = Archive::scan_except(root.path(), PackOptions::default(), is_excluded).unwrap();
    assert_eq!(archive.skipped(), [socket]);
    let report = archive.write(io::sink()).unwrap();
    assert_eq!((report.totals.directories, report.problems.len()), (1, 0));
}

/// An output that runs an action once it has more than 1 MiB.
struct Interrupted<F>(Vec<u8>, Option<F>);

impl<F: FnOnce()> Write for Interrupted<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() > 1 << 20
            && let Some(action) = self.1.take()
        {
            action();
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn entries_that_change_or_vanish_are_named_and_the_other_entries_are_packed() {
    for (length, is_stored) in [(5 << 20, true), (2 << 20, false)] {
        let root = tempdir().unwrap();
        let path = |name| root.path().join(name);
        for name in ["grown", "vanished", "was a file"] {
            fs::write(path(name), "old").unwrap();
        }
        fs::write(path("changing"), vec![1; 4 << 20]).unwrap();
        let archive = scan(root.path());
        fs::write(path("grown"), "new and longer").unwrap();
        fs::remove_file(path("vanished")).unwrap();
        fs::remove_file(path("was a file")).unwrap();
        fs::create_dir(path("was a file")).unwrap();
        let changing = fs::File::options()
            .write(true)
            .open(path("changing"))
            .unwrap();
        let mut output = Interrupted(Vec::new(), Some(|| changing.set_len(length).unwrap()));

        let report = archive.write(&mut output).unwrap();
        let paths = report.problems.iter().map(|problem| problem.path.clone());
        assert_eq!(
            Vec::from_iter(paths),
            ["changing", "vanished", "was a file"].map(path)
        );
        assert_eq!(
            matches!(report.problems[0].cause, EntryError::Changed),
            is_stored
        );

        let copy = tempdir().unwrap();
        let totals = extract(&Bytes::from(output.0), b"", copy.path()).unwrap();
        assert_eq!(
            (totals, totals.files),
            (report.totals, 1 + u64::from(is_stored))
        );
        assert_eq!(
            fs::read(copy.path().join("grown")).unwrap(),
            b"new and longer"
        );
    }
}

/// A source of which one range cannot be read. It counts the failed reads.
#[derive(Clone)]
struct WithHole(Bytes, Range<u64>, Arc<AtomicUsize>);

impl Source for WithHole {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read(&self, range: Range<u64>) -> BoxStream<'static, io::Result<Bytes>> {
        let Self(bytes, hole, failures) = self.clone();
        if range.end <= hole.start || range.start >= hole.end {
            return Source::read(&bytes, range);
        }
        let before = Source::read(&bytes, range.start..hole.start.max(range.start));
        let failure = async move {
            failures.fetch_add(1, Ordering::Relaxed);
            Err(io::Error::other("a chunk is lost"))
        };
        before.chain(stream::once(failure)).boxed()
    }
}

#[test]
fn a_lost_chunk_costs_only_its_entries_and_few_reads() {
    let original = tempdir().unwrap();
    let names = Vec::from_iter((0..900).map(|number| format!("{number:03}")));
    for name in &names {
        fs::write(original.path().join(name), name.repeat(300)).unwrap();
    }
    let archive = pack(scan(original.path())).unwrap();
    let hole = 256 << 10..512 << 10;
    let directory = list(&archive).unwrap();
    let is_lost = |name: &&String| {
        let row = directory.entry(name.as_bytes()).unwrap().row;
        row.offset < hole.end && row.offset + 942 > hole.start
    };
    let source = WithHole(archive, hole.clone(), Arc::default());

    let copy = tempdir().unwrap();
    let report = block_on(directory.extract(&source, b"", copy.path(), |_, _| {})).unwrap();
    let left_out = report.problems.iter().map(|problem| problem.path.clone());
    let lost = Vec::from_iter(
        names
            .iter()
            .filter(is_lost)
            .map(|name| copy.path().join(name)),
    );
    assert_eq!(Vec::from_iter(left_out), lost);
    assert_eq!(report.totals.files as usize, 900 - lost.len());
    for name in &names {
        let content = fs::read_to_string(copy.path().join(name)).ok();
        assert_eq!(content, (!is_lost(&name)).then(|| name.repeat(300)));
    }
    assert!(lost.len() > 250 && source.2.load(Ordering::Relaxed) < 12);
}

#[test]
fn names_and_links_that_the_file_system_refuses_are_left_out() {
    let long = "n".repeat(300);
    let below = format!("{long}x/child");
    let archive = foreign(&[
        ("empty link", LINK, b""),
        (&long, FILE, b"long"),
        (&below, FILE, b"below"),
        ("z", FILE, b"last"),
    ]);
    let target = tempdir().unwrap();
    let report = extract_some(&archive, b"", target.path()).unwrap();
    assert_eq!((report.problems.len(), report.totals.files), (4, 1));
    assert_eq!(fs::read_dir(target.path()).unwrap().count(), 1);
    assert_eq!(fs::read(target.path().join("z")).unwrap(), b"last");
}

#[test]
fn restored_modes_stay_within_the_umask_and_an_existing_target_gains_no_permission() {
    let target = tempdir().unwrap();
    fs::set_permissions(target.path(), Permissions::from_mode(0o700)).unwrap();
    fs::create_dir(target.path().join("lost+found")).unwrap();
    let archive = foreign(&[("./", 0o40_777, b""), ("open", 0o100_777, b"")]);
    extract(&archive, b"", target.path()).unwrap();
    let mode = |name| fs::metadata(target.path().join(name)).unwrap().mode() & 0o777;
    assert_eq!([mode(""), mode("open")], [0o700, 0o777 & !umask()]);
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
        FILE & !umask()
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
        Err(ExtractError::Directory(error)) if matches!(*error, DirectoryError::Read(_))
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
