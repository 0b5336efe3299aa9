//! Encoded summaries of stores: prefixes, fingerprints and marks.
//!
//! ```text
//! segment      bits  length:1  replicas:1
//! fingerprint  count  hash
//! difference   0 | 1 fingerprint×16 | 2 count mark:12 … | 3
//! ```
//!
//! Marks are big-endian. Prefix bits are encoded as a number, so segments with short prefixes take
//! three bytes. The hash of a fingerprint is omitted for no records, and is the mark for a single
//! record.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::body::{BodyReader, BodyWriter};
use super::{DecodeError, EncodeError};
use crate::id::prefix::PARTS;
use crate::protocol::summary::{
    Difference, Fingerprint, MAX_COMPARED, MAX_LISTED, MAX_MARKS, Segment,
};
use crate::record::{MARK_BYTES, ReplicaClass};

const SAME: u8 = 0;
const IN_PARTS: u8 = 1;
const LISTED: u8 = 2;
const UNKNOWN_KIND: u8 = 3;

/// Smallest size of an encoded part: three bytes of segment, and a fingerprint of no records.
pub(super) const SMALLEST_PART: usize = 3 + 1;

pub(super) fn write_segment(body: &mut BodyWriter, segment: Segment) -> Result<(), EncodeError> {
    let bits = segment.bits().checked_shr(unused_bits(segment.depth()));
    body.value(&(
        bits.unwrap_or_default(),
        segment.depth(),
        segment.replicas.to_u8(),
    ))
}

const fn unused_bits(length: u8) -> u32 {
    (Segment::MAX_BITS - length) as u32
}

/// Each prefix has one valid encoding: no bits are set beyond its length.
pub(super) fn read_segment(body: &mut BodyReader<'_>) -> Result<Segment, DecodeError> {
    let (bits, length, replicas): (u128, u8, u8) = body.value()?;
    if length > Segment::MAX_BITS
        || bits
            .checked_shr(length.into())
            .is_some_and(|beyond| beyond > 0)
    {
        return Err(DecodeError::BadPrefix);
    }
    let bits = bits.checked_shl(unused_bits(length)).unwrap_or_default();
    let replicas = ReplicaClass::from_u8(replicas);
    let replicas = replicas.ok_or(DecodeError::UnknownValue("class of replicas"))?;
    Ok(Segment::of_positions(replicas, bits, length))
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
    let count = body.value()?;
    let mut hash = [0; 32];
    match count {
        0 => {}
        1 => hash[..MARK_BYTES].copy_from_slice(&body.value::<[u8; MARK_BYTES]>()?),
        _ => hash = body.value()?,
    }
    Ok(Fingerprint { count, hash })
}

pub(super) fn write_part(
    body: &mut BodyWriter,
    part: &(Segment, Fingerprint),
) -> Result<(), EncodeError> {
    write_segment(body, part.0)?;
    write_fingerprint(body, part.1)
}

pub(super) fn read_part(body: &mut BodyReader<'_>) -> Result<(Segment, Fingerprint), DecodeError> {
    Ok((read_segment(body)?, read_fingerprint(body)?))
}

/// Writes the mark at the start of these bytes.
fn write_mark(body: &mut BodyWriter, bytes: &[u8]) -> Result<(), EncodeError> {
    bytes[..MARK_BYTES]
        .iter()
        .try_for_each(|byte| body.value(byte))
}

pub(super) fn write_marks(
    body: &mut BodyWriter,
    max: usize,
    marks: &[u128],
) -> Result<(), EncodeError> {
    body.list("marks", max, marks, |body, mark| {
        write_mark(body, &mark.to_be_bytes())
    })
}

pub(super) fn read_marks(body: &mut BodyReader<'_>, max: usize) -> Result<Vec<u128>, DecodeError> {
    let count = body.count("marks", max, MARK_BYTES)?;
    body.elements(count, |body| {
        let mut mark = [0; 16];
        mark[..MARK_BYTES].copy_from_slice(&body.value::<[u8; MARK_BYTES]>()?);
        Ok(u128::from_be_bytes(mark))
    })
}

pub(super) fn write_differences(
    body: &mut BodyWriter,
    list: &[Difference],
) -> Result<(), EncodeError> {
    let mut remaining = MAX_MARKS;
    let write = |body: &mut BodyWriter, difference: &Difference| match difference {
        Difference::Same => body.value(&SAME),
        Difference::UnknownKind => body.value(&UNKNOWN_KIND),
        Difference::Parts(parts) => {
            body.value(&IN_PARTS)?;
            parts
                .iter()
                .try_for_each(|&part| write_fingerprint(body, part))
        }
        Difference::Listed(marks) => {
            body.value(&LISTED)?;
            write_marks(body, MAX_LISTED.min(remaining), marks)?;
            remaining -= marks.len();
            Ok(())
        }
    };
    body.list("differences", MAX_COMPARED, list, write)
}

/// Reads one difference for each requested part.
pub(super) fn read_differences(
    body: &mut BodyReader<'_>,
    parts: usize,
) -> Result<Vec<Difference>, DecodeError> {
    if body.count("differences", MAX_COMPARED, 1)? != parts {
        return Err(DecodeError::WrongDifferences);
    }
    let mut remaining = MAX_MARKS;
    body.elements(parts, |body| match body.value::<u8>()? {
        SAME => Ok(Difference::Same),
        UNKNOWN_KIND => Ok(Difference::UnknownKind),
        IN_PARTS => {
            let mut fingerprints = [Fingerprint::default(); PARTS];
            for fingerprint in &mut fingerprints {
                *fingerprint = read_fingerprint(body)?;
            }
            Ok(Difference::Parts(Box::new(fingerprints)))
        }
        LISTED => {
            let marks = read_marks(body, MAX_LISTED.min(remaining))?;
            remaining -= marks.len();
            Ok(Difference::Listed(marks))
        }
        _ => Err(DecodeError::UnknownValue("form of difference")),
    })
}
