//! Bodies of DHT responses, and checks that they match the request.

use super::body::{BodyReader, BodyWriter};
use super::records::{Context, MIN_RECORD_BYTES, RecordWriter};
use super::{
    DecodeError, EncodeAddress, EncodeError, Scope, address, calls, contacts, kind, rosters,
    summaries,
};
use crate::id::ID_BYTES;
use crate::protocol::Coverage;
use crate::protocol::message::{
    FindValue, Found, MAX_MACHINES, MAX_PEER_RECORD_BYTES, MAX_RECORDS, Rejection, Request,
    Response, Space, Want,
};
use crate::protocol::summary::is_same_record;
use crate::record::RawRecord;
use crate::{Kind, NetworkKind, Record, RecordError, Subkey, UnixTime, Verdict};

const FOUND_RECORD: u8 = 0;
const FOUND_DIGEST: u8 = 1;

/// Smallest size of an encoded verdict.
const SMALLEST_VERDICT: usize = 2;

/// Writes a code and a detail: a version, an expiry, the reason of a refusal, or zero. All verdicts
/// have both fields, so that unknown ones can be skipped.
fn write_verdict(body: &mut BodyWriter, verdict: &Verdict) -> Result<(), EncodeError> {
    body.value::<(u8, u64)>(&match *verdict {
        Verdict::Stored => (0, 0),
        Verdict::Unchanged => (1, 0),
        Verdict::Stale { current } => (2, current),
        Verdict::Conflict { current } => (3, current),
        Verdict::Full => (4, 0),
        Verdict::Refused(RecordError::Invalid(_)) => (5, INVALID_FOR_ITS_TYPE),
        Verdict::Refused(error) => (5, to_number(&RECORD_ERRORS, &error).into()),
        Verdict::Failed => (6, 0),
        Verdict::NotNear => (7, 0),
        Verdict::RateLimited => (8, 0),
        Verdict::StoresNothing => (9, 0),
        Verdict::Wanted => (10, 0),
        Verdict::KeyFull => (11, 0),
        Verdict::Outlived { expiry } => (12, expiry.as_secs()),
        Verdict::Unchecked => (13, 0),
    })
}

fn read_verdict(body: &mut BodyReader<'_>) -> Result<Verdict, DecodeError> {
    Ok(match body.value::<(u8, u64)>()? {
        (0, _) => Verdict::Stored,
        (1, _) => Verdict::Unchanged,
        (2, current) => Verdict::Stale { current },
        (3, current) => Verdict::Conflict { current },
        (4, _) => Verdict::Full,
        (5, reason) => Verdict::Refused(from_number(&RECORD_ERRORS, reason)),
        (7, _) => Verdict::NotNear,
        (8, _) => Verdict::RateLimited,
        (9, _) => Verdict::StoresNothing,
        (10, _) => Verdict::Wanted,
        (11, _) => Verdict::KeyFull,
        (12, expiry) => Verdict::Outlived {
            expiry: UnixTime::from_secs(expiry),
        },
        (13, _) => Verdict::Unchecked,
        // Also for the verdicts of later versions: it acknowledges nothing.
        _ => Verdict::Failed,
    })
}

/// Reasons of refused records by number. Unknown ones are encoded and decoded as the first.
const RECORD_ERRORS: [RecordError; 13] = [
    RecordError::Malformed,
    RecordError::UnknownVersion,
    RecordError::UnknownKind,
    RecordError::TooLarge,
    RecordError::WrongKey,
    RecordError::BadSignature,
    RecordError::Expired,
    RecordError::BadTtl,
    RecordError::FromTheFuture,
    RecordError::Denied,
    RecordError::Postponed,
    RecordError::Invalid(""),
    RecordError::NotACluster,
];

/// The number of [`RecordError::Invalid`], whatever its reason.
const INVALID_FOR_ITS_TYPE: u64 = 11;

/// Rejections by number, with the same rule.
const REJECTIONS: [Rejection; 6] = [
    Rejection::Unsupported,
    Rejection::Busy,
    Rejection::Malformed,
    Rejection::ClientMode,
    Rejection::StoresNothing,
    Rejection::OtherCluster,
];

fn to_number<T: PartialEq>(all: &[T], value: &T) -> u8 {
    all.iter().position(|one| one == value).unwrap_or_default() as u8
}

fn from_number<T: Copy>(all: &[T], number: u64) -> T {
    let index = usize::try_from(number).unwrap_or_default();
    *all.get(index).unwrap_or(&all[0])
}

pub(super) const fn kind<A>(response: &Response<A>) -> u8 {
    match response {
        Response::Pong { .. } => kind::PONG,
        Response::Nodes { .. } => kind::NODES,
        Response::Values { .. } => kind::VALUES,
        Response::Stored { .. } => kind::STORED,
        Response::Compared { .. } => kind::COMPARED,
        Response::Fetched { .. } => kind::FETCHED,
        Response::Space(_) => kind::FREE_SPACE,
        Response::Roster { .. } => kind::ROSTER_ANSWER,
        Response::Called { .. } => kind::CALLED,
        Response::Rejected(_) => kind::REJECTED,
    }
}

pub(super) fn write<A: EncodeAddress>(
    body: &mut BodyWriter,
    now: UnixTime,
    response: &Response<A>,
) -> Result<(), EncodeError> {
    // A record may have expired since it was read from the store.
    let is_live = |record: &Record| record.expiry() > now;
    let mut writer = RecordWriter::new(now);

    match response {
        Response::Pong { unix, observed, .. } => {
            body.value(&unix.as_secs())?;
            address::write(body, observed)
        }
        Response::Nodes { closer, .. } => contacts::write(body, closer),
        Response::Values {
            found,
            next,
            closer,
            ..
        } => {
            let is_expired =
                |found: &Found| matches!(found, Found::Record(record) if !is_live(record));
            let found = found.iter().filter(|found| !is_expired(found));
            body.list("records", MAX_RECORDS, found, |body, found| match found {
                Found::Record(record) => {
                    body.value(&FOUND_RECORD)?;
                    writer.write(body, record)
                }
                Found::Digest { version, digest } => body.value(&(FOUND_DIGEST, *version, *digest)),
            })?;

            body.value(&next.map(Subkey::to_bytes))?;
            contacts::write(body, closer)
        }
        Response::Stored {
            verdicts, closer, ..
        } => {
            body.list("verdicts", MAX_RECORDS, verdicts, write_verdict)?;
            contacts::write(body, closer)
        }
        Response::Compared { differences, .. } => summaries::write_differences(body, differences),
        Response::Fetched { records } => {
            let records = records.iter().filter(|record| is_live(record));
            body.list("records", MAX_RECORDS, records, |body, record| {
                writer.write(body, record)
            })
        }
        Response::Space(space) => body.value(&(space.free, space.storing_nodes)),
        Response::Roster { message, machines } => {
            rosters::write_message(body, message)?;
            contacts::write_up_to(MAX_MACHINES, body, machines)
        }
        Response::Called { answer, closer } => {
            calls::write_answer(body, answer)?;
            contacts::write(body, closer)
        }
        Response::Rejected(rejection) => body.value(&to_number(&REJECTIONS, rejection)),
    }
}

/// The peer record in a response, unless it has expired.
pub(super) fn peer_record<A>(
    now: UnixTime,
    response: &Response<A>,
) -> Result<Option<&[u8]>, EncodeError> {
    let Response::Nodes {
        peer_record: Some(peer_record),
        ..
    } = response
    else {
        return Ok(None);
    };
    match peer_record.as_bytes().len() {
        ..=MAX_PEER_RECORD_BYTES => {
            Ok((peer_record.expiry() > now).then_some(peer_record.as_bytes()))
        }
        _ => Err(EncodeError::TooManyRecordBytes),
    }
}

/// Reads the peer record of the requested id; `None` if it was not requested.
pub(super) fn read_peer_record(
    cx: &Context<'_>,
    bytes: &[u8],
    request: &Request,
) -> Result<Option<Record>, DecodeError> {
    let Request::FindNode {
        target,
        peer_record: true,
    } = *request
    else {
        return Ok(None);
    };
    if bytes.len() > MAX_PEER_RECORD_BYTES {
        return Err(DecodeError::TooManyRecordBytes);
    }
    // Signed records contain their expiry.
    let raw = RawRecord::parse(cx.frame.slice_ref(bytes), cx.now);
    if raw.as_ref().is_ok_and(|raw| raw.kind() != Kind::Signed) {
        return Err(DecodeError::WrongRecordKind);
    }
    let peer_record = match raw.and_then(|raw| Record::verify(raw, &cx.codec.rules, cx.now)) {
        Err(error) if counts_as_absent(error) => return Ok(None),
        verified => verified.map_err(DecodeError::Record)?,
    };
    if peer_record.key() == target {
        Ok(Some(peer_record))
    } else {
        Err(DecodeError::Record(RecordError::WrongKey))
    }
}

pub(super) fn read<A: EncodeAddress>(
    cx: &mut Context<'_>,
    kind: u8,
    body: &mut BodyReader<'_>,
    request: &Request,
) -> Result<Response<A>, DecodeError> {
    match (kind, request) {
        (kind::PONG, Request::Ping) => {
            let unix = UnixTime::from_secs(body.value()?);
            // The observed address may be private; it is never dialled.
            let observed = address::read(body, Scope::Any)?.ok_or(DecodeError::BadAddress)?;
            let version = None; // An extension, read when the body ends.
            Ok(Response::Pong {
                unix,
                observed,
                version,
                // Placeholders: the real values of these two fields come from the header flags.
                network_kind: NetworkKind::Open,
                is_kind_guessed: false,
                stores: true,
            })
        }
        (kind::NODES, Request::FindNode { .. }) => {
            let closer = contacts::read(cx.codec, body)?;
            let peer_record = None; // An extension, read when the body ends.
            Ok(Response::Nodes {
                closer,
                peer_record,
                stores: true,
            })
        }
        (kind::VALUES, Request::FindValue(request)) => read_values(cx, body, request),
        (kind::STORED, Request::Store { entries, .. }) => read_stored(cx, body, entries.len()),
        (kind::STORED, Request::Offer { entries }) => read_stored(cx, body, entries.len()),
        (kind::COMPARED, Request::Compare { parts }) => {
            let differences = summaries::read_differences(body, parts.len())?;
            Ok(Response::Compared {
                differences,
                responder: None,
            })
        }
        (kind::FETCHED, Request::Fetch { segment, marks }) => {
            let count = body.count("records", marks.len().min(MAX_RECORDS), MIN_RECORD_BYTES)?;
            // Records that do not verify, for example because clocks differ, are skipped.
            let verified = body
                .elements(count, |body| cx.read_record(body))?
                .into_iter()
                .flatten();

            let is_requested = |record: &Record| {
                let mark = record.mark();
                segment.contains(record) && marks.iter().any(|asked| is_same_record(*asked, mark))
            };
            let records = verified.filter(is_requested).collect();
            Ok(Response::Fetched { records })
        }
        (kind::FREE_SPACE, Request::Space | Request::Forget { .. }) => {
            let (free, storing_nodes) = body.value()?;
            Ok(Response::Space(Space {
                free,
                storing_nodes,
            }))
        }
        (kind::ROSTER_ANSWER, Request::Roster(_)) => Ok(Response::Roster {
            message: rosters::read_message(cx.frame, body)?,
            machines: contacts::read_up_to(MAX_MACHINES, cx.codec, body)?,
        }),
        (kind::CALLED, Request::Call(_)) => Ok(Response::Called {
            answer: calls::read_answer(cx.frame, body)?,
            closer: contacts::read(cx.codec, body)?,
        }),
        (kind::REJECTED, _) => read_rejection(body).map(Response::Rejected),
        (
            known @ (kind::PONG..=kind::FETCHED
            | kind::FREE_SPACE
            | kind::CALLED
            | kind::ROSTER_ANSWER),
            _,
        ) => Err(DecodeError::UnexpectedResponse(known)),
        (unknown, _) => Err(DecodeError::UnknownKind(unknown)),
    }
}

pub(super) fn read_rejection(body: &mut BodyReader<'_>) -> Result<Rejection, DecodeError> {
    let number = body.value::<u8>()?;
    Ok(from_number(&REJECTIONS, number.into()))
}

fn read_stored<A: EncodeAddress>(
    cx: &Context<'_>,
    body: &mut BodyReader<'_>,
    entries: usize,
) -> Result<Response<A>, DecodeError> {
    if body.count("verdicts", MAX_RECORDS, SMALLEST_VERDICT)? != entries {
        return Err(DecodeError::WrongVerdicts);
    }
    let verdicts = body.elements(entries, read_verdict)?;
    let closer = contacts::read(cx.codec, body)?;
    Ok(Response::Stored {
        verdicts,
        closer,
        responder: None,
    })
}

fn read_values<A: EncodeAddress>(
    cx: &mut Context<'_>,
    body: &mut BodyReader<'_>,
    request: &FindValue,
) -> Result<Response<A>, DecodeError> {
    let max = if request.kind.has_subkeys() {
        MAX_RECORDS
    } else {
        1
    };
    let count = body.count("records", max, 1 + MIN_RECORD_BYTES)?;

    let mut last = None;
    let found = body.elements(count, |body| match (body.value::<u8>()?, request.want) {
        (FOUND_RECORD, Want::Record | Want::Replica) => {
            let record = match cx.read_record(body)? {
                // Skip the invalid record instead of failing the response. All holders may have the
                // same invalid record, and it must not hide the other subkeys.
                Err(error) if counts_as_absent(error) || request.kind.has_subkeys() => {
                    return Ok(None);
                }
                verified => verified.map_err(DecodeError::Record)?,
            };
            check_requested(&record, request)?;

            // Subkeys must be in strictly ascending page order, which also rules out duplicates.
            if record.kind().has_subkeys() {
                let position = request.page_position(record.subkey());
                if last.replace(position).is_some_and(|last| position <= last) {
                    return Err(DecodeError::WrongPage);
                }
            }
            Ok(Some(Found::Record(record)))
        }
        (FOUND_DIGEST, Want::Digest) => {
            let (version, digest) = body.value()?;
            if version < request.min_version && request.kind == Kind::Signed {
                return Err(DecodeError::OldVersion);
            }
            Ok(Some(Found::Digest { version, digest }))
        }
        (FOUND_RECORD | FOUND_DIGEST, _) => Err(DecodeError::WrongForm),
        _ => Err(DecodeError::UnknownValue("form of record")),
    })?;
    let found = found.into_iter().flatten().collect();

    let next = body
        .value::<Option<[u8; ID_BYTES]>>()?
        .map(Subkey::from_bytes);
    // Paging wraps around the subkey space. The cursor must advance, and must not pass the point at
    // which paging began.
    if let Some(next) = next
        && (request.after == Some(next)
            || last.is_some_and(|last| request.page_position(next) < last))
    {
        return Err(DecodeError::WrongPage);
    }

    let closer = contacts::read(cx.codec, body)?;
    Ok(Response::Values {
        found,
        next,
        // The coverage that the peer reported is in the header, and is applied later.
        coverage: if cx.has_wrong_clock {
            Coverage::WrongClock
        } else {
            Coverage::Full
        },
        closer,
        responder: None,
    })
}

/// Whether an honest peer with another clock, or of a later release, may send a record with this
/// error.
const fn counts_as_absent(error: RecordError) -> bool {
    matches!(
        error,
        RecordError::Expired
            | RecordError::FromTheFuture
            | RecordError::UnknownVersion
            | RecordError::UnknownKind
    )
}

/// Checks that a valid record is the requested one.
fn check_requested(record: &Record, request: &FindValue) -> Result<(), DecodeError> {
    if record.kind() != request.kind {
        return Err(DecodeError::WrongRecordKind);
    }
    if record.key() != request.key {
        return Err(DecodeError::Record(RecordError::WrongKey));
    }
    if record.kind() == Kind::Signed && record.version() < request.min_version {
        return Err(DecodeError::OldVersion);
    }
    Ok(())
}
