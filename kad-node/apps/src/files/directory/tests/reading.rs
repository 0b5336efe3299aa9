//! Listing and reading of foreign and hostile archives.

use super::*;

/// Offsets of fields in a central header.
const CHECKSUM: usize = 16;
const SIZE: usize = 24;
const OFFSET: usize = 42;

/// Overwrites a field of the last central header.
fn patch(archive: &[u8], field: usize, value: u32) -> Bytes {
    let header = archive
        .windows(4)
        .rposition(|bytes| bytes == b"PK\x01\x02")
        .unwrap();
    let mut archive = archive.to_vec();
    archive[header + field..][..4].copy_from_slice(&value.to_le_bytes());
    archive.into()
}

#[track_caller]
fn assert_refused<T>(result: Result<T, DirectoryError>, name: &str, defect: Defect) {
    let message = result.err().unwrap().to_string();
    assert_eq!(message, format!("entry {name:?} refused: {defect}"));
}

#[test]
fn other_files_are_not_directories() {
    for size in [0, 10, 300_000] {
        assert!(matches!(
            list(&Bytes::from(vec![7; size])),
            Err(DirectoryError::NotADirectory)
        ));
    }
}

#[test]
fn hostile_paths_are_refused_by_name() {
    let unsafe_paths = ["../x", "/x", "a/../../\x1b[2J", "a//b", "a/./b", "a\0", ""];
    let conflicts = [
        ("file", Defect::Duplicate),
        ("file/x", Defect::Parent),
        ("link/a/x", Defect::Parent),
    ];
    for (name, defect) in unsafe_paths
        .map(|name| (name, Defect::UnsafePath))
        .into_iter()
        .chain(conflicts)
    {
        let archive = foreign(&[
            (name, FILE, b""),
            ("file", FILE, b""),
            ("link", LINK, b"/"),
            ("link.a", FILE, b""),
        ]);
        assert_refused(list(&archive), name, defect);
    }
}

#[test]
fn bombs_are_refused_by_name() {
    let archive = foreign(&[("a", FILE, &[0; 100]), ("b.z", FILE, &[0; 100])]);
    assert_refused(list(&patch(&archive, OFFSET, 50)), "a", Defect::Overlap);
    assert_refused(
        list(&patch(&archive, SIZE, 1 << 30)),
        "b.z",
        Defect::Expansion,
    );
    assert_refused(
        list(&foreign(&[("a", LINK, &[1; 4096])])),
        "a",
        Defect::TooLong,
    );
}

#[test]
fn wrong_content_fails_before_its_last_bytes() {
    for (field, value, defect) in [
        (CHECKSUM, 1, Defect::Checksum),
        (SIZE, 99, Defect::Size),
        (SIZE, 101, Defect::Size),
    ] {
        let archive = patch(&foreign(&[("a.z", FILE, &[0; 100])]), field, value);
        let entry = list(&archive).unwrap().entry(b"a.z").unwrap();
        let mut pieces: Vec<_> = block_on(entry.read(&archive, 0..entry.size).collect());
        assert_refused(pieces.pop().unwrap(), "a.z", defect);
        assert!(pieces.iter().flatten().map(Bytes::size).sum::<u64>() < entry.size);
    }
}

#[test]
fn children_are_paged_and_include_implicit_directories() {
    let directory = list(&foreign(
        &["b", "a/y/z", "a.b/c", "./a/x"].map(|name| (name, FILE, &b""[..])),
    ))
    .unwrap();
    let names = |path: &str, after: Option<&str>| {
        let children = directory.children(path.as_bytes(), after.map(str::as_bytes));
        children
            .map(|child| child.name().escape_ascii().to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(names("", None), ["a", "a.b", "b"]);
    assert_eq!(names("", Some("a")), ["a.b", "b"]);
    assert_eq!(names("a", Some("xx")), ["y"]);
    assert!(names("b", None).is_empty() && names("c", None).is_empty());
}

#[test]
fn a_long_listing_takes_two_reads() {
    let names: Vec<_> = (0..3000).map(|number| format!("{number:x<200}")).collect();
    let entries: Vec<_> = names.iter().map(|name| (&**name, FILE, &b""[..])).collect();
    let source = Counting(foreign(&entries), Arc::default());
    assert_eq!(list(&source).unwrap().children(b"", None).count(), 3000);
    assert_eq!(source.take_count(), 2);
}

#[test]
fn ranges_are_exact_and_take_few_reads() {
    let data: Vec<u8> = (0..300_000).map(|index| (index % 251) as u8).collect();
    let source = Counting(
        foreign(&[("a", FILE, &data), ("a.z", FILE, &data)]),
        Arc::default(),
    );
    let directory = list(&source).unwrap();
    source.take_count();
    for entry in directory.children(b"", None) {
        for (start, end, reads) in [
            (0, 300_000, 1),
            (5, 70_000, 1),
            (290_000, 300_000, 2),
            (9, 9, 0),
        ] {
            assert!(
                content(&entry, &source, start as u64..end as u64).unwrap() == data[start..end]
            );
            assert!(source.take_count() <= reads);
        }
        assert!(content(&entry, &source, 0..300_001).is_err());
    }
}

#[test]
fn a_mutated_archive_gives_errors_or_the_declared_sizes() {
    let original = foreign(&[("a", LINK, b"target"), ("b.z", FILE, &[7; 500])]);
    for position in 0..original.len() {
        for value in [0, 1, b'/', 0xff] {
            let mut archive = original.to_vec();
            archive[position] = value;
            let archive = Bytes::from(archive);
            for entry in list(&archive)
                .iter()
                .flat_map(|directory| directory.children(b"", None))
            {
                if let Ok(content) = content(&entry, &archive, 0..entry.size) {
                    assert_eq!(content.len() as u64, entry.size);
                }
            }
        }
    }
}
