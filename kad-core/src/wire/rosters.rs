//! The parts of messages that only clusters use.

use alloc::vec::Vec;

use bytes::Bytes;

use super::body::{BodyReader, BodyWriter};
use super::{DecodeError, EncodeError};
use crate::UnixTime;
use crate::protocol::{DeploymentId, MAX_ROSTER_BYTES, Responder, RosterVersion, Stamp};

/// Writes a message about the roster, which `roster/encoding.rs` has encoded.
pub(super) fn write_message(body: &mut BodyWriter, message: &[u8]) -> Result<(), EncodeError> {
    if message.len() > MAX_ROSTER_BYTES {
        return Err(EncodeError::TooLarge);
    }
    body.bytes(message)
}

pub(super) fn read_message(frame: &Bytes, body: &mut BodyReader<'_>) -> Result<Bytes, DecodeError> {
    let message = body.bytes()?;
    if message.len() > MAX_ROSTER_BYTES {
        return Err(DecodeError::TooLarge);
    }
    Ok(frame.slice_ref(message))
}

/// The payload of the extension that names the responder.
pub(super) fn write_responder(responder: Responder) -> Result<Vec<u8>, EncodeError> {
    let version = responder.stamp.version;
    let mut part = BodyWriter::part();
    part.value(&(
        responder.stamp.deployment.0.to_be_bytes(),
        version.epoch,
        version.rank,
        version.changes,
        responder.incarnation,
        responder.is_confirmed,
        responder.applied_drop.as_secs(),
    ))?;
    Ok(part.into_part())
}

pub(super) fn read_responder(payload: &[u8]) -> Result<Responder, DecodeError> {
    let mut part = BodyReader::new(payload);
    let stamp = Stamp {
        deployment: DeploymentId(u64::from_be_bytes(part.value()?)),
        version: RosterVersion {
            epoch: part.value()?,
            rank: part.value()?,
            changes: part.value()?,
        },
    };
    Ok(Responder {
        stamp,
        incarnation: part.value()?,
        is_confirmed: part.value()?,
        applied_drop: UnixTime::from_secs(part.value()?),
    })
}

/// Reads the extension that names the cluster of a requester.
pub(super) fn read_deployment(payload: &[u8]) -> Result<DeploymentId, DecodeError> {
    let bytes = BodyReader::new(payload).value()?;
    Ok(DeploymentId(u64::from_be_bytes(bytes)))
}
