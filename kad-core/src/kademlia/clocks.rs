//! Reads the clocks of contacts (`src/clocks.rs`).

use alloc::vec::Vec;

use super::Kademlia;
use crate::clocks::{Clocks, PINGS_AT_ONCE};
use crate::query::{SingleRequest, Task};
use crate::record::MAX_CLOCK_SKEW;
use crate::routing::holders;
use crate::{Address, Contact, Instant, UnixTime};

impl<A: Address> Kademlia<A> {
    /// A peer has read its wall clock at the instant `at`.
    pub(super) fn on_clock_of_peer(&mut self, from: &Contact<A>, unix: UnixTime, at: Instant) {
        if self.table.get(from.id).is_none() {
            return;
        }

        let subnets = from
            .address
            .subnets()
            .filter(|_| self.config.policy().counts_subnets());
        self.clocks
            .read(from.id, subnets.map(|subnets| subnets.narrow), unix, at);
    }

    /// The offset of the clocks of the contacts in seconds, if enough of them are known.
    pub(super) fn clock_offset(&self) -> Option<i64> {
        self.clocks.offset(self.now, self.table.len())
    }

    /// Whether the wall clock is more than [`MAX_CLOCK_SKEW`] ahead of the clocks of the contacts.
    pub(super) fn is_clock_ahead(&self) -> bool {
        let limit = MAX_CLOCK_SKEW.as_secs().cast_signed();
        self.clock_offset().is_some_and(|offset| offset < -limit)
    }

    /// Notifies the application if the wall clock is wrong, or right again. Pings contacts to learn
    /// their clocks if too few are known.
    pub(super) fn check_clock(&mut self) {
        // The clocks of the contacts may have been corrected together with this node's clock. A
        // holder has to learn that before it gives up a postdated record.
        let network = self.config.policy();
        if self.holder_id().is_some() && self.clocks.may_be_behind(self.now, network) {
            self.read_clocks();
        }

        let needs_all = Clocks::needs_all(self.table.len());
        let due = self.clocks.take_pings();
        let count = if needs_all { self.table.len() } else { due };

        // Among few nodes, the wrong clock may have been that of a contact.
        let is_outdated =
            |id| !self.clocks.has_reading(id) || needs_all && self.clocks.has_warned();
        let unread = self
            .table
            .contacts()
            .filter(|entry| entry.failures == 0 && is_outdated(entry.contact.id));
        self.probe_all(
            unread
                .take(count)
                .map(|entry| entry.contact.clone())
                .collect(),
        );

        if let Some(event) = self.clocks.check(self.clock_offset()) {
            self.emit(event);
        }
    }

    /// Carries out [`Action::ReadClocks`](crate::operation::Action::ReadClocks).
    pub(super) fn read_clocks(&mut self) {
        if self.clocks.awaited > 0 {
            return;
        }

        // If all contacts have failed, this node was offline, and they may be alive.
        let all_failed = self.table.contacts().all(|entry| entry.failures > 0);
        let alive = self
            .table
            .contacts()
            .filter(|entry| all_failed || entry.failures == 0);
        let mut contacts = Vec::from_iter(alive.map(|entry| entry.contact.clone()));
        self.clocks
            .retain(&Vec::from_iter(contacts.iter().map(|contact| contact.id)));

        // In an open network, this order begins with one contact of each subnet.
        let domain = self.config.policy().fault_domain;
        let subnets = holders::count(contacts.iter(), domain);
        holders::sort_contacts(&mut contacts, self.local_id().to_key(), domain);
        contacts.truncate(subnets.min(PINGS_AT_ONCE));

        self.clocks.awaited = contacts.len() as u8;
        for contact in contacts {
            self.start(None, Task::Single(SingleRequest::ping(contact)), None);
        }
    }

    /// A PING of [`read_clocks`](Self::read_clocks) has ended.
    pub(super) fn on_clock_read(&mut self) {
        self.clocks.awaited -= 1;
        self.operations.on_clock_read();
    }
}
