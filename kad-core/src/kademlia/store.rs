//! Operations on the local store.
//!
//! The core does no I/O, so it emits each operation as an [`Output::Store`] for the driver to carry
//! out. It remembers the [`Purpose`] of the operation in order to route the reply.

use alloc::vec::Vec;

use super::Kademlia;
use crate::config::QUERY_TIMEOUT;
use crate::interface::output::Origin;
use crate::limits::source::Source;
use crate::operation::Reply;
use crate::protocol::message::{FindValue, StoreEntry};
use crate::protocol::stamp::Responder;
use crate::record::{REDATED_VERSION, Slot};
use crate::replication::EXPIRY_INTERVAL;
use crate::slab::Handle;
use crate::{
    Address, Contact, Duration, Instant, Key, Kind, Output, QueryId, RecordError, ReplyId, StoreId,
    StoreOp, StoreReply, UnixTime, Verdict,
};

/// The maximum number of unanswered operations to fail in one pass. The rest fail a minute later.
const MAX_LOST_OPERATIONS: usize = 256;

/// The interval at which expired records are removed while pairs with short TTLs arrive. Otherwise
/// the store would need space for the writes of a whole [`EXPIRY_INTERVAL`].
const SHORT_EXPIRY_INTERVAL: Duration = Duration::from_millis(500);

/// An operation that the store has not answered yet.
#[derive(Debug)]
pub(super) struct PendingStoreOp<A> {
    purpose: Purpose<A>,
    started: Instant,
    /// The signed records that a stranger has passed on, by their indexes among the entries.
    passed_on: Vec<(usize, Slot)>,
}

impl<A: Address> PendingStoreOp<A> {
    /// The subnet whose request waits for this operation; [`Source::UNKNOWN`] for this node.
    pub(super) fn requester(&self) -> Source {
        match &self.purpose {
            Purpose::Serve(peer, ..) => Source::of(peer),
            _ => Source::UNKNOWN,
        }
    }
}

/// What a store operation is for.
#[derive(Debug)]
pub(super) enum Purpose<A> {
    Query(Handle),
    Operation(QueryId),
    /// A request of this peer.
    Serve(Contact<A>, ReplyId, Deferred),
    /// Reading due records.
    Scan,
    /// Writing the newest version that a read has found.
    Refetched,
    /// A change of a lease for which no query waits.
    Lease,
    /// Signing postdated records again.
    Redate,
    /// Writing the records that `Redate` has signed again.
    Redated,
    /// Loading or saving the state of the cluster.
    Cluster,
    /// Listing and setting aside the pairs of a sweep.
    Sweep,
    /// Removing expired records.
    Expire,
}

/// A request whose response waits for the store.
#[derive(Debug)]
pub(super) enum Deferred {
    /// A FIND_NODE that wants the peer record of this target.
    FindNode(Key),
    FindValue(FindValue),
    Store(PendingStore),
    /// A COMPARE, with the state of this node before the store is read.
    Compare(Option<Responder>),
    Fetch,
    /// A SPACE or FORGET.
    Space {
        storing_nodes: u8,
    },
}

/// A STORE that has passed admission.
#[derive(Debug)]
pub(super) struct PendingStore {
    /// One verdict per entry. Admitted entries have [`Verdict::Failed`] until the store replies.
    pub(super) verdicts: Vec<Verdict>,
    /// The entries that were passed to the store, with their indexes in the request.
    pub(super) admitted: Vec<(usize, Slot)>,
    /// Whether the request has expected versions that this node cannot check reliably, because it
    /// had not finished its first repair when the request arrived.
    pub(super) is_unchecked: bool,
    /// The first key in the request. The response lists the contacts closest to it.
    pub(super) target: Option<Key>,
}

impl<A: Address> Kademlia<A> {
    pub(super) fn ask_store(&mut self, purpose: Purpose<A>, op: StoreOp) {
        let pending = PendingStoreOp {
            purpose,
            started: self.now.monotonic,
            passed_on: self.passed_on_by_strangers(&op),
        };
        let id = StoreId(self.store_ops.insert(pending).to_u64());
        self.out.push(Output::Store { id, op });
    }

    fn passed_on_by_strangers(&self, op: &StoreOp) -> Vec<(usize, Slot)> {
        let StoreOp::Put {
            entries,
            origin: Origin::Peer(source),
            ..
        } = op
        else {
            return Vec::new();
        };
        if self.config.policy().trusts_peers || !source.is_passed_on() {
            return Vec::new();
        }

        let slots = entries.iter().enumerate();
        slots
            .filter_map(|(index, entry)| Some((index, entry.record.as_ref().ok()?.slot())))
            .filter(|(_, slot)| slot.kind == Kind::Signed)
            .collect()
    }

    /// Writes records without leasing them.
    pub(super) fn put_others(
        &mut self,
        purpose: Purpose<A>,
        mut entries: Vec<StoreEntry>,
        origin: Origin,
    ) {
        let trusts_peers = self.config.policy().trusts_peers;
        if !trusts_peers {
            for entry in &mut entries {
                restrict_for_strangers(entry, origin);
            }
        }

        // Bring the next expiry pass forward if a pair would expire before a regular interval is
        // over.
        let soon = self.now.unix + EXPIRY_INTERVAL;
        let mut records = entries.iter().flat_map(|entry| &entry.record);
        if trusts_peers
            && records.any(|record| record.kind() == Kind::KeyValue && record.expiry() < soon)
        {
            self.replication
                .expire_by(self.now.monotonic + SHORT_EXPIRY_INTERVAL);
            self.set_maintenance_timer();
        }

        self.put_records(purpose, entries, origin);
    }

    /// Passes records to the store.
    ///
    /// The store lets a lower version replace a record that is dated in the future, judged by
    /// `latest_clock`. Passing [`UnixTime::NEVER`] disables that correction where it is unsafe.
    pub(super) fn put_records(
        &mut self,
        purpose: Purpose<A>,
        entries: Vec<StoreEntry>,
        origin: Origin,
    ) {
        self.note_writes(entries.iter().flat_map(|entry| &entry.record));

        // Correcting a pair or a signed record requires the clocks of all nodes. An absent node may
        // have the right clock, and would bring back an old version if a lower version had replaced
        // the newest version here.
        let mut records = entries.iter().flat_map(|entry| &entry.record);
        let needs_all_clocks = !matches!(purpose, Purpose::Redated)
            && records.any(|record| record.kind().has_one_version());

        // A repair or a republish may carry a version that was written before the postdated
        // version, and so must not replace it.
        let mut records = entries.iter().flat_map(|entry| &entry.record);
        let may_be_predecessor = records.any(|record| {
            record.issued().is_some()
                && record.version() != REDATED_VERSION
                && self
                    .clocks
                    .may_precede_correction(record.version(), self.now)
        });

        let latest_clock = if may_be_predecessor
            || needs_all_clocks && (self.is_cut_off() || self.absent_nodes().next().is_some())
        {
            UnixTime::NEVER
        } else {
            self.clocks.latest(self.now, self.config.policy())
        };
        self.ask_store(
            purpose,
            StoreOp::Put {
                entries,
                origin,
                latest_clock,
            },
        );
    }

    pub(super) fn on_store_reply(&mut self, handle: Handle, reply: StoreReply) {
        let Some(op) = self.store_ops.remove(handle) else {
            return;
        };

        if let StoreReply::Put(verdicts) = &reply {
            for (index, slot) in op.passed_on {
                if matches!(verdicts.get(index), Some(Verdict::Conflict { .. })) {
                    self.settle_conflict(slot);
                }
            }
        }

        match op.purpose {
            Purpose::Query(handle) => {
                if let Some(query) = self.queries.get_mut(handle) {
                    query.on_store_reply(reply);
                    self.advance(handle);
                }
            }
            Purpose::Serve(from, reply_to, deferred) => {
                let response = self.deferred_response(&from, deferred, reply);
                self.respond(reply_to, response);
            }
            Purpose::Operation(id) => self.operations.replies.push_back((id, Reply::Store(reply))),
            Purpose::Cluster => self.with_cluster(|cluster| cluster.on_store_reply(reply)),
            Purpose::Sweep => self.with_cluster(|cluster| cluster.on_sweep_reply(reply)),
            Purpose::Scan => self.on_scanned(reply.into_due()),
            // After a failure, the next republication tries again.
            Purpose::Lease => {}
            Purpose::Refetched => {
                // The store brings a lease forward if its new version expires sooner.
                if reply.has_stored() {
                    self.scan_for_short_leases();
                }
                self.continue_scan(reply.has_stored());
            }
            Purpose::Redate => self.store_redated(reply),
            Purpose::Redated if reply.has_stored() => self.repair_dates(),
            Purpose::Expire if matches!(reply, StoreReply::Expired { more: true }) => self.expire(),
            Purpose::Redated | Purpose::Expire => {}
        }
    }

    /// Fails the operations that the store has not answered within [`QUERY_TIMEOUT`]. A lost reply
    /// must neither stop republishing nor use up
    /// [`Tuning::max_pending_requests`](crate::driver::Tuning).
    pub(super) fn fail_lost_operations(&mut self) {
        let is_lost = |op: &PendingStoreOp<A>| op.started + QUERY_TIMEOUT <= self.now.monotonic;
        let lost: Vec<Handle> = self
            .store_ops
            .handles(is_lost)
            .take(MAX_LOST_OPERATIONS)
            .collect();
        for handle in lost {
            self.on_store_reply(handle, StoreReply::Failed);
        }
    }
}

/// Applies the rules of an open network to a record that is about to be stored.
fn restrict_for_strangers(entry: &mut StoreEntry, origin: Origin) {
    let Ok(record) = &mut entry.record else {
        return;
    };

    // A stranger must not be able to occupy space permanently, or to replace a tombstone with a version
    // that soon makes way for the deleted value.
    if record.never_expires() || record.expires_early() {
        return entry.refuse(RecordError::NotACluster);
    }
    *record = record.within_max_ttl();

    // Only a read of this node can show that a swap has prevailed in spite of its condition.
    if matches!(origin, Origin::Peer(_)) {
        entry.expected = entry.expected.into_iter().chain(record.condition()).min();
    }
}
