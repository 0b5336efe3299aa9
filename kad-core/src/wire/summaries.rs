//! Encoded summaries of stores: prefixes, fingerprints and marks.
//!
//! ```text
//! segment      bits  length:1  replicas:1
//! fingerprint  count  hash
//! difference   0 | 1 fingerprint×16 | 2 count mark:12 …
//! ```
//!
//! Marks are big-endian. Prefix bits are encoded as a number, so segments with short prefixes take three bytes. The
//! hash of a fingerprint is omitted for no records, and is the mark for a single record.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::record::MARK_BYTES;
use crate::summary::{MAX_COMPARED, MAX_LISTED, MAX_MARKS, MAX_PREFIX_BITS, PARTS};
use crate::{Difference, Fingerprint, MAX_RECORDS, Prefix, ReplicaClass, Segment};
use bincode::{Decode, Encode};

use super::body::{BodyReader, BodyWriter};
use super::{DecodeError, EncodeError};

const SAME: u8 = 0;
const IN_PARTS: u8 = 1;
const LISTED: u8 = 2;

/// Smallest size of an encoded part: three bytes of segment, and a fingerprint of no records.
const SMALLEST_PART: usize = 3 + 1;

/// Size of the hash of a fingerprint.
const HASH: usize = 32;

#[derive(Encode, Decode)]
struct SegmentBody {
    bits: u64,
    length: u8,
    replicas: u8,
}

pub(super) fn write_segment(body: &mut BodyWriter, segment: Segment) -> Result<(), EncodeError> {
    let Segment { replicas, prefix } = segment;
    let length = prefix.len();
    body.value(&SegmentBody {
        bits: prefix.bits().checked_shr(unused_bits(length)).unwrap_or_default(),
        length,
        replicas: replicas as u8,
    })
}

const fn unused_bits(length: u8) -> u32 {
    (MAX_PREFIX_BITS - length) as u32
}

/// Each prefix has one valid encoding: no bits are set beyond its length.
pub(super) fn read_segment(body: &mut BodyReader<'_>) -> Result<Segment, DecodeError> {
    let SegmentBody {
        bits,
        length,
        replicas,
    } = body.value()?;
    if length > MAX_PREFIX_BITS || bits.checked_shr(length.into()).is_some_and(|beyond| beyond > 0) {
        return Err(DecodeError::BadPrefix);
    }
    let bits = bits.checked_shl(unused_bits(length)).unwrap_or_default();
    let replicas = ReplicaClass::EACH.get(usize::from(replicas));
    Ok(Segment {
        replicas: *replicas.ok_or(DecodeError::UnknownValue("class of replicas"))?,
        prefix: Prefix::new(bits, length),
    })
}

fn write_fingerprint(body: &mut BodyWriter, fingerprint: Fingerprint) -> Result<(), EncodeError> {
    body.value(&fingerprint.count)?;
    match fingerprint.count {
        0 => Ok(()),
        1 => write_mark(body, &fingerprint.hash),
        _ => body.value(&fingerprint.hash),
    }
}

fn read_fingerprint(body: &mut BodyReader<'_>) -> Result<Fingerprint, DecodeError> {
    let (count, mut hash) = (body.value()?, [0; HASH]);
    match count {
        0 => {}
        1 => hash[..MARK_BYTES].copy_from_slice(&body.value::<[u8; MARK_BYTES]>()?),
        _ => hash = body.value()?,
    }
    Ok(Fingerprint { count, hash })
}

pub(super) fn write_parts(
    body: &mut BodyWriter,
    parts: &[(Segment, Fingerprint)],
) -> Result<(), EncodeError> {
    if parts.len() > MAX_COMPARED {
        return Err(EncodeError::TooManyParts);
    }
    body.count(parts.len())?;
    for &(segment, fingerprint) in parts {
        write_segment(body, segment)?;
        write_fingerprint(body, fingerprint)?;
    }
    Ok(())
}

pub(super) fn read_parts(body: &mut BodyReader<'_>) -> Result<Vec<(Segment, Fingerprint)>, DecodeError> {
    let count = body.count("parts", MAX_COMPARED, SMALLEST_PART)?;
    let mut parts = Vec::with_capacity(count);
    for _ in 0..count {
        parts.push((read_segment(body)?, read_fingerprint(body)?));
    }
    Ok(parts)
}

/// Writes requested marks.
pub(super) fn write_marks(body: &mut BodyWriter, marks: &[u128]) -> Result<(), EncodeError> {
    if marks.len() > MAX_RECORDS {
        return Err(EncodeError::TooManyRecords);
    }
    write_list(body, marks)
}

/// Reads requested marks.
pub(super) fn read_marks(body: &mut BodyReader<'_>) -> Result<Vec<u128>, DecodeError> {
    read_list(body, MAX_RECORDS)
}

/// Writes the mark at the start of these bytes.
fn write_mark(body: &mut BodyWriter, bytes: &[u8]) -> Result<(), EncodeError> {
    bytes[..MARK_BYTES].iter().try_for_each(|byte| body.value(byte))
}

fn write_list(body: &mut BodyWriter, marks: &[u128]) -> Result<(), EncodeError> {
    body.count(marks.len())?;
    marks
        .iter()
        .try_for_each(|mark| write_mark(body, &mark.to_be_bytes()))
}

fn read_list(body: &mut BodyReader<'_>, most: usize) -> Result<Vec<u128>, DecodeError> {
    let count = body.count("marks", most, MARK_BYTES)?;
    let mut marks = Vec::with_capacity(count);
    for _ in 0..count {
        let mut mark = [0; 16];
        mark[..MARK_BYTES].copy_from_slice(&body.value::<[u8; MARK_BYTES]>()?);
        marks.push(u128::from_be_bytes(mark));
    }
    Ok(marks)
}

pub(super) fn write_differences(
    body: &mut BodyWriter,
    differences: &[Difference],
) -> Result<(), EncodeError> {
    if differences.len() > MAX_COMPARED {
        return Err(EncodeError::TooManyParts);
    }
    body.count(differences.len())?;
    let mut listed = 0;
    for difference in differences {
        match difference {
            Difference::Same => body.value(&SAME)?,
            Difference::Parts(fingerprints) => {
                body.value(&IN_PARTS)?;
                for &fingerprint in fingerprints.iter() {
                    write_fingerprint(body, fingerprint)?;
                }
            }
            Difference::Listed(marks) => {
                listed += marks.len();
                if marks.len() > MAX_LISTED || listed > MAX_MARKS {
                    return Err(EncodeError::TooManyMarks);
                }
                body.value(&LISTED)?;
                write_list(body, marks)?;
            }
        }
    }
    Ok(())
}

/// Reads one difference for each requested part.
pub(super) fn read_differences(
    body: &mut BodyReader<'_>,
    asked: usize,
) -> Result<Vec<Difference>, DecodeError> {
    let count = body.count("differences", MAX_COMPARED, 1)?;
    if count != asked {
        return Err(DecodeError::WrongDifferences);
    }
    let mut remaining = MAX_MARKS;
    let mut differences = Vec::with_capacity(count);
    for _ in 0..count {
        differences.push(match body.value::<u8>()? {
            SAME => Difference::Same,
            IN_PARTS => {
                let mut fingerprints = [Fingerprint::default(); PARTS];
                for fingerprint in &mut fingerprints {
                    *fingerprint = read_fingerprint(body)?;
                }
                Difference::Parts(Box::new(fingerprints))
            }
            LISTED => {
                let marks = read_list(body, MAX_LISTED.min(remaining))?;
                remaining -= marks.len();
                Difference::Listed(marks)
            }
            _ => return Err(DecodeError::UnknownValue("form of difference")),
        });
    }
    Ok(differences)
}
