//! Encodes the records of a ZIP file. Section numbers refer to PKWARE's APPNOTE 6.3.10.
//!
//! ```text
//!   for each entry:  [zeros]  local header  [content  data descriptor]
//!   for each entry:  central header
//!   once:            [ZIP64 end record and locator]  end record
//! ```
//!
//! These bytes determine the key of a tree, so they must not change with the version of a library.
//! The writer of rawzip also cannot leave gaps between entries, or mark a name with a backslash as
//! UTF-8.

use bytes::BufMut;
use rawzip::time::{DosDateTime, UtcDateTime};

use super::EntryKind;
use super::central::EXACT_TIME_FIELD;
use super::content::LOCAL_SIGNATURE;
use super::listing::Row;

const VERSION_BASIC: u16 = 20;
const VERSION_ZIP64: u16 = 45;
const MADE_BY_UNIX: u16 = (3 << 8) | VERSION_ZIP64;
const FLAG_DESCRIPTOR: u16 = 1 << 3;
const FLAG_UTF8: u16 = 1 << 11;
const ZIP64_FIELD: u16 = 1;
const UNIX_TIME_FIELD: u16 = u16::from_le_bytes(*b"UT");

/// In a 32-bit field, this value refers to a ZIP64 field.
const ZIP64_MARKER: u64 = u32::MAX as u64;

/// The range of MS-DOS times, 1980 to 2107, in Unix seconds.
const FIRST_DOS_TIME: i64 = 315_532_800;
const LAST_DOS_TIME: i64 = 4_354_819_198;

/// The local header (4.3.7). It does not depend on the offset, so a moved entry keeps its bytes.
pub(super) fn local(path: &[u8], row: &Row) -> Vec<u8> {
    let name = name(path, row);
    let extra = extra_fields(row, &[row.size, row.size]);
    let fields = shared_fields(
        &Row {
            checksum: 0,
            offset: 0,
            ..*row
        },
        &name,
        &extra,
    );
    [LOCAL_SIGNATURE, &fields, &name, &extra].concat()
}

/// The data descriptor (4.3.9). It puts the checksum after the content, so that a file is read only
/// once.
pub(super) fn descriptor(row: &Row) -> Vec<u8> {
    let mut record = Vec::new();
    if row.size > 0 {
        let width = if row.size >= ZIP64_MARKER { 8 } else { 4 };
        record.put_slice(b"PK\x07\x08");
        record.put_u32_le(row.checksum);
        record.put_uint_le(row.size, width); // compressed
        record.put_uint_le(row.size, width);
    }
    record
}

/// The header in the central directory (4.3.12).
pub(super) fn central(path: &[u8], row: &Row) -> Vec<u8> {
    let name = name(path, row);
    let mut extra = extra_fields(row, &[row.size, row.size, row.offset]);
    put_field(
        &mut extra,
        EXACT_TIME_FIELD,
        &[&row.modified.to_le_bytes(), &row.nanoseconds.to_le_bytes()],
    );
    let (dos_type, unix_type) = match row.kind {
        EntryKind::File => (0, 0o100_000),
        EntryKind::Directory => (0x10, 0o040_000),
        EntryKind::Link => (0, 0o120_000),
    };
    let mut record = b"PK\x01\x02".to_vec();
    record.put_u16_le(MADE_BY_UNIX);
    record.put_slice(&shared_fields(row, &name, &extra));
    record.put_bytes(0, 6); // comment length, disk number, internal attributes
    record.put_u16_le(dos_type);
    record.put_u16_le(unix_type | row.mode);
    record.put_u32_le(narrow(row.offset));
    [record, name, extra].concat()
}

/// The records (4.3.14 to 4.3.16) that follow a central directory of `size` bytes at the offset
/// `start`.
pub(super) fn end(entries: usize, start: u64, size: u64) -> Vec<u8> {
    let narrow_entries = u16::try_from(entries).unwrap_or(u16::MAX);
    let mut record = Vec::new();
    if narrow_entries == u16::MAX || start + size >= ZIP64_MARKER {
        record.put_slice(b"PK\x06\x06");
        record.put_u64_le(44); // length of the rest of this record
        record.put_u16_le(MADE_BY_UNIX);
        record.put_u16_le(VERSION_ZIP64);
        record.put_bytes(0, 8); // disk numbers
        record.put_u64_le(entries as u64); // on this disk
        record.put_u64_le(entries as u64);
        record.put_u64_le(size);
        record.put_u64_le(start);

        record.put_slice(b"PK\x06\x07");
        record.put_u32_le(0); // disk number
        record.put_u64_le(start + size);
        record.put_u32_le(1); // number of disks
    }
    record.put_slice(b"PK\x05\x06");
    record.put_bytes(0, 4); // disk numbers
    record.put_u16_le(narrow_entries); // on this disk
    record.put_u16_le(narrow_entries);
    record.put_u32_le(narrow(size));
    record.put_u32_le(narrow(start));
    record.put_u16_le(0); // comment length
    record
}

fn name(path: &[u8], row: &Row) -> Vec<u8> {
    match row.kind {
        EntryKind::Directory if path.is_empty() => b"./".to_vec(),
        EntryKind::Directory => [path, b"/"].concat(),
        EntryKind::File | EntryKind::Link => path.to_vec(),
    }
}

/// The fields that local and central headers have in common.
fn shared_fields(row: &Row, name: &[u8], extra: &[u8]) -> Vec<u8> {
    let is_zip64 = row.size.max(row.offset) >= ZIP64_MARKER;
    let descriptor = if row.size > 0 { FLAG_DESCRIPTOR } else { 0 };
    let encoding = if str::from_utf8(name).is_ok() {
        FLAG_UTF8
    } else {
        0
    };
    let time = DosDateTime::from(&UtcDateTime::from_unix(
        row.modified.clamp(FIRST_DOS_TIME, LAST_DOS_TIME),
    ));
    let mut fields = Vec::new();
    fields.put_u16_le(if is_zip64 {
        VERSION_ZIP64
    } else {
        VERSION_BASIC
    });
    fields.put_u16_le(descriptor | encoding);
    fields.put_u16_le(0); // no compression
    fields.put_u16_le(time.packed_time());
    fields.put_u16_le(time.packed_date());
    fields.put_u32_le(row.checksum);
    fields.put_u32_le(narrow(row.size)); // compressed
    fields.put_u32_le(narrow(row.size));
    fields.put_u16_le(name.len() as u16);
    fields.put_u16_le(extra.len() as u16);
    fields
}

/// A ZIP64 field (4.5.3) with the `values` that need it, and the time in the field that `unzip`
/// reads.
fn extra_fields(row: &Row, values: &[u64]) -> Vec<u8> {
    const HAS_MODIFICATION_TIME: u8 = 1;
    let mut extra = Vec::new();
    let wide = values.iter().filter(|&&value| value >= ZIP64_MARKER);
    let wide: Vec<u8> = wide.flat_map(|value| value.to_le_bytes()).collect();
    if !wide.is_empty() {
        put_field(&mut extra, ZIP64_FIELD, &[&wide]);
    }
    let seconds = row.modified.clamp(0, u32::MAX.into()) as u32;
    put_field(
        &mut extra,
        UNIX_TIME_FIELD,
        &[&[HAS_MODIFICATION_TIME], &seconds.to_le_bytes()],
    );
    extra
}

fn put_field(extra: &mut Vec<u8>, id: u16, parts: &[&[u8]]) {
    let data = parts.concat();
    extra.put_u16_le(id);
    extra.put_u16_le(data.len() as u16);
    extra.put_slice(&data);
}

fn narrow(value: u64) -> u32 {
    value.min(ZIP64_MARKER) as u32
}
