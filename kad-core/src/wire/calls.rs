//! The bodies of CALL and CALLED.
//!
//! ```text
//! call    key: option  protocol: bytes  payload: bytes
//! answer  status:1  payload: bytes
//! ```

use bytes::Bytes;

use super::body::{BodyReader, BodyWriter};
use super::{DecodeError, EncodeError};
use crate::Key;
use crate::protocol::call::{Call, CallAnswer, MAX_CALL_BYTES, MAX_PROTOCOL};

const PAYLOAD: u8 = 0;
const NOTHING: u8 = 1;
const NO_HANDLER: u8 = 2;
const BUSY: u8 = 3;
const FAILED: u8 = 4;

pub(super) fn write_call(body: &mut BodyWriter, call: &Call) -> Result<(), EncodeError> {
    if call.protocol.len() > MAX_PROTOCOL {
        return Err(EncodeError::TooManyElements("bytes in a protocol name"));
    }
    body.value(&call.key.map(Key::to_bytes))?;
    body.bytes(call.protocol.as_bytes())?;
    write_payload(body, &call.payload)
}

pub(super) fn read_call(frame: &Bytes, body: &mut BodyReader<'_>) -> Result<Call, DecodeError> {
    let key = body.value::<Option<_>>()?.map(Key::from_bytes);
    let protocol = body.bytes()?;
    if protocol.len() > MAX_PROTOCOL {
        return Err(DecodeError::TooManyElements("bytes in a protocol name"));
    }
    let protocol = str::from_utf8(protocol).map_err(|_| DecodeError::Body)?;
    Ok(Call {
        protocol: protocol.into(),
        key,
        payload: read_payload(frame, body)?,
    })
}

/// All answers have a payload, so that unknown statuses can be skipped.
pub(super) fn write_answer(body: &mut BodyWriter, answer: &CallAnswer) -> Result<(), EncodeError> {
    let (status, payload): (u8, &[u8]) = match answer {
        CallAnswer::Payload(payload) => (PAYLOAD, payload),
        CallAnswer::Nothing => (NOTHING, &[]),
        CallAnswer::NoHandler => (NO_HANDLER, &[]),
        CallAnswer::Busy => (BUSY, &[]),
        CallAnswer::Failed => (FAILED, &[]),
    };
    body.value(&status)?;
    write_payload(body, payload)
}

pub(super) fn read_answer(
    frame: &Bytes,
    body: &mut BodyReader<'_>,
) -> Result<CallAnswer, DecodeError> {
    let status = body.value()?;
    let payload = read_payload(frame, body)?;
    Ok(match status {
        PAYLOAD => CallAnswer::Payload(payload),
        NOTHING => CallAnswer::Nothing,
        NO_HANDLER => CallAnswer::NoHandler,
        BUSY => CallAnswer::Busy,
        _ => CallAnswer::Failed,
    })
}

fn write_payload(body: &mut BodyWriter, payload: &[u8]) -> Result<(), EncodeError> {
    if payload.len() > MAX_CALL_BYTES {
        return Err(EncodeError::TooManyElements("bytes of payload"));
    }
    body.bytes(payload)
}

fn read_payload(frame: &Bytes, body: &mut BodyReader<'_>) -> Result<Bytes, DecodeError> {
    let payload = body.bytes()?;
    if payload.len() > MAX_CALL_BYTES {
        return Err(DecodeError::TooManyElements("bytes of payload"));
    }
    Ok(frame.slice_ref(payload))
}
