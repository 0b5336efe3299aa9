//! Server and client mode, of this node and of its peers.
//!
//! Client nodes are in no routing table. A client says so with each request, and rejects each request with *client mode*,
//! PINGs included. Peers remove it when they get either, so tables are right after one exchange in either direction.

use alloc::vec::Vec;

use super::Kademlia;
use super::lookups::MAINTENANCE_PARALLELISM;
use crate::query::{FindNode, Task};
use crate::timers::Timer;
use crate::{Address, Contact, Event, NodeId, Now, Outbox, Output};

impl<A: Address> Kademlia<A> {
    pub(super) fn set_mode(&mut self, now: Now, client_mode: bool, out: &mut Outbox<A>) {
        if self.client_mode == client_mode {
            return;
        }
        let stored = self.holder().is_some();
        self.client_mode = client_mode;
        if self.table.is_empty() {
            return;
        }
        if !client_mode {
            self.switch_to_server(now, out);
        } else if stored && !self.maintenance.handing {
            // The requests notify the new holders that this node is a client now.
            self.maintenance.handing = true;
            let task = self.handoff();
            self.start(now, None, Task::AntiEntropy(task), None, out);
        }
    }

    /// Announces this node to its neighbourhood by a lookup of this node's id, and some seconds later by another one,
    /// because a request that was sent in client mode may arrive last. Soon after, the node fetches the records that it
    /// should hold.
    fn switch_to_server(&mut self, now: Now, out: &mut Outbox<A>) {
        let lookup = self.own_lookup(now, MAINTENANCE_PARALLELISM, Vec::new());
        self.maintenance.refreshing = true;
        let task = Task::FindNode(FindNode::for_maintenance());
        self.start(now, None, task, Some(lookup), out);
        self.maintenance
            .restart(&self.config, &mut self.rng, now.monotonic);
        self.timers.set(Timer::Maintenance, self.maintenance.next());
    }

    /// Notes the mode of a peer for the requests to it: their responses may be older.
    pub(super) fn set_mode_of(&mut self, id: NodeId, is_client: bool) {
        let requests = self.requests.values_mut();
        let requests = requests.filter(|request| request.contact.id == id);
        requests.for_each(|request| request.is_to_client = is_client);
    }

    /// A peer is in client mode or is about to stop: it leaves the table. A request from another address than that of
    /// the contact may come from a second node with the same key. The driver finds out, because a PING to the contact
    /// could use the connection to the other node.
    pub(super) fn on_client_request(&mut self, now: Now, from: &Contact<A>, out: &mut Outbox<A>) {
        self.set_mode_of(from.id, true);
        let known = self.table.get(from.id).map(|entry| entry.contact.clone());
        match known.filter(|known| known.address != from.address) {
            Some(_) if self.is_duplicate(now, from) => {}
            Some(known) => out.push(Output::Event(Event::ContactMoved {
                from: known,
                to: from.clone(),
            })),
            None => self.drop_contact(now, from.id, out),
        }
    }
}
