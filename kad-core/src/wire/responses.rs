//! Bodies of DHT answers, and checks that they match the request.

use alloc::vec::Vec;

use crate::{
    FindValue, Found, ID_BYTES, Kind, MAX_PEER_RECORD_BYTES, MAX_RECORDS, NodeId, RawRecord, Record,
    RecordError, Rejection, Request, Response, Segment, UnixTime, Verdict, Want,
};
use bincode::{Decode, Encode};
use bytes::Bytes;

use super::body::{BodyReader, BodyWriter};
use super::records::{RecordBytes, SMALLEST_RECORD};
use super::{Codec, DecodeError, EncodeAddress, EncodeError, Scope, address, contacts, kind, summaries};

const FOUND_RECORD: u8 = 0;
const FOUND_DIGEST: u8 = 1;

#[derive(Encode, Decode)]
struct DigestBody {
    seq: u64,
    digest: [u8; ID_BYTES],
}

/// All verdicts have the same fields, so that unknown ones can be skipped.
#[derive(Encode, Decode)]
struct VerdictBody {
    code: u8,
    /// Current version (stale, conflict), reason (refused), or zero.
    detail: u64,
}

/// Smallest size of an encoded verdict.
const SMALLEST_VERDICT: usize = 2;

impl From<&Verdict> for VerdictBody {
    fn from(verdict: &Verdict) -> Self {
        let (code, detail) = match *verdict {
            Verdict::Stored => (0, 0),
            Verdict::Unchanged => (1, 0),
            Verdict::Stale { current } => (2, current),
            Verdict::Conflict { current } => (3, current),
            Verdict::Full => (4, 0),
            Verdict::Refused(error) => (5, to_number(&RECORD_ERRORS, &error).into()),
            Verdict::NotNear => (7, 0),
            Verdict::RateLimited => (8, 0),
            Verdict::StoresNothing => (9, 0),
            Verdict::Wanted => (10, 0),
            // A verdict that is newer than this codec. Failed is safe, as it acknowledges nothing.
            _ => (6, 0),
        };
        Self { code, detail }
    }
}

impl From<VerdictBody> for Verdict {
    fn from(VerdictBody { code, detail }: VerdictBody) -> Self {
        match code {
            0 => Self::Stored,
            1 => Self::Unchanged,
            2 => Self::Stale { current: detail },
            3 => Self::Conflict { current: detail },
            4 => Self::Full,
            5 => Self::Refused(from_number(&RECORD_ERRORS, detail)),
            7 => Self::NotNear,
            8 => Self::RateLimited,
            9 => Self::StoresNothing,
            10 => Self::Wanted,
            _ => Self::Failed,
        }
    }
}

/// Reasons of refused records by number. Unknown ones are encoded and decoded as the first.
const RECORD_ERRORS: [RecordError; 10] = [
    RecordError::Malformed,
    RecordError::UnknownVersion,
    RecordError::UnknownKind,
    RecordError::TooLarge,
    RecordError::WrongKey,
    RecordError::BadSignature,
    RecordError::Expired,
    RecordError::BadLifetime,
    RecordError::FromTheFuture,
    RecordError::Denied,
];

/// Rejections by number, with the same rule.
const REJECTIONS: [Rejection; 5] = [
    Rejection::Unsupported,
    Rejection::Busy,
    Rejection::Malformed,
    Rejection::ClientMode,
    Rejection::StoresNothing,
];

fn to_number<T: PartialEq>(all: &[T], value: &T) -> u8 {
    all.iter().position(|one| one == value).unwrap_or_default() as u8
}

fn from_number<T: Copy>(all: &[T], number: u64) -> T {
    let place = usize::try_from(number).unwrap_or_default();
    *all.get(place).unwrap_or(&all[0])
}

pub(super) const fn kind<A>(response: &Response<A>) -> u8 {
    match response {
        Response::Pong { .. } => kind::PONG,
        Response::Nodes { .. } => kind::NODES,
        Response::Values { .. } => kind::VALUES,
        Response::Stored { .. } => kind::STORED,
        Response::Compared { .. } => kind::COMPARED,
        Response::Fetched { .. } => kind::FETCHED,
        Response::Rejected(_) => kind::REJECTED,
    }
}

pub(super) fn write<A: EncodeAddress>(
    body: &mut BodyWriter,
    now: UnixTime,
    response: &Response<A>,
) -> Result<(), EncodeError> {
    match response {
        Response::Pong { unix, observed } => {
            body.value(&unix.as_secs())?;
            address::write(body, observed)
        }
        Response::Nodes { closer, .. } => contacts::write(body, closer),
        Response::Values { found, next, closer } => {
            write_found(body, now, found)?;
            body.value(&next.map(NodeId::to_bytes))?;
            contacts::write(body, closer)
        }
        Response::Stored { verdicts, closer } => {
            if verdicts.len() > MAX_RECORDS {
                return Err(EncodeError::TooManyRecords);
            }
            body.count(verdicts.len())?;
            for verdict in verdicts {
                body.value(&VerdictBody::from(verdict))?;
            }
            contacts::write(body, closer)
        }
        Response::Compared { differences } => summaries::write_differences(body, differences),
        Response::Fetched { records } => write_fetched(body, now, records),
        Response::Rejected(rejection) => body.value(&to_number(&REJECTIONS, rejection)),
    }
}

/// The peer record in an answer, unless it has expired.
pub(super) fn peer_record<A>(now: UnixTime, response: &Response<A>) -> Result<Option<&[u8]>, EncodeError> {
    let Response::Nodes {
        peer_record: Some(peer_record),
        ..
    } = response
    else {
        return Ok(None);
    };
    match peer_record.as_bytes().len() {
        ..=MAX_PEER_RECORD_BYTES => Ok((peer_record.expiry() > now).then_some(peer_record.as_bytes())),
        _ => Err(EncodeError::TooManyRecordBytes),
    }
}

/// Reads the peer record of the requested id; `None` if it was not requested.
pub(super) fn read_peer_record(
    codec: &Codec,
    now: UnixTime,
    bytes: Bytes,
    asked: &Request,
) -> Result<Option<Record>, DecodeError> {
    let Request::FindNode {
        target,
        peer_record: true,
    } = *asked
    else {
        return Ok(None);
    };
    if bytes.len() > MAX_PEER_RECORD_BYTES {
        return Err(DecodeError::TooManyRecordBytes);
    }
    // Signed records contain their expiry.
    let raw = RawRecord::parse(bytes, now).map_err(DecodeError::Record)?;
    if raw.kind() != Kind::Mutable {
        return Err(DecodeError::WrongRecordKind);
    }
    let peer_record = Record::verify(raw, codec.rules(), now).map_err(DecodeError::Record)?;
    match peer_record.key() == target {
        true => Ok(Some(peer_record)),
        false => Err(DecodeError::Record(RecordError::WrongKey)),
    }
}

fn write_fetched(body: &mut BodyWriter, now: UnixTime, records: &[Record]) -> Result<(), EncodeError> {
    let alive = |record: &&Record| record.expiry() > now;
    let count = records.iter().filter(alive).count();
    if count > MAX_RECORDS {
        return Err(EncodeError::TooManyRecords);
    }
    body.count(count)?;
    let mut bytes = RecordBytes::default();
    records
        .iter()
        .filter(alive)
        .try_for_each(|record| bytes.write(body, now, record))
}

fn write_found(body: &mut BodyWriter, now: UnixTime, found: &[Found]) -> Result<(), EncodeError> {
    // A record may have expired since it was read from the store. The recipient would treat it as invalid.
    let alive = |found: &&Found| match found {
        Found::Record(record) => record.expiry() > now,
        Found::Digest { .. } => true,
    };
    let count = found.iter().filter(alive).count();
    if count > MAX_RECORDS {
        return Err(EncodeError::TooManyRecords);
    }
    body.count(count)?;
    let mut bytes = RecordBytes::default();
    for found in found.iter().filter(alive) {
        match found {
            Found::Record(record) => {
                body.value(&FOUND_RECORD)?;
                bytes.write(body, now, record)?;
            }
            &Found::Digest { seq, digest } => {
                body.value(&FOUND_DIGEST)?;
                body.value(&DigestBody { seq, digest })?;
            }
        }
    }
    Ok(())
}

pub(super) fn read<A: EncodeAddress>(
    codec: &Codec,
    now: UnixTime,
    frame: &Bytes,
    kind: u8,
    body: &mut BodyReader<'_>,
    asked: &Request,
) -> Result<Response<A>, DecodeError> {
    match (kind, asked) {
        (kind::PONG, Request::Ping) => {
            let unix = UnixTime::from_secs(body.value()?);
            // The observed address may be private; it is never dialled.
            let observed = address::read(body, Scope::Any)?.ok_or(DecodeError::BadAddress)?;
            Ok(Response::Pong { unix, observed })
        }
        (kind::NODES, Request::FindNode { .. }) => {
            let closer = contacts::read(codec, body)?;
            let peer_record = None; // An extension, read when the body ends.
            Ok(Response::Nodes { closer, peer_record })
        }
        (kind::VALUES, Request::FindValue(asked)) => read_values(codec, now, frame, body, asked),
        (kind::STORED, Request::Store { .. } | Request::Offer { .. }) => {
            let asked = match asked {
                Request::Store { entries } => entries.len(),
                Request::Offer { entries } => entries.len(),
                _ => 0,
            };
            let count = body.count("verdicts", MAX_RECORDS, SMALLEST_VERDICT)?;
            if count != asked {
                return Err(DecodeError::WrongVerdicts);
            }
            let mut verdicts = Vec::with_capacity(count);
            for _ in 0..count {
                verdicts.push(body.value::<VerdictBody>()?.into());
            }
            let closer = contacts::read(codec, body)?;
            Ok(Response::Stored { verdicts, closer })
        }
        (kind::COMPARED, Request::Compare { parts }) => {
            let differences = summaries::read_differences(body, parts.len())?;
            Ok(Response::Compared { differences })
        }
        (kind::FETCHED, Request::Fetch { segment, marks }) => {
            let records = read_fetched(codec, now, frame, body, (*segment, marks))?;
            Ok(Response::Fetched { records })
        }
        (kind::REJECTED, _) => {
            let number = body.value::<u8>()?;
            Ok(Response::Rejected(from_number(&REJECTIONS, number.into())))
        }
        (known @ kind::PONG..=kind::FETCHED, _) => Err(DecodeError::UnexpectedAnswer(known)),
        (unknown, _) => Err(DecodeError::UnknownKind(unknown)),
    }
}

/// Reads the requested records. A record that does not verify, for example because clocks differ, is skipped.
fn read_fetched(
    codec: &Codec,
    now: UnixTime,
    frame: &Bytes,
    body: &mut BodyReader<'_>,
    (segment, marks): (Segment, &[u128]),
) -> Result<Vec<Record>, DecodeError> {
    let count = body.count("records", marks.len().min(MAX_RECORDS), SMALLEST_RECORD)?;
    let mut records = Vec::with_capacity(count);
    let mut bytes = RecordBytes::default();
    for _ in 0..count {
        if let Ok(record) = bytes.read(codec, now, frame, body)?
            && segment.contains(&record)
            && marks.contains(&record.as_raw().mark())
        {
            records.push(record);
        }
    }
    Ok(records)
}

fn read_values<A: EncodeAddress>(
    codec: &Codec,
    now: UnixTime,
    frame: &Bytes,
    body: &mut BodyReader<'_>,
    asked: &FindValue,
) -> Result<Response<A>, DecodeError> {
    let most = match asked.kind {
        Kind::Provider => MAX_RECORDS,
        Kind::Immutable | Kind::Mutable => 1,
    };
    let count = body.count("records", most, 1 + SMALLEST_RECORD)?;
    let mut found = Vec::with_capacity(count);
    let mut bytes = RecordBytes::default();
    let mut last = None;
    for _ in 0..count {
        found.push(match (body.value::<u8>()?, asked.want) {
            (FOUND_RECORD, Want::Record) => {
                let record = bytes
                    .read(codec, now, frame, body)?
                    .map_err(DecodeError::Record)?;
                check_asked(&record, asked)?;
                if record.kind() == Kind::Provider {
                    let turn = asked.page_position(record.slot().provider);
                    if last.replace(turn).is_some_and(|last| turn <= last) {
                        return Err(DecodeError::WrongPage);
                    }
                }
                Found::Record(record)
            }
            (FOUND_DIGEST, Want::Digest) => {
                let DigestBody { seq, digest } = body.value()?;
                if seq < asked.min_seq && asked.kind == Kind::Mutable {
                    return Err(DecodeError::OldVersion);
                }
                Found::Digest { seq, digest }
            }
            (FOUND_RECORD | FOUND_DIGEST, _) => return Err(DecodeError::WrongForm),
            _ => return Err(DecodeError::UnknownValue("form of record")),
        });
    }
    let next = body.value::<Option<[u8; ID_BYTES]>>()?.map(NodeId::from_bytes);
    // The next page must not pass the point at which paging began.
    if let Some(next) = next
        && (asked.after == Some(next) || last.is_some_and(|last| asked.page_position(next) < last))
    {
        return Err(DecodeError::WrongPage);
    }
    let closer = contacts::read(codec, body)?;
    Ok(Response::Values { found, next, closer })
}

/// Checks that a valid record is the requested one.
fn check_asked(record: &Record, asked: &FindValue) -> Result<(), DecodeError> {
    if record.kind() != asked.kind {
        return Err(DecodeError::WrongRecordKind);
    }
    if record.key() != asked.key {
        return Err(DecodeError::Record(RecordError::WrongKey));
    }
    if record.kind() == Kind::Mutable && record.seq() < asked.min_seq {
        return Err(DecodeError::OldVersion);
    }
    Ok(())
}
