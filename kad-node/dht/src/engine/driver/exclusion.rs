//! Keeps the peers without full access out of the routing table.

use kad_core::{Access, Contact, Input};
use kad_net::quic::NodeAddress;

use super::Driver;

impl Driver {
    /// A ban or a verdict may have lowered the access of any peer.
    pub(super) fn exclude_peers(&mut self) {
        let machine = &self.parts.machine;
        let contacts = machine
            .table()
            .contacts()
            .chain(machine.table().surplus())
            .map(|entry| entry.contact);
        let storing_nodes = machine.storing_nodes().iter().map(|node| &node.contact);
        let machines = machine
            .roster()
            .into_iter()
            .flat_map(|roster| roster.machines);
        let machines = machines.filter_map(|listed| Some(Contact::new(listed.id, listed.address?)));
        let machines = Vec::from_iter(machines);
        let excluded = contacts
            .chain(storing_nodes)
            .chain(&machines)
            .filter(|peer| self.is_excluded(peer));
        for id in Vec::from_iter(excluded.map(|peer| peer.id)) {
            self.feed(Input::Exclude { id });

            // Unlike a ban, an expulsion is permanent, and all members of a cluster learn of it.
            if self.parts.rpc.gate.has_expelled(id) {
                self.feed(Input::Forget { id });
            }
        }
    }

    /// A contact has entered the table. It may have waited as a replacement since before its ban.
    pub(super) fn on_contact_added(&mut self, contact: &Contact<NodeAddress>) {
        let id = contact.id;
        if self.is_excluded(contact) {
            let now = self.parts.clock.now();
            self.parts
                .machine
                .handle(now, Input::Exclude { id }, &mut self.outbox);
        } else if let Some(guard) = self.parts.rpc.gate.guard(id) {
            self.guards.insert(id, guard);
        }
    }

    /// An expelled node keeps its storing nodes, so that its writes fail for lack of replicas.
    fn is_excluded(&self, peer: &Contact<NodeAddress>) -> bool {
        let gate = &self.parts.rpc.gate;
        gate.access(peer)
            .is_some_and(|access| access < Access::Full)
            && !gate.is_expelled()
    }
}
