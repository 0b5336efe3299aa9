//! Encoded records: the remaining TTL in seconds, and the canonical bytes, which share the
//! memory of the frame.
//!
//! ```text
//! record  remaining  length  bytes…
//! ```
//!
//! `remaining` is 0 if the record expires when its bytes say, and 2^64 - 1 if it never expires.

use bytes::Bytes;

use super::body::{BodyReader, BodyWriter};
use super::{Codec, DecodeError, EncodeError};
use crate::protocol::message::MAX_RECORD_BYTES;
use crate::record::RawRecord;
use crate::{Duration, Kind, Record, RecordError, UnixTime};

/// Smallest size of an encoded record: two empty fields.
pub(super) const MIN_RECORD_BYTES: usize = 2;

/// Writes the records of one frame, at most [`MAX_RECORD_BYTES`] together.
pub(super) struct RecordWriter {
    now: UnixTime,
    total: usize,
}

impl RecordWriter {
    pub(super) const fn new(now: UnixTime) -> Self {
        Self { now, total: 0 }
    }

    pub(super) fn write(
        &mut self,
        body: &mut BodyWriter,
        record: &Record,
    ) -> Result<(), EncodeError> {
        let bytes = record.as_bytes();
        self.total += bytes.len();
        if self.total > MAX_RECORD_BYTES {
            return Err(EncodeError::TooManyRecordBytes);
        }
        body.value(&remaining_secs(record, self.now))?;
        body.bytes(bytes)
    }
}

fn remaining_secs(record: &Record, now: UnixTime) -> u64 {
    let secs = record.expiry().secs_since(now);
    match record.kind() {
        Kind::Immutable => secs,
        _ if record.expiry() == record.valid_until() => 0,
        _ if record.expiry() == UnixTime::NEVER => u64::MAX,
        _ => secs.max(1),
    }
}

/// The state of decoding one frame.
pub(super) struct Context<'a> {
    pub(super) codec: &'a Codec,
    pub(super) now: UnixTime,
    pub(super) frame: &'a Bytes,
    /// Bytes of the records read so far, at most [`MAX_RECORD_BYTES`].
    record_bytes: usize,
    /// Whether a record was refused because the clocks of the two nodes differ.
    pub(super) has_wrong_clock: bool,
}

impl<'a> Context<'a> {
    pub(super) const fn new(codec: &'a Codec, now: UnixTime, frame: &'a Bytes) -> Self {
        Self {
            codec,
            now,
            frame,
            record_bytes: 0,
            has_wrong_clock: false,
        }
    }

    /// Reads and verifies a record. The outer result concerns the frame, the inner one only this
    /// record.
    pub(super) fn read_record(
        &mut self,
        body: &mut BodyReader<'_>,
    ) -> Result<Result<Record, RecordError>, DecodeError> {
        let raw = self.read_raw_record(body)?;
        Ok(raw.and_then(|raw| {
            Record::verify(raw.clone(), &self.codec.rules, self.now).inspect_err(|&error| {
                self.has_wrong_clock |= raw.shows_wrong_clock(error, self.now);
            })
        }))
    }

    /// Reads a record, and checks only its layout.
    pub(super) fn read_raw_record(
        &mut self,
        body: &mut BodyReader<'_>,
    ) -> Result<Result<RawRecord, RecordError>, DecodeError> {
        let remaining = Duration::from_secs(body.value()?);
        let bytes = body.bytes()?;
        self.record_bytes += bytes.len();
        if self.record_bytes > MAX_RECORD_BYTES {
            return Err(DecodeError::TooManyRecordBytes);
        }
        let expiry = self.now + remaining;
        let raw = RawRecord::parse(self.frame.slice_ref(bytes), expiry);
        if remaining.is_zero() {
            return Ok(raw);
        }
        Ok(raw.map(|raw| raw.with_expiry(expiry)))
    }
}
