//! Upkeep: refreshing buckets, PINGing idle contacts, republishing and removing records.

use alloc::vec::Vec;

use super::{Kademlia, Pending};
use crate::maintenance::PINGS_PER_ROUND;
use crate::table::Entry;
use crate::timers::Timer;
use crate::{
    Address, Due, Instant, MAX_RECORDS, MAX_REPUBLISHED_REGIONS, NodeId, Now, Outbox, Prefix, StoreOp,
    StoreReply,
};

/// Expired records removed at once; if there are more, the next batch follows at once.
const EXPIRE_BATCH: usize = 256;

/// Due records read at once.
const DUE_BATCH: usize = MAX_RECORDS;

impl<A: Address> Kademlia<A> {
    pub(super) fn on_maintenance_timer(&mut self, now: Now, out: &mut Outbox<A>) {
        let at = now.monotonic;
        if self.maintenance.next_expire <= at {
            self.maintenance.plan_expire(&self.config, &mut self.rng, at);
            self.fail_lost_operations(now, out);
            self.expire(now, out);
            // Not with every PONG: most of the first few may be wrong.
            self.check_clock(now, out);
        }
        if self.maintenance.next_scan() <= at {
            self.maintenance.plan_due(&self.config, &mut self.rng, at);
            self.maintenance.more_due = true;
            self.scan_due(now, out);
        }
        if self.maintenance.next_repair <= at {
            self.maintenance.plan_repair(&self.config, &mut self.rng, at);
            self.repair(now, out);
        }
        if self.maintenance.next_refresh <= at {
            let (table, edge) = (&self.table, self.edge());
            let has_room = |bucket| table.has_room(bucket);
            self.maintenance
                .plan_refresh(&self.config, &mut self.rng, at, edge, has_room);
            if self.samples.needs_sample(at, self.config.refresh) {
                // Lookups of the far half always count. In a busy node no bucket is due for a refresh.
                self.maintenance.want(0);
            }
            self.retry_pings(now, PINGS_PER_ROUND, out);
            self.refresh_next(now, out);
        }
        if self.maintenance.silence.next() <= at {
            self.ping_idle(now, out);
        }
        self.timers.set(Timer::Maintenance, self.maintenance.next());
    }

    /// Removes records that have expired by this node's clock and by those of the contacts, once these are reliable.
    fn expire(&mut self, now: Now, out: &mut Outbox<A>) {
        let Some(now) = self.clocks.earliest(now, self.table.len()) else {
            return;
        };
        let limit = EXPIRE_BATCH;
        self.ask_store(Pending::Expire, StoreOp::Expire { now, limit }, out);
    }

    pub(super) fn on_expired(&mut self, now: Now, reply: &StoreReply, out: &mut Outbox<A>) {
        if matches!(reply, StoreReply::Expired { more: true }) {
            self.expire(now, out);
        }
    }

    /// Asks the store for due records, if there are contacts and fewer replications than allowed.
    pub(super) fn scan_due(&mut self, now: Now, out: &mut Outbox<A>) {
        let room = MAX_REPUBLISHED_REGIONS.saturating_sub(self.maintenance.replicating);
        if room == 0 || self.maintenance.scanning || !self.maintenance.more_due || self.table.is_empty() {
            return;
        }
        self.maintenance.scanning = true;
        // Records that are being published are still due until the store has noted their next time.
        let limit = DUE_BATCH.max(room + self.maintenance.replicating);
        let op = StoreOp::Due(Due {
            within: Prefix::ALL,
            after: None,
            own: false,
            by: now.unix,
            or_from: self.config.latest_due(now.unix),
            limit,
        });
        self.ask_store(Pending::Due, op, out);
    }

    pub(super) fn on_due(&mut self, now: Now, reply: StoreReply, out: &mut Outbox<A>) {
        self.maintenance.scanning = false;
        let due = match reply {
            StoreReply::Due(due) => due,
            _ => Vec::new(),
        };
        self.maintenance.more_due = due.len() >= MAX_REPUBLISHED_REGIONS;
        let (own, others): (Vec<_>, Vec<_>) = due.into_iter().partition(|due| due.own);
        for due in own {
            self.republish(now, due.record, out);
        }
        self.check_stray_records(now, others.into_iter().map(|due| due.record).collect(), out);
    }

    /// PINGs contacts that would otherwise be idle for a refresh interval. Lookups find most dead contacts, this finds
    /// the others.
    fn ping_idle(&mut self, now: Now, out: &mut Outbox<A>) {
        let probes = self.requests.iter().filter(|(_, request)| request.is_probe());
        let probes = probes.filter(|(_, probe)| self.has_proven(&probe.contact));
        let probed: Vec<NodeId> = probes.map(|(_, probe)| probe.contact.id).collect();
        let silence = &mut self.maintenance.silence;
        let since = silence.pinged_before();
        // A contact that is being probed answers or leaves the table soon.
        let unasked = |entry: &Entry<'_, A>| entry.last_seen >= since && !probed.contains(&entry.contact.id);
        let unasked = || self.table.contacts().filter(unasked);
        let mut heard: Vec<_> = unasked().map(|entry| entry.last_seen).collect();
        heard.sort_unstable();
        let count = silence.plan(self.config.refresh, now.monotonic, self.table.len(), &heard);
        let Some(&last) = heard[..count].last() else {
            return;
        };
        // Some contacts with the same last response may have to wait.
        let older = unasked().filter(|entry| entry.last_seen < last);
        let others = unasked().filter(|entry| entry.last_seen == last);
        let silent = older.chain(others).take(count);
        let silent: Vec<_> = silent.map(|entry| entry.contact.clone()).collect();
        for contact in silent {
            self.probe(now, contact, out);
        }
    }

    /// PINGs some contacts again that have neither answered nor failed, those that were idle for longest first: this
    /// node could not send, or they refused.
    pub(super) fn retry_pings(&mut self, now: Now, count: usize, out: &mut Outbox<A>) {
        let stale_before = self.stale_before(now);
        let silent = |entry: &Entry<'_, A>| entry.last_seen < stale_before && !self.is_probed(entry.contact);
        let mut contacts: Vec<Entry<'_, A>> = self.table.contacts().filter(silent).collect();
        contacts.sort_unstable_by_key(|entry| entry.last_seen);
        contacts.truncate(count);
        let contacts: Vec<_> = contacts.into_iter().map(|entry| entry.contact.clone()).collect();
        for contact in contacts {
            self.probe(now, contact, out);
        }
    }

    /// A refresh interval ago. Contacts that last answered before may be dead.
    pub(super) fn stale_before(&self, now: Now) -> Instant {
        Instant::ZERO + now.monotonic.since(Instant::ZERO + self.config.refresh)
    }

    /// Starts the refresh of the next bucket that waits for one.
    pub(super) fn refresh_next(&mut self, now: Now, out: &mut Outbox<A>) {
        if self.maintenance.refreshing || self.table.is_empty() {
            return;
        }
        if let Some(bucket) = self.maintenance.take_waiting() {
            self.maintenance.refreshing = true;
            self.refresh(now, bucket, out);
        }
    }
}
