//! Which peers enter and leave the routing table.
//!
//! A peer enters after it has answered this node, and leaves after two failures in a row.
//!
//! Clients are in no routing table. A client states its mode in each request and rejects each
//! request that it gets. Either makes a peer remove it, so tables are right after one exchange in
//! either direction.

use super::Kademlia;
use crate::protocol::message::Request;
use crate::query::requests::{PendingRequest, RequestEnd};
use crate::routing::holders;
use crate::routing::maintenance::is_questionable;
use crate::routing::peers::Liveness;
use crate::routing::referrers::Referrers;
use crate::routing::table::{InsertResult, RemoveResult, ReplaceReason};
use crate::{Address, Contact, Duration, Event, Instant, NodeId};

/// Failures of contacts without any response in between, which indicate an outage of this node. A
/// contact fails twice before it leaves the table, so dead peers cause this only if 8 of them are
/// asked in a row.
const OUTAGE_FAILURES: u32 = 16;

/// Time after an outage in which requests still fail because of it: they were sent during the
/// outage, or wait for a handshake that began then. Handshakes time out after 5 s by default.
const OUTAGE_AFTERMATH: Duration = Duration::from_secs(6);

/// The time for which a client of a small open network skips a former contact after a failure.
const CLIENT_RETRY_DELAY: Duration = Duration::from_secs(10);

impl<A: Address> Kademlia<A> {
    /// Updates the routing table for the sender of a request. An unknown server enters it, and a
    /// contact that has failed is used again, after it has answered a PING.
    pub(super) fn on_sender(&mut self, from: &Contact<A>, client_mode: bool) {
        if self.liveness.is_down(from, self.now.monotonic) {
            // The peer has returned. An earlier PING would delay the next one, and then mark the
            // peer as down again.
            for handle in self.requests.to(from, PendingRequest::is_probe) {
                self.end_request(handle, RequestEnd::Cancelled);
            }
        }
        let has_restarted = !client_mode
            && self.membership.is_released(from.id)
            && self.table.get(from.id).is_none();
        if has_restarted {
            // Requests to its earlier process would block the next PING, and then time out.
            for handle in self.requests.to(from, |_| true) {
                self.end_request(handle, RequestEnd::Late);
            }
            self.membership.on_present(from.id);
        }
        self.liveness.mark_alive(from, self.now.monotonic);

        // Lookups skip a contact that has failed, until it answers again.
        let known = self.table.get(from.id);
        let has_failed = known.is_some_and(|entry| entry.contact == from && entry.failures > 0);
        // Two nodes that keep each other out of their tables would ping each other forever.
        let is_foreign = (self.cluster.as_ref()).is_some_and(|cluster| cluster.is_foreign(from.id));
        if client_mode {
            self.on_client_request(from);
        } else if has_failed || !is_foreign && self.table.would_accept(from) {
            self.requests.set_client_mode(from.id, false);
            self.probe(from.clone());
        }
    }

    /// A peer is in client mode or is about to stop: it leaves the table. If the table has another
    /// address for the id, the contact stays: the sender may be a second node with a copied key,
    /// which [`closer`](Self::closer) notifies.
    fn on_client_request(&mut self, from: &Contact<A>) {
        self.requests.set_client_mode(from.id, true);
        if self.is_in_table(from) || self.table.get(from.id).is_none() {
            self.on_peer_stopped(from.id);
            self.with_cluster(|cluster| cluster.on_silence(from, false));
            // An id without a contact may be waiting as a replacement.
            self.remove_contact(from.id);
        }
    }

    /// Pings a peer that may enter the table or may be gone, unless a PING to it is in flight. Only
    /// PINGs to unknown peers are limited, or unknown peers that delay their responses could keep
    /// dead contacts in the table.
    pub(super) fn probe(&mut self, contact: Contact<A>) {
        let may_probe = if self.is_in_table(&contact) {
            !self.requests.is_probed(&contact)
        } else {
            self.requests.may_probe_unknown(&contact)
        };
        if may_probe {
            self.send(contact, Request::Ping, None);
        }
    }

    /// Adds a peer that has answered to the routing table, or refreshes its entry. `stores` is
    /// whether the peer stores records, if its response says so.
    pub(super) fn add_contact(
        &mut self,
        contact: &Contact<A>,
        rtt: Option<Duration>,
        mut stores: Option<bool>,
    ) {
        if let Some(cluster) = &self.cluster {
            if cluster.is_foreign(contact.id) {
                return;
            }
            stores = cluster.is_voter(contact.id).or(stores);
        }
        self.liveness.mark_alive(contact, self.now.monotonic);

        // A response after a long run of failures suggests that this node was offline, not its
        // peers. Forget those failures, or lookups would skip the closest nodes for minutes and
        // writes would succeed at the wrong holders.
        if core::mem::take(&mut self.consecutive_failures) >= OUTAGE_FAILURES {
            self.liveness.clear_failed_contacts();
            self.catch_up.fall_behind();
            self.recovered_at = self.now.monotonic + OUTAGE_AFTERMATH;
        }

        let was_empty = self.table.is_empty();
        let had_stored = self.table.get(contact.id).map(|entry| entry.stores);
        let inserted = self.table.on_response(self.now.monotonic, contact, rtt);
        if let Some(stores) = stores {
            self.table.set_stores(contact.id, stores);
        }

        // In a full bucket, a peer that stores records can displace a contact that does not.
        if stores == Some(true)
            && matches!(inserted, InsertResult::Waiting { .. })
            && let Some(out) = self.table.promote_storing(contact.id)
        {
            self.report_removed(out);
            return self.report_added(contact.clone());
        }

        match inserted {
            InsertResult::Updated if had_stored == Some(false) && stores == Some(true) => {
                self.membership.on_present(contact.id);
            }
            InsertResult::Added => {
                self.stats.isolated &= !was_empty;
                self.report_added(contact.clone());
            }
            InsertResult::Replaced { out, reason } => {
                self.stats.proximity_swaps += u64::from(reason == ReplaceReason::Faster);
                self.stats.gap_swaps += u64::from(reason == ReplaceReason::FillsGap);
                self.report_removed(out);
                self.report_added(contact.clone());
            }
            // The bucket is full. Ping its least recently seen contact if that contact has been
            // idle for long, so that a dead contact makes way (Kademlia paper, section 2.2).
            InsertResult::Waiting { probe: Some(old) } => {
                let last_seen = self.table.get(old.id).map(|entry| entry.last_seen);
                if last_seen.is_some_and(|last_seen| {
                    is_questionable(&self.config, last_seen, self.now.monotonic)
                }) {
                    self.probe(old);
                }
            }
            InsertResult::Updated
            | InsertResult::Waiting { probe: None }
            | InsertResult::Surplus
            | InsertResult::Refused(_) => {}
        }
    }

    /// A peer could not be reached. The second attempt follows immediately, so that dead contacts
    /// do not wait for the next lookup that passes.
    pub(super) fn peer_failed(&mut self, contact: &Contact<A>, referrers: Referrers) {
        let until = if self.now.monotonic < self.recovered_at {
            self.recovered_at
        } else {
            self.now.monotonic + self.config.tuning.failed_peer_timeout
        };
        self.liveness
            .insert(contact, Liveness::Down { referrers }, until);
        self.consecutive_failures += u32::from(self.is_in_table(contact));
        match self.table.on_failure(self.stale_before(), contact) {
            RemoveResult::Kept => {
                self.fall_behind_without_majority();
                self.probe(contact.clone());
            }
            RemoveResult::Removed { promoted } => self.on_removed(contact.id, promoted),
            RemoveResult::Unknown => self.probe_replacement(contact.id),
        }
    }

    /// How long before the end of its `failed_peer_timeout` a lookup asks a former contact again.
    ///
    /// A returning server does not greet clients, and a small network has no other node to replace it.
    /// Trusted networks ping their absent nodes instead.
    pub(super) fn early_retry_of_former_contacts(&self) -> Option<Duration> {
        if !self.client_mode || self.config.policy().lists_storing_nodes {
            return None;
        }
        let storing = self.table.contacts().filter(|entry| entry.stores);
        if storing.take(self.config.k).count() == self.config.k {
            return None;
        }
        self.config
            .tuning
            .failed_peer_timeout
            .checked_sub(CLIENT_RETRY_DELAY)
    }

    /// A peer refused a request or sent an invalid response. Without a valid response for a refresh
    /// interval, it leaves the table: it is of no use, and other peers should not learn of it. The
    /// next stale contact is pinged instead.
    pub(super) fn peer_refused(&mut self, id: NodeId) {
        let stale_before = self.stale_before();
        if self
            .table
            .get(id)
            .or_else(|| self.table.surplus_entry(id))
            .is_some_and(|entry| entry.last_seen < stale_before)
        {
            self.remove_contact(id);
            self.retry_pings(1);
        }
    }

    /// This node no longer admits a peer fully.
    pub(super) fn exclude(&mut self, id: NodeId) {
        // A cluster keeps asking its excluded nodes, and these failures need no further repair.
        let still_counts = self.config.policy().has_roster;
        let is_repeated = still_counts && self.table.get(id).is_none();
        if !is_repeated && self.may_share_records_with(id) {
            self.repair_after_exclusion();
        }

        if let Some(entry) = self.table.get(id)
            && let Some(cluster) = &mut self.cluster
        {
            cluster.on_silence(entry.contact, false);
        }

        // A response in flight must not add the peer again.
        self.requests.set_client_mode(id, true);
        self.remove_contact(id);

        // A machine that bans the rest of its cluster must not become a quorum by itself.
        if !still_counts {
            self.forget(id);
        }
    }

    /// Whether a peer is a storing node, or a contact near enough to hold records of this node.
    fn may_share_records_with(&self, id: NodeId) -> bool {
        let own = self.local_id().to_key();
        let contacts = self.table.contacts();
        let closer = contacts.filter(|entry| entry.contact.id.distance(own) < id.distance(own));
        let is_near =
            self.table.get(id).is_some() && closer.count() < holders::reach(self.config.k);
        let mut storing_nodes = self.storing_nodes().iter();
        is_near || storing_nodes.any(|node| node.contact.id == id)
    }

    pub(super) fn remove_contact(&mut self, id: NodeId) {
        if let RemoveResult::Removed { promoted } = self.table.remove(self.stale_before(), id) {
            self.on_removed(id, promoted);
        }
    }

    fn on_removed(&mut self, id: NodeId, promoted: Option<Contact<A>>) {
        self.membership.on_absent(id, self.now.monotonic);
        self.fall_behind_without_majority();
        self.report_removed(id);
        if let Some(promoted) = promoted {
            self.report_added(promoted.clone());
            self.probe(promoted);
        } else {
            self.probe_replacement(id);
        }
        if self.table.is_empty() {
            self.stats.isolated = true;
            self.emit(Event::Isolated);
        }
    }

    /// Pings the best replacement for the bucket of an id, unless the bucket is full. It answered
    /// too long ago to be added without a PING.
    fn probe_replacement(&mut self, id: NodeId) {
        if let Some(candidate) = self.table.next_replacement(id).cloned() {
            self.probe(candidate);
        }
    }

    fn report_added(&mut self, contact: Contact<A>) {
        if self
            .table
            .get(contact.id)
            .is_some_and(|entry| !entry.stores)
        {
            self.membership.release(contact.id);
        } else {
            self.membership.on_present(contact.id);
        }
        self.stats.contacts_added += 1;
        if self.table.len() == 1 {
            // The node has started, or has been without peers to republish to.
            self.scan_for_short_leases();
        }
        self.with_cluster(|cluster| cluster.on_contact_added(&contact));
        self.emit(Event::ContactAdded(contact));
        self.repair_after_arrival();
    }

    fn report_removed(&mut self, id: NodeId) {
        self.stats.contacts_removed += 1;
        self.emit(Event::ContactRemoved(id));
        self.repair_after_departure();
    }

    /// Whether a peer is in the table at this address, which it has therefore proven.
    pub(super) fn is_in_table(&self, contact: &Contact<A>) -> bool {
        let known = self.table.get(contact.id);
        known.is_some_and(|entry| entry.contact == contact)
    }

    /// One refresh interval ago. Contacts that last answered before may be dead.
    pub(super) fn stale_before(&self) -> Instant {
        self.now.monotonic.before(self.config.refresh_interval)
    }
}
