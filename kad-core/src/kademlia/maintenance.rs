//! Periodic work for the routing table: filling and refreshing buckets, and pinging idle contacts.
//! Also the switch of modes.

use alloc::vec::Vec;

use super::Kademlia;
use super::timers::Timer;
use crate::lookup::Lookup;
use crate::query::{FindNode, Query, Task};
use crate::routing::maintenance::{PINGS_PER_ROUND, first_sparse_bucket};
use crate::routing::table::Entry;
use crate::{Address, Contact, Duration};

/// A node of a small network pings contacts that were idle for this time when a client asks for
/// contacts.
const SMALL_NETWORK_IDLE_TIME: Duration = Duration::from_secs(60);

impl<A: Address> Kademlia<A> {
    pub(super) fn set_maintenance_timer(&mut self) {
        let next = self.maintenance.next().min(self.replication.next());
        // A pause may have ended before there was work.
        let earliest = self.now.monotonic.after(Duration::ZERO);
        self.timers.set(Timer::Maintenance, next.max(earliest));
    }

    pub(super) fn on_maintenance_timer(&mut self) {
        let now = self.now.monotonic;
        if self
            .replication
            .poll_expiry(&self.config, &mut self.rng, now)
        {
            self.fail_lost_operations();
            self.expire();
            // Checked periodically instead of at every PONG, because the first few readings may
            // come from wrong clocks.
            self.check_clock();
            self.warn_of_other_kinds();
        }
        if self.replication.poll_heartbeat(&mut self.rng, now) {
            self.check_storing_nodes();
        }
        if self.replication.poll_scan(&self.config, &mut self.rng, now) {
            self.continue_scan(true);
        }
        if self
            .replication
            .poll_repair(&self.config, &mut self.rng, now)
        {
            self.repair();
        }
        if self
            .maintenance
            .poll_refresh(&self.config, &mut self.rng, now, &self.table)
        {
            if self.samples.needs_sample(now, self.config.refresh_interval) {
                // Lookups of the far half are always samples. In a busy node no bucket is due for a
                // refresh.
                self.maintenance.stale_buckets.insert(0);
            }
            self.retry_pings(PINGS_PER_ROUND);
        }
        self.refresh_next();
        let idle = self.maintenance.poll_pings(&self.config, now, &self.table);
        self.probe_all(idle);
        self.set_maintenance_timer();
    }

    pub(super) fn set_mode(&mut self, client_mode: bool) {
        let was_holder = self.holder_id().is_some();
        let was_client = core::mem::replace(&mut self.client_mode, client_mode);
        if was_client == client_mode {
            return;
        }
        self.with_cluster(|cluster| cluster.set_mode(client_mode));
        self.catch_up.fall_behind();
        if self.table.is_empty() {
            return;
        }
        if !client_mode {
            // A lookup of this node's id announces it to its neighbourhood. Another one follows
            // some seconds later, because a request that was sent in client mode may arrive last.
            let lookup = self.own_lookup();
            self.start_refresh(lookup);
            let now = self.now.monotonic;
            self.maintenance.restart(&self.config, &mut self.rng, now);
            self.repair_after(Duration::ZERO);
        } else if was_holder {
            // The census sends the records to their new holders, and its requests say that this
            // node is a client now.
            self.replication.request_census();
            self.repair_urgently();
        }
    }

    pub(super) fn on_bootstrap_ended(&mut self, query: &Query<A>) {
        self.end_join();
        self.maintenance.start_filling(&self.table, self.config.k);
        self.pause_after(query);
    }

    /// Fills or refreshes the next bucket by a lookup of a random key. A lookup of this node's id
    /// refreshes all sparse buckets together, unless that is the whole table: then a random key
    /// does so as well, and is a sample of the network size.
    fn refresh_next(&mut self) {
        let k = self.config.k;
        if self.maintenance.poll_filled(&self.table, k) {
            self.repair_after_filling();
        }
        if let Some(bucket) = self
            .maintenance
            .poll_lookup(self.now.monotonic, &self.table, k)
        {
            self.stats.refreshes += 1;
            let mut lookup = if bucket > 0 && first_sparse_bucket(&self.table, k) == Some(bucket) {
                self.own_lookup()
            } else {
                self.bucket_lookup(bucket)
            };
            lookup.set_sequential(self.maintenance.is_in_background());
            self.start_refresh(lookup);
        }
    }

    fn start_refresh(&mut self, lookup: Lookup<A>) {
        self.maintenance.is_refreshing = true;
        self.start(None, Task::FindNode(FindNode::default()), Some(lookup));
    }

    pub(super) fn on_refreshed(&mut self, query: &Query<A>) {
        if let Some(lookup) = query.lookup.as_ref().filter(|_| !query.stats.timed_out) {
            self.take_sample(lookup);
        }
        self.maintenance.is_refreshing = false;
        self.pause_after(query);
    }

    /// Only the next lookup waits: a repair follows immediately if no bucket is left to fill.
    fn pause_after(&mut self, query: &Query<A>) {
        self.maintenance.pause(
            &self.config,
            &mut self.rng,
            self.now.monotonic,
            query.started,
        );
        if self.maintenance.poll_filled(&self.table, self.config.k) {
            self.repair_after_filling();
        }
        self.set_maintenance_timer();
    }

    /// Pings stale contacts again, longest idle first. Their last PING neither succeeded nor
    /// failed: this node could not send it, or they refused it.
    pub(super) fn retry_pings(&mut self, count: usize) {
        let stale_before = self.stale_before();
        let is_stale = |entry: &Entry<'_, A>| {
            entry.last_seen < stale_before && !self.requests.is_probed(entry.contact)
        };
        let mut stale: Vec<_> = self.table.contacts().filter(is_stale).collect();
        stale.sort_unstable_by_key(|entry| entry.last_seen);
        self.probe_all(contacts_of(stale.into_iter().take(count)));
    }

    /// Pings idle contacts when a client asks a node with at most k of them. Every response names
    /// all of them, so a dead one would delay each client until the refresh interval is over.
    pub(super) fn verify_small_table(&mut self) {
        if self.table.len() <= self.config.k && !self.client_mode {
            let is_idle = |entry: &Entry<'_, A>| {
                entry.failures == 0
                    && self.now.monotonic.since(entry.last_seen) >= SMALL_NETWORK_IDLE_TIME
            };
            self.probe_all(contacts_of(self.table.contacts().filter(is_idle)));
        }
    }

    pub(super) fn probe_all(&mut self, contacts: Vec<Contact<A>>) {
        for contact in contacts {
            self.probe(contact);
        }
    }
}

fn contacts_of<'a, A: Address + 'a>(
    entries: impl Iterator<Item = Entry<'a, A>>,
) -> Vec<Contact<A>> {
    entries.map(|entry| entry.contact.clone()).collect()
}
