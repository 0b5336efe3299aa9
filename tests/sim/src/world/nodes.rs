//! The nodes of a world.

use kad_core::driver::Approval;
use kad_core::protocol::Coverage;
use kad_core::record::Slot;
use kad_core::replication::summary::Fingerprint;
use kad_core::{Input, Key};

use super::*;
use crate::AccessLinks;
use crate::store::TestStore;

/// The state of one node, across restarts.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) address: SimAddress,
    /// Distinguishes restarts, so that responses from an earlier epoch are dropped.
    pub(super) epoch: u32,
    pub(super) timer: Instant,
    /// The latest deadline of its core.
    pub(super) deadline: Instant,
    pub(super) config: Arc<Config>,
    pub(super) handler: Handler,
    store: Option<Box<TestStore>>,
    /// The contacts saved when it went down.
    pub(super) saved_contacts: Vec<Contact<SimAddress>>,
}

/// The handler of a node's requests.
pub(super) enum Handler {
    Down,
    Honest(Box<Kademlia<SimAddress>>),
    /// The adversary with this index.
    Adversary(u32),
}

impl Node {
    pub(super) const fn contact(&self) -> Contact<SimAddress> {
        Contact::new(self.id, self.address)
    }

    pub(super) fn kademlia(&self) -> Option<&Kademlia<SimAddress>> {
        match &self.handler {
            Handler::Honest(kademlia) => Some(kademlia),
            Handler::Down | Handler::Adversary(_) => None,
        }
    }

    /// Executes an operation on its store, which is created on the first write.
    pub(super) fn store(&mut self, op: StoreOp, rules: &Rules, unix: UnixTime) -> StoreReply {
        match (&mut self.store, op) {
            (None, StoreOp::Get { .. }) => StoreReply::Found {
                coverage: Coverage::Full,
                found: Vec::new(),
                next: None,
            },
            (None, StoreOp::Check { .. }) => {
                StoreReply::Checked(Approval::Accepted { is_leased: false })
            }
            (None, StoreOp::Due(_)) => StoreReply::Due(Vec::new()),
            (None, StoreOp::Summarize { segments }) => {
                StoreReply::Summaries(vec![Fingerprint::default(); segments.len()])
            }
            (None, StoreOp::Expire { .. }) => StoreReply::Expired { more: false },
            (store, op) => store.get_or_insert_default().execute(op, rules, unix),
        }
    }

    /// Deletes its records.
    pub(super) fn clear_store(&mut self) {
        self.store = None;
    }

    /// Whether it has a record in a slot.
    pub(super) fn holds(&self, slot: &Slot) -> bool {
        self.store.as_ref().is_some_and(|store| store.holds(slot))
    }

    /// The number of its records.
    pub(super) fn records(&self) -> u64 {
        self.store.as_ref().map_or(0, |store| store.len())
    }
}

impl World {
    /// Adds a running node without contacts. It is idle until [`join`](Self::join) is called.
    pub fn add(&mut self, id: NodeId, site: Site, config: &Arc<Config>) -> usize {
        let number = self.add_node(id, site, config, Handler::Down);
        self.start(number as u32);
        number
    }

    /// Adds a node that is down.
    pub fn add_down(&mut self, id: NodeId, site: Site, config: &Arc<Config>) -> usize {
        self.add_node(id, site, config, Handler::Down)
    }

    /// Adds the nodes of an adversary and starts it. They are in no honest node's routing table
    /// yet.
    pub fn add_adversary(
        &mut self,
        members: &[(NodeId, Site)],
        adversary: Box<dyn Adversary>,
    ) -> Vec<usize> {
        let group = self.adversaries.len() as u32;
        self.adversaries.push(adversary);
        let config = Arc::new(Config::default());
        let numbers = members
            .iter()
            .map(|&(id, site)| {
                let number = self.add_node(id, site, &config, Handler::Adversary(group));
                self.colluders.insert(self.nodes[number].contact());
                number
            })
            .collect();
        self.queue.push(self.now, SimEvent::Act { group });
        numbers
    }

    /// Turns honest nodes into nodes of an adversary. They remain in their peers' routing tables.
    pub fn corrupt(&mut self, numbers: &[usize], adversary: Box<dyn Adversary>) {
        let group = self.adversaries.len() as u32;
        self.adversaries.push(adversary);
        for &number in numbers {
            let node = &mut self.nodes[number];
            node.handler = Handler::Adversary(group);
            node.epoch += 1;
            let contact = node.contact();
            self.serving.remove(contact.id);
            self.colluders.insert(contact);
        }
        self.queue.push(self.now, SimEvent::Act { group });
    }

    /// Stops adversarial nodes permanently, without notifying their peers.
    pub fn retire(&mut self, numbers: &[usize]) {
        for &number in numbers {
            let node = &mut self.nodes[number];
            if matches!(node.handler, Handler::Adversary(_)) {
                node.handler = Handler::Down;
                node.epoch += 1;
                self.colluders.remove(node.id);
            }
        }
    }

    fn add_node(
        &mut self,
        id: NodeId,
        site: Site,
        config: &Arc<Config>,
        handler: Handler,
    ) -> usize {
        let number = self.nodes.len();
        self.nodes.push(Node {
            id,
            address: SimAddress::new(number as u32, site),
            epoch: 0,
            timer: Instant::MAX,
            deadline: Instant::MAX,
            config: Arc::clone(config),
            handler,
            store: None,
            saved_contacts: Vec::new(),
        });
        if let crate::links::Delay::Internet { .. } = self.links.delay {
            let position = Position::random(number, &mut self.link_rng);
            let is_ideal = self.links.access == AccessLinks::Ideal;
            self.positions.push(if is_ideal {
                position
            } else {
                position.without_access_delay()
            });
        }
        if self.links.access != AccessLinks::Ideal {
            self.access.push(Access::new(self.links.access.of(number)));
        }
        if self.links.connections.is_some() {
            self.pools.push(Pool::default());
        }
        number
    }

    /// Starts the core of a node that is down.
    pub(super) fn start(&mut self, number: u32) {
        let seed = self.rng.next_u64();
        let now = self.now();
        let node = &mut self.nodes[number as usize];
        node.epoch += 1;
        node.timer = Instant::MAX;
        node.handler = Handler::Honest(Box::new(Kademlia::new(
            node.id,
            Arc::clone(&node.config),
            seed,
            now,
        )));
        if !node.config.client_mode {
            let contact = node.contact();
            self.serving.insert(contact);
        }
        // The core reports its first deadline after its first input.
        self.feed(number, Input::Timeout);
    }

    /// The number of nodes, running or not.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there never was a node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The id and the address of a node.
    #[must_use]
    pub fn contact(&self, number: usize) -> Contact<SimAddress> {
        self.nodes[number].contact()
    }

    /// The core of a node that is up and honest.
    #[must_use]
    pub fn kademlia(&self, number: usize) -> Option<&Kademlia<SimAddress>> {
        self.nodes[number].kademlia()
    }

    /// Deletes all records of a node.
    pub fn clear_store(&mut self, number: usize) {
        self.nodes[number].clear_store();
    }

    /// The number of records that a node stores.
    #[must_use]
    pub fn records_at(&self, number: usize) -> u64 {
        self.nodes[number].records()
    }

    /// Whether a node has a record in a slot.
    #[must_use]
    pub fn holds(&self, number: usize, slot: &Slot) -> bool {
        self.nodes[number].holds(slot)
    }

    /// The keys of the records that a node stores.
    #[must_use]
    pub fn keys_at(&self, number: usize) -> Vec<Key> {
        let store = self.nodes[number].store.as_ref();
        store.map(|store| store.keys()).unwrap_or_default()
    }

    /// The running honest servers: the ground truth for lookups.
    #[must_use]
    pub const fn serving(&self) -> &NodeSet {
        &self.serving
    }

    /// The `n` servers closest to `target`, excluding `node`: the correct result of its lookup.
    #[must_use]
    pub fn closest_to_others(
        &self,
        node: usize,
        target: Key,
        n: usize,
    ) -> Vec<Contact<SimAddress>> {
        let me = self.contact(node).id;
        let mut closest = self.serving.closest(target, n + 1);
        closest.retain(|contact| contact.id != me);
        closest.truncate(n);
        closest
    }

    /// Nodes of adversaries.
    #[must_use]
    pub const fn colluders(&self) -> &NodeSet {
        &self.colluders
    }

    /// A random running honest server.
    ///
    /// # Panics
    /// If there is none.
    pub fn random_server(&mut self) -> usize {
        assert!(!self.serving.is_empty(), "no server is running");
        loop {
            let number = self.rng.below(self.nodes.len());
            if self.serving.contains(self.nodes[number].id)
                && self.nodes[number].kademlia().is_some()
            {
                return number;
            }
        }
    }
}
