//! Encoded records: the remaining lifetime in seconds, and the canonical bytes, which share the memory of the frame.
//!
//! ```text
//! record  remaining  length  bytes…
//! ```

use crate::{Duration, Kind, MAX_RECORD_BYTES, RawRecord, Record, RecordError, UnixTime};
use bytes::Bytes;

use super::body::{BodyReader, BodyWriter};
use super::{Codec, DecodeError, EncodeError};

/// Smallest size of an encoded record: two empty fields.
pub(super) const SMALLEST_RECORD: usize = 2;

/// Limits the total size of the records in one message, when reading and writing.
#[derive(Default)]
pub(super) struct RecordBytes(usize);

impl RecordBytes {
    pub(super) fn write(
        &mut self,
        body: &mut BodyWriter,
        now: UnixTime,
        record: &Record,
    ) -> Result<(), EncodeError> {
        let bytes = record.as_bytes();
        self.0 += bytes.len();
        if self.0 > MAX_RECORD_BYTES {
            return Err(EncodeError::TooManyRecordBytes);
        }
        // Signed records contain their expiry.
        body.value(&match record.kind() {
            Kind::Immutable => record.expiry().secs_since(now),
            Kind::Mutable | Kind::Provider => 0,
        })?;
        body.bytes(bytes)
    }

    /// The outer result concerns the frame, the inner one only this record.
    pub(super) fn read(
        &mut self,
        codec: &Codec,
        now: UnixTime,
        frame: &Bytes,
        body: &mut BodyReader<'_>,
    ) -> Result<Result<Record, RecordError>, DecodeError> {
        let remaining = Duration::from_secs(body.value()?);
        let bytes = body.bytes()?;
        self.0 += bytes.len();
        if self.0 > MAX_RECORD_BYTES {
            return Err(DecodeError::TooManyRecordBytes);
        }
        let raw = RawRecord::parse(frame.slice_ref(bytes), now + remaining);
        Ok(raw.and_then(|raw| Record::verify(raw, &codec.rules, now)))
    }
}
