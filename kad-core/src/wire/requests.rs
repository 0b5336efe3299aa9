//! Bodies of DHT requests.

use alloc::vec::Vec;

use crate::{
    Duration, FindValue, ID_BYTES, Key, Kind, MAX_OFFER_HOLDERS, MAX_RECORDS, NodeId, Offered, Request,
    StoreEntry, UnixTime, Want,
};
use bincode::{Decode, Encode};
use bytes::Bytes;

use super::body::{BodyReader, BodyWriter};
use super::records::{RecordBytes, SMALLEST_RECORD};
use super::{Codec, DecodeError, EncodeError, kind, summaries};

/// FIND_VALUE as encoded, independent of the core's type.
#[derive(Encode, Decode)]
struct FindValueBody {
    key: [u8; ID_BYTES],
    kind: u8,
    want: u8,
    min_seq: u64,
    after: Option<[u8; ID_BYTES]>,
}

const WANT_RECORD: u8 = 0;
const WANT_DIGEST: u8 = 1;

impl From<&FindValue> for FindValueBody {
    fn from(find: &FindValue) -> Self {
        Self {
            key: find.key.to_bytes(),
            kind: find.kind as u8,
            want: match find.want {
                Want::Record => WANT_RECORD,
                Want::Digest => WANT_DIGEST,
            },
            min_seq: find.min_seq,
            after: find.after.map(NodeId::to_bytes),
        }
    }
}

impl TryFrom<FindValueBody> for FindValue {
    type Error = DecodeError;

    fn try_from(body: FindValueBody) -> Result<Self, DecodeError> {
        Ok(Self {
            key: Key::from_bytes(body.key),
            kind: Kind::from_u8(body.kind).ok_or(DecodeError::UnknownValue("kind of record"))?,
            min_seq: body.min_seq,
            after: body.after.map(NodeId::from_bytes),
            want: match body.want {
                WANT_RECORD => Want::Record,
                WANT_DIGEST => Want::Digest,
                _ => return Err(DecodeError::UnknownValue("want")),
            },
        })
    }
}

pub(super) const fn kind(request: &Request) -> u8 {
    match request {
        Request::Ping => kind::PING,
        Request::FindNode { .. } => kind::FIND_NODE,
        Request::FindValue(_) => kind::FIND_VALUE,
        Request::Store { .. } => kind::STORE,
        Request::Offer { .. } => kind::OFFER,
        Request::Compare { .. } => kind::COMPARE,
        Request::Fetch { .. } => kind::FETCH,
    }
}

pub(super) fn write(body: &mut BodyWriter, now: UnixTime, request: &Request) -> Result<(), EncodeError> {
    match request {
        Request::Ping => Ok(()),
        Request::FindNode { target, .. } => body.value(&target.to_bytes()),
        Request::FindValue(find) => body.value(&FindValueBody::from(find)),
        Request::Store { entries } => write_store(body, now, entries),
        Request::Offer { entries } => write_offer(body, now, entries),
        Request::Compare { parts } => summaries::write_parts(body, parts),
        Request::Fetch { segment, marks } => {
            summaries::write_segment(body, *segment)?;
            summaries::write_marks(body, marks)
        }
    }
}

fn write_store(body: &mut BodyWriter, now: UnixTime, entries: &[StoreEntry]) -> Result<(), EncodeError> {
    if entries.len() > MAX_RECORDS {
        return Err(EncodeError::TooManyRecords);
    }
    body.count(entries.len())?;
    let mut bytes = RecordBytes::default();
    for StoreEntry { record, expected } in entries {
        let record = record.as_ref().map_err(|&error| EncodeError::NoRecord(error))?;
        bytes.write(body, now, record)?;
        body.value(expected)?;
    }
    Ok(())
}

/// Writes for each value its key, the requested lifetime of its replica in seconds, and its holders.
fn write_offer(body: &mut BodyWriter, now: UnixTime, entries: &[Offered]) -> Result<(), EncodeError> {
    if entries.len() > MAX_RECORDS {
        return Err(EncodeError::TooManyRecords);
    }
    body.count(entries.len())?;
    for Offered { key, expiry, holders } in entries {
        body.value(&key.to_bytes())?;
        body.value(&expiry.secs_since(now))?;
        let holders = &holders[..holders.len().min(MAX_OFFER_HOLDERS)];
        body.count(holders.len())?;
        holders
            .iter()
            .try_for_each(|holder| body.value(&holder.to_bytes()))?;
    }
    Ok(())
}

/// Limits the lifetime of replicas to that of the network's rules.
fn read_offer(codec: &Codec, now: UnixTime, body: &mut BodyReader<'_>) -> Result<Vec<Offered>, DecodeError> {
    let count = body.count("values", MAX_RECORDS, ID_BYTES + 2)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let key = Key::from_bytes(body.value()?);
        let lifetime = Duration::from_secs(body.value()?).min(codec.rules.max_lifetime);
        let expiry = now + lifetime;
        let count = body.count("holders", MAX_OFFER_HOLDERS, ID_BYTES)?;
        let mut holders = Vec::with_capacity(count);
        for _ in 0..count {
            holders.push(NodeId::from_bytes(body.value()?));
        }
        entries.push(Offered { key, expiry, holders });
    }
    Ok(entries)
}

pub(super) fn read(
    codec: &Codec,
    now: UnixTime,
    frame: &Bytes,
    kind: u8,
    body: &mut BodyReader<'_>,
) -> Result<Request, DecodeError> {
    match kind {
        kind::PING => Ok(Request::Ping),
        kind::FIND_NODE => {
            let target = Key::from_bytes(body.value()?);
            let peer_record = false; // An extension, read when the body ends.
            Ok(Request::FindNode { target, peer_record })
        }
        kind::FIND_VALUE => Ok(Request::FindValue(body.value::<FindValueBody>()?.try_into()?)),
        kind::STORE => {
            let entries = read_store(codec, now, frame, body)?;
            Ok(Request::Store { entries })
        }
        kind::OFFER => {
            let entries = read_offer(codec, now, body)?;
            Ok(Request::Offer { entries })
        }
        kind::COMPARE => {
            let parts = summaries::read_parts(body)?;
            Ok(Request::Compare { parts })
        }
        kind::FETCH => {
            let (segment, marks) = (summaries::read_segment(body)?, summaries::read_marks(body)?);
            Ok(Request::Fetch { segment, marks })
        }
        unknown => Err(DecodeError::UnknownKind(unknown)),
    }
}

fn read_store(
    codec: &Codec,
    now: UnixTime,
    frame: &Bytes,
    body: &mut BodyReader<'_>,
) -> Result<Vec<StoreEntry>, DecodeError> {
    let count = body.count("records", MAX_RECORDS, SMALLEST_RECORD + 1)?;
    let mut entries = Vec::with_capacity(count);
    let mut bytes = RecordBytes::default();
    for _ in 0..count {
        let record = bytes.read(codec, now, frame, body)?;
        let expected = body.value()?;
        entries.push(StoreEntry { record, expected });
    }
    Ok(entries)
}
