//! Answers the frames of clients by reading, writing and watching in the network.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use kad_core::limits::Source;
use kad_core::protocol::{
    Coverage, FindValue, Found, Rejection, Request, Response, Space, StoreEntry, Want,
};
use kad_core::quorum::Reason;
use kad_core::record::{CLOCK_TOLERANCE, Content, MAX_CLOCK_SKEW, Slot};
use kad_core::{Key, Kind, Record, RecordError, UnixTime, Verdict};
use kad_net::wire::watch::{KeyWatch, Watch};
use kad_net::wire::{Codec, EncodeError, MAX_FRAME};
use parking_lot::Mutex;

use super::budget::{Budget, MIN_COST};
use super::limits::{Permit, Permits, Rates};
use super::lists::Lists;
use super::watches::Watches;
use crate::api::extract::small_body;
use crate::api::server::connection_limit;
use crate::api::types::{Code, Problem};
use crate::unstable::{Internals, gateway};
use crate::{Kept, Node, NodeError};

/// The tokens for starting a watch, which takes a lookup and a read.
const TOKENS_PER_WATCH: usize = 2;

/// The tokens for a request to keep a record, which takes a read, a write and a flush of the store.
const TOKENS_PER_KEEP: usize = 5;

/// The state that all clients of a gateway share.
pub(in crate::api) struct Holder {
    node: Node,
    codec: Codec,
    rates: Arc<Rates>,
    requests: Permits,
    /// Requests for files that wait on the same port, and so occupy its connections.
    pub(super) downloads: Permits,
    /// A WATCH exchanges its permit for one of these, as waiting costs only a connection.
    waits: Permits,
    budget: Mutex<Budget>,
    lists: Lists,
    watches: Watches,
}

impl Holder {
    pub(in crate::api) fn new(node: &Node, write_budget: u64) -> Self {
        // Leave half of the queries to the node's own users.
        let queries = Internals::of(node).config().max_queries.div_ceil(2);
        Self {
            node: node.clone(),
            codec: Codec::new(node.rules().clone(), node.diagnostics().scope()),
            rates: Arc::new(Rates::new()),
            requests: Permits::new("requests", queries, 32),
            downloads: Permits::new("downloads", connection_limit() / 4, 64),
            waits: Permits::new("watch requests", connection_limit() / 2, 64),
            budget: Mutex::new(Budget::new(write_budget)),
            lists: Lists::new(),
            watches: Watches::new(node),
        }
    }

    pub(in crate::api) fn budget_used(&self) -> u64 {
        self.budget.lock().used()
    }

    pub(in crate::api) fn watched_keys(&self) -> usize {
        self.watches.len()
    }

    /// Reads a frame, and returns its response with the permit to hold until that is sent.
    pub(super) async fn answer(
        &self,
        address: SocketAddr,
        body: Body,
        wants_markers: bool,
    ) -> Result<(Bytes, Permit), Problem> {
        let client = Source::of_client(address.ip());
        let mut permit = self.requests.acquire(client)?;
        self.rates.admit(client)?;
        let frame = small_body(body, MAX_FRAME).await?;
        self.rates.charge_bytes(client, frame.len());

        let response = if Watch::is_kind_of(&frame) {
            permit = self.waits.acquire(client)?;
            self.watch(client, &frame).await?
        } else {
            self.encode(&self.respond(address, client, frame, wants_markers).await?)?
        };
        Ok((response, permit))
    }

    /// Keeps the record in a slot alive, if the node keeps fewer than `limit` for clients.
    pub(super) async fn keep(
        &self,
        address: SocketAddr,
        slot: Slot,
        limit: u32,
    ) -> Result<Kept, Problem> {
        let client = Source::of_client(address.ip());
        let _permit = self.requests.acquire(client)?;
        self.rates.admit(client)?;
        if limit == 0 {
            let detail = "the gateway keeps no records for pages";
            return Err(Problem::new(Code::Forbidden, detail)
                .with_hint("start the gateway with --gateway-keep N"));
        }
        self.check_kind(slot.kind)?;
        self.rates.charge(client, TOKENS_PER_KEEP - 1);

        match gateway::keep(&self.node, slot, client, limit).await {
            Ok(kept) => {
                // The value was read once and written once.
                self.rates.charge_bytes(client, 2 * kept.entry.value.len());
                Ok(kept)
            }
            Err(NodeError::StoreFull) => Err(Problem::new(
                Code::NoSpace,
                "the gateway cannot keep another record for this subnet",
            )
            .with_hint("ask another gateway, or raise --gateway-keep or --max-storage")),
            Err(error) => Err(Problem::without_options(error)),
        }
    }

    async fn respond(
        &self,
        address: SocketAddr,
        client: Source,
        frame: Bytes,
        wants_markers: bool,
    ) -> Result<Response<SocketAddr>, Problem> {
        let is_writable = self.budget.lock().capacity > 0;
        let now = self.node.now();
        let decoded = if !Codec::is_store(&frame) {
            self.codec.decode_request(now, frame)
        } else if is_writable {
            // Decoding verifies the records, which is slow. It is charged in advance, because the
            // frame may be malformed after its last record, or the client may disconnect.
            self.rates
                .charge(client, Codec::store_length(&frame).saturating_sub(1));
            let codec = self.codec.clone();
            let environment = Internals::of(&self.node).environment();
            environment
                .blocking(move || codec.decode_request(now, frame))
                .await?
        } else {
            return Err(Problem::new(Code::Forbidden, "the gateway is read-only")
                .with_hint("start the gateway with --gateway-write SIZE"));
        };

        Ok(match decoded.map(|incoming| incoming.request) {
            Ok(Request::Ping) => Response::Pong {
                unix: now,
                observed: address,
                version: None,
                network_kind: self.node.diagnostics().network_kind(),
                is_kind_guessed: false,
                stores: is_writable,
            },
            Ok(Request::FindNode { .. }) => Response::Nodes {
                closer: Vec::new(),
                peer_record: None,
                stores: is_writable,
            },
            Ok(Request::Space) => Response::Space(Space {
                free: self.budget.lock().available(client),
                storing_nodes: 1,
            }),
            Ok(Request::FindValue(find)) if find.want == Want::Record => {
                self.find(client, find, wants_markers).await?
            }
            Ok(Request::Store { entries, .. }) if entries.is_empty() => {
                Response::Rejected(Rejection::Malformed)
            }
            Ok(Request::Store { entries, .. }) => {
                // The request has one permit, so it writes one record at a time.
                let mut verdicts = Vec::new();
                for entry in entries {
                    verdicts.push(self.store(client, entry).await);
                }
                Response::Stored {
                    verdicts,
                    closer: Vec::new(),
                    responder: None,
                }
            }
            Ok(_) => Response::Rejected(Rejection::Unsupported),
            Err(error) => Response::Rejected(error.rejection()),
        })
    }

    /// Reads a key from a quorum, and returns the requested page of its records.
    async fn find(
        &self,
        client: Source,
        find: FindValue,
        wants_markers: bool,
    ) -> Result<Response<SocketAddr>, Problem> {
        self.check_kind(find.kind)?;
        // A client that has not asked for markers would take their dates for a wrong clock.
        let is_wanted = |record: &Record| wants_markers || record.valid_until() > self.node.now();
        let (list, next) = if find.kind.has_subkeys() {
            self.lists
                .page(&self.node, &self.rates, client, find, is_wanted)
                .await?
        } else {
            let mut list = gateway::get(&self.node, find.key, find.kind).await?;
            self.rates.charge_records(client, &list.items);
            if find.kind != Kind::Immutable {
                list.items
                    .retain(|record| record.version() >= find.min_version && is_wanted(record));
            }
            (list, None)
        };

        let records = list.items;
        let coverage = match (list.is_confirmed, list.is_complete) {
            (true, true) => Coverage::Full,
            (true, false) => Coverage::Partial,
            (false, _) if records.is_empty() => {
                return Err(Problem::new(
                    Code::QuorumNotMet,
                    "the read is not confirmed",
                ));
            }
            (false, _) => Coverage::Joining,
        };

        Ok(Response::Values {
            found: records.into_iter().map(Found::Record).collect(),
            next,
            coverage,
            closer: Vec::new(),
            responder: None,
        })
    }

    /// Writes a record, and returns one verdict for the whole network.
    async fn store(&self, client: Source, entry: StoreEntry) -> Verdict {
        let record = match entry.record {
            Ok(record) => record,
            Err(reason) => return Verdict::Refused(reason),
        };
        let kind = record.kind();
        let may_follow = |expected| kind == Kind::Signed && expected < record.version();
        if !entry.expected.is_none_or(may_follow) {
            return Verdict::Refused(RecordError::Malformed);
        }
        // Members keep their shared set for good, and only members may add to it.
        if record.content() == Content::SHARED {
            return Verdict::Refused(RecordError::Denied);
        }

        // A pair that expired early would uncover its predecessors, even a deleted value.
        let ttl = self.time_in_store(&record);
        if kind == Kind::KeyValue && ttl + MAX_CLOCK_SKEW < self.node.rules().max_ttl {
            return Verdict::Refused(RecordError::BadTtl);
        }

        // Holders keep a version for as long as the version that it replaces, which may have been much
        // smaller. So a large version is charged for the maximum TTL until a read has shown its expiry.
        let size = record.as_bytes().len();
        let max_ttl = self.node.rules().max_ttl;
        let may_stay_longer =
            kind == Kind::Signed && size as u64 > MIN_COST && ttl + CLOCK_TOLERANCE < max_ttl;
        let longest = if may_stay_longer { max_ttl } else { ttl };
        let Some(charge) = self.budget.lock().charge(client, size, longest) else {
            return Verdict::Full;
        };

        let key = record.key();
        let is_swap = entry.expected.is_some() || record.condition().is_some();
        let result = gateway::put(&self.node, record, entry.expected, client).await;

        // The error of an immutable value does not say whether it was sent.
        let may_spread =
            kind == Kind::Immutable || matches!(result, Ok(_) | Err(NodeError::Unconfirmed(_)));
        if !may_spread {
            self.budget.lock().refund(charge);
        } else if may_stay_longer && let Some(held) = self.time_at_holders(client, key).await {
            self.budget.lock().reschedule(charge, held.max(ttl));
        }

        let Err(error) = result else {
            return Verdict::Stored;
        };
        // The error may have the reason of a validator, which may quote the value.
        let verdict = verdict_of(&error, is_swap);
        tracing::debug!(?verdict, "a write of a gateway's client has failed");
        verdict
    }

    /// How long the holders are asked to store a client's record. It follows from the record's bytes, as
    /// the client can claim any expiry.
    fn time_in_store(&self, record: &Record) -> Duration {
        if !record.has_horizon() {
            return self.time_until(record.valid_until());
        }
        let is_trusted = self.node.diagnostics().network_kind().is_trusted();
        let start = record.issued().filter(|_| is_trusted);
        let end = start.unwrap_or_else(|| self.node.now()) + self.node.rules().max_ttl;
        self.time_until(end.min(record.valid_until()))
    }

    /// How long the holders store the signed record under a key; `None` if the read fails.
    async fn time_at_holders(&self, client: Source, key: Key) -> Option<Duration> {
        self.rates.charge(client, 1);
        let list = gateway::get(&self.node, key, Kind::Signed).await.ok()?;
        let expiry = list.items.iter().map(|record| record.expiry()).max();
        Some(self.time_until(expiry.unwrap_or_default()))
    }

    async fn watch(&self, client: Source, frame: &Bytes) -> Result<Bytes, Problem> {
        let mut request = match KeyWatch::decode(frame) {
            Ok(request) if request.keys.is_empty() => {
                return self.encode(&Response::Rejected(Rejection::Malformed));
            }
            Ok(request) => request,
            Err(error) => return self.encode(&Response::Rejected(error.rejection())),
        };
        request.keys.sort_unstable();
        request.keys.dedup();
        for &(kind, _) in &request.keys {
            if kind == Kind::Immutable {
                return Err(Problem::invalid("an immutable value cannot be watched"));
            }
            self.check_kind(kind)?;
        }

        let started = self.watches.subscribe(&self.node, &request.keys, client)?;
        self.rates.charge(client, started * TOKENS_PER_WATCH);

        let changes = self.watches.changes(&request).await;
        let response = changes.encode().map_err(unencodable)?;
        self.rates.charge_bytes(client, response.len());
        Ok(response)
    }

    fn check_kind(&self, kind: Kind) -> Result<(), Problem> {
        if self.node.rules().types.contains(kind) {
            return Ok(());
        }
        let detail = format!(
            "the gateway has no record type with the id {}",
            kind.to_u8()
        );
        Err(Problem::invalid(detail)
            .with_hint("run the gateway with a custom daemon that has this type"))
    }

    /// The time until an expiry, up to the longest that a client's record can last.
    fn time_until(&self, expiry: UnixTime) -> Duration {
        let remaining = Duration::from_secs(expiry.secs_since(self.node.now()));
        remaining.min(self.node.rules().max_ttl + MAX_CLOCK_SKEW)
    }

    fn encode(&self, response: &Response<SocketAddr>) -> Result<Bytes, Problem> {
        self.codec
            .encode_response(self.node.now(), response)
            .map_err(unencodable)
    }
}

fn unencodable(error: EncodeError) -> Problem {
    Problem::new(
        Code::Internal,
        format!("the response cannot be encoded: {error}"),
    )
}

/// The verdict that a single holder would give for the cause of a failed write.
fn verdict_of(error: &NodeError, is_swap: bool) -> Verdict {
    match error.reason() {
        NodeError::Conflict { current } if is_swap => Verdict::Conflict {
            current: current.unwrap_or(0),
        },
        NodeError::Conflict { current } => Verdict::Stale {
            current: current.unwrap_or(0),
        },
        NodeError::RateLimited => Verdict::RateLimited,
        NodeError::StoreFull => Verdict::Full,
        NodeError::Record(reason) => Verdict::Refused(*reason),
        NodeError::TtlTooShort { .. } => Verdict::Refused(RecordError::BadTtl),
        NodeError::Denied(_) => Verdict::Refused(RecordError::Denied),
        NodeError::Undecided => Verdict::Refused(RecordError::Postponed),
        NodeError::QuorumNotMet { shortfall, .. } => {
            match shortfall.cause.map(|cause| cause.reason) {
                Some(Reason::Full) => Verdict::Full,
                Some(Reason::KeyFull) => Verdict::KeyFull,
                Some(Reason::Denied) => Verdict::Refused(RecordError::Denied),
                Some(Reason::Postponed) => Verdict::Refused(RecordError::Postponed),
                Some(Reason::TtlTooLong) => Verdict::Refused(RecordError::BadTtl),
                Some(Reason::UnknownKind) => Verdict::Refused(RecordError::UnknownKind),
                _ => Verdict::Failed,
            }
        }
        _ => Verdict::Failed,
    }
}
