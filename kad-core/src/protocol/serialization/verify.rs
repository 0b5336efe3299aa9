//! Verifies deserialized messages: their records, and the limits that the codec would enforce.

use alloc::vec::Vec;
use core::fmt;

use crate::protocol::call::{CallAnswer, MAX_CALL_BYTES, MAX_PROTOCOL};
use crate::protocol::message::{
    Coverage, Found, MAX_CLOSER, MAX_MACHINES, MAX_OFFER_HOLDERS, MAX_PEER_RECORD_BYTES,
    MAX_RECORD_BYTES, MAX_RECORDS, MAX_ROSTER_BYTES, Request, Response, StoreEntry,
    parse_software_version,
};
use crate::protocol::summary::{Difference, MAX_COMPARED, MAX_LISTED, MAX_MARKS};
use crate::record::RawRecord;
use crate::{Kind, Record, Rules, UnixTime};

/// A deserialized message exceeds a limit of the protocol. Answer such a request with
/// [`Rejection::Malformed`](crate::protocol::Rejection::Malformed), and pass
/// [`Failure::Malformed`](crate::protocol::Failure::Malformed) for such a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidMessage {
    what: &'static str,
    max: usize,
}

impl fmt::Display for InvalidMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the message has more than {} {}", self.max, self.what)
    }
}

impl core::error::Error for InvalidMessage {}

const fn check(what: &'static str, count: usize, max: usize) -> Result<(), InvalidMessage> {
    if count > max {
        return Err(InvalidMessage { what, max });
    }
    Ok(())
}

fn check_bytes<'a>(records: impl Iterator<Item = &'a RawRecord>) -> Result<(), InvalidMessage> {
    let bytes = records.map(|record| record.as_bytes().len()).sum();
    check("bytes of records", bytes, MAX_RECORD_BYTES)
}

/// Limits the expiry of an immutable value, as the sender's clock may be ahead.
fn with_valid_expiry(raw: &RawRecord, rules: &Rules, now: UnixTime) -> RawRecord {
    if raw.kind() != Kind::Immutable {
        return raw.clone();
    }
    raw.with_expiry(raw.expiry().min(now + rules.max_ttl))
}

impl Request<RawRecord> {
    /// Verifies a deserialized request. An invalid record fails only its own entry of a STORE.
    ///
    /// # Errors
    /// If the request exceeds a limit of the protocol.
    pub fn verify(self, rules: &Rules, now: UnixTime) -> Result<Request, InvalidMessage> {
        Ok(match self {
            Self::Ping => Request::Ping,
            Self::FindNode {
                target,
                peer_record,
            } => Request::FindNode {
                target,
                peer_record,
            },
            Self::FindValue(query) => Request::FindValue(query),
            Self::Store {
                entries,
                is_passed_on,
                deployment,
            } => {
                check("records", entries.len(), MAX_RECORDS)?;
                check_bytes(entries.iter().flat_map(|entry| &entry.record))?;

                let verify = |entry: StoreEntry<RawRecord>| {
                    let raw = entry.record.map(|raw| with_valid_expiry(&raw, rules, now));
                    StoreEntry::verify(raw, entry.expected, rules, now)
                };
                let entries = entries.into_iter().map(verify).collect();
                Request::Store {
                    entries,
                    is_passed_on,
                    deployment,
                }
            }
            Self::Offer { mut entries } => {
                check("values", entries.len(), MAX_RECORDS)?;
                for offered in &mut entries {
                    check("holders", offered.holders.len(), MAX_OFFER_HOLDERS)?;
                    offered.expiry = offered.expiry.min(now + rules.max_ttl);
                }
                Request::Offer { entries }
            }
            Self::Compare { parts } => {
                check("parts", parts.len(), MAX_COMPARED)?;
                Request::Compare { parts }
            }
            Self::Fetch { segment, marks } => {
                check("marks", marks.len(), MAX_RECORDS)?;
                Request::Fetch { segment, marks }
            }
            Self::Space => Request::Space,
            Self::Forget { id } => Request::Forget { id },
            Self::Roster(message) => {
                check("bytes about the roster", message.len(), MAX_ROSTER_BYTES)?;
                Request::Roster(message)
            }
            Self::Call(call) => {
                check(
                    "bytes in a protocol name",
                    call.protocol.len(),
                    MAX_PROTOCOL,
                )?;
                check("bytes of payload", call.payload.len(), MAX_CALL_BYTES)?;
                Request::Call(call)
            }
        })
    }
}

impl<A> Response<A, RawRecord> {
    /// Verifies a deserialized response, and leaves out its invalid records. The state machine
    /// checks that the response matches its request.
    ///
    /// # Errors
    /// If the response exceeds a limit of the protocol.
    pub fn verify(mut self, rules: &Rules, now: UnixTime) -> Result<Response<A>, InvalidMessage> {
        let contacts = self.contacts_mut().map_or(0, |contacts| contacts.len());
        let is_roster = matches!(self, Self::Roster { .. });
        let max_contacts = if is_roster { MAX_MACHINES } else { MAX_CLOSER };
        check("contacts", contacts, max_contacts)?;

        let verify =
            |raw: RawRecord| Record::verify(with_valid_expiry(&raw, rules, now), rules, now).ok();

        Ok(match self {
            Self::Pong {
                unix,
                observed,
                version,
                network_kind,
                is_kind_guessed,
                stores,
            } => {
                let version =
                    version.filter(|version| parse_software_version(version.as_bytes()).is_some());
                Response::Pong {
                    unix,
                    observed,
                    version,
                    network_kind,
                    is_kind_guessed,
                    stores,
                }
            }
            Self::Nodes {
                closer,
                peer_record,
                stores,
            } => {
                let bytes = peer_record.as_ref().map_or(0, |raw| raw.as_bytes().len());
                check("bytes in a peer record", bytes, MAX_PEER_RECORD_BYTES)?;
                let peer_record = peer_record.and_then(verify);
                Response::Nodes {
                    closer,
                    peer_record,
                    stores,
                }
            }
            Self::Values {
                found,
                next,
                mut coverage,
                closer,
                responder,
            } => {
                check("records", found.len(), MAX_RECORDS)?;
                check_bytes(found.iter().filter_map(|found| match found {
                    Found::Record(raw) => Some(raw),
                    Found::Digest { .. } => None,
                }))?;

                // Drop invalid records. If a record's timestamps show that the clocks disagree,
                // note that in `coverage`, so that the reader does not conclude that the record is
                // absent.
                let found = found.into_iter().filter_map(|found| match found {
                    Found::Record(raw) => {
                        let record =
                            Record::verify(with_valid_expiry(&raw, rules, now), rules, now);
                        if record
                            .as_ref()
                            .is_err_and(|&error| raw.shows_wrong_clock(error, now))
                        {
                            coverage = Coverage::WrongClock;
                        }
                        record.ok().map(Found::Record)
                    }
                    Found::Digest { version, digest } => Some(Found::Digest { version, digest }),
                });

                Response::Values {
                    found: found.collect(),
                    next,
                    coverage,
                    closer,
                    responder,
                }
            }
            Self::Stored {
                verdicts,
                closer,
                responder,
            } => {
                check("verdicts", verdicts.len(), MAX_RECORDS)?;
                Response::Stored {
                    verdicts,
                    closer,
                    responder,
                }
            }
            Self::Compared {
                differences,
                responder,
            } => {
                check_differences(&differences)?;
                Response::Compared {
                    differences,
                    responder,
                }
            }
            Self::Fetched { records } => {
                check("records", records.len(), MAX_RECORDS)?;
                check_bytes(records.iter())?;
                let records: Vec<_> = records.into_iter().filter_map(verify).collect();
                Response::Fetched { records }
            }
            Self::Space(space) => Response::Space(space),
            Self::Roster { message, machines } => {
                check("bytes about the roster", message.len(), MAX_ROSTER_BYTES)?;
                Response::Roster { message, machines }
            }
            Self::Called { answer, closer } => {
                if let CallAnswer::Payload(payload) = &answer {
                    check("bytes of payload", payload.len(), MAX_CALL_BYTES)?;
                }
                Response::Called { answer, closer }
            }
            Self::Rejected(reason) => Response::Rejected(reason),
        })
    }
}

fn check_differences(differences: &[Difference]) -> Result<(), InvalidMessage> {
    check("differences", differences.len(), MAX_COMPARED)?;
    let mut total = 0;
    for difference in differences {
        if let Difference::Listed(marks) = difference {
            check("marks in a list", marks.len(), MAX_LISTED)?;
            total += marks.len();
        }
    }
    check("marks", total, MAX_MARKS)
}
