//! Bodies of DHT requests.

use super::body::{BodyReader, BodyWriter};
use super::records::{Context, MIN_RECORD_BYTES, RecordWriter};
use super::{DecodeError, EncodeError, calls, kind, rosters, summaries};
use crate::id::ID_BYTES;
use crate::protocol::message::{
    FindValue, MAX_OFFER_HOLDERS, MAX_RECORDS, Offered, Request, StoreEntry, Want,
};
use crate::protocol::summary::MAX_COMPARED;
use crate::{Duration, Key, Kind, NodeId, Subkey, UnixTime};

const WANT_RECORD: u8 = 0;
const WANT_DIGEST: u8 = 1;
const WANT_REPLICA: u8 = 2;

pub(super) const fn kind(request: &Request) -> u8 {
    match request {
        Request::Ping => kind::PING,
        Request::FindNode { .. } => kind::FIND_NODE,
        Request::FindValue(_) => kind::FIND_VALUE,
        Request::Store { .. } => kind::STORE,
        Request::Offer { .. } => kind::OFFER,
        Request::Compare { .. } => kind::COMPARE,
        Request::Fetch { .. } => kind::FETCH,
        Request::Space => kind::SPACE,
        Request::Forget { .. } => kind::FORGET,
        Request::Roster(_) => kind::ROSTER,
        Request::Call(_) => kind::CALL,
    }
}

pub(super) fn write(
    body: &mut BodyWriter,
    now: UnixTime,
    request: &Request,
) -> Result<(), EncodeError> {
    match request {
        Request::Ping | Request::Space => Ok(()),
        Request::Forget { id } => body.value(&id.to_bytes()),
        Request::FindNode { target, .. } => body.value(&target.to_bytes()),
        Request::Roster(message) => rosters::write_message(body, message),
        Request::Call(call) => calls::write_call(body, call),
        Request::FindValue(find) => write_find_value(body, find),
        Request::Store { entries, .. } => {
            let mut records = RecordWriter::new(now);
            body.list("records", MAX_RECORDS, entries, |body, entry| {
                let record = entry.record.as_ref();
                records.write(body, record.map_err(|&error| EncodeError::NoRecord(error))?)?;
                body.value(&entry.expected)
            })
        }
        Request::Offer { entries } => body.list("values", MAX_RECORDS, entries, |body, offered| {
            write_offered(body, now, offered)
        }),
        Request::Compare { parts } => {
            body.list("parts", MAX_COMPARED, parts, summaries::write_part)
        }
        Request::Fetch { segment, marks } => {
            summaries::write_segment(body, *segment)?;
            summaries::write_marks(body, MAX_RECORDS, marks)
        }
    }
}

pub(super) fn read(
    cx: &mut Context<'_>,
    kind: u8,
    body: &mut BodyReader<'_>,
) -> Result<Request, DecodeError> {
    Ok(match kind {
        kind::PING => Request::Ping,
        kind::FIND_NODE => Request::FindNode {
            target: Key::from_bytes(body.value()?),
            peer_record: false, // An extension, read when the body ends.
        },
        kind::FIND_VALUE => Request::FindValue(read_find_value(body)?),
        kind::STORE => {
            let count = body.count("records", MAX_RECORDS, MIN_RECORD_BYTES + 1)?;
            let entries = body.elements(count, |body| {
                let raw = cx.read_raw_record(body)?;
                let expected = body.value()?;
                Ok(StoreEntry::verify(raw, expected, &cx.codec.rules, cx.now))
            })?;
            Request::Store {
                entries,
                is_passed_on: false, // A flag of the header.
                deployment: None,    // An extension.
            }
        }
        kind::OFFER => {
            let count = body.count("values", MAX_RECORDS, ID_BYTES + 2)?;
            let entries = body.elements(count, |body| read_offered(cx, body))?;
            Request::Offer { entries }
        }
        kind::COMPARE => {
            let count = body.count("parts", MAX_COMPARED, summaries::SMALLEST_PART)?;
            let parts = body.elements(count, summaries::read_part)?;
            Request::Compare { parts }
        }
        kind::FETCH => Request::Fetch {
            segment: summaries::read_segment(body)?,
            marks: summaries::read_marks(body, MAX_RECORDS)?,
        },
        kind::SPACE => Request::Space,
        kind::FORGET => Request::Forget {
            id: NodeId::from_bytes(body.value()?),
        },
        kind::ROSTER => Request::Roster(rosters::read_message(cx.frame, body)?),
        kind::CALL => Request::Call(calls::read_call(cx.frame, body)?),
        unknown => return Err(DecodeError::UnknownKind(unknown)),
    })
}

fn write_find_value(body: &mut BodyWriter, find: &FindValue) -> Result<(), EncodeError> {
    let want = match find.want {
        Want::Record => WANT_RECORD,
        Want::Digest => WANT_DIGEST,
        Want::Replica => WANT_REPLICA,
    };
    let after = find.after.map(Subkey::to_bytes);
    body.value(&(
        find.key.to_bytes(),
        find.kind.to_u8(),
        want,
        find.min_version,
        after,
    ))
}

fn read_find_value(body: &mut BodyReader<'_>) -> Result<FindValue, DecodeError> {
    let (key, kind, want, min_version, after): (_, u8, u8, u64, Option<_>) = body.value()?;
    Ok(FindValue {
        key: Key::from_bytes(key),
        kind: Kind::from_u8(kind).ok_or(DecodeError::UnknownValue("kind of record"))?,
        min_version,
        after: after.map(Subkey::from_bytes),
        want: match want {
            WANT_RECORD => Want::Record,
            WANT_DIGEST => Want::Digest,
            WANT_REPLICA => Want::Replica,
            _ => return Err(DecodeError::UnknownValue("want")),
        },
        until: None,
    })
}

/// Writes the key of a value, the requested TTL of its replica in seconds, and its holders.
fn write_offered(
    body: &mut BodyWriter,
    now: UnixTime,
    offered: &Offered,
) -> Result<(), EncodeError> {
    body.value(&(offered.key.to_bytes(), offered.expiry.secs_since(now)))?;
    let holders = &offered.holders[..offered.holders.len().min(MAX_OFFER_HOLDERS)];
    body.list("holders", MAX_OFFER_HOLDERS, holders, |body, holder| {
        body.value(&holder.to_bytes())
    })
}

/// Limits the TTL of the replica to the longest that the network allows.
fn read_offered(cx: &Context<'_>, body: &mut BodyReader<'_>) -> Result<Offered, DecodeError> {
    let key = Key::from_bytes(body.value()?);
    let expiry = cx.now + Duration::from_secs(body.value()?).min(cx.codec.rules.max_ttl);
    let count = body.count("holders", MAX_OFFER_HOLDERS, ID_BYTES)?;
    let holders = body.elements(count, |body| body.value().map(NodeId::from_bytes))?;
    Ok(Offered {
        key,
        expiry,
        holders,
    })
}
