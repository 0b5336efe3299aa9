//! Shortens a response until it fits into a datagram.
//!
//! | left out | how the requester gets it |
//! |---|---|
//! | all contacts beside records | by a FIND_NODE (`pages.rs`) |
//! | the last subkeys | by the next page (`pages.rs`) |
//! | the last records of FETCHED | the repair asks again |
//! | the last marks, of a key with more than 64 subkeys | the census of a holder sends the records |
//! | the farthest contacts | from other peers of the lookup |

use alloc::vec::Vec;

use super::Config;
use crate::protocol::message::{Found, Rejection, Request, Response};
use crate::protocol::summary::{Difference, LISTED};
use crate::record::MARK_BYTES;
use crate::wire::EncodeAddress;
use crate::{Contact, Key, Subkey, UnixTime};

/// The key to which the contacts in the response to a request are close.
pub(super) fn target_of(request: &Request) -> Option<Key> {
    match request {
        Request::FindNode { target, .. } => Some(*target),
        Request::FindValue(query) => Some(query.key),
        Request::Store { entries, .. } => entries.first()?.key(),
        Request::Offer { entries } => Some(entries.first()?.key),
        Request::Call(call) => call.key,
        _ => None,
    }
}

/// A response that cannot be shortened enough becomes a rejection. No request of an endpoint has
/// such a response.
pub(super) fn shorten<A: EncodeAddress>(
    response: &mut Response<A>,
    target: Option<Key>,
    config: &Config,
    now: UnixTime,
) {
    while let Ok(frame) = config.codec.encode_response(now, response)
        && frame.len() > config.capacity()
    {
        if remove_some(response, target, frame.len() - config.capacity()).is_none() {
            *response = Response::Rejected(Rejection::Unsupported);
        }
    }
}

/// Removes at least one element from a response that is `excess` bytes too long; `None` if all
/// elements are needed.
fn remove_some<A>(response: &mut Response<A>, target: Option<Key>, excess: usize) -> Option<()> {
    match response {
        Response::Values { found, closer, .. } if !found.is_empty() && !closer.is_empty() => {
            closer.clear();
        }
        Response::Values { found, next, .. } if found.len() > 1 => {
            found.pop();
            *next = Some(subkey_of(found.last()?)?);
        }
        Response::Fetched { records } if records.len() > 1 => drop(records.pop()),
        Response::Compared { differences, .. } => {
            let lists = differences
                .iter_mut()
                .filter_map(|difference| match difference {
                    Difference::Listed(marks) => Some(marks),
                    Difference::Same | Difference::Parts(_) | Difference::UnknownKind => None,
                });
            let longest = lists
                .max_by_key(|marks| marks.len())
                .filter(|marks| marks.len() > LISTED)?;
            let fitting = longest.len().saturating_sub(excess.div_ceil(MARK_BYTES));
            longest.truncate(fitting.max(LISTED));
        }
        other => remove_farthest(other.contacts_mut()?, target.unwrap_or_default())?,
    }
    Some(())
}

/// Keeps the order of the remaining contacts, which are sorted by round-trip time.
fn remove_farthest<A>(contacts: &mut Vec<Contact<A>>, target: Key) -> Option<()> {
    let farthest = (0..contacts.len()).max_by_key(|&index| contacts[index].id.distance(target))?;
    contacts.remove(farthest);
    Some(())
}

/// The subkey of a record; `None` for a digest.
pub(super) fn subkey_of(found: &Found) -> Option<Subkey> {
    match found {
        Found::Record(record) => Some(record.subkey()),
        Found::Digest { .. } => None,
    }
}
