"""Turns the copy of the tree in the current directory into a made-up next release, which adds to every format."""

import sys
import tomllib
from pathlib import Path


def replace(file: str, old: str, new: str) -> None:
    text = Path(file).read_text()
    if old not in text:
        sys.exit(f"error: {file} no longer contains {old!r}\nhint: update tests/upgrade/next_release.py")
    Path(file).write_text(text.replace(old, new))


def insert_after(file: str, anchor: str, code: str) -> None:
    replace(file, anchor, anchor + code)


def versions() -> None:
    version = tomllib.loads(Path("Cargo.toml").read_text())["workspace"]["package"]["version"]
    insert_after("Cargo.toml", f'\nversion = "{version}', "+next")


def frames() -> None:
    """In version 2 of frames, the body of FIND_VALUE begins with a further byte, which this release cannot skip."""
    wire = "kad-core/src/wire.rs"
    replace(wire, "NEWEST_VERSION: u8 = 1;", "NEWEST_VERSION: u8 = 2;")
    is_read = "matches!(request, Request::FindValue(_))"
    for call, code in (
        ("requests::write(&mut body, now, request)?;", f"if self.version == 2 && {is_read} {{ body.value(&99_u8)?; }}"),
        ("let mut request =", "if frame[..2] == [2, kind::FIND_VALUE] { assert_eq!(body.value::<u8>()?, 99); }"),
    ):
        replace(wire, call, code + call)


def fields_and_sockets() -> None:
    """Each frame, introduction, certificate and join file gets a field, and each address a socket of a new kind."""
    replace(
        "kad-core/src/wire/body.rs",
        "self.count(extensions.iter().flatten().count())?;",
        'self.count(extensions.iter().flatten().count() + 1)?; self.value(&99_u16)?; self.bytes(b"next")?;',
    )
    insert_after(
        "kad-core/src/wire/address.rs",
        "sockets: &[SocketAddr]) -> Result<(), EncodeError> {",
        """if sockets.len() < MAX_SOCKETS {
            body.count(sockets.len() + 1)?;
            body.value(&99_u32)?;
            body.bytes(b"next.onion")?;
            return sockets.iter().try_for_each(|socket| write_socket(body, *socket));
        }""",
    )
    insert_after("kad-node/apps/src/members/membership.rs", 'env!("CARGO_PKG_VERSION").bytes()', r'.chain(*b"\0next")')
    replace(
        "kad-node/apps/src/members/membership/certificate.rs", "extension: Vec::new()", 'extension: b"next".to_vec()'
    )
    insert_after("kad-node/apps/src/members/join_file.rs", "struct Fields {", "next: Option<u8>,")
    insert_after(
        "kad-node/apps/src/members/join_file.rs", "replication_factor: file.replication_factor,", "next: Some(1),"
    )


def records() -> None:
    """Each member sends a record of a new content and class to all members every second, and prints its key."""
    record = "kad-core/src/record/kind.rs"
    insert_after(record, "\n    Shared,", "\n/// The class of the new records.\nNext,")
    insert_after(record, "Self::Shared => 2,", "Self::Next => 9,")
    insert_after(record, "(2, _) => Some(Self::Shared),", "(9, _) => Some(Self::Next),")
    insert_after(record, "Self::All | Self::Chunk | Self::Shared", " | Self::Next")
    insert_after(record, "Self::All | Self::Shared", " | Self::Next")
    insert_after(record, "Self::SHARED => 3,", "Self::Plain(ReplicaClass::Next) => 99,")
    insert_after(record, "=> ReplicaClass::Shared,", "Self::Plain(ReplicaClass::Next) => ReplicaClass::Next,")
    insert_after(record, "3 => Some(Self::SHARED),", "99 => Some(Self::Plain(ReplicaClass::Next)),")
    insert_after(
        "kad-node/apps/src/members/upkeep.rs",
        "() = connect => {}",
        """() = async {
            let content = kad_core::record::Content::Plain(kad_core::record::ReplicaClass::Next);
            loop {
                sleep(Duration::from_secs(1)).await;
                let now = kad_core::UnixTime::system();
                let (value, expiry) = (format!("next {now:?}"), now + Duration::from_secs(86_400));
                let record = kad_core::Record::with_content(content, value.as_bytes(), expiry, node.rules(), now);
                if node.put_record(record.clone().unwrap()).quorum(1).wait_for_all().await.is_ok() {
                    eprintln!("{}", format!("next record {}", record.unwrap().key()));
                }
            }
        } => {}""",
    )


def shared_set() -> None:
    """Pins with the label `next-only` are entries of a new collection."""
    entry = "kad-node/apps/src/members/shared_set/entry.rs"
    is_next = 'payload.windows(9).any(|it| it == b"next-only")'
    replace(entry, "vec![collection as u8]", f"vec![if {is_next} {{ 99 }} else {{ collection as u8 }}]")
    replace(entry, "usize::from(number)", "if number == 99 { 3 } else { usize::from(number) }")


def store() -> None:
    """Each entry gets a leading byte, so a row that is migrated twice or never is unreadable. Pages are slow."""
    layout = "kad-store/src/layout.rs"
    insert_after(layout, "bytes.extend(checksum(key, &bytes));", "bytes.insert(0, 0);")
    insert_after(
        layout,
        "fn from_bytes(key: &[u8], value: &[u8]) -> Result<Self, StoreError> {",
        "let value = &value[1..]; assert_eq!(value.len(), ENTRY_BYTES);",
    )
    replace(
        "kad-store/src/format.rs",
        "];\n\n/// The format that this release writes.",
        """, |backend, position| {
            eprintln!("migrating a page");
            std::thread::sleep(std::time::Duration::from_millis(50));
            let mut rows = backend.range(Table::Entries, position..&[u8::MAX; 74][..], 17)?.into_iter();
            let changes = rows.by_ref().take(16).map(|(key, value)| Change {
                table: Table::Entries,
                key,
                value: Some([&[0], &value[..]].concat().into()),
            });
            Ok((changes.collect(), rows.next().map(|(key, _)| key)))
        }];""",
    )


if Path(".git").exists():
    sys.exit("error: this script changes the sources\nhint: run it in a copy of the tree, as `.ci/long upgrade` does")
for change in (versions, frames, fields_and_sockets, records, shared_set, store):
    change()
