//! Churn: nodes join, leave and return.

use super::*;
use crate::sessions::Returns;

/// The rate at which nodes join a network.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Growth {
    /// Joins per second, as a share of the existing nodes.
    pub share: f64,
    /// The maximum number of joins per second.
    pub most: f64,
}

impl Default for Growth {
    /// 10 % per second, at most 1,000 joins.
    fn default() -> Self {
        Self {
            share: 0.1,
            most: 1000.0,
        }
    }
}

/// Contacts that a node saves when it stops, as the daemon's snapshot does.
const SAVED_CONTACTS: usize = kad_core::driver::MAX_SEEDS;

/// The delay before a failed join is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The default number of bootstrap nodes.
const BOOTSTRAP_NODES: usize = 8;

impl World {
    /// Adds nodes that all join through the first node of the world, which is created if necessary.
    /// Runs the world until the last join has started.
    pub fn grow(&mut self, nodes: usize, site: Site, config: &Arc<Config>, growth: Growth) {
        self.grow_with_progress(nodes, site, config, growth, |_| {});
    }

    /// As [`grow`](Self::grow), reporting the number of nodes periodically.
    pub fn grow_with_progress(
        &mut self,
        nodes: usize,
        site: Site,
        config: &Arc<Config>,
        growth: Growth,
        mut progress: impl FnMut(usize),
    ) {
        for added in 0..nodes {
            let id = self.rng.key().to_node_id();
            let number = self.add(id, site, config);
            if self.bootstrap_nodes.is_empty() {
                self.bootstrap_nodes.push(self.contact(number));
                continue;
            }
            self.join(number);
            let rate = (self.serving.len() as f64 * growth.share).clamp(1.0, growth.most.max(1.0));
            self.run_for(Duration::from_secs_f64(1.0 / rate));
            if added % 256 == 0 {
                progress(added);
            }
        }
    }

    /// Starts a node's join through its saved contacts and the bootstrap nodes.
    pub fn join(&mut self, number: usize) {
        let node = &self.nodes[number];
        let me = node.id;
        let mut contacts = node.saved_contacts.clone();
        contacts.truncate(SAVED_CONTACTS - BOOTSTRAP_NODES);
        let others = self
            .bootstrap_nodes
            .iter()
            .filter(|bootstrap_node| bootstrap_node.id != me);
        let mut others: Vec<_> = others.copied().collect();
        if others.len() > BOOTSTRAP_NODES {
            // Each node uses only a few of many bootstrap nodes.
            self.rng.shuffle(&mut others);
            others.truncate(BOOTSTRAP_NODES);
        }
        contacts.extend(others);
        if contacts.is_empty() {
            return;
        }
        let query = QueryId(OWN_QUERY | self.next_query);
        self.next_query += 1;
        self.start_query(number as u32, query, Command::Bootstrap { contacts });
    }

    /// Schedules another join for a node without contacts.
    pub(super) fn rejoin(&mut self, number: u32) {
        let epoch = self.nodes[number as usize].epoch;
        self.queue.push(
            self.now + RETRY_DELAY,
            SimEvent::Join {
                node: number,
                epoch,
            },
        );
    }

    /// Starts churn, with each running node partway through a session. The bootstrap nodes are a
    /// few running nodes, replaced as they go down.
    pub fn churn(&mut self, sessions: Sessions) {
        for number in 0..self.nodes.len() as u32 {
            if self.nodes[number as usize].kademlia().is_some() {
                let left = sessions.up.sample_residual(&mut self.rng);
                let epoch = self.nodes[number as usize].epoch;
                self.queue.push(
                    self.now + left,
                    SimEvent::Down {
                        node: number,
                        epoch,
                    },
                );
            }
        }
        self.sessions = Some(sessions);
    }

    /// Stops a node without notifying its peers. It does not restart by itself.
    pub fn kill(&mut self, number: usize) {
        self.stop(number as u32);
    }

    /// Restarts a stopped node, which then joins.
    pub fn revive(&mut self, number: usize) {
        if matches!(self.nodes[number].handler, Handler::Down) {
            self.start(number as u32);
            self.join(number);
        }
    }

    /// Replaces a stopped node by a stranger: it comes up next with a new id, and without records
    /// and contacts.
    pub fn replace(&mut self, number: usize) {
        let stranger = &mut self.nodes[number];
        stranger.id = self.rng.key().to_node_id();
        stranger.saved_contacts.clear();
        stranger.clear_store();
    }

    pub(super) fn on_up(&mut self, node: u32) {
        if !matches!(self.nodes[node as usize].handler, Handler::Down) {
            return;
        }
        self.trace.fold(u64::from(node));
        if let Some(Sessions {
            returns: Returns::Stranger,
            ..
        }) = self.sessions
        {
            self.replace(node as usize);
        }
        self.start(node);
        self.replace_bootstrap_nodes();
        self.join(node as usize);
        if let Some(sessions) = &self.sessions {
            let duration = sessions.up.sample(&mut self.rng);
            let epoch = self.nodes[node as usize].epoch;
            self.queue
                .push(self.now + duration, SimEvent::Down { node, epoch });
        }
        self.notifications.push_back(Notification::Up {
            node: node as usize,
        });
    }

    pub(super) fn on_down(&mut self, node: u32) {
        self.trace.fold(!u64::from(node));
        self.stop(node);
        if let Some(sessions) = &self.sessions {
            let duration = sessions.down.sample(&mut self.rng);
            self.queue.push(self.now + duration, SimEvent::Up { node });
        }
        self.notifications.push_back(Notification::Down {
            node: node as usize,
        });
    }

    fn stop(&mut self, number: u32) {
        let node = &mut self.nodes[number as usize];
        let Handler::Honest(kademlia) = &node.handler else {
            return;
        };
        let mut known: Vec<_> = kademlia
            .table()
            .contacts()
            .filter(|entry| entry.failures == 0)
            .collect();
        // The most recently seen first.
        known.sort_by_key(|entry| std::cmp::Reverse(entry.last_seen));
        let known = known
            .into_iter()
            .take(SAVED_CONTACTS)
            .map(|entry| *entry.contact)
            .collect();
        node.saved_contacts = known;
        node.handler = Handler::Down;
        node.epoch += 1;
        node.timer = Instant::MAX;
        self.serving.remove(node.id);
        if let Some(pool) = self.pools.get_mut(number as usize) {
            *pool = Pool::default();
        }
        self.reset_access_link(number);
    }

    /// Replaces stopped bootstrap nodes, as the operators of a real network would.
    fn replace_bootstrap_nodes(&mut self) {
        let serving = &self.serving;
        self.bootstrap_nodes
            .retain(|bootstrap_node| serving.contains(bootstrap_node.id));
        while self.bootstrap_nodes.len() < BOOTSTRAP_NODES.min(self.serving.len() / 2) {
            let someone = self.random_server();
            self.bootstrap_nodes.push(self.contact(someone));
        }
    }
}
