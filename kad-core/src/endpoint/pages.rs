//! Splits a request of the core into pages, and joins their responses.
//!
//! Each page is a complete request that fits into a datagram, so a responder reassembles nothing. A
//! request has at most 65 pages: one for each of 64 entries, parts or subkeys, and one for
//! contacts.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use super::Config;
use super::fit::subkey_of;
use crate::protocol::message::{FindValue, Found, MAX_RECORDS, Request, Response, Want};
use crate::protocol::summary::LISTED;
use crate::record::MARK_BYTES;
use crate::wire::HEADER_BYTES;
use crate::{Kind, Subkey, UnixTime};

/// Pages of one request in flight: less than the initial congestion window of ten datagrams (RFC
/// 9002, section 7.2).
const WINDOW: usize = 8;

/// Bytes of a frame around its list: the header, the count and the number of extensions.
const LIST_FRAMING: usize = HEADER_BYTES + 2;

/// Bytes of a difference with a full list of marks. Sixteen fingerprints are shorter.
const DIFFERENCE_BYTES: usize = 2 + LISTED * MARK_BYTES;

#[derive(Debug)]
pub(super) struct Pages<A> {
    /// The request, if it is a FIND_VALUE. Its further pages follow from the responses.
    read: Option<FindValue>,
    window: usize,
    unsent: VecDeque<Request>,
    sent: usize,
    /// The number of pages whose responses are part of `response`.
    joined: usize,
    response: Option<Response<A>>,
    /// Responses that have overtaken the response to an earlier page.
    early: BTreeMap<usize, Response<A>>,
}

impl<A> Pages<A> {
    pub(super) fn new(mut request: Request, config: &Config, now: UnixTime) -> Self {
        // A digest has no subkey, so a list of digests could not be cut into pages.
        if let Request::FindValue(query) = &mut request
            && query.kind.has_subkeys()
        {
            query.want = Want::Record;
        }

        let (read, window) = match request {
            Request::FindValue(query) => (Some(query), WINDOW),
            // Send OFFERs one at a time, because the receiver limits how many it handles
            // concurrently.
            Request::Offer { .. } => (None, 1),
            _ => (None, WINDOW),
        };

        // Split the request so that each part fits into a frame. For a COMPARE, the size of the
        // response is what limits a part.
        let unsent = match request {
            Request::Store {
                entries,
                is_passed_on,
                ..
            } => split(
                &entries,
                |entries| Request::Store {
                    entries,
                    is_passed_on,
                    deployment: None,
                },
                config,
                now,
            ),
            Request::Offer { entries } => {
                split(&entries, |entries| Request::Offer { entries }, config, now)
            }
            Request::Compare { parts } => parts
                .chunks((config.capacity() - LIST_FRAMING) / DIFFERENCE_BYTES)
                .map(|parts| Request::Compare {
                    parts: parts.to_vec(),
                })
                .collect(),
            request => [request].into(),
        };

        Self {
            read,
            window,
            unsent,
            sent: 0,
            joined: 0,
            response: None,
            early: BTreeMap::new(),
        }
    }

    /// The next page that may be sent now, with its number.
    pub(super) fn next_page(&mut self) -> Option<(usize, Request)> {
        if self.sent - self.joined - self.early.len() == self.window {
            return None;
        }
        let page = (self.sent, self.unsent.pop_front()?);
        self.sent += 1;
        Some(page)
    }

    /// Takes the response to a page. Returns the response to the whole request once it is complete
    /// or rejected.
    pub(super) fn on_response(
        &mut self,
        page: usize,
        response: Response<A>,
    ) -> Option<Response<A>> {
        if matches!(response, Response::Rejected(_)) {
            return Some(response);
        }
        self.early.insert(page, response);
        while let Some(response) = self.early.remove(&self.joined) {
            let has_values = matches!(response, Response::Values { .. });
            self.join(response);
            if has_values {
                self.continue_read();
            }
        }
        self.response
            .take_if(|_| self.unsent.is_empty() && self.joined == self.sent)
    }

    /// The codec has checked that each response matches its page.
    fn join(&mut self, page: Response<A>) {
        self.joined += 1;
        match (&mut self.response, page) {
            (Some(Response::Stored { verdicts, .. }), Response::Stored { verdicts: more, .. }) => {
                verdicts.extend(more);
            }
            (
                Some(Response::Compared { differences, .. }),
                Response::Compared {
                    differences: more, ..
                },
            ) => {
                differences.extend(more);
            }
            (
                Some(Response::Values { closer, .. }),
                Response::Nodes {
                    closer: contacts, ..
                },
            ) => {
                *closer = contacts;
            }
            (
                Some(Response::Values { found, next, .. }),
                Response::Values {
                    found: more,
                    next: end,
                    ..
                },
            ) => {
                *next = self
                    .read
                    .zip(*next)
                    .and_then(|(read, start)| join_subkeys(read, found, more, start, end));
            }
            (response, first) => *response = Some(first),
        }
    }

    /// Asks for the contacts and the subkeys that the holder had to leave out.
    fn continue_read(&mut self) {
        let (
            Some(read),
            Some(Response::Values {
                found,
                next,
                closer,
                ..
            }),
        ) = (self.read, &self.response)
        else {
            return;
        };
        // An immutable value ends the lookup.
        if self.joined == 1
            && read.until.is_none()
            && read.kind != Kind::Immutable
            && !found.is_empty()
            && closer.is_empty()
        {
            self.unsent.push_back(Request::FindNode {
                target: read.key,
                peer_record: false,
            });
        }
        if read.kind.has_subkeys()
            && next.is_some()
            && found.len() < MAX_RECORDS
            && self.sent <= MAX_RECORDS
        {
            self.unsent.push_back(Request::FindValue(FindValue {
                after: *next,
                ..read
            }));
        }
    }
}

/// Appends the page of subkeys from `start` to `end`, and returns where the next page starts.
fn join_subkeys(
    read: FindValue,
    found: &mut Vec<Found>,
    page: Vec<Found>,
    start: Subkey,
    end: Option<Subkey>,
) -> Option<Subkey> {
    // Subkeys form a ring, so a page may pass the point at which the read began.
    let is_new = |subkey| read.page_position(subkey) > read.page_position(start);
    found.extend(
        page.into_iter()
            .filter(|found| subkey_of(found).is_some_and(is_new)),
    );
    if found.len() > MAX_RECORDS {
        found.truncate(MAX_RECORDS);
        return subkey_of(found.last()?);
    }
    end.filter(|&end| is_new(end))
}

/// Fills pages with entries, in order. Each page has at least one entry.
fn split<T: Clone>(
    mut entries: &[T],
    request: impl Fn(Vec<T>) -> Request,
    config: &Config,
    now: UnixTime,
) -> VecDeque<Request> {
    let fits = |entries: &[T]| {
        let frame = config
            .codec
            .encode_request(now, false, &request(entries.to_vec()));
        frame.is_ok_and(|frame| frame.len() <= config.capacity())
    };
    let mut pages = VecDeque::new();
    while !entries.is_empty() {
        let count = (2..=entries.len())
            .take_while(|&count| fits(&entries[..count]))
            .last();
        let (page, rest) = entries.split_at(count.unwrap_or(1));
        pages.push_back(request(page.to_vec()));
        entries = rest;
    }
    pages
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::protocol::Coverage;
    use crate::{Contact, Duration, Key, Keypair, Record, Verdict};

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    #[test]
    fn verdicts_keep_the_order_of_their_records_when_pages_overtake_each_other() {
        let config = Config::builder("test").build().unwrap();
        let record = Record::immutable(
            &[0; 800],
            NOW + Duration::from_secs(60),
            config.rules(),
            NOW,
        )
        .unwrap();
        let entries = vec![record.into(); 20];
        let mut pages = Pages::<u32>::new(
            Request::Store {
                entries,
                is_passed_on: false,
                deployment: None,
            },
            &config,
            NOW,
        );
        let stored = |pages: core::ops::Range<usize>| Response::Stored {
            verdicts: pages
                .map(|page| Verdict::Stale {
                    current: page as u64,
                })
                .collect(),
            closer: Vec::new(),
            responder: None,
        };
        let mut in_flight = Vec::new();
        let whole = loop {
            in_flight.extend(core::iter::from_fn(|| pages.next_page()));
            assert!(in_flight.len() <= WINDOW);
            let (page, _) = in_flight.pop().unwrap();
            if let Some(whole) = pages.on_response(page, stored(page..page + 1)) {
                break whole;
            }
        };
        assert_eq!(whole, stored(0..20));
    }

    #[test]
    fn contacts_that_do_not_fit_beside_a_record_come_with_a_second_page() {
        let config = Config::builder("test").build().unwrap();
        let rules = config.rules();
        let ttl = Duration::from_secs(60);
        let version = crate::record::next_version(None, b"salt", Some(&[0; 800]), ttl, rules, NOW);
        let record = Record::signed(&Keypair::from_secret(&[1; 32]), &version, rules, NOW).unwrap();
        let read = crate::task::record_query(record.key(), Kind::Signed);
        let closer = vec![Contact::new(crate::NodeId::default(), 1_u32); 20];
        let whole = Response::Values {
            coverage: Coverage::Full,
            found: vec![Found::Record(record)],
            next: None,
            closer: closer.clone(),
            responder: None,
        };
        let mut first = whole.clone();
        super::super::fit::shorten(&mut first, Some(read.key), &config, NOW);

        let mut pages = Pages::new(Request::FindValue(read), &config, NOW);
        assert_eq!(pages.next_page(), Some((0, Request::FindValue(read))));
        assert_eq!(pages.on_response(0, first), None);
        assert!(
            matches!(pages.next_page(), Some((1, Request::FindNode { target, .. })) if target == read.key)
        );
        assert_eq!(
            pages.on_response(
                1,
                Response::Nodes {
                    closer,
                    peer_record: None,
                    stores: true
                }
            ),
            Some(whole)
        );
    }

    #[test]
    fn a_holder_cannot_prolong_a_read_with_empty_pages() {
        let config = Config::builder("test").build().unwrap();
        let read = crate::task::record_query(Key::default(), Kind::Provider);
        let mut pages = Pages::<u32>::new(Request::FindValue(read), &config, NOW);
        let last = (1..=u8::MAX).find(|&number| {
            let (page, _) = pages.next_page().unwrap();
            let found = Vec::new();
            let next = Some(Subkey::from_bytes([number; 32]));
            let closer = Vec::new();
            pages
                .on_response(
                    page,
                    Response::Values {
                        coverage: Coverage::Full,
                        found,
                        next,
                        closer,
                        responder: None,
                    },
                )
                .is_some()
        });
        assert_eq!(last, Some(65));
    }
}
