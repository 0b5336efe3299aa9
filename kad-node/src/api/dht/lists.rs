//! Reads of providers and typed records, which can take several pages.
//!
//! The gateway reads a list once, and keeps it until the client has asked for its last page.
//! Reading it again for each page would take quadratic work. A first page is always a new read.

use std::sync::Arc;
use std::time::Duration;

use kad_core::limits::Source;
use kad_core::protocol::{FindValue, MAX_RECORD_BYTES, MAX_RECORDS};
use kad_core::{Listing, Record, Subkey};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::limits::{Permit, Permits, Rates};
use crate::Node;
use crate::api::types::{Code, Problem};
use crate::unstable::gateway;

/// The time in which a client has to ask for the next page. It allows for the rate limit.
const PAGE_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct Lists {
    /// A list takes up to 16 MiB, and has a permit while it is read or kept.
    permits: Permits,
    /// The lists with further pages, the longest waiting first.
    unfinished: Mutex<Vec<OpenList>>,
}

/// A list that one client reads.
struct OpenList {
    client: Source,
    /// The request for the next page.
    request: FindValue,
    records: Arc<Listing<Record>>,
    /// When the read of `records` began.
    read_at: Instant,
    used_at: Instant,
    _permit: Permit,
}

impl Lists {
    pub(super) fn new() -> Self {
        Self {
            permits: Permits::new("reads of lists", 32, 8),
            unfinished: Mutex::default(),
        }
    }

    /// Returns a page of the wanted records, and its last subkey if a further page follows.
    pub(super) async fn page(
        &self,
        node: &Node,
        rates: &Arc<Rates>,
        client: Source,
        request: FindValue,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<(Listing<Record>, Option<Subkey>), Problem> {
        let mut list = match self.take(|list| list.client == client && list.request == request) {
            Some(list) => list,
            None => {
                self.read(node.clone(), rates.clone(), client, request)
                    .await?
            }
        };

        let all = &list.records;
        let start = all
            .items
            .partition_point(|record| Some(record.subkey()) <= request.after);
        let remaining = all.items[start..].iter().filter(|record| is_wanted(record));
        let remaining = Vec::from_iter(remaining.take(MAX_RECORDS + 1).cloned());
        let (page, rest) = remaining.split_at(page_length(remaining.iter()));
        let next = page
            .last()
            .filter(|_| !rest.is_empty())
            .map(|last| last.subkey());
        let page = Listing::new(page.to_vec(), all.is_complete, all.is_confirmed);

        if next.is_some() {
            list.request.after = next;
            list.used_at = Instant::now();
            self.keep(list);
        }
        Ok((page, next))
    }

    async fn read(
        &self,
        node: Node,
        rates: Arc<Rates>,
        client: Source,
        request: FindValue,
    ) -> Result<OpenList, Problem> {
        // A client abandons its list once other gateways have answered, so a kept list gives way.
        let permit = self.permits.acquire(client).or_else(|_| {
            drop(self.take(|list| list.client == client));
            self.permits.acquire(client)
        })?;

        // The task outlives the request, so that a client cannot avoid the charge by disconnecting.
        let reading = tokio::spawn(async move {
            let read_at = Instant::now();
            let records = gateway::get(&node, request.key, request.kind).await?;
            rates.charge_records(client, &records.items);
            Ok(OpenList {
                client,
                request,
                records: Arc::new(records),
                read_at,
                used_at: read_at,
                _permit: permit,
            })
        });
        reading
            .await
            .map_err(|error| Problem::new(Code::Internal, error))?
    }

    fn take(&self, matches: impl Fn(&OpenList) -> bool) -> Option<OpenList> {
        let mut unfinished = self.unfinished.lock();
        unfinished.retain(|list| list.used_at.elapsed() < PAGE_TIMEOUT);
        let index = unfinished.iter().position(matches)?;
        Some(unfinished.remove(index))
    }

    fn keep(&self, mut list: OpenList) {
        // The clients of a subnet cannot be told apart, and may get each other's lists. They all
        // continue with the latest read, so that no client gets a page from before its first request.
        let identity = |list: &OpenList| (list.client, list.request.kind, list.request.key);
        let mut unfinished = self.unfinished.lock();
        for other in &mut *unfinished {
            if identity(other) != identity(&list) {
                continue;
            }
            let (older, newer) = if other.read_at <= list.read_at {
                (other, &list)
            } else {
                (&mut list, &*other)
            };
            older.records = newer.records.clone();
            older.read_at = newer.read_at;
        }
        unfinished.push(list);
    }
}

/// The number of leading records that fit into one frame.
pub(super) fn page_length<'a>(records: impl Iterator<Item = &'a Record>) -> usize {
    let mut bytes = 0;
    let fitting = records.take(MAX_RECORDS).take_while(|record| {
        bytes += record.as_bytes().len();
        bytes <= MAX_RECORD_BYTES
    });
    fitting.count()
}
